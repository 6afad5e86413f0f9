"""Gossip under the `Trainer` of Lightning."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from torch.nn.parallel import DistributedDataParallel

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.gossip.callback_mixer import CallbackMixer, ranks_beside


class GossipCallback(Callback):
    """Has `Trainer` train by gossip, not by all-reduce: ``Trainer(callbacks=GossipCallback("ring"), strategy="ddp")``.

    Each rank steps with the gradient of its own batches, and then averages its parameters with those of its peers.
    The averaged model is validated, saved, and on every rank after training. docs/callbacks.md has the metrics, which
    are logged every ``log_every_n_steps`` steps.

    schedule: as for `GossipMixer`
    **options: those of `GossipMixer`, as ``every=4``: a step is a batch after which an optimizer has stepped. With a
        mesh, DistributedDataParallel goes on along its other axes.
    mixer: from the beginning of training on
    steps: steps that are done

    While it trains, the strategy has the bare module instead of DistributedDataParallel.
    """

    mixer: CallbackMixer

    def __init__(self, schedule: str | Path | Schedule, **options: Any) -> None:
        self.schedule, self.options, self.steps = schedule, options, 0

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Take over from DistributedDataParallel."""
        strategy = trainer.strategy
        if trainer.world_size > 1 and not isinstance(strategy.model, DistributedDataParallel):
            raise InputError(
                f"the strategy is {type(strategy).__name__}; gossip needs the whole model on every rank, as "
                "DistributedDataParallel has it: take strategy='ddp'"
            )
        if (mesh := self.options.get("mesh")) is None:
            strategy.model = pl_module
        elif isinstance(strategy.model, DistributedDataParallel):
            strategy.model._update_process_group(ranks_beside(mesh))
        self.mixer = CallbackMixer(
            pl_module, self.schedule, steps=self.steps, optimizers=lambda: trainer.optimizers, **self.options
        )
        # Strategies that spread a model put it together here. Callbacks are not asked when weights alone are saved.
        strategy.lightning_module_state_dict = self.mixer.average_state_dict  # type: ignore[method-assign]

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """See how many steps a resumed run has behind it."""
        self._optimizer_steps = trainer.global_step

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Average with the peers, also where gradient scaling has skipped the optimizer's step."""
        if trainer.global_step != self._optimizer_steps:
            self._optimizer_steps = trainer.global_step
            self.steps += 1
            self.mixer.mix()
            every = trainer.log_every_n_steps  # type: ignore[attr-defined]
            if trainer.loggers and every and self.steps % every == 0:
                metrics = self.mixer.metrics()
                for logger in trainer.loggers:
                    logger.log_metrics(metrics, self.steps - 1)  # as the trainer counts

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Have the averaged model validated."""
        if trainer.state.fn == "fit":
            self.mixer.show_average()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Go on with the rank's own model."""
        if trainer.state.fn == "fit":
            self.mixer.show_own()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the averaged model."""
        self.mixer.keep_average()
        del trainer.strategy.lightning_module_state_dict

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint keeps."""
        return {"steps": self.steps}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a checkpoint."""
        self.steps = state_dict["steps"]
