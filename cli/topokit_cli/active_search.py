"""``topokit active-nodes --search``: measure the best number of active nodes by training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Sized
from dataclasses import asdict, dataclass
from functools import cache
from itertools import product
from typing import TYPE_CHECKING, Any, cast

import topokit
from topokit.errors import InputError, count
from topokit_cli.options import refuse
from topokit_cli.output import out
from topokit_cli.sweep import methods_of
from topokit_trainer.runner.config import TrainConfig, config_from_arguments
from topokit_trainer.runner.option_values import PARTITIONS
from topokit_trainer.runner.settings import flag

if TYPE_CHECKING:
    from topokit_trainer.runner.search import SearchResult

CLOSE = 2  # a loss within this percentage of the lowest is pointed out, if it needs fewer active nodes


@dataclass(frozen=True)
class Trial:
    """The search for one inner topology at one learning rate. `options` are those of `topokit train`."""

    inner: str
    options: Mapping[str, Any]
    result: SearchResult

    @property
    def lr(self) -> float:
        """The learning rate."""
        return float(self.options.get("lr", TrainConfig.lr))

    def to_dict(self) -> dict[str, Any]:
        """Return the object that --json prints."""
        return {
            "inner": self.inner,
            "nodes": self.result.schedule.nodes,
            "iterations": self.options["steps"],
            "active": self.result.best.active,
            "basis": "search",
            "lr": self.lr,
            "batch_size": self.options.get("batch_size", TrainConfig.batch_size),
            "candidates": [asdict(one) for one in self.result.candidates],
        }


def run_trials(nodes: int, inner: Sequence[str], options: Mapping[str, Any]) -> list[Trial]:
    """Search with each inner topology and each learning rate. Return the trials, best first."""
    [method] = methods_of({}, options)
    for name in method.values:
        if method.varies(name) and name != "lr":
            refuse(flag(name), "a search is for one task; only --lr accepts several values")
    tasks = list(method.combinations())
    configs = [config_from_arguments(task) for task in tasks]
    out.status("loading the data")
    batch = {} if "batch_size" in options else _smaller_batch(nodes, configs[0])
    tried = [_trial(nodes, name, task | batch) for name, task in product(inner, tasks)]
    trials = [trial for trial in tried if trial is not None]
    if not trials:
        raise InputError("no number of active nodes ended with a finite loss: a lower --lr or --clip may help")
    return sorted(trials, key=lambda trial: cast(float, trial.result.best.validation_loss))


def _smaller_batch(nodes: int, config: TrainConfig) -> dict[str, int]:
    """Return the option that reduces the default batch to a node's samples, if the nodes have fewer."""
    from topokit_trainer.runner.local.data import load_data, split_validation

    samples = len(cast(Sized, split_validation(load_data(config)).train))
    share = samples // nodes
    if not share:
        raise InputError(f"{config.data} has {samples} training samples, too few for {nodes} nodes; pass other --data")
    return {"batch_size": share} if config.partition in PARTITIONS and share < config.batch_size else {}


def _trial(nodes: int, inner: str, options: Mapping[str, Any]) -> Trial | None:
    """Run one search. Return None if all its candidates diverge."""
    from topokit_trainer.runner.ranks.process_group import open_world
    from topokit_trainer.runner.search import DivergenceError, plan_search, search_active

    # Only the averaged models at the end decide, so nothing else is evaluated.
    config = config_from_arguments({**options, "eval_every": options["steps"], "average_only": True})
    schedule = topokit.design("teleportation", nodes, active=[1], inner=inner, seed=config.seed)
    total = len(plan_search(schedule, all_powers=True).runs) * config.steps
    done = 0

    def on_step(_: int) -> None:
        nonlocal done
        done += 1
        out.status(f"searching on {inner} at rate {config.lr:g}: step {done} of {total}")

    @cache  # the runs repeat each other's notes
    def report(line: str) -> None:
        if line.startswith(("note:", "warning:")):
            out.note(line)

    with open_world(config) as world:
        try:
            result = search_active(schedule, config, world, report, all_powers=True, on_step=on_step)
        except DivergenceError:
            out.note(f"note: every number of active nodes diverged on {inner} at rate {config.lr:g}")
            return None
    return Trial(inner, options, result)


def _fewest_close(result: SearchResult) -> int:
    losses = {one.active: one.validation_loss for one in result.candidates if one.validation_loss is not None}
    lowest = losses[result.best.active]
    return min(active for active, loss in losses.items() if loss - lowest <= abs(lowest) * CLOSE / 100)


def show_trials(trials: Sequence[Trial], *, as_note: bool) -> None:
    """Print the best number of active nodes, and the losses of all candidates."""
    first = trials[0]
    best, config = first.result.best, config_from_arguments(first.options)
    (out.note if as_note else out.answer)(
        f"Measured: {best.active} of {first.result.schedule.nodes} nodes active on {first.inner} gave the lowest "
        "validation loss."
    )
    rows = [
        [trial.inner, trial.lr, one.active, one.validation_loss, one.loss, one.accuracy, "best" if one is best else ""]
        for trial in trials
        for one in trial.result.candidates
    ]
    say = out.note if as_note else out.text
    say("")
    out.table(["inner", "lr", "active", "validation loss", "test loss", "accuracy", ""], rows, as_note=as_note)
    say("")
    if (fewest := _fewest_close(first.result)) < best.active:
        say(f"With only {count(fewest, 'active node')}, the loss is within {CLOSE} % of the lowest.")
    say(
        f"Task: {config.model} on {config.data} ({config.partition}), {count(config.steps, 'step')}, batch size "
        f"{config.batch_size}, one seed."
    )
