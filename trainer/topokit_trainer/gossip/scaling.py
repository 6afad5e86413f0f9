"""Scale the weights of a mixer's overlapped or corrected rounds; `topokit.convergence.stability` explains why."""

from __future__ import annotations

from typing import Any

from topokit.convergence.drift import DriftRule, drift_rule
from topokit.convergence.stability import Scaling, cause_of_divergence, overlap_scaling
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.messages import logger, warn
from topokit_trainer.common.mixing.rounds import RoundPlan
from topokit_trainer.gossip.hubs import HubRepair
from topokit_trainer.mixer.settings import Settings


class ScaledRounds:
    """Plans the rounds of plain gossip. Their scale is saved only with the drift correction."""

    def __init__(self, schedule: Schedule, engine: RoundEngine, settings: Settings, hubs: HubRepair) -> None:
        self._hubs = hubs
        self._schedule = schedule
        self._engine = engine
        self._settings = settings
        self._scale = None if settings.scale_weights else 1.0  # blocking loops never compute it
        self._has_explained = False
        self.drift: DriftRule | None = None
        if settings.correct_drift:
            self.drift = drift_rule(
                schedule.rule,
                schedule.name,
                scale_weights=settings.scale_weights,
                rounds_per_step=settings.rounds_per_step,
            )
            engine.scale_weights(self._log_and_get_scale(self.drift.scaling, "the drift correction"))

    def saved_rule(self) -> dict[str, Any]:
        """Return the correction's scale and gain, with the setting for which they were chosen."""
        assert self.drift is not None
        return self.drift.to_dict() | {"scale_weights": bool(self._settings.scale_weights)}

    def load_rule(self, saved: dict[str, Any]) -> None:
        """Restore the result of `saved_rule`, unless ``scale_weights`` has changed."""
        if saved["scale_weights"] != self._settings.scale_weights:
            return
        self.drift = DriftRule.from_dict(saved)
        scale = self.drift.scaling.scale
        if scale != self._engine.scale:
            self._log_on_rank_0(
                f"the drift correction continues as in the saved run, with the weights scaled by {scale:g}"
            )
            self._engine.scale_weights(scale)

    def plan(self, round_number: int, *, overlaps: bool) -> RoundPlan:
        """Return this rank's plan for a round."""
        if self.drift is not None:
            scale = self.drift.scaling.scale
        else:
            scale = self._overlapped_scale() if overlaps else 1.0
        self._engine.scale_weights(scale, shrinks_hubs=scale == 1 and self._hubs.is_on())
        return self._engine.plans(round_number)

    def _overlapped_scale(self) -> float:
        if self._scale is None:
            scaling = overlap_scaling(self._schedule.rule, mixed_momentum=self._settings.momentum_mixing == "mixed")
            self._scale = self._log_and_get_scale(scaling, "overlapped steps")
        return self._scale

    def _log_and_get_scale(self, scaling: Scaling, method: str) -> float:
        if scaling.fault:
            self._log_on_rank_0(f"{scaling.sentence(self._schedule.name, method)}; scale_weights=False turns this off")
        return scaling.scale

    def _log_on_rank_0(self, message: str) -> None:
        world = self._engine.world
        if world.global_rank(world.rank) == 0:
            logger.info(message)

    def explain_divergence(self) -> None:
        """Warn, once, if the weights are a likely reason why the parameters are not finite."""
        if self._has_explained or self._engine.scale != 1 or self._engine.shrinks_hubs:
            return
        self._has_explained = True
        if self._hubs.fault:
            warn(f"if the run has diverged, a likely cause is that {self._hubs.fault}")
        elif cause := cause_of_divergence(self._schedule.rule, self._schedule.name, self._settings.rounds_per_step):
            warn(f"if the run has diverged, {cause}")
