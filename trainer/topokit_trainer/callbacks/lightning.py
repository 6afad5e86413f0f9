"""A callback that makes the `Trainer` of Lightning train with gossip."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any
from uuid import uuid4

from lightning.pytorch import Callback, LightningModule, Trainer, callbacks
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.callbacks import private_names
from topokit_trainer.callbacks.checkpoint_transfer import KEY, all_stopped_at, gather_states, load_or_fetch
from topokit_trainer.callbacks.driver import warn_on_first_rank
from topokit_trainer.callbacks.elastic_site import ElasticSite
from topokit_trainer.callbacks.fixed_ranks import FixedRanks, from_all_ranks, ranks_beside
from topokit_trainer.callbacks.options import check_options, joins_run
from topokit_trainer.callbacks.private_names import LIGHTNING, DefaultGroupBarrier, LightningCounters
from topokit_trainer.callbacks.shared_loader import SharedLoader, shares_data
from topokit_trainer.common.messages import warn
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.elastic.mixer import ElasticMixer
from topokit_trainer.elastic.site.schedulers import PeriodicScheduler
from topokit_trainer.gossip.mixer import GossipMixer

SITE_KEY = "topokit_elastic"  # the checkpoint key that holds the state of an elastic run


class GossipCallback(Callback):
    """Makes `Trainer` average by gossip, not by all-reduce: ``Trainer(callbacks=GossipCallback("ring"), ...)``.

    Each rank computes steps on its own batches, and then averages its parameters with those of its peers. The Trainer
    validates and saves the averaged model, which every rank has after training. Checkpoints also contain each rank's
    own state, so that a run resumes exactly. docs/callbacks.md lists the metrics, which are logged every
    ``log_every_n_steps`` steps.

    Use ``strategy="ddp"``. During training, the strategy holds the bare module instead of DistributedDataParallel.

    If ``TOPOKIT_INVITE``, ``invite`` or ``lighthouse`` is set, the script is one site of an elastic run instead. The
    site's ranks then use DistributedDataParallel as usual, and the run sets the site's step and share of the data.

    Parameters
    ----------
    schedule : str, Path or Schedule
        As for `GossipMixer`. In an elastic run, pass the name of a topology.
    **options
        Options of `GossipMixer`, such as ``every=4``. A batch counts as a step if an optimizer has stepped in it. With
        ``mesh=``, DistributedDataParallel averages gradients along the mesh axes that do not gossip. In an elastic run,
        pass options of `ElasticMixer`, and ``own_data=True`` if each site has a different dataset. With
        ``split_batch=True``, the DataLoader's batch size times ``accumulate_grad_batches`` is the batch of the whole
        run, and each rank or site computes a share of it by its speed.
        ``exact_average=True`` passes ``exact=True`` to the mixer's ``averaged``.

    Attributes
    ----------
    mixer : GossipMixer or ElasticMixer
        Available once training has begun.
    steps : int
        The number of completed steps.
    """

    def __init__(self, schedule: str | Path | Schedule, **options: Any) -> None:
        check_options(options)
        self.schedule = schedule
        self.options = options
        self.steps = 0
        self._fit = _Fit(self)
        self._until_setup = ExitStack()
        if reachability_of(None) is not None:  # `prepare_data` runs before any hook of a callback
            self._until_setup.enter_context(DefaultGroupBarrier())
            weakref.finalize(self, self._until_setup.close)

    @property
    def mixer(self) -> GossipMixer | ElasticMixer:
        """The mixer of the current or most recent training run."""
        return self._fit.driver.mixer

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Adapt the Trainer to fixed ranks, or to an elastic run."""
        self._until_setup.close()
        if reachability_of(None) is not None:
            DefaultGroupBarrier().use_in(trainer)
        self._fit.reset()
        if stage == "fit":
            self._fit = (_AsSite if joins_run(self.options) else _OnFixedRanks)(self, trainer)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Create the mixer, and disable DistributedDataParallel's all-reduce between the ranks that gossip."""
        strategy = trainer.strategy
        if trainer.world_size > 1 and not isinstance(strategy.model, DistributedDataParallel):
            raise InputError(
                f"the strategy is {type(strategy).__name__}; gossip needs the whole model on every rank, as "
                "with DistributedDataParallel: use strategy='ddp'"
            )
        self._fit.prepare()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the elastic run, or restore this rank's state, now that Lightning has loaded its optimizers."""
        self._fit.begin()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, *_: Any
    ) -> None:
        """Average with the peers, even if the gradient scaler skipped the optimizer step."""
        self._fit.add_batch(batch, outputs)
        self._fit.mix_if_stepped(trainer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the averaged weights into the model for validation."""
        if trainer.state.fn == "fit" and self._fit.has_driver:
            with self._fit.communicating():
                self._fit.driver.show_average()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore this rank's own weights after validation."""
        if trainer.state.fn == "fit" and self._fit.has_driver:
            self._fit.driver.show_own()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the averaged weights in the model at the end of training."""
        with self._fit.communicating():
            self._fit.driver.finish()
        self._fit.close()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave the elastic run, and tell the other sites the reason."""
        self._fit.abandon(exception)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Undo this callback's changes to the Trainer, even if the Trainer had no steps left to train."""
        if stage == "fit":
            self._fit.close()

    def state_dict(self) -> dict[str, Any]:
        """Return the callback's state that is the same on all ranks: the number of steps."""
        return {"steps": self.steps}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from a checkpoint."""
        self.steps = state_dict["steps"]

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the states of all ranks, or that of the elastic run, to the checkpoint."""
        self._fit.save(checkpoint)

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Read this rank's state from the checkpoint, and keep it until training starts."""
        if trainer.state.fn == "fit":
            self._fit.load(checkpoint)


class _Fit:
    """The callback's part in one call of ``fit``. This base class stands in before the first call, and does nothing."""

    driver: FixedRanks | ElasticSite

    def __init__(self, callback: GossipCallback) -> None:
        self._callback = callback
        self._patches = ExitStack()  # undoes the changes to the Trainer
        self._saved: dict[str, Any] | None = None  # read from the checkpoint, and held until training starts
        self._can_communicate = True
        self._loader: SharedLoader | None = None

    @property
    def has_driver(self) -> bool:
        """Whether there is a mixer. A site has none during Lightning's sanity check."""
        return hasattr(self, "driver")

    @contextmanager
    def communicating(self) -> Iterator[None]:
        """Wrap communication. If it raises, messages may be left unmatched, so all later communication is disabled."""
        self._can_communicate = False
        yield
        self._can_communicate = True

    def mix_if_stepped(self, trainer: Trainer) -> None:
        """Count the optimizer steps since the last call, and log the metrics if they are due."""
        before = self._callback.steps
        every = trainer.log_every_n_steps  # type: ignore[attr-defined]
        with self.communicating():
            self._count_steps()
            steps = self._callback.steps
            if trainer.loggers and every and steps // every > before // every:
                metrics = self.driver.measure() | self.driver.traffic()  # in this order, to count the measurement
                for logger in trainer.loggers:
                    logger.log_metrics(metrics, steps - 1)  # Lightning numbers logged steps from 0

    def _share_data(self, trainer: Trainer, *, as_site: bool) -> None:
        """Replace the training DataLoader, if the run chooses this rank's samples."""
        if shares_data(self._callback.options, as_site=as_site):
            private_names.wrap_train_loader(self._patches, trainer, partial(self._shared_loader, trainer))

    def _shared_loader(self, trainer: Trainer, get_loader: Callable[[], Any]) -> SharedLoader:
        self._loader = SharedLoader(
            get_loader(),
            self._callback.options,
            ranks=trainer.world_size,
            accumulation=trainer.accumulate_grad_batches,
            max_steps=trainer.max_steps,
            pads=False,
        )
        if self.has_driver:  # Lightning requests the DataLoader before or after the mixer is created, or again
            self.driver.use_loader(self._loader)
        return self._loader

    def _count_steps(self) -> None: ...

    def prepare(self) -> None: ...

    def begin(self) -> None: ...

    def add_batch(self, batch: Any, outputs: Any) -> None: ...

    def save(self, checkpoint: dict[str, Any]) -> None: ...

    def load(self, checkpoint: dict[str, Any]) -> None: ...

    def abandon(self, error: BaseException) -> None: ...

    def close(self) -> None:
        """Undo the changes to the Trainer at the end of ``fit``."""
        self._patches.close()

    def reset(self) -> None:
        """Undo what an exception has left behind, when the Trainer is used again."""
        self._patches.close()


class _OnFixedRanks(_Fit):
    """Keeps the ranks from waiting for each other between rounds, and saves the averaged model."""

    driver: FixedRanks

    def __init__(self, callback: GossipCallback, trainer: Trainer) -> None:
        super().__init__(callback)
        self._trainer = trainer
        self._resuming = False
        self._started = False
        self._checkpoint_bytes = 0  # the bytes sent for loading a checkpoint, before the mixer is created
        self._until_fit = self._patches.enter_context(ExitStack())
        self._share_data(trainer, as_site=False)
        if isinstance(trainer.strategy, DDPStrategy):
            beside = ranks_beside(callback.options.get("mesh"))
            private_names.set_ddp_arguments(self._until_fit, trainer.strategy, process_group=beside)
            LIGHTNING.wrap(self._until_fit, trainer.strategy, "load_checkpoint", self._load_or_fetch)

    def prepare(self) -> None:
        trainer = self._trainer
        callback = self._callback
        self._until_fit.close()
        if trainer.world_size > 1 and (name := _own_weight_average(trainer, callback)):
            raise InputError(
                f"{name} averages each rank's own weights over time, and gossip does not average those copies, so "
                "the ranks would validate and keep different models; remove that callback"
            )
        if callback.options.get("mesh") is None:
            trainer.strategy.model = trainer.lightning_module
        stateful = partial(_stateful, trainer)
        self.driver = FixedRanks(trainer.lightning_module, callback.schedule, callback.options, stateful)
        self.driver.use_loader(self._loader)
        self.driver.mixer.count_bytes(self._checkpoint_bytes)
        self._run = from_all_ranks(uuid4().hex)[0]
        if self.driver.mixer.size > 1 and private_names.broadcasts_sigterm(trainer):
            self._avoid_sigterm_broadcast()

    def _avoid_sigterm_broadcast(self) -> None:
        """Remove the broadcast, unless a checkpoint after SIGTERM needs all ranks at the same step."""
        trainer: Any = self._trainer
        if not any(map(_saves_on_exception, trainer.callbacks)):
            private_names.keep_sigterm_local(self._patches, trainer)
        elif self.driver.mixer.every > 1:
            warn_on_first_rank(
                "to save a checkpoint after SIGTERM, the ranks wait for rank 0 before every batch, which also defeats "
                "overlap=. On slow links, remove OnExceptionCheckpoint and save_on_exception, and save at intervals"
            )

    def begin(self) -> None:
        self._optimizer_steps = self._trainer.global_step
        if self._resuming:
            self.driver.resume(self._callback.steps, self._saved)
            self._saved = None
        else:
            self.driver.mixer.skip_to(self._callback.steps)  # count the steps of an earlier call of fit()
        self._started = True
        # Patch the method in which sharding strategies gather the model, because Lightning calls no callback hook when
        # it saves only the weights.
        LIGHTNING.wrap(self._patches, self._trainer.strategy, "lightning_module_state_dict", self._average_state_dict)

    def _count_steps(self) -> None:
        if self._trainer.global_step != self._optimizer_steps:
            self._optimizer_steps = self._trainer.global_step
            self._callback.steps += 1
            self.driver.end_step()

    def reset(self) -> None:
        super().reset()
        self._started = False  # the Trainer may now load other weights, to which the ranks' states do not belong

    def save(self, checkpoint: dict[str, Any]) -> None:
        if not self._started or self._trainer.world_size == 1 or not self._all_ranks_save():
            return
        with self.communicating():
            checkpoint[KEY], sent = gather_states(self.driver.checkpoint())
        self.driver.mixer.count_bytes(sent)

    def load(self, checkpoint: dict[str, Any]) -> None:
        self._resuming = True
        self._saved = checkpoint.get(KEY, {}).get(self._trainer.global_rank)

    def _load_or_fetch(self, load: Any, *arguments: Any, **keywords: Any) -> dict[str, Any]:
        checkpoint, self._checkpoint_bytes = load_or_fetch(partial(load, *arguments, **keywords))
        return checkpoint

    def _all_ranks_save(self) -> bool:
        """Return whether all ranks take part in saving this checkpoint. After an exception, some ranks may not."""
        trainer = self._trainer
        if not trainer.interrupted or trainer.world_size == 1:
            return True
        # Once the exception has left `fit`, Lightning has moved the module to the CPU.
        on_device = trainer.lightning_module.device == trainer.strategy.root_device
        if not (self._can_communicate and on_device):
            return False
        return all_stopped_at(self._run, f"{self._callback.steps} {trainer.global_step} {self.driver.shows_average}")

    def _average_state_dict(self, state_dict: Any) -> dict[str, Any]:
        if self.driver.shows_average:
            return _with_copies(state_dict())
        if not self._all_ranks_save():
            warn(
                "the ranks have not stopped together, so the checkpoint has the model of rank 0 instead of the "
                "average; that model lacks the updates that the other ranks had not yet sent"
            )
            return _with_copies(state_dict())
        self.mix_if_stepped(self._trainer)  # an earlier callback may save before on_train_batch_end has mixed
        with self.communicating():
            self.driver.show_average()
        state = _with_copies(state_dict())
        self.driver.show_own()
        return state


class _AsSite(_Fit):
    """Keeps the Trainer's step, epoch and data in sync with the elastic run."""

    driver: ElasticSite

    def __init__(self, callback: GossipCallback, trainer: Trainer) -> None:
        super().__init__(callback)
        self._trainer = trainer
        self._steps_per_epoch = 0  # 0 if each site counts its own epochs, or if epochs have no fixed number of steps
        self._share_data(trainer, as_site=True)

    def prepare(self) -> None:
        if name := _own_weight_average(self._trainer, self._callback):
            warn_on_first_rank(
                f"{name} averages this site's own weights over time, and that average replaces the final model, so "
                "the sites end with different models; without that callback, all sites end with the same model"
            )

    def begin(self) -> None:
        trainer = self._trainer
        self._counters = LightningCounters(trainer)
        if self._has_fixed_epochs():
            self._steps_per_epoch = ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        driver = ElasticSite(
            trainer.lightning_module,
            self._callback.schedule,
            self._callback.options,
            state=[*trainer.optimizers, *map(self._periodic, trainer.lr_scheduler_configs)],
            output=trainer.default_root_dir,
            last_step=self._last_step(),
        )
        driver.resume(trainer.global_step, self._saved)
        self._saved = None
        if trainer.max_steps < 0 and driver.last_step:
            driver.explain_epochs(self._steps_per_epoch)
        counts_epochs = any(config.interval == "epoch" for config in trainer.lr_scheduler_configs)
        if counts_epochs and not self._steps_per_epoch and trainer.lightning_module.automatic_optimization:
            warn_on_first_rank(
                "a scheduler steps once per epoch, but each site counts its own epochs, so the learning rates can "
                'differ between sites; use a scheduler with "interval": "step"'
            )
        epochs = {"number of steps per epoch": self._steps_per_epoch} if counts_epochs else {}
        driver.join(self._loader, {"gradient_clip_val": trainer.gradient_clip_val or 0, **epochs})
        self.driver = driver
        self._counters.set_step(driver.mixer.step)
        self._callback.steps = trainer.global_step
        if self._steps_per_epoch:
            self._counters.begin_epochs_at_step(self._patches, self._steps_per_epoch)

    def _has_fixed_epochs(self) -> bool:
        trainer: Any = self._trainer
        varies = any(isinstance(each, callbacks.GradientAccumulationScheduler) for each in trainer.callbacks)
        shared = not self._callback.options.get("own_data")
        return shared and trainer.lightning_module.automatic_optimization and not varies

    def _last_step(self) -> int:
        trainer = self._trainer
        limits = [trainer.max_steps] if trainer.max_steps > 0 else []
        if not self._steps_per_epoch and not limits:
            raise InputError(
                "set max_steps: with own_data=True, manual optimization or a GradientAccumulationScheduler, an epoch "
                "does not have the same number of steps on all sites"
            )
        if self._steps_per_epoch and trainer.max_epochs is not None and trainer.max_epochs > 0:
            limits.append(trainer.max_epochs * self._steps_per_epoch)
        return min(limits, default=0)

    def _periodic(self, config: Any) -> PeriodicScheduler:
        steps = self._steps_per_epoch if config.interval == "epoch" else 1
        return PeriodicScheduler(config.scheduler, steps * config.frequency)

    def add_batch(self, batch: Any, outputs: Any) -> None:
        """Record a batch, and its loss if the outputs of the training step contain one."""
        self.driver.add_batch(batch, getattr(self._trainer.train_dataloader, "batch_size", None))
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor) and loss.numel() == 1:
            self.driver.add_loss(loss)

    def _count_steps(self) -> None:
        driver = self.driver
        steps = self._trainer.global_step - driver.mixer.step
        if steps > 0 and driver.is_member:
            for _ in range(steps):  # with manual optimization, Lightning counts the step of each optimizer
                if driver.has_steps_left:
                    driver.end_step()
            if driver.mixer.step != self._trainer.global_step:
                self._counters.set_step(driver.mixer.step)
                if self._steps_per_epoch:
                    self._counters.jump_within_epoch(self._steps_per_epoch)
            if not driver.has_steps_left:
                driver.finish()  # before the last validation and checkpoint, so that both use the final model
        self._callback.steps = self._trainer.global_step

    def save(self, checkpoint: dict[str, Any]) -> None:
        if not self.has_driver or not self._can_communicate:  # an exception has interrupted a round
            return
        if not self._trainer.interrupted:
            self.mix_if_stepped(self._trainer)  # an earlier callback may save before on_train_batch_end has mixed
        checkpoint[SITE_KEY] = self.driver.checkpoint()

    def load(self, checkpoint: dict[str, Any]) -> None:
        self._saved = checkpoint.get(SITE_KEY)

    def close(self) -> None:
        super().close()
        if self.has_driver:
            self.driver.finish()
            self._counters.set_step(self.driver.mixer.step)

    def abandon(self, error: BaseException) -> None:
        self._patches.close()
        if self.has_driver:
            self.driver.abandon(error)


