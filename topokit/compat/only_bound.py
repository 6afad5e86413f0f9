"""The result of `topokit.optimal_active_nodes` in pickles of topokit 0.12 and earlier."""

from __future__ import annotations

from topokit.errors import InputError
from topokit.topologies.teleportation.active_nodes import ActiveNodes
from topokit.topologies.teleportation.noise import Prediction


class OnlyBound(ActiveNodes):
    """A result without predictions of the noise, whose number is that of the bound.

    The predictions cannot be computed afterwards, because a result has only the name of a user's topology.
    """

    @property
    def prediction(self) -> Prediction:
        """Raise an error, because the noise and the messages are unknown."""
        raise InputError("this result has only the bound; call optimal_active_nodes again")

    @property
    def rule_active(self) -> int:
        """Raise an error, like `prediction`."""
        return self.prediction.active

    @property
    def lowest_noise(self) -> float:
        """Raise an error, like `prediction`."""
        return self.prediction.noise

    @property
    def less_noisy(self) -> None:
        """None, because no number is known to be less noisy."""
        return None
