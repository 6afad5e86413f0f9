"""Elastic training for the Hugging Face and Lightning callbacks: options, the mixer, and this site's DataLoader."""

from __future__ import annotations

import os
import warnings
from collections.abc import Generator, Iterator, Mapping, Sequence
from inspect import signature
from math import ceil
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.elastic.arguments import only_joins
from topokit_trainer.elastic.batches import BatchQueue
from topokit_trainer.elastic.loaders import hash_of, source_of
from topokit_trainer.elastic.messages import print_message
from topokit_trainer.elastic.mixer import ElasticMixer
from topokit_trainer.elastic.quorum import LOG_FOLDER
from topokit_trainer.elastic.replay import REPLAY
from topokit_trainer.gossip.mixer import GossipMixer

ELASTIC_OPTIONS = {*signature(ElasticMixer).parameters, "own_data"}
FIXED_RANK_OPTIONS = set(signature(GossipMixer).parameters)
REPEATS = 2  # one equal hash is no proof, because all batches of an unknown class have the same hash


def joins_run(options: Mapping[str, Any]) -> bool:
    """Return whether a callback with these options takes part in an elastic run."""
    by_environment = os.environ.get("TOPOKIT_INVITE") or os.environ.get(REPLAY)
    return bool(options.get("invite") or options.get("lighthouse") or by_environment)


def fixed_rank_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the callback's options that `GossipMixer` accepts, for a run that is not elastic.

    Raise `InputError` if the options ask to wait for other sites.
    """
    if options.get("min_sites", 1) > 1 or only_joins(options.get("join_only")):
        raise InputError(
            "this site is told to wait for other sites, but it has no invitation; set TOPOKIT_INVITE to the invitation "
            "that `topokit lighthouse --invite HOST` prints"
        )
    if os.environ.get("TORCHFT_LIGHTHOUSE"):
        warnings.warn(
            "the callback ignores TORCHFT_LIGHTHOUSE, and joins no elastic run; to join one, pass lighthouse= or set "
            "TOPOKIT_INVITE",
            RuntimeWarning,
            stacklevel=3,
        )
    elastic_only = ELASTIC_OPTIONS - FIXED_RANK_OPTIONS
    return {name: value for name, value in options.items() if name not in elastic_only}


class SharedLoader:
    """Replaces a trainer's DataLoader, and yields only the batches that are assigned to this rank.

    The trainer ends each epoch after ``len()`` batches. The next epoch's iterator continues where the previous one
    stopped.

    Parameters
    ----------
    endless_length : int
        The value of ``len()`` for an iterable dataset that has no length.
    """

    def __init__(self, loader: Any, ranks: int, endless_length: int) -> None:
        self.source = source_of(loader)
        self.dataset = loader.dataset
        self.batch_size = loader.batch_size
        self._batches: Generator[Any] | None = None
        try:
            self._length = ceil(len(self.dataset) / ((self.batch_size or 1) * ranks))
        except TypeError:
            self._length = endless_length
        if self._length < 1:
            raise InputError("the training stream has no length, so the run needs max_steps")

    def __len__(self) -> int:
        """Return the number of batches per epoch, which is the number that this site would need to train alone."""
        return self._length

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's batches. Trainers may create this iterator before the site has joined the run."""
        while self._batches is not None:  # `yield from` would close the batches together with this iterator
            yield next(self._batches)
        raise InputError(
            "in an elastic run, the Trainer's DataLoader has batches only during training; to look at the data, "
            "iterate over your own DataLoader"
        )

    def open(self, queue: BatchQueue) -> None:
        """Start loading the batches that `queue` assigns to this site."""
        self._batches = self.source.batches(queue)

    def close(self) -> None:
        """Stop the DataLoader's workers."""
        if self._batches is not None:
            self._batches.close()
            self._batches = None


