"""Check whether a run can start, without training and without writing anything."""

from __future__ import annotations

import warnings
from typing import Any

from topokit.schedule import Schedule
from topokit_trainer.common.ranks.world import World
from topokit_trainer.runner.algorithms import make_algorithm, with_algorithm
from topokit_trainer.runner.assembly import Overrides, assemble
from topokit_trainer.runner.config import ASYNCHRONOUS, TrainConfig
from topokit_trainer.runner.launch.launcher import check_launch
from topokit_trainer.runner.local.pace import pace_of
from topokit_trainer.runner.record.code_hashes import RunCode
from topokit_trainer.runner.record.telemetry import observers


def check_run(
    schedule: Schedule, config: TrainConfig, processes: int, survive: bool, restarts: int | None, **parts: Any
) -> None:
    """Raise the `InputError` that the run would raise at its start. The check builds the nodes on the CPU."""
    config = with_algorithm(config, schedule)
    check_launch(schedule, config, processes, survive, restarts)
    observers(config, None)
    if config.algorithm not in ASYNCHRONOUS:
        pace_of(config, schedule.nodes, World(size=processes))
    code = RunCode(config, parts, config.out)
    with code.running(), warnings.catch_warnings(action="ignore"):  # the run itself will warn
        assemble(schedule, config, World(), Overrides(**parts), make_algorithm(config), engine="loop").close()
