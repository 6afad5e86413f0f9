"""Decentralized training with mixing schedules, on torch.distributed or with many nodes in one process.

**Your own model in** `train` **and** `sweep`

- Each node keeps the parameters in ``model._ddp_params_and_buffers_to_ignore``, such as ``"head.weight"``, to itself,
  as in FedPer. The averaged model has their mean. TELEPORTATION and ``--clock real`` refuse them.
- The arguments of your own loss may be tuples or dictionaries, but outputs with ``logits`` or a loss are reduced to
  their logits.
- Asynchronous algorithms and TELEPORTATION do not copy state that is not trained between nodes.
- Checkpoints omit a dataset's own generator, and a module's plain attributes unless its non-persistent buffers change.
  Runs that change these do not resume exactly.
- A run neither resumes nor is reused if a frozen parameter or a constant buffer differs from its stored model by more
  than rounding. It only warns if it has no record of their first values, or is unfinished on a real clock.
- A BatchNorm layer stays in evaluation mode if your function returns it in that mode, and it is not trained.
- LBFGS, Muon, Adafactor, and models with BatchNorm, dropout or the layers of bitsandbytes run one node at a time, which
  is slower.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from topokit_trainer.common.outer import OuterStep
    from topokit_trainer.elastic.mixer import ElasticMixer
    from topokit_trainer.gossip.mixer import GossipMixer
    from topokit_trainer.runner.config import TrainConfig
    from topokit_trainer.runner.local.data import Data
    from topokit_trainer.runner.loop import Trainer, train
    from topokit_trainer.runner.problems.problem import Problem
    from topokit_trainer.runner.record.comparison import SweepResult, compare_runs
    from topokit_trainer.runner.record.plots import plot_runs
    from topokit_trainer.runner.record.predicted import with_predicted_seconds
    from topokit_trainer.runner.record.runs import Runs
    from topokit_trainer.runner.record.telemetry import RunResult
    from topokit_trainer.runner.sweeps.api import sweep

__all__ = [
    "Data",
    "ElasticMixer",
    "GossipMixer",
    "OuterStep",
    "Problem",
    "RunResult",
    "Runs",
    "SweepResult",
    "TrainConfig",
    "Trainer",
    "compare_runs",
    "plot_runs",
    "sweep",
    "train",
    "with_predicted_seconds",
]

# Names are imported on first use, so the mixers do not load the runner, and the command line does not load PyTorch.
_HOMES = {
    "common.outer": ["OuterStep"],
    "elastic.mixer": ["ElasticMixer"],
    "gossip.mixer": ["GossipMixer"],
    "runner.config": ["TrainConfig"],
    "runner.local.data": ["Data"],
    "runner.loop": ["Trainer", "train"],
    "runner.problems.problem": ["Problem"],
    "runner.record.comparison": ["SweepResult", "compare_runs"],
    "runner.record.plots": ["plot_runs"],
    "runner.record.predicted": ["with_predicted_seconds"],
    "runner.record.runs": ["Runs"],
    "runner.record.telemetry": ["RunResult"],
    "runner.sweeps.api": ["sweep"],
}
__getattr__, _, _ = lazy_loader.attach(__name__, ["ddp"], _HOMES)


def __dir__() -> list[str]:
    return sorted(__all__)