def _own_weight_average(trainer: Any, gossip: GossipCallback) -> str | None:
    """Return the name of a callback that replaces the mean of all models by an average of this rank's weights."""
    is_after_gossip = False
    for each in trainer.callbacks:
        is_after_gossip |= each is gossip
        # StochasticWeightAveraging replaces the weights only at the end, so an earlier one is averaged.
        is_late = is_after_gossip and isinstance(each, callbacks.StochasticWeightAveraging)
        if is_late or isinstance(each, getattr(callbacks, "WeightAveraging", ())):  # Lightning 2.5 lacks that class
            return type(each).__name__
    return None


def _saves_on_exception(callback: Callback) -> bool:
    return isinstance(callback, callbacks.OnExceptionCheckpoint) or getattr(callback, "save_on_exception", False)


def _stateful(trainer: Trainer) -> dict[str, Any]:
    """Return the objects whose state differs between ranks. The precision plugin holds the gradient scaler."""
    optimizers = {f"optimizer {number}": each for number, each in enumerate(trainer.optimizers)}
    schedulers = {f"scheduler {number}": each.scheduler for number, each in enumerate(trainer.lr_scheduler_configs)}
    return optimizers | schedulers | {"precision": trainer.precision_plugin}


def _with_copies(state: dict[str, Any]) -> dict[str, Any]:
    """Replace a state dict's tensors by CPU copies. The dict is changed in place, to keep its version metadata."""
    for name, value in state.items():
        if isinstance(value, Tensor):
            state[name] = value.detach().to("cpu", copy=True)
    return state
