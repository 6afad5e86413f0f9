"""The drift correction in a user's training loop; see `topokit_trainer.common.drift`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from topokit.convergence.drift import LEAK
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.engine import RoundUnderWay
from topokit_trainer.common.drift import (
    COST_WITH_ADAM,
    SECOND_MOMENT,
    correct_,
    has_second_moment,
    shrinkage,
    with_second_moments,
)
from topokit_trainer.common.messages import logger
from topokit_trainer.common.mixing.rounding import Rounding
from topokit_trainer.common.parameters.rows import StateRows, real_values
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.torch_private import copy_each_, scale_each_
from topokit_trainer.gossip.group import GossipGroup
from topokit_trainer.gossip.optimizer_state import LearningRates, OptimizerBuffers
from topokit_trainer.mixer.checks.equal_rates import EqualRates
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import check_resumed

OPTION = "correct_drift=True"


class SecondMoments(OptimizerBuffers):
    """Adam's second moments as rows. With SGD, there are none."""

    def __init__(self, optimizers: Sequence[Optimizer], replica: Replica) -> None:
        super().__init__(optimizers, replica, SECOND_MOMENT)
        if not optimizers:
            raise InputError(f"{OPTION} follows the optimizer's learning rate; pass optimizer= too")
        self.exist = max(has_second_moment(optimizer, OPTION) for optimizer in optimizers)
        if not any(held for *_, held in self.groups()):
            raise InputError(
                f"{OPTION} needs the optimizer that trains the model's parameters; pass that one, and give the mixer "
                "any copies that it trains as master_weights="
            )
        self._rows: StateRows | None = None
        self._counts: dict[Tensor, Tensor] = {}  # Adam's step counts, if the last round replaced the parameters

    @property
    def stacks(self) -> list[Tensor]:
        """The rows, as of the last `gather`."""
        return [] if self._rows is None else self._rows.stacks

    def gather(self) -> None:
        """Read the moments. A rank passes on its peers' values for a parameter that has had no gradient here."""
        if self.exist:
            self._rows = self._rows or StateRows(self._replica.rows)
            self._rows.follow(self._replica.rows)
            if self._counts:
                self._restore_cleared(self._rows)
            self.read(self._rows)

    def scatter(self, *, replaced: bool) -> None:
        """Write the mixed moments, which may have been `replaced` by the mean of the peers."""
        if self._rows is None:
            return
        if replaced:
            self._counts = {parameter: state["step"] for parameter, state in self.states().items()}
            for stack in self.stacks:
                stack.abs_()  # that mean may have negative weights
        self.write(self._rows)

    def relayed(self) -> dict[int, Tensor]:
        """Return the moments that no optimizer of this rank saves, by their position in the rows."""
        states = self.states()
        places = {} if self._rows is None else self._rows.places
        return {k: x.to("cpu", copy=True) for k, (parameter, x) in enumerate(places.items()) if parameter not in states}

    def load_relayed(self, saved: dict[int, Tensor]) -> None:
        """Restore the result of `relayed`."""
        if self.exist:
            self._rows = StateRows(self._replica.rows)
            places = list(self._rows.places.values())
            copy_each_([places[k] for k in saved], list(saved.values()))

    def _restore_cleared(self, rows: StateRows) -> None:
        """Undo a reset of the moments after NaN. A new bias correction would inflate the peers' values for long."""
        for parameter, state in self.states().items():
            if parameter in self._counts and state["step"] is not self._counts[parameter] and state["step"] == 1:
                state["step"] += self._counts[parameter]
                real_values(state[SECOND_MOMENT]).add_(rows.places[parameter])
        self._counts = {}


class CorrectedGroup(GossipGroup):
    """One of several ranks that correct their drift. `GossipMixer` documents the arguments.

    Loading weights keeps the correction. If only some ranks reset theirs, the others would move the mean of the models.
    """

    def __init__(
        self, world: World, schedule: Schedule, replica: Replica, moments: SecondMoments, **options: Any
    ) -> None:
        super().__init__(world, schedule, replica, **options)
        if len(set(world.gather(moments.exist))) > 1:
            raise InputError(f"{OPTION} needs the same optimizer on all ranks, but some have SGD and others Adam")
        self._moments = moments
        self._correction = StateRows(replica.rows, wide=True)
        self._step_rates = [LearningRates(optimizer) for optimizer in moments.optimizers]
        self._rates: dict[tuple[int, int], float] = {}  # of each parameter group, when the correction was last added
        self._equal_rates = EqualRates(self.coordinator)
        self._overlaps = False
        if moments.exist and world.global_rank(world.rank) == 0:
            logger.info(COST_WITH_ADAM)

    def _roundings(self) -> list[Rounding] | None:
        return with_second_moments(super()._roundings(), self._moments.stacks)

    def _start_gossip(self, stacks: list[Tensor], *, keep: bool) -> RoundUnderWay:
        self._overlaps = keep
        self._correction.follow(self._replica.rows)
        if not self._overlaps:
            self._correct(stacks)
        self._moments.gather()
        return super()._start_gossip(stacks + self._moments.stacks, keep=keep)

    def _apply_round(self, under_way: RoundUnderWay, stacks: list[Tensor]) -> None:
        if not self._finite.is_failing:  # this comes first, because the parameters may be the round's own messages
            under_way.add_to(self._correction.stacks, self._finite)
        super()._apply_round(under_way, stacks + self._moments.stacks)
        self._moments.scatter(replaced=self._finite.replaced)
        if self._finite.replaced:
            for stack in self._correction.stacks:
                stack.nan_to_num_(0.0, 0.0, 0.0)  # a GPU notices NaN some rounds late
        if self._overlaps:
            self._correct(stacks)

    def _correct(self, stacks: list[Tensor]) -> None:
        assert self._scaled.drift is not None
        gain = self._scaled.drift.gain(overlaps=self._overlaps, adaptive=self._moments.exist)
        factor = self._follow_rates()
        if not self._is_shadowing:
            self._equal_rates.after_round(self.rounds + 1, self._rates.values())
        for x, correction in zip(stacks, self._correction.stacks, strict=True):
            correct_(x, correction, gain, LEAK, factor)

    def _follow_rates(self) -> float:
        """Return a factor for the whole correction, and shrink the groups whose learning rates have fallen further."""
        factors = []
        for (number, index), group, parameters in self._moments.groups():
            rate = float(group["lr"]) if self._overlaps else self._step_rates[number].of_last_step(index)
            factors.append((shrinkage(rate, self._rates.get((number, index), 0.0)), parameters))
            self._rates[number, index] = rate
        common = max(factor for factor, _ in factors)
        for factor, parameters in factors:
            if factor < common:
                scale_each_([self._correction.places[p] for p in parameters], factor / common)
        return common

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state."""
        stacks = [x.to("cpu", copy=True) for x in self._correction.stacks]
        rates = [[*key, rate] for key, rate in self._rates.items()]
        return super().state_dict() | {"drift": {"stacks": stacks, "rates": rates, "relayed": self._moments.relayed()}}

    def _load_tensors(self, state: dict[str, Any]) -> None:
        super()._load_tensors(state)
        self._correction = StateRows(self._replica.rows, wide=True)
        self._moments = SecondMoments(self._moments.optimizers, self._replica)
        self._rates = {}
        if saved := state.get("drift"):
            check_resumed({"model": state["parameters"]}, {"model": self._memory.layout()})
            copy_each_(self._correction.stacks, saved["stacks"])
            self._moments.load_relayed(saved["relayed"])
            self._rates = {(number, index): rate for number, index, rate in saved["rates"]}
