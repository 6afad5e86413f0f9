"""The drift correction in a user's training loop; see `topokit_trainer.common.drift`."""

from __future__ import annotations

from collections import deque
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
from topokit_trainer.common.messages import logger, warn
from topokit_trainer.common.mixing.rounding import Rounding
from topokit_trainer.common.parameters.rows import StateRows, real_values
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.torch_private import copy_each_, scale_each_, zero_each_
from topokit_trainer.gossip.group import GossipGroup
from topokit_trainer.gossip.optimizer_state import LearningRates, OptimizerBuffers
from topokit_trainer.gossip.ranks import TIMEOUTS
from topokit_trainer.gossip.rollback import Rollback
from topokit_trainer.mixer.checks.equal_rates import EqualRates
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import check_resumed

OPTION = "correct_drift=True"
REPEATS = 5  # so many discards within `SPAN` steps leave the correction too little time to build up
SPAN = 200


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
        if self._rows is None:
            return {}
        places = self._rows.places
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

    The corrections must sum to zero, or they move the mean of the models in every step. So ranks without data follow
    the learning rates of the others, and a rollback discards the corrections only if all ranks with data roll back.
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
        self._new_rates: dict[tuple[int, int], float] = {}  # those of the present step
        self._rollback = Rollback(moments.optimizers, replica)
        self._has_rolled_back = False  # before the present step
        self._discards: deque[int] = deque(maxlen=REPEATS)  # their steps
        self._warnings: set[str] = set()
        self._equal_rates = EqualRates(self.coordinator)
        self._overlaps = False
        if moments.exist and world.global_rank(world.rank) == 0:
            logger.info(COST_WITH_ADAM)

    def _roundings(self) -> list[Rounding] | None:
        return with_second_moments(super()._roundings(), self._moments.stacks)

    def _follow_loaded(self) -> None:
        self._has_rolled_back = self._rollback.take() and bool(self._rates)  # the first step has nothing to discard

    def _count_unchanged_step(self) -> bool:
        self._describe_step(overlaps=False)
        return super()._count_unchanged_step()

    def _start_round(self) -> None:
        self._describe_step(overlaps=True)
        super()._start_round()

    def _describe_step(self, *, overlaps: bool) -> None:
        """Set the learning rates of the next step, and offer them to the ranks without data."""
        self._overlaps = overlaps
        self._new_rates = {}
        for number, optimizer in enumerate(self._moments.optimizers):
            for index, group in enumerate(optimizer.param_groups):
                if overlaps:  # the optimizer has yet to step
                    self._new_rates[number, index] = float(group["lr"])
                else:
                    self._new_rates[number, index] = self._step_rates[number].of_last_step(index)
        if self._is_shadowing:
            self._has_rolled_back, rates = self.coordinator.description_to_shadow()
            self._new_rates |= {tuple(key): rate for key, rate in rates}
        self.coordinator.describe_next_step([self._has_rolled_back, list(self._new_rates.items())])

    def _follow_rollback(self) -> None:
        with self.coordinator.waiting(self.rounds + 1):
            descriptions = self.coordinator.descriptions(TIMEOUTS["cpu"])
        if not all(has_rolled_back for has_rolled_back, _ in descriptions):
            # The other ranks do not wait here, and may have used their corrections already.
            self._warn_once(
                f"only some ranks have loaded the model and the optimizer before this step, so {OPTION} keeps its "
                "correction, which can bring a loss spike back; roll back on all ranks before the same step, for "
                "example after an all-reduce of the decision"
            )
            return
        zero_each_(self._correction.stacks)
        self._moments = SecondMoments(self._moments.optimizers, self._replica)
        self._discards.append(self.steps)
        if len(self._discards) == REPEATS and 0 <= self.steps - self._discards[0] < SPAN:
            self._warn_once(
                f"{OPTION} has discarded its correction {REPEATS} times within {SPAN} steps, because the model and "
                "the optimizer were loaded. This weakens the correction; load the mixer's state with them, or load "
                "only the weights"
            )

    def _warn_once(self, message: str) -> None:
        if not self._is_shadowing and message not in self._warnings:
            self._warnings.add(message)
            warn(message)

    def _start_gossip(self, stacks: list[Tensor], *, keep: bool) -> RoundUnderWay:
        if self._round_in_step == 0:
            self._before_rounds(stacks)
        return super()._start_gossip(stacks + self._moments.stacks, keep=keep)

    def _before_rounds(self, stacks: list[Tensor]) -> None:
        if self._has_rolled_back:
            self._follow_rollback()
        self._correction.follow(self._replica.rows)
        if not self._overlaps:
            self._correct(stacks)
        self._moments.gather()

    def _apply_round(self, under_way: RoundUnderWay, stacks: list[Tensor]) -> None:
        if not self._finite.is_failing:  # this comes first, because the parameters may be the round's own messages
            under_way.add_to(self._correction.stacks, self._finite)
        super()._apply_round(under_way, stacks + self._moments.stacks)
        if not self._rollback.is_pending:  # a load during the round has made its moments out of date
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
            self._equal_rates.after_step(self.steps, self._rates.values())
        if self._rollback.is_pending:
            gain = 0.0
        for x, correction in zip(stacks, self._correction.stacks, strict=True):
            correct_(x, correction, gain, LEAK, factor)

    def _follow_rates(self) -> float:
        """Return a factor for the whole correction, and shrink the groups whose learning rates have fallen further."""
        factors = []
        for key, _, parameters in self._moments.groups():
            rate = self._new_rates.get(key, 0.0)  # a group may have been added during the round
            factors.append((shrinkage(rate, self._rates.get(key, 0.0)), parameters))
            self._rates[key] = rate
        common = max(factor for factor, _ in factors)
        for factor, parameters in factors:
            if factor < common:
                scale_each_([self._correction.places[p] for p in parameters], factor / common)
        return common

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state."""
        stacks = [x.to("cpu", copy=True) for x in self._correction.stacks]
        rates = [[*key, rate] for key, rate in self._rates.items()]
        drift = {
            "stacks": stacks,
            "rates": rates,
            "relayed": self._moments.relayed(),
            "rule": self._scaled.saved_rule(),
        }
        return super().state_dict() | {"drift": drift, "rolled back": self._rollback.is_pending}

    def _load_tensors(self, state: dict[str, Any]) -> None:
        super()._load_tensors(state)
        self._correction = StateRows(self._replica.rows, wide=True)
        self._moments = SecondMoments(self._moments.optimizers, self._replica)
        self._rates = {}
        self._rollback.resume(is_pending=state.get("rolled back", False))
        if saved := state.get("drift"):
            check_resumed({"model": state["parameters"]}, {"model": self._memory.layout()})
            copy_each_(self._correction.stacks, saved["stacks"])
            self._moments.load_relayed(saved["relayed"])
            self._rates = {(number, index): rate for number, index, rate in saved["rates"]}
            self._scaled.load_rule(saved.get("rule"))
