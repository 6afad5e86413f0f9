"""Gossip under the `Trainer` of Hugging Face transformers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.gossip.callback_mixer import CallbackMixer, ranks_beside


class GossipCallback(TrainerCallback):
    """Has `Trainer` train by gossip, not by all-reduce: ``trainer.add_callback(GossipCallback(trainer, "ring"))``.

    Each rank steps with the gradient of its own batches, and then averages its parameters with those of its peers.
    The averaged model is evaluated, saved, and on every rank after training. docs/callbacks.md has the logged metrics.

    trainer: the one that this is added to, after all other callbacks: only so it sees whether they ask for a checkpoint
    schedule: as for `GossipMixer`
    **options: those of `GossipMixer`, as ``every=4``; with a mesh, gradients are averaged along its other axes
    mixer: from the beginning of training on

    While it trains, DistributedDataParallel synchronizes nothing, and losses are means over the tokens of their own
    rank (``average_tokens_across_devices``): to count those of all, ranks would have to wait for each other.
    """

    mixer: CallbackMixer

    def __init__(self, trainer: Trainer, schedule: str | Path | Schedule, **options: Any) -> None:
        self.trainer, self.schedule, self.options = trainer, schedule, options

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Take over from DistributedDataParallel."""
        wrapped = self.trainer.model_wrapped
        self._wrappers = [module for module in wrapped.modules() if isinstance(module, DistributedDataParallel)]
        if args.world_size > 1 and not self._wrappers:
            raise InputError(
                f"the model is trained as {type(wrapped).__name__}; gossip needs all of it on every rank, as "
                "DistributedDataParallel has it: leave out fsdp, deepspeed and tensor parallelism"
            )
        assert self.trainer.model is not None
        self.mixer = CallbackMixer(
            self.trainer.model,
            self.schedule,
            steps=state.global_step,
            optimizers=lambda: [self.trainer.optimizer],
            **self.options,
        )
        mesh = self.options.get("mesh")
        self._average_among(None if mesh is None else ranks_beside(mesh))
        self._average_tokens, args.average_tokens_across_devices = args.average_tokens_across_devices, False

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Go on with the rank's own model."""
        self.mixer.show_own()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Average with the peers, also where gradient scaling has skipped the optimizer's step."""
        self.mixer.mix()
        if control.should_log:
            self.trainer.log(self.mixer.metrics())
            control.should_log = True  # of the loss, after this
        self._show_average_if_asked(control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Have the averaged model evaluated and saved."""
        self._show_average_if_asked(control)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Leave the averaged model, or the best one where that has been loaded."""
        self.mixer.keep_average()
        self._average_among(dist.group.WORLD)
        args.average_tokens_across_devices = self._average_tokens

    def _show_average_if_asked(self, control: TrainerControl) -> None:
        if control.should_evaluate or control.should_save:
            self.mixer.show_average()

    def _average_among(self, ranks: dist.ProcessGroup | None) -> None:
        """Have DistributedDataParallel average gradients among these ranks, or not at all."""
        for wrapper in self._wrappers:
            wrapper.require_backward_grad_sync = wrapper.require_forward_param_sync = ranks is not None
            if ranks is not None:
                wrapper._update_process_group(ranks)
