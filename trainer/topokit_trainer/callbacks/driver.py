"""The interface through which a trainer's callback drives a mixer, and the options that choose its implementation.

The options decide whether a script trains on fixed ranks or as a site of an elastic run.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Generator, Mapping
from difflib import get_close_matches
from inspect import signature
from typing import Any, Generic, TypeVar

import torch.distributed as dist

from topokit.errors import InputError
from topokit.network.strategies import LOCAL
from topokit_trainer.callbacks.loaded_model import WHOLE_MODEL, LoadedModel
from topokit_trainer.callbacks.shared_loader import SharedLoader
from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.buffers import BufferSnapshot
from topokit_trainer.elastic.mixer import ElasticMixer, only_joins
from topokit_trainer.elastic.quorum.replay import REPLAY
from topokit_trainer.gossip.mixer import GossipMixer
from topokit_trainer.mixer.core import Round

Front = TypeVar("Front", GossipMixer, ElasticMixer)

FROM_THE_TRAINER = {"model", "schedule", "topology", "state", "optimizer"}
FOR_THE_CALLBACK = {"own_data", "exact_average"}
ELASTIC_OPTIONS = {*signature(ElasticMixer).parameters, *FOR_THE_CALLBACK} - FROM_THE_TRAINER
FIXED_RANK_OPTIONS = set(signature(GossipMixer).parameters) - FROM_THE_TRAINER


class Driver(ABC, Generic[Front]):
    """Holds a mixer during one training run, and knows nothing of the trainer's library.

    All ranks call each method together, except for `traffic`, `show_own` and those around an evaluation.

    Attributes
    ----------
    last_step : int
        The step at which the trainer ends the run, or 0 if that is unknown.
    shows_average : bool
        Whether `show_average` has put this rank's own weights aside.
    """

    def __init__(self, mixer: Front, options: Mapping[str, Any], last_step: int) -> None:
        self.mixer: Front = mixer
        self.last_step = last_step
        self.shows_average = False
        self._before_evaluation = BufferSnapshot()
        self._after_evaluation = BufferSnapshot()
        self._loader: SharedLoader | None = None
        self._exact_average = bool(options.get("exact_average"))
        self._unlogged_wait = 0.0
        self._logged_bytes = 0

    @property
    def averages_gradients(self) -> bool:
        """Whether the run splits a batch without local steps, so that it has one model and one optimizer."""
        return self.mixer.way not in (None, LOCAL)

    @abstractmethod
    def resume(self, steps: int, saved: dict[str, Any] | None, loaded: LoadedModel = WHOLE_MODEL) -> None:
        """Continue after `steps` steps. `saved` is the result of `checkpoint`, or None if the checkpoint lacks it."""

    def use_loader(self, loader: SharedLoader | None) -> None:
        """Close the previous loader, and make `loader` yield this rank's batches."""
        if self._loader is not None:
            self._loader.close()
        self._loader = loader
        if loader is not None:
            loader.open(self._batches_of(loader.source))

    @abstractmethod
    def _batches_of(self, source: Any) -> Generator[Any]:
        """Return this rank's batches. `source` is a `SplitSource`, unless the mixer is elastic."""

    @abstractmethod
    def end_step(self) -> None:
        """Count an optimizer step, and run a round if one is due."""

    def _mix(self) -> Round:
        done = self.mixer.mix()
        self._unlogged_wait += done.waited
        return done

    @abstractmethod
    def measure(self) -> dict[str, float]:
        """Return the metrics that describe the run at this step."""

    def traffic(self) -> dict[str, float]:
        """Return the seconds waited and the bytes sent since the last call."""
        sent = self.mixer.bytes_sent - self._logged_bytes
        metrics = {"gossip_waited": self._unlogged_wait, "gossip_bytes_sent": sent}
        self._unlogged_wait = 0.0
        self._logged_bytes += sent
        return metrics

    def show_average(self) -> None:
        """Load the weights that the trainer should evaluate and save. By default, they are the model's own."""

    def show_own(self) -> None:
        """Undo `show_average`, before training continues."""

    def begin_evaluation(self) -> None:
        """Call this before the first batch of an evaluation."""
        self._before_evaluation = BufferSnapshot(self.mixer.model)

    def end_evaluation(self) -> None:
        """Call this after the last batch of an evaluation."""
        self._after_evaluation = BufferSnapshot(self.mixer.model)

    def undo_evaluation(self) -> None:
        """Undo what those batches did to buffers. Hooks may first read these, and a module that they edit is kept."""
        self._before_evaluation.restore(skipped=self._after_evaluation.changed_modules())
        self._before_evaluation = BufferSnapshot()
        self._after_evaluation = BufferSnapshot()

    @abstractmethod
    def checkpoint(self) -> dict[str, Any]:
        """Return the state to add to the trainer's checkpoint."""

    @abstractmethod
    def finish(self) -> None:
        """End training, and leave the mean of all models in the model."""


def is_first_rank() -> bool:
    """Return whether this process is rank 0, or the only process."""
    return not dist.is_initialized() or dist.get_rank() == 0


def warn_on_first_rank(message: str) -> None:
    """Give a `RuntimeWarning` on rank 0 only."""
    if is_first_rank():
        warn(message)


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `InputError` for an option that neither kind of run accepts."""
    known = sorted(ELASTIC_OPTIONS | FIXED_RANK_OPTIONS)
    for name in options:
        if name not in known:
            similar = get_close_matches(name, known, n=1)
            advice = f"did you mean {similar[0]}=?" if similar else f"its options are {', '.join(known)}"
            raise InputError(f"GossipCallback has no option {name}=; {advice}")


def joins_run(options: Mapping[str, Any]) -> bool:
    """Return whether a callback with these options takes part in an elastic run."""
    by_environment = any(os.environ.get(name) for name in ("TOPOKIT_INVITE", "TORCHFT_LIGHTHOUSE", REPLAY))
    return bool(options.get("invite") or options.get("lighthouse") or by_environment)


def fixed_rank_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for `GossipMixer`. Raise `InputError` if the options ask to wait for other sites."""
    if options.get("min_sites", 1) > 1 or only_joins(options.get("join_only")):
        raise InputError(
            "this site is told to wait for other sites, but it has no invitation; set TOPOKIT_INVITE to the invitation "
            "that `topokit lighthouse --invite HOST` prints"
        )
    return {name: value for name, value in _with_outer(options).items() if name in FIXED_RANK_OPTIONS}


def site_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for `ElasticMixer`. Raise `InputError` for an option that applies only to fixed ranks."""
    options = _with_outer(options)
    passed = {name: value for name, value in options.items() if value is not None and name not in FOR_THE_CALLBACK}
    for name in passed:
        if name not in ELASTIC_OPTIONS:
            raise InputError(
                f"{name}= applies only to runs with a fixed set of ranks, but this script joins an elastic run; "
                "remove it"
            )
    return passed


def _with_outer(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Ask for local steps if machines split a batch of their own data, because there is no one machine's batch then."""
    if options.get("split_batch") and options.get("own_data") and options.get("outer") is None:
        return {**options, "outer": "auto"}
    return options
