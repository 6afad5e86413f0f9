"""Decide whether a mixer shrinks the edges of hubs; `topokit.convergence.self_weights` explains why."""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from topokit.schedule import Schedule
from topokit_trainer.common.messages import logger
from topokit_trainer.common.momentum import HUB_REPAIR_NOTE, describe_unstable_hub, has_momentum
from topokit_trainer.common.ranks.world import World
from topokit_trainer.mixer.settings import Settings


class HubRepair:
    """Weights that diverge with momentum are repaired, unless all ranks were given optimizers without it.

    All ranks must mix with the same weights. So the decision does not depend on the optimizers that a rank merely
    observes, and it holds for the whole run.

    Attributes
    ----------
    fault : str
        What is wrong with the weights, or an empty string.
    decision : bool or None
        Whether to repair them. It is None until a round asks, and with ``scale_weights=False``.
    """

    def __init__(self, world: World, schedule: Schedule, settings: Settings) -> None:
        self.fault = ""
        self.decision: bool | None = None
        self._world = world
        self._settings = settings
        self._optimizers: Sequence[Optimizer] = ()
        self._may_have_momentum = True
        self.change_schedule(schedule)

    def change_schedule(self, schedule: Schedule) -> None:
        """Look for the fault in another schedule."""
        settings = self._settings
        # Outer steps and compressed gossip apply the weights with step sizes of their own.
        if settings.momentum_mixing == "local" and not settings.needs_state:
            self.fault = describe_unstable_hub(schedule, settings.rounds_per_step)

    def use_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Take the optimizers that the mixer was given. All ranks must call this."""
        if self.fault:
            self._optimizers = optimizers
            self._may_have_momentum = any(self._world.gather(not optimizers or has_momentum(optimizers)))

    def is_on(self) -> bool:
        """Return whether unscaled rounds shrink the hubs' edges."""
        if self.decision is None and self._settings.scale_weights:
            # A scheduler such as OneCycleLR may have set the momentum since the mixer was created.
            self.decision = bool(self.fault) and (self._may_have_momentum or has_momentum(self._optimizers))
            if self.decision and self._world.global_rank(self._world.rank) == 0:
                logger.info(f"{self.fault}. {HUB_REPAIR_NOTE}; scale_weights=False turns this off")
        return bool(self.decision)

    def load_decision(self, saved: bool | None) -> None:
        """Continue with the weights of a saved run, unless ``scale_weights`` is now False."""
        if self._settings.scale_weights:
            self.decision = saved
