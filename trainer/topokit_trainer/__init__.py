"""Decentralized training with mixing schedules, on torch.distributed or with many nodes in one process."""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from topokit_trainer.config import TrainConfig
    from topokit_trainer.local.data import Data
    from topokit_trainer.loop import Trainer, train
    from topokit_trainer.record.plots import plot_runs
    from topokit_trainer.record.runs import Runs, compare_runs
    from topokit_trainer.record.telemetry import RunResult

__all__ = ["Data", "RunResult", "Runs", "TrainConfig", "Trainer", "compare_runs", "plot_runs", "train"]

# Names are imported on first use, so the mixers do not load the runner, and the command line does not load PyTorch.
_HOMES = {
    "config": ["TrainConfig"],
    "local.data": ["Data"],
    "loop": ["Trainer", "train"],
    "record.plots": ["plot_runs"],
    "record.runs": ["Runs", "compare_runs"],
    "record.telemetry": ["RunResult"],
}
__getattr__, __dir__, _ = lazy_loader.attach(__name__, ["config"], _HOMES)
