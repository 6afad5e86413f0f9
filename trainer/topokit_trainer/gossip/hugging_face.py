"""A callback that makes the `Trainer` of Hugging Face transformers train with gossip."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, wraps
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from topokit.errors import InputError
from topokit.files import replacing
from topokit.schedule import Schedule
from topokit_trainer.gossip.callback_mixer import CallbackMixer, from_all_ranks, ranks_beside, read_state
from topokit_trainer.gossip.elastic_callback import ElasticCallbackMixer, fixed_rank_options, joins_run
from topokit_trainer.gossip.hugging_face_site import TrainerSite
from topokit_trainer.torch_private import set_ddp_group


class GossipCallback(TrainerCallback):
    """Makes `Trainer` average by gossip, not by all-reduce: ``trainer.add_callback(GossipCallback(trainer, "ring"))``.

    Each rank computes steps on its own batches, and then averages its parameters with those of its peers. The Trainer
    evaluates and saves the averaged model, which every rank has after training. Each rank adds a file with its own
    state to every checkpoint, so that a run resumes exactly. docs/callbacks.md lists the logged metrics.

    During training, DistributedDataParallel synchronizes nothing. Losses are means over the tokens of their own rank
    (``average_tokens_across_devices`` is off), because counting all tokens would make the ranks wait for each other.

    If ``TOPOKIT_INVITE``, ``invite`` or ``lighthouse`` is set, the script is one site of an elastic run instead. The
    site's ranks then use DistributedDataParallel as usual, and the run sets the site's step and share of the data.

    Parameters
    ----------
    trainer : Trainer
        Add this callback after all others, so that it sees whether another callback requests a checkpoint.
    schedule : str, Path or Schedule
        As for `GossipMixer`. In an elastic run, pass the name of a topology.
    **options
        Options of `GossipMixer`, such as ``every=4``. With ``mesh=``, gradients are averaged along the mesh axes that
        do not gossip. In an elastic run, pass options of `ElasticMixer`, and ``own_data=True`` if each site has a
        different dataset.

    Attributes
    ----------
    mixer : GossipMixer or ElasticMixer
        Available once training has begun.
    """

    def __init__(self, trainer: Trainer, schedule: str | Path | Schedule, **options: Any) -> None:
        self.trainer = trainer
        self.schedule = schedule
        self.options = options
        self._site: TrainerSite | None = None  # set only in an elastic run
        self._resumed_from: Path | None = None
        # The original values of the TrainingArguments that this callback changes during training.
        self._user_arguments: dict[str, Any] = {}
        # The Trainer tells callbacks neither when it wraps the model, nor which folder a checkpoint is in.
        self._call_after("_wrap_model", self._configure_ddp)
        self._call_after("_save_optimizer_and_scheduler", self._save_state)
        self._call_after("_load_optimizer_and_scheduler", self._note_checkpoint)
        self._wrap_train()

    @property
    def mixer(self) -> CallbackMixer | ElasticCallbackMixer:
        """The mixer of the current or most recent training run."""
        return self._mixer if self._site is None else self._site.mixer

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Join the elastic run, or replace the all-reduce of DistributedDataParallel."""
        wrapped = self.trainer.model_wrapped
        self._wrappers = [module for module in wrapped.modules() if isinstance(module, DistributedDataParallel)]
        if args.world_size > 1 and not self._wrappers:
            raise InputError(
                f"the model is trained as {type(wrapped).__name__}; gossip needs the whole model on every rank, as "
                "with DistributedDataParallel: remove fsdp, deepspeed and tensor parallelism"
            )
        checkpoint = self._resumed_from
        self._resumed_from = None
        if self._site is not None:
            self._site.join(checkpoint)
        elif joins_run(self.options):
            raise InputError("to join an elastic run, pass this trainer to GossipCallback, and use trainer.train()")
        else:
            self._begin_with_fixed_ranks(args, state, checkpoint)

    def _begin_with_fixed_ranks(self, args: TrainingArguments, state: TrainerState, checkpoint: Path | None) -> None:
        assert self.trainer.model is not None
        options = fixed_rank_options(self.options)
        self._mixer = CallbackMixer(
            self.trainer.model, self.schedule, optimizers=lambda: [self.trainer.optimizer], **options
        )
        self._average_among(None if self.options.get("mesh") is None else self._beside)
        self._set_argument("average_tokens_across_devices", False)
        if args.save_strategy != "no" and not args.save_on_each_node and _has_unshared_disks(args):
            # The Trainer can resume only if every machine has the saved model.
            self._set_argument("save_on_each_node", True)
        if checkpoint is not None:
            self._mixer.resume(state.global_step, read_state(self._rank_file(checkpoint)), self._stateful())
        if args.eval_on_start:
            self._mixer.show_average()

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Restore this rank's own weights, if the model holds the average."""
        if self._site is None:
            self._mixer.show_own()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Average with the peers, even if the gradient scaler skipped the optimizer step."""
        if self._site is None:
            self._mixer.mix()
        else:
            self._site.end_step(control)
        if control.should_log:
            self.trainer.log(self.mixer.metrics())
            control.should_log = True  # log() has cleared this flag, but the Trainer still has to log the loss
        self._show_average_if_asked(control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Load the averaged weights into the model if the Trainer is about to evaluate or save it."""
        if self._site is not None:
            self._site.leave_if_asked(control)
        self._show_average_if_asked(control)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Leave the averaged weights in the model, unless the Trainer has loaded its best checkpoint."""
        if self._site is not None:
            self._site.end_training()
            return
        self._mixer.end_training()
        self._average_among(dist.group.WORLD)
        while self._user_arguments:
            setattr(args, *self._user_arguments.popitem())

    def _show_average_if_asked(self, control: TrainerControl) -> None:
        if self._site is None and (control.should_evaluate or control.should_save):
            self._mixer.show_average()

    def _set_argument(self, name: str, value: Any) -> None:
        self._user_arguments.setdefault(name, getattr(self.trainer.args, name))
        setattr(self.trainer.args, name, value)

    def _is_added(self) -> bool:
        return self in self.trainer.callback_handler.callbacks

    def _wrap_train(self) -> None:
        """Wrap ``trainer.train``, so that each call checks whether it should join an elastic run."""
        train = self.trainer.train

        @wraps(train)
        def train_as_site(*arguments: Any, **keywords: Any) -> Any:
            self._site = None
            if not (self._is_added() and joins_run(self.options)):
                return train(*arguments, **keywords)
            self._site = TrainerSite(self.trainer, self.schedule, self.options)
            with self._site.training():
                return train(*arguments, **keywords)

        self.trainer.train = train_as_site

    def _call_after(self, name: str, hook: Callable[[Any], None]) -> None:
        """Wrap the trainer's method `name`, so that `hook` is called afterwards with the method's first argument.

        The hook runs only while this callback is added to the trainer.
        """
        method = getattr(self.trainer, name)

        def with_hook(first: Any, *others: Any, **keywords: Any) -> Any:
            result = method(first, *others, **keywords)
            if self._is_added():
                hook(first)
            return result

        setattr(self.trainer, name, with_hook)

    # DistributedDataParallel

    @cached_property
    def _beside(self) -> dist.ProcessGroup:
        return ranks_beside(self.options.get("mesh"))

    def _configure_ddp(self, model: torch.nn.Module) -> None:
        accelerator = self.trainer.accelerator
        if accelerator.ddp_handler is not None:
            accelerator.ddp_handler = _DDPHandler(accelerator.ddp_handler, self._ddp_options)

    def _ddp_options(self) -> dict[str, Any]:
        if not self._is_added() or self._site is not None:
            return {}
        options: dict[str, Any] = {"process_group": self._beside}
        if self.options.get("mesh") is None:
            options["static_graph"] = False  # a static graph fails unless the first step has an all-reduce
        return options

    def _average_among(self, ranks: dist.ProcessGroup | None) -> None:
        """Make DistributedDataParallel average gradients within the group `ranks`. With None, disable the averaging."""
        for wrapper in self._wrappers:
            wrapper.require_backward_grad_sync = wrapper.require_forward_param_sync = ranks is not None
            if ranks is not None and ranks is not wrapper.process_group:
                set_ddp_group(wrapper, ranks)

    # Checkpoints

    def _stateful(self) -> dict[str, Any]:
        """Return the objects whose state can differ between ranks. Schedulers differ if a scaler skips a step."""
        trainer = self.trainer
        named = {
            "optimizer": trainer.optimizer,
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
        }
        return {name: each for name, each in named.items() if each is not None}

    def _rank_file(self, folder: str | Path) -> Path:
        return Path(folder, f"gossip_state_{self.trainer.args.process_index}.pt")

    def _note_checkpoint(self, folder: str | None) -> None:
        self._resumed_from = None if folder is None else Path(folder)

    def _save_state(self, folder: str) -> None:
        if self._site is None:
            self._save_rank_state(folder)
        else:
            self._site.save(Path(folder))

    def _save_rank_state(self, folder: str) -> None:
        # If `control` has not announced this checkpoint, as after a signal, this rank may be the only one saving.
        if self.trainer.args.world_size == 1 or not (self.trainer.control.should_save and self._mixer.shows_average):
            return
        Path(folder).mkdir(parents=True, exist_ok=True)
        with replacing(self._rank_file(folder)) as file:
            torch.save(self._mixer.rank_state(self._stateful()), file)
        # All ranks must have written their files before the Trainer completes this checkpoint and deletes older ones.
        dist.barrier()


class _DDPHandler:
    """Wraps Accelerate's DistributedDataParallel settings, to add arguments that Accelerate has no field for."""

    def __init__(self, handler: Any, options: Callable[[], dict[str, Any]]) -> None:
        self._handler: Any = handler._handler if isinstance(handler, _DDPHandler) else handler
        self._options = options

    def to_kwargs(self) -> dict[str, Any]:
        return {**self._handler.to_kwargs(), **self._options()}

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_handler"), name)


def _has_unshared_disks(args: TrainingArguments) -> bool:
    """Return whether some rank cannot see rank 0's output folder. All ranks must call this."""
    if args.world_size == 1:
        return False
    marker = Path(args.output_dir, f".gossip-{from_all_ranks(uuid4().hex)[0]}")
    if args.process_index == 0:
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
    dist.barrier()
    seen = from_all_ranks(marker.exists())
    if args.process_index == 0:
        marker.unlink()
    return not all(seen)
