"""A callback that makes the `Trainer` of Hugging Face transformers train with gossip."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial, wraps
from pathlib import Path
from statistics import fmean
from typing import Any
from uuid import uuid4

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import recursively_apply
from torch.nn.parallel import DistributedDataParallel
from transformers import DefaultFlowCallback, Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from topokit.errors import InputError
from topokit.files import replacing
from topokit.schedule import Schedule
from topokit_trainer.callbacks import private_names
from topokit_trainer.callbacks.driver import warn_on_first_rank
from topokit_trainer.callbacks.elastic_site import ElasticSite
from topokit_trainer.callbacks.fixed_ranks import FixedRanks, from_all_ranks, ranks_beside
from topokit_trainer.callbacks.options import check_options, joins_run
from topokit_trainer.callbacks.private_names import TRANSFORMERS, replace_attribute
from topokit_trainer.callbacks.trainer_data import TrainerData
from topokit_trainer.common.torch_private import set_ddp_group
from topokit_trainer.elastic.mixer import ElasticMixer
from topokit_trainer.gossip.mixer import GossipMixer

SITE_FILE = "elastic_state.pt"  # the file in a checkpoint's folder that holds the state of an elastic run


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
        different dataset. With ``split_batch=True``, the batch size per device times the gradient accumulation is the
        batch of the whole run, and each rank or site computes a share of it by its speed.
        ``exact_average=True`` passes ``exact=True`` to the mixer's ``averaged``.

    Attributes
    ----------
    mixer : GossipMixer or ElasticMixer
        Available once training has begun.

    Notes
    -----
    On fixed ranks without a shared disk, the callback turns on ``save_on_each_node``. A site adds the file
    ``elastic_state.pt`` to each checkpoint. Without an invitation, options that concern only sites are ignored, except
    that ``min_sites`` above 1 and ``join_only=True`` raise an error.
    """

    def __init__(self, trainer: Trainer, schedule: str | Path | Schedule, **options: Any) -> None:
        check_options(options)
        self.trainer = trainer
        self.schedule = schedule
        self.options = options
        self._is_in_train = False
        self._resumed_from: Path | None = None
        self._measured: dict[str, float] | None = None  # the metrics for the Trainer's next log entry
        self._beside = cache(partial(ranks_beside, options.get("mesh")))
        # A callback alone can neither replace the DataLoader, nor leave an elastic run after an exception.
        trainer.train = wraps(trainer.train)(partial(self._train, trainer.train))
        _correct_backend()

    @property
    def mixer(self) -> GossipMixer | ElasticMixer:
        """The mixer of the current or most recent training run."""
        return self._run.driver.mixer

    def _train(self, train: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        trainer = self.trainer
        if self not in trainer.callback_handler.callbacks:
            return train(*arguments, **keywords)
        with ExitStack() as patches:
            kind = _AsSite if joins_run(self.options) else partial(_OnFixedRanks, beside=self._beside)
            self._run: _AsSite | _OnFixedRanks = kind(self, patches)
            private_names.after_saving_optimizer(patches, trainer, self._run.save)
            private_names.after_loading_optimizer(patches, trainer, self._note_checkpoint)
            TRANSFORMERS.wrap(patches, trainer, "log", self._log)
            replace_attribute(patches, self, "_is_in_train", True)
            return train(*arguments, **keywords)

    def _note_checkpoint(self, folder: str | None) -> None:
        self._resumed_from = None if folder is None else Path(folder)

    def _log(self, log: Callable[..., None], logs: dict[str, float], *arguments: Any, **keywords: Any) -> None:
        if self._measured is not None and "loss" in logs:
            logs.update(self._run.driver.traffic() | self._measured)
            self._measured = None
        log(logs, *arguments, **keywords)

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Join the elastic run, or replace the all-reduce of DistributedDataParallel."""
        if args.world_size > 1 and not _ddp_wrappers(self.trainer):
            raise InputError(
                f"the model is trained as {type(self.trainer.model_wrapped).__name__}; gossip needs the whole model on "
                "every rank, as with DistributedDataParallel: remove fsdp, deepspeed and tensor parallelism"
            )
        if not self._is_in_train:
            raise InputError("pass GossipCallback the trainer to which you add it, and call trainer.train()")
        self._run.begin(self._resumed_from)
        self._resumed_from = None
        if args.eval_on_start:
            self._run.driver.show_average()

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Restore this rank's own weights, if the model holds the average."""
        self._run.driver.show_own()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Average with the peers, even if the gradient scaler skipped the optimizer step."""
        self._run.end_step(control)
        self._before_reports(control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Load the averaged weights into the model if the Trainer is about to evaluate or save it."""
        self._before_reports(control)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Leave the averaged weights in the model, unless the Trainer has loaded its best checkpoint."""
        self._run.end()

    def _before_reports(self, control: TrainerControl) -> None:
        """Prepare what the Trainer is about to log, evaluate or save."""
        self._run.before_reports(control)
        if control.should_log:
            self._measured = self._run.driver.measure()
        if control.should_evaluate or control.should_save:
            self._run.driver.show_average()


class _OnFixedRanks:
    """Keeps the Trainer's ranks from waiting for each other between rounds, during one call of ``train``."""

    driver: FixedRanks

    def __init__(self, callback: GossipCallback, patches: ExitStack, beside: Callable[[], dist.ProcessGroup]) -> None:
        self._callback = callback
        self._trainer = callback.trainer
        self._patches = patches
        self._beside = beside
        self._has_mesh = callback.options.get("mesh") is not None
        self._has_own_metrics = False  # whether each rank has computed TRL's metrics alone
        self._gathers_only_metrics = private_names.gathers_only_metrics(self._trainer)
        self._has_warned = False
        self._data = TrainerData(self._trainer, patches, callback.options, as_site=False)
        private_names.after_wrapping_model(patches, self._trainer, self._configure_ddp)

    def begin(self, checkpoint: Path | None) -> None:
        """Create the mixer, and restore this rank's state."""
        trainer = self._trainer
        args = trainer.args
        self.driver = FixedRanks(trainer.model, self._callback.schedule, self._callback.options, self._stateful)
        self._average_among(self._beside() if self._has_mesh else None)
        replace_attribute(self._patches, args, "average_tokens_across_devices", False)
        if args.save_strategy != "no" and not args.save_on_each_node and _has_unshared_disks(args):
            # The Trainer can resume only if every machine has the saved model.
            replace_attribute(self._patches, args, "save_on_each_node", True)
        if self.driver.mixer.size > 1:
            self._warn_of_settings_that_wait()
            TRANSFORMERS.wrap(self._patches, trainer, "training_step", self._training_step)
        if checkpoint is not None:
            self.driver.resume(trainer.state.global_step, _read_state(self._rank_file(checkpoint)))
        self.driver.use_loader(self._data.loader)

    def end_step(self, control: TrainerControl) -> None:
        """Count a step."""
        self.driver.end_step()
        self._data.follow_epoch()
        self._data.end_epoch_if_due(self._trainer.state.global_step - 1, control)

    def before_reports(self, control: TrainerControl) -> None:
        """Average TRL's metrics over the ranks, once for each log entry."""
        if self._has_own_metrics and (control.should_log or control.should_training_stop):
            metrics = private_names.unlogged_metrics(self._trainer)
            ranks = from_all_ranks({name: fmean(values) for name, values in metrics.items() if values})
            for name in metrics:
                metrics[name] = [means[name] for means in ranks if name in means]

    def end(self) -> None:
        """Leave the average in the model, and let DistributedDataParallel all-reduce again."""
        self.driver.finish()
        self._average_among(dist.group.WORLD)

    # Collectives in local steps

    def _warn_of_settings_that_wait(self) -> None:
        if isinstance(self._trainer.callback_handler.train_dataloader, DataLoaderDispatcher):
            warn_on_first_rank(
                "rank 0 reads all training data and broadcasts each batch, so the ranks wait for each other in every "
                'step. If every rank can read the data, pass accelerator_config={"dispatch_batches": False} to '
                "TrainingArguments"
            )
        if self._trainer.args.include_num_input_tokens_seen not in (False, "no"):
            self._refuse_with_split_batch("include_num_input_tokens_seen")
            warn_on_first_rank(
                "include_num_input_tokens_seen makes the ranks wait for each other after every batch; remove it"
            )

    def _refuse_with_split_batch(self, gatherer: str) -> None:
        if self._data.loader is not None:
            raise InputError(
                f"{gatherer} gathers values from all ranks for each batch, but with split_batch=True the ranks have "
                "different batches; run each machine as a site of an elastic run, or remove split_batch=True"
            )

    def _training_step(self, training_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        with ExitStack() as patches:
            TRANSFORMERS.wrap(patches, self._trainer.accelerator, "gather", self._gather)
            TRANSFORMERS.wrap(patches, self._trainer.accelerator, "reduce", self._wait_for_all)
            return training_step(*arguments, **keywords)

    def _gather(self, gather: Callable[[Any], Any], tensor: Any) -> Any:
        if not self._gathers_only_metrics:
            return self._wait_for_all(gather, tensor)
        # Pretend that all ranks have this rank's values. The mean of such a sum over the ranks is the true sum.
        self._has_own_metrics = True
        ranks = self._trainer.args.world_size
        return recursively_apply(lambda own: torch.cat([torch.atleast_1d(own.detach())] * ranks), tensor)

    def _wait_for_all(self, collective: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        self._refuse_with_split_batch(type(self._trainer).__name__)
        if not self._has_warned:
            self._has_warned = True
            warn_on_first_rank(
                f"{type(self._trainer).__name__} gathers values from all ranks in its training step, so the ranks wait "
                "for each other between rounds too. To avoid that, run each machine as a site of an elastic run"
            )
        return collective(*arguments, **keywords)

    # DistributedDataParallel

    def _configure_ddp(self, model: torch.nn.Module) -> None:
        accelerator = self._trainer.accelerator
        if not dist.is_initialized() or isinstance(accelerator.ddp_handler, _DDPHandler | None):
            return
        options: dict[str, Any] = {"process_group": self._beside()}
        if not self._has_mesh:
            options["static_graph"] = False  # a static graph fails unless the first step has an all-reduce
        replace_attribute(self._patches, accelerator, "ddp_handler", _DDPHandler(accelerator.ddp_handler, options))

    def _average_among(self, ranks: dist.ProcessGroup | None) -> None:
        """Make DistributedDataParallel average gradients within the group `ranks`. With None, disable the averaging."""
        for wrapper in _ddp_wrappers(self._trainer):
            wrapper.require_backward_grad_sync = wrapper.require_forward_param_sync = ranks is not None
            if ranks is not None and ranks is not wrapper.process_group:
                set_ddp_group(wrapper, ranks)

    # Checkpoints

    def _stateful(self) -> dict[str, Any]:
        """Return the objects whose state can differ between ranks. Schedulers differ if a scaler skips a step."""
        trainer = self._trainer
        named = {
            "optimizer": trainer.optimizer,
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
        }
        return {name: each for name, each in named.items() if each is not None}

    def _rank_file(self, folder: str | Path) -> Path:
        return Path(folder, f"gossip_state_{self._trainer.args.process_index}.pt")

    def save(self, folder: str) -> None:
        """Add this rank's state to a checkpoint."""
        trainer = self._trainer
        # If `control` has not announced this checkpoint, as after a signal, this rank may be the only one saving.
        if trainer.args.world_size == 1 or not (trainer.control.should_save and self.driver.shows_average):
            return
        _write_state(self._rank_file(folder), self.driver.checkpoint())
        # All ranks must have written their files before the Trainer completes this checkpoint and deletes older ones.
        dist.barrier()


class _AsSite:
    """Keeps the Trainer's step, epoch and data in sync with the elastic run, during one call of ``train``."""

    driver: ElasticSite

    def __init__(self, callback: GossipCallback, patches: ExitStack) -> None:
        self._callback = callback
        self._trainer = trainer = callback.trainer
        self._patches = patches
        own_data = callback.options.get("own_data")
        if trainer.args.auto_find_batch_size:
            raise InputError("the batch size cannot change during an elastic run; remove auto_find_batch_size")
        if own_data and trainer.args.max_steps <= 0:
            raise InputError("sites with their own data have epochs of different lengths; set max_steps")
        TRANSFORMERS.wrap(patches, trainer, "training_step", self._training_step)
        self._data = TrainerData(trainer, patches, callback.options, as_site=True)

    def _training_step(self, training_step: Callable[..., torch.Tensor], *arguments: Any, **more: Any) -> torch.Tensor:
        self.driver.add_batch(more["inputs"] if "inputs" in more else arguments[1], self._trainer.args.train_batch_size)
        loss = training_step(*arguments, **more)
        self.driver.add_loss(loss)
        return loss

    def begin(self, checkpoint: Path | None) -> None:
        """Join the run, now that the Trainer has created its optimizer and loaded its checkpoint."""
        trainer = self._trainer
        self.driver = ElasticSite(
            trainer.model,
            self._callback.schedule,
            self._callback.options,
            state=[trainer.optimizer, trainer.lr_scheduler],
            output=trainer.args.output_dir,
            last_step=trainer.state.max_steps,
        )
        self._patches.push(self._abandon_after_error)
        if checkpoint is not None:
            self.driver.resume(trainer.state.global_step, _read_state(checkpoint / SITE_FILE))
        if trainer.args.max_steps <= 0:
            self.driver.explain_epochs(self._data.steps_per_epoch)
        self.driver.join(self._data.loader, self._settings())
        self._follow_step()
        if not self.driver.has_steps_left:
            self.driver.finish()
            # The Trainer checks for the end only after a step.
            TRANSFORMERS.wrap(self._patches, trainer, "get_batch_samples", lambda *_, **__: ([], None))

    def _abandon_after_error(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self.driver.abandon(error)

    def _settings(self) -> dict[str, Any]:
        """Return the arguments that shape a step, and are not part of the state that a joiner receives."""
        args = self._trainer.args
        return {
            "learning-rate schedule": getattr(args.lr_scheduler_type, "value", args.lr_scheduler_type),
            "number of warmup steps": args.get_warmup_steps(self._trainer.state.max_steps),
            "lr_scheduler_kwargs": args.lr_scheduler_kwargs or {},
            "max_grad_norm": args.max_grad_norm or 0,
        }

    def end_step(self, control: TrainerControl) -> None:
        """Count a step. If the run's step jumps ahead, trigger the logging, evaluation and saving that were skipped."""
        state = self._trainer.state
        counted = state.global_step
        # The gradient scaler skipped the step on this site, but not on the other sites.
        if self._trainer.accelerator.optimizer_step_was_skipped:
            self.driver.mixer.advance_schedulers()
        self.driver.end_step()
        for step in range(counted + 1, self.driver.mixer.step + 1):
            state.global_step = step
            DefaultFlowCallback().on_step_end(self._trainer.args, state, control)
        state.global_step = counted
        self._follow_step()
        self._data.end_epoch_if_due(counted - 1, control)

    def before_reports(self, control: TrainerControl) -> None:
        """Leave the run if training is about to stop, so that the last evaluation and save use the final model."""
        if control.should_training_stop:
            self.driver.finish()
            self._follow_step()
        # Early stopping, the best checkpoint and a scheduler that waits for a plateau all need every evaluation.
        is_needed = self._trainer.args.metric_for_best_model is not None
        if control.should_evaluate and not is_needed and self.driver.skips_evaluation():
            control.should_evaluate = False

    def end(self) -> None:
        """Leave the run, if this site has not left it yet."""
        trainer = self._trainer
        self.driver.finish()
        if trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
            warn_on_first_rank(
                f"{self.driver.mixer.site} has loaded its own best checkpoint, {trainer.state.best_model_checkpoint}, "
                "so its model may differ from those of the other sites; without load_best_model_at_end, all sites end "
                "with the same model"
            )

    def _follow_step(self) -> None:
        trainer = self._trainer
        private_names.skip_in_mean_loss(trainer, self.driver.mixer.step - trainer.state.global_step)
        trainer.state.global_step = self.driver.mixer.step
        self._data.follow_epoch()

    def save(self, folder: str) -> None:
        """Add the mixer's state to a checkpoint; all ranks of the site call this together."""
        state = self.driver.checkpoint()
        if self._trainer.args.should_save:
            _write_state(Path(folder, SITE_FILE), state)


class _DDPHandler:
    """Wraps Accelerate's DistributedDataParallel settings, to add arguments that Accelerate has no field for."""

    def __init__(self, handler: Any, options: dict[str, Any]) -> None:
        self._handler = handler
        self._options = options

    def to_kwargs(self) -> dict[str, Any]:
        return {**self._handler.to_kwargs(), **self._options}

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_handler"), name)


def _ddp_wrappers(trainer: Trainer) -> list[DistributedDataParallel]:
    return [module for module in trainer.model_wrapped.modules() if isinstance(module, DistributedDataParallel)]


def _correct_backend() -> None:
    """On GPUs, Accelerate assumes NCCL even if the process group uses gloo, and then fails to gather logits."""
    if dist.is_initialized() and "nccl" not in dist.get_backend_config() and PartialState().backend == "nccl":
        PartialState().backend = "gloo"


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


def _write_state(path: Path, state: dict[str, Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        torch.save(state, file)


def _read_state(path: Path) -> dict[str, Any] | None:
    """Read the state file that a callback has added to a checkpoint. Return None if the file does not exist."""
    if not path.exists():
        return None
    try:
        state: dict[str, Any] = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:  # torch.load raises many types of exceptions for a damaged file
        raise InputError(
            f"{path} cannot be read ({error}); use another checkpoint, or delete this file to resume from the "
            "checkpoint's model"
        ) from error
    return state
