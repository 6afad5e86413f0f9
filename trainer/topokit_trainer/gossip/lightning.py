"""A callback that makes the `Trainer` of Lightning train with gossip."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.connectors import data_connector
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.gossip.callback_mixer import (
    CallbackMixer,
    RankState,
    from_all_ranks,
    ranks_beside,
    replace_attribute,
)
from topokit_trainer.gossip.checkpoint_transfer import KEY, all_stopped_at, gather_states, load_or_fetch
from topokit_trainer.gossip.elastic_callback import ElasticCallbackMixer, fixed_rank_options, joins_run
from topokit_trainer.gossip.lightning_site import SITE_KEY, LightningSite
from topokit_trainer.ranks.routed_group import reachability_of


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
        pass options of `ElasticMixer`, and ``own_data=True`` if each site has a different dataset.

    Attributes
    ----------
    mixer : GossipMixer or ElasticMixer
        Available once training has begun.
    steps : int
        The number of completed steps.
    """

    def __init__(self, schedule: str | Path | Schedule, **options: Any) -> None:
        self.schedule = schedule
        self.options = options
        self.steps = 0
        self._patches = ExitStack()  # undoes this callback's changes to the Trainer's strategy
        self._site: LightningSite | None = None  # set only in an elastic run
        self._reset()
        if reachability_of(None) is not None:
            # After `prepare_data`, Lightning waits in a new gloo group that connects all pairs of ranks, which would
            # hang at a firewall. This happens before any callback hook runs, and no Trainer argument disables it.
            vars(data_connector)["_InfiniteBarrier"] = _barrier_afterwards

    @property
    def mixer(self) -> CallbackMixer | ElasticCallbackMixer:
        """The mixer of the current or most recent training run."""
        return self._mixer if self._site is None else self._site.mixer

    def _reset(self) -> None:
        self._patches.close()
        self._resuming = False
        self._rank_state: RankState | None = None  # read from the checkpoint, and held until training starts
        self._checkpoint_bytes = 0  # the bytes sent for loading a checkpoint, before the mixer is created
        self._started = False
        self._can_communicate = True

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Keep DistributedDataParallel from broadcasting the model, and let ranks fetch a checkpoint from rank 0."""
        self._reset()
        strategy = trainer.strategy
        if stage != "fit":
            return
        self._site = LightningSite(trainer, self.schedule, self.options) if joins_run(self.options) else None
        if self._site is not None or not isinstance(strategy, DDPStrategy):
            return
        beside = ranks_beside(self.options.get("mesh"))
        replace_attribute(self._patches, strategy, "_ddp_kwargs", strategy._ddp_kwargs | {"process_group": beside})
        replace_attribute(
            self._patches, strategy, "load_checkpoint", partial(self._load_checkpoint, strategy.load_checkpoint)
        )

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Create the mixer, and disable DistributedDataParallel's all-reduce between the ranks that gossip."""
        strategy = trainer.strategy
        if trainer.world_size > 1 and not isinstance(strategy.model, DistributedDataParallel):
            raise InputError(
                f"the strategy is {type(strategy).__name__}; gossip needs the whole model on every rank, as "
                "with DistributedDataParallel: use strategy='ddp'"
            )
        if self._site is not None:
            return
        self._patches.close()
        if self.options.get("mesh") is None:
            strategy.model = pl_module
        options = fixed_rank_options(self.options)
        self._mixer = CallbackMixer(pl_module, self.schedule, optimizers=lambda: trainer.optimizers, **options)
        self._mixer.count_checkpoint_bytes(self._checkpoint_bytes)
        self._run = from_all_ranks(uuid4().hex)[0]

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the elastic run, or restore this rank's state, now that Lightning has loaded its optimizers."""
        if self._site is not None:
            self._site.join()
            self.steps = trainer.global_step
            return
        self._optimizer_steps = trainer.global_step
        if self._resuming:
            self._mixer.resume(self.steps, self._rank_state, _stateful(trainer))
            self._rank_state = None
        else:
            self._mixer.skip_to(self.steps)  # count the steps of an earlier call of fit()
        self._started = True
        # Patch the method in which sharding strategies gather the model, because Lightning calls no callback hook when
        # it saves only the weights.
        strategy = trainer.strategy
        average = partial(self._average_state_dict, trainer, strategy.lightning_module_state_dict)
        replace_attribute(self._patches, strategy, "lightning_module_state_dict", average)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, *_: Any
    ) -> None:
        """Average with the peers, even if the gradient scaler skipped the optimizer step."""
        if self._site is not None:
            self._site.mixer.add_batch(batch)
            self._site.add_loss(outputs)
        with self._communicating():
            self._mix_if_stepped(trainer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the averaged weights into the model for validation."""
        if trainer.state.fn == "fit" and self._site is None:
            with self._communicating():
                self._mixer.show_average()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore this rank's own weights after validation."""
        if trainer.state.fn == "fit" and self._site is None:
            self._mixer.show_own()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the averaged weights in the model at the end of training."""
        with self._communicating():
            if self._site is None:
                self._mixer.end_training()
            else:
                self._site.close()
        self._patches.close()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave the elastic run, and tell the other sites the reason."""
        if self._site is not None:
            self._site.close(exception)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Undo this callback's changes to the Trainer, even if the Trainer had no steps left to train."""
        if self._site is not None and stage == "fit":
            self._site.close()

    def _mix_if_stepped(self, trainer: Trainer) -> None:
        before = self.steps
        if self._site is not None:
            self._site.end_step()
            self.steps = trainer.global_step
        elif trainer.global_step != self._optimizer_steps:
            self._optimizer_steps = trainer.global_step
            self.steps += 1
            self._mixer.mix()
        every = trainer.log_every_n_steps  # type: ignore[attr-defined]
        if trainer.loggers and every and self.steps // every > before // every:
            metrics = self.mixer.metrics()
            for logger in trainer.loggers:
                logger.log_metrics(metrics, self.steps - 1)  # Lightning numbers logged steps from 0

    @contextmanager
    def _communicating(self) -> Iterator[None]:
        """Wrap communication. If it raises, messages may be left unmatched, so all later communication is disabled."""
        self._can_communicate = False
        yield
        self._can_communicate = True

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the callback's state that is the same on all ranks: the number of steps."""
        return {"steps": self.steps}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from a checkpoint."""
        self.steps = state_dict["steps"]

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the states of all ranks to the checkpoint, which rank 0 writes."""
        if self._site is not None:
            self._save_site(self._site, trainer, checkpoint)
            return
        if not self._started or trainer.world_size == 1 or not self._all_ranks_save(trainer):
            return
        with self._communicating():
            checkpoint[KEY], sent = gather_states(self._mixer.rank_state(_stateful(trainer)))
        self._mixer.count_checkpoint_bytes(sent)

    def _save_site(self, site: LightningSite, trainer: Trainer, checkpoint: dict[str, Any]) -> None:
        if not site.has_joined or not self._can_communicate:  # an exception has interrupted a round
            return
        if not trainer.interrupted:
            with self._communicating():
                self._mix_if_stepped(trainer)  # an earlier callback may save before on_train_batch_end has mixed
        checkpoint[SITE_KEY] = site.mixer.checkpoint()

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Read this rank's state from the checkpoint, and keep it until training starts."""
        if trainer.state.fn != "fit":
            return
        if self._site is not None:
            self._site.saved = checkpoint.get(SITE_KEY)
        else:
            self._resuming = True
            self._rank_state = checkpoint.get(KEY, {}).get(trainer.global_rank)

    def _load_checkpoint(self, load: Any, *arguments: Any, **keywords: Any) -> dict[str, Any]:
        checkpoint, self._checkpoint_bytes = load_or_fetch(partial(load, *arguments, **keywords))
        return checkpoint

    def _all_ranks_save(self, trainer: Trainer) -> bool:
        """Return whether all ranks take part in saving this checkpoint. After an exception, some ranks may not."""
        if not trainer.interrupted or trainer.world_size == 1:
            return True
        # Once the exception has left `fit`, Lightning has moved the module to the CPU.
        on_device = trainer.lightning_module.device == trainer.strategy.root_device
        if not (self._can_communicate and on_device):
            return False
        return all_stopped_at(self._run, f"{self.steps} {trainer.global_step} {self._mixer.shows_average}")

    def _average_state_dict(self, trainer: Trainer, state_dict: Any) -> dict[str, Any]:
        if self._mixer.shows_average:
            return _with_copies(state_dict())
        if not self._all_ranks_save(trainer):
            warnings.warn(
                "the ranks have not stopped together, so the checkpoint has the model of rank 0 instead of the "
                "average; that model lacks the updates that the other ranks had not yet sent",
                RuntimeWarning,
                stacklevel=2,
            )
            return _with_copies(state_dict())
        with self._communicating():
            self._mix_if_stepped(trainer)  # an earlier callback may save before on_train_batch_end has mixed
            self._mixer.show_average()
        state = _with_copies(state_dict())
        self._mixer.show_own()
        return state


@contextmanager
def _barrier_afterwards() -> Iterator[None]:
    yield
    if dist.is_initialized():
        dist.barrier()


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
