"""The failing links and nodes of a run: how its options add them, and which runs can simulate them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from topokit.convergence.failures import DIVERGES, diverges
from topokit.errors import InputError
from topokit.failures import with_failures
from topokit.kinds.failing import Failing
from topokit.network.losses import MEASURED, LossTable, has_own_rates, read_losses
from topokit.schedule import Schedule
from topokit.text.columns import header_of_graphs, names_rates
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import TrainConfig


def edge_header(options: Mapping[str, Any]) -> str | None:
    """Return the option ``header``, unless it is only for the file of loss rates."""
    header, links = options.get("header"), options.get("link_failures")
    rates = [str(links)] if _names_file(links) else []
    return header_of_graphs(header, [options["schedule"]], rates) if isinstance(header, str) else header


def add_failures(
    schedule: Schedule, options: Mapping[str, Any], own: LossTable | None, seed: int, note: Callable[[str], None]
) -> Schedule:
    """Apply the options ``node_failures`` and ``link_failures``, by default the graph's `own` rates."""
    links: Any = options.get("link_failures")
    if _names_file(links):
        links = read_losses(links, options["header"] if names_rates(options.get("header")) else None)
        for text in links.notes:
            note(f"{links.origin}: {text}")
    elif links is None and own is not None:
        links, schedule = own, schedule.recording(loss_rates="applied")
        note(f"{options['schedule']}: {MEASURED}")
    return with_failures(schedule, link_failures=links, node_failures=options.get("node_failures") or 0.0, seed=seed)


def _names_file(link_failures: Any) -> bool:
    return isinstance(link_failures, str | Path) and has_own_rates(link_failures)


def check_failures(schedule: Schedule, config: TrainConfig) -> list[str]:
    """Raise `InputError` if the run cannot use the schedule's failures. Return notes on what they do not affect."""
    if not isinstance(schedule.rule, Failing):
        return []
    facts = ALGORITHMS.get(config.algorithm)
    if facts is not None and facts.averaging != "round":
        raise InputError(
            f"{config.algorithm} needs every message to compute the exact mean, so it cannot train on {schedule.name}; "
            "omit the failures (--link-failures 0), or use a gossip algorithm such as dsgd or gossip-diloco"
        )
    if config.for_data != "no":
        raise InputError(
            "--for-data cannot redesign a schedule with failures; design it first with `topokit design "
            "--label-counts`, and train on that file"
        )
    notes = []
    if config.outer_every:
        notes.append("links and nodes fail only in gossip rounds, and never in the all-reduce of --outer-every")
    if diverges(schedule.rule):
        notes.append(DIVERGES)
    elif schedule.claims.nonnegative is False:
        notes.append("with failures, negative weights can make the nodes diverge; check this with `topokit analyze`")
    return notes
