"""The failing links and nodes of a run: how its options add them, and which runs can simulate them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from topokit.convergence.failures import DIVERGES, diverges
from topokit.errors import InputError
from topokit.failures import with_failures
from topokit.kinds.failing import Failing
from topokit.network.losses import has_own_rates, read_losses
from topokit.schedule import Schedule
from topokit.text.columns import kind_of_table
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import TrainConfig


def edge_header(options: Mapping[str, Any]) -> str | None:
    """Return the option ``header``, unless it is for the file of loss rates."""
    header = options.get("header")
    return None if isinstance(header, str) and kind_of_table(header) == "link_failures" else header


def add_failures(schedule: Schedule, options: Mapping[str, Any], seed: int, note: Callable[[str], None]) -> Schedule:
    """Apply the options ``link_failures`` and ``node_failures``, and `note` how a file of loss rates was read."""
    links: Any = options.get("link_failures")
    if _names_file(links):
        links = read_losses(links, None if edge_header(options) else options.get("header"))
        for text in links.notes:
            note(f"{links.origin}: {text}")
    nodes = options.get("node_failures") or 0.0
    return with_failures(schedule, link_failures=0.0 if links is None else links, node_failures=nodes, seed=seed)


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
            "omit the failures, or use a gossip algorithm such as dsgd or gossip-diloco"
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