class ElasticCallbackMixer(ElasticMixer):
    """An `ElasticMixer` that a trainer's callback drives through hooks, instead of a ``with`` block.

    Parameters
    ----------
    options : mapping
        The options that the user passed to the callback.
    last_step : int
        The step at which the run ends, or 0 if there is no limit.
    """

    def __init__(
        self,
        model: nn.Module,
        schedule: str | Path | Schedule,
        options: Mapping[str, Any],
        *,
        state: Sequence[Any],
        output: str | Path,
        last_step: int,
    ) -> None:
        for name in sorted(FIXED_RANK_OPTIONS - ELASTIC_OPTIONS):
            if options.get(name) is not None:
                raise InputError(
                    f"{name}= applies only to runs with a fixed set of ranks, but this script joins an elastic run; "
                    "remove it"
                )
        if not isinstance(schedule, str):
            raise InputError("an elastic run needs the name of a topology, such as 'tree-packing', not a schedule")
        defaults: dict[str, Any] = {"outer": "average", "log": Path(output, LOG_FOLDER)}
        passed = {name: value for name, value in options.items() if value is not None and name != "own_data"}
        super().__init__(model, schedule, state=state, **defaults | passed)
        self.last_step = last_step
        self._loader: SharedLoader | None = None
        self._loss: Tensor | None = None  # the summed loss of the current step's batches
        self._stepped_batches = 0  # the number of batches in the current round's completed steps
        self._repeated: set[str] = set()  # the hashes of own batches that another site has trained on too
        self._unlogged_wait = 0.0
        self._logged_bytes = 0

    @property
    def is_member(self) -> bool:
        """Whether this site has joined the run, and has not left it yet."""
        return self._training

    @property
    def has_steps_left(self) -> bool:
        """Whether the run has not reached its last step."""
        return not self.last_step or self.step < self.last_step

    def resume(self, step: int, saved: dict[str, Any] | None) -> None:
        """Restore the mixer from `saved`, the mixer's entry in the trainer's checkpoint. Call before `join`."""
        if saved is not None:
            self.load_state_dict(saved)
        elif step:
            self._state.position.earlier_steps = step
            self.warn(
                f"the checkpoint of step {step} has no state of an elastic run. If this site begins the run, it starts "
                "at that step, with new outer momentum and from the beginning of the data"
            )

    def join(self, loader: SharedLoader | None, settings: Mapping[str, Any]) -> None:
        """Join the elastic run, or start it if this is the first site.

        Parameters
        ----------
        loader : SharedLoader or None
            The shared training data, or None if each site has its own data.
        settings : mapping
            The trainer's settings that must be equal on all sites. These settings may change when a run is resumed.
        """
        self._trainer_settings = {"number of steps": self.last_step, "own_data": loader is None, **settings}
        self._participant.last_step = self.last_step
        resumed_at = self.step
        if loader is not None:
            self._queue.restart(loader.source.data)  # refuse a different dataset before the download
        self.__enter__()
        if self.step < resumed_at:
            self.warn(f"the run is at step {self.step}, so this site's checkpoint of step {resumed_at} is not used")
        self._stepped_batches = self._state.position.used_batches
        self.use_loader(loader)

    def use_loader(self, loader: SharedLoader | None) -> None:
        """Close the previous loader, and make `loader` yield this site's batches."""
        if self._loader is not None:
            self._loader.close()
        self._loader = loader
        if loader is not None:
            loader.open(self._queue)

    def add_batch(self, batch: Any) -> None:
        """With own data, report the first batch of each round, and warn if other sites train on the same batches."""
        activity = self._participant.activity
        if self._loader is not None or activity.first_batch or len(self._repeated) >= REPEATS:
            return
        activity.first_batch = hash_of(batch)
        hashes = {site: report.first_batch for site, report in self._participant.members.quorum.current.items()}
        twins = [site for site, first in hashes.items() if first and first == hashes.get(self.site)]
        if len(twins) > 1:
            self._repeated.add(hashes[self.site])
        if len(self._repeated) == REPEATS:
            self.warn(
                f"{' and '.join(twins)} train on the same batches, so they repeat each other's work; shuffle the data "
                "with a different seed on each site, such as data_seed= in TrainingArguments"
            )

    def add_loss(self, loss: Tensor) -> None:
        """Add a batch's loss to the current step's loss. `loss` must already be scaled for accumulation."""
        self._loss = loss.detach() if self._loss is None else self._loss + loss.detach()

    def end_step(self) -> None:
        """Count a step, and run a round if one is due. A round can advance `step` to the count of a faster site."""
        if self._loss is not None:
            self.report(loss=self._loss)
            self._loss = None
        self._unlogged_wait += self.mix().waited
        self._stepped_batches = self._state.position.used_batches

    def advance_schedulers(self) -> None:
        """Step the learning-rate schedulers once. Call this if the trainer skipped their step."""
        self._state.advance_schedulers(1)

    def checkpoint(self) -> dict[str, Any]:
        """Return the mixer's part of a checkpoint. Batches whose gradients are only accumulated count as unused."""
        position = self._state.position
        used = position.used_batches
        position.used_batches = min(used, self._stepped_batches)
        try:
            return self.state_dict(frozen=False)
        finally:
            position.used_batches = used

    def metrics(self) -> dict[str, float]:
        """Return the metrics to log for the time since the last call."""
        metrics = {
            "gossip_waited": self._unlogged_wait,
            "gossip_bytes_sent": self.bytes_sent - self._logged_bytes,
            "gossip_sites": len(self.sites),
        }
        self._unlogged_wait = 0.0
        self._logged_bytes = self.bytes_sent
        return metrics

    def leave(self) -> None:
        """Share the last steps, make the model the mean of all sites' models, and leave the run."""
        if not self.is_member:
            return
        self._share_last_steps()
        state = self._state
        with self.averaged():
            mean = [x.clone() for x in (*state.stacks(), *state.buffers())]
        state.put(mean)
        self.use_loader(None)
        self.__exit__(None, None, None)
        others = [site for site in self.sites if site != self.site]
        if self.has_steps_left:
            self.tell(f"{self.site} stopped early, at step {self.step}; sites that continue get another model")
        elif others:
            self.tell(f"{self.site} finished at step {self.step}, together with {', '.join(others)}")
        else:
            self.tell(f"{self.site} finished at step {self.step}, without other sites")

    def abandon(self, error: BaseException) -> None:
        """Leave the run after an error, and tell the other sites the reason."""
        if self.is_member:
            self.__exit__(type(error), error, None)
            self.use_loader(None)

    def tell(self, message: str) -> None:
        """Print a line on the first rank of the site."""
        if not self._ranks.rank:
            print_message(message)

    def warn(self, message: str) -> None:
        """Warn on the first rank of the site."""
        if not self._ranks.rank:
            warnings.warn(message, RuntimeWarning, stacklevel=3)

    def explain_epochs(self, steps_per_epoch: int) -> None:
        """Print what an epoch means, for a run whose length is set in epochs."""
        self.tell(
            f"{self.site} trains for {self.last_step} steps, {steps_per_epoch} per epoch. N sites read the dataset N "
            "times in such an epoch; set max_steps to choose the length of the run directly"
        )
