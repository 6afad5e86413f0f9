"""The interface between a mixer and those with whom it mixes: fixed ranks, or the sites of an elastic run."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from typing import Any

from topokit.errors import InputError
from topokit_trainer.mixer.split.share import BatchShare


class Group(ABC):
    """Decides when a round is due, and communicates. `Mixer` checks that the methods are called in a valid order.

    Attributes
    ----------
    waited, exchanged : float, int
        The seconds spent waiting for peers and the bytes sent to them, over all rounds so far.
    replaced : bool
        Whether the last call of `run_round` replaced this replica's parameters.
    share : BatchShare or None
        This rank's part of a split batch.
    """

    share: BatchShare | None = None
    waited = 0.0
    exchanged = 0
    replaced = False

    @property
    @abstractmethod
    def rounds(self) -> int:
        """The number of completed rounds."""

    @property
    @abstractmethod
    def bytes_sent(self) -> int:
        """All bytes that this rank has sent to its peers."""

    @abstractmethod
    def count_step(self) -> bool:
        """Count an optimizer step, and return whether `run_round` is due."""

    @abstractmethod
    def run_round(self) -> None:
        """Run a round, or the part of an overlapped round that is due."""

    def end_step(self) -> None:  # noqa: B027
        """Do what follows every step, after any round."""

    def fail(self, message: str) -> None:
        """Stop training with an `InputError`. Ranks that wait for each other raise it together, in a later call."""
        raise InputError(message)

    def share_last_steps(self) -> None:  # noqa: B027
        """Make sure that the peers' `mean` includes this replica's steps since the last round."""

    @abstractmethod
    def mean(self, *, exact: bool, final: bool) -> AbstractContextManager[None]:
        """Return a context in which the model holds the mean of all replicas; see `Mixer.averaged`.

        A `final` model must have the same bits on all replicas, even if that takes more bytes.
        """

    @abstractmethod
    def skip_to(self, steps: int) -> None:
        """Set the counters as if `steps` steps had been taken. The weights are not changed."""

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from the mixer's state."""
