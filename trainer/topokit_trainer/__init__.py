"""Decentralized training with mixing schedules, on torch.distributed or with many nodes in one process."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from topokit_trainer.config import TrainConfig

if TYPE_CHECKING:
    from topokit_trainer.local.data import Data
    from topokit_trainer.loop import Trainer, train
    from topokit_trainer.record.plots import plot_runs
    from topokit_trainer.record.runs import Runs, compare_runs
    from topokit_trainer.record.telemetry import RunResult

__all__ = ["Data", "RunResult", "Runs", "TrainConfig", "Trainer", "compare_runs", "plot_runs", "train"]

_HOMES = {"Data": "local.data", "RunResult": "record.telemetry", "Trainer": "loop", "train": "loop"}
_HOMES |= {"Runs": "record.runs", "compare_runs": "record.runs", "plot_runs": "record.plots"}


def __getattr__(name: str) -> Any:
    # Import lazily, so that the command line can list its options without loading PyTorch.
    if name in _HOMES:
        return getattr(import_module(f"topokit_trainer.{_HOMES[name]}"), name)
    raise AttributeError(f"module 'topokit_trainer' has no attribute {name!r}")
