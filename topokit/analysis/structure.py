"""What kind of rounds a schedule has. The metrics ask this to choose their formulas."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Protocol

from topokit.errors import ScheduleError
from topokit.kinds import Cyclic, Kind
from topokit.kinds.failing import Failing
from topokit.kinds.faults import EXPECTED_TEXT_BY_PROPERTY, check_connected, find_property_violation
from topokit.matrix import MixingMatrix
from topokit.schedule.claims import Claims, compute_claims, is_plain_averaging
from topokit.spectral import is_symmetric


class _HasWeights(Protocol):
    """What both a `Structure` and a finished `Report` know about the weights."""

    @property
    def copies(self) -> int: ...

    @property
    def mixing(self) -> str: ...

    @property
    def period(self) -> int | None: ...

    @property
    def nonnegative(self) -> bool | None: ...

    @property
    def doubly_stochastic(self) -> bool | None: ...


def is_one_sided(weights: _HasWeights) -> bool:
    """Return whether the weights of a period are nonnegative, and only their columns or only their rows sum to 1."""
    is_declared = weights.copies == 1 and weights.mixing in ("column-stochastic", "row-stochastic")
    return bool(is_declared and weights.period and weights.nonnegative and not weights.doubly_stochastic)


class Structure:
    """The properties of a schedule's rounds. Those that need the matrices are computed when they are first read."""

    def __init__(self, rule: Kind) -> None:
        self.rule = rule
        self.nodes = rule.nodes
        self.copies = rule.copies
        self.mixing: str = rule.mixing
        self.is_random = not isinstance(rule, Cyclic)
        self.period = None if self.is_random else rule.period

    @cached_property
    def matrices(self) -> Sequence[MixingMatrix]:
        """The rounds of a period. Random schedules have none."""
        return self.rule.rounds if isinstance(self.rule, Cyclic) else ()

    @cached_property
    def symmetric(self) -> bool | None:
        """Whether every round is symmetric. None if that depends on the random draw."""
        return self._holds_in_every_round("symmetric")

    @cached_property
    def doubly_stochastic(self) -> bool | None:
        """Whether all rows and columns of every round sum to 1. None if that depends on the random draw."""
        return self._holds_in_every_round("doubly_stochastic")

    @cached_property
    def nonnegative(self) -> bool | None:
        """Whether no round has a negative weight. None if that depends on the random draw."""
        return self._holds_in_every_round("nonnegative")

    def _holds_in_every_round(self, name: str) -> bool | None:
        if self.is_random:
            is_guaranteed: bool | None = getattr(self._claims, name)
            return is_guaranteed
        return name not in self.faults

    @cached_property
    def _claims(self) -> Claims:
        return compute_claims(self.rule)

    @cached_property
    def connected(self) -> bool:
        """Whether the union of all rounds is strongly connected."""
        return "connected" not in self.faults

    @cached_property
    def faults(self) -> dict[str, str]:
        """The first violation of each property that does not hold, by the property's name."""
        if isinstance(self.rule, Failing):
            return Structure(self.rule.base).faults
        faults = {}
        for name in EXPECTED_TEXT_BY_PROPERTY:
            fault = find_property_violation(self.matrices, name)
            if fault is not None:
                faults[name] = fault
        if self.matrices:
            try:
                check_connected(self.matrices, self.copies)
            except ScheduleError as error:
                faults["connected"] = str(error)
        return faults

    @cached_property
    def is_plain_averaging(self) -> bool:
        """Whether rounds are x <- W x with doubly stochastic W, as all convergence rates assume."""
        if self.is_random:
            return self.mixing == "doubly-stochastic" and self.rule.name not in ("teleport", "failures")
        return self.copies == 1 and bool(self.doubly_stochastic)

    @cached_property
    def preserves_mean(self) -> bool:
        """Whether a period preserves the mean, or has two copies per node and averages the first."""
        if not isinstance(self.rule, Cyclic):
            return False
        only_product_matters = self.mixing == "row-stochastic" or self.copies == 2
        return self.is_plain_averaging or (only_product_matters and is_plain_averaging(self.rule))

    @property
    def only_product_preserves_mean(self) -> bool:
        """Whether single rounds change the mean, but the product of a period preserves it."""
        return self.preserves_mean and self.copies == 1 and not self.is_plain_averaging

    @cached_property
    def rule_as_plain_averaging(self) -> Kind:
        """The rule as plain averaging. Push-sum is plain averaging if its weights happen to be doubly stochastic."""
        if self.rule.mixing == "doubly-stochastic":
            return self.rule
        return Cyclic(self.matrices)

    @cached_property
    def is_one_positive_graph(self) -> bool:
        """Whether there is one symmetric graph whose edges all have positive weights."""
        if self.rule.name == "trees":
            return False  # the complete graph of J is not the graph that carries the messages
        if self.mixing != "doubly-stochastic":
            return False  # on a regular graph, push-sum's matrix is symmetric, but its rounds are of another kind
        if len(self.matrices) != 1:
            return self.is_plain_averaging and self.rule.name == "pairwise"
        (W,) = self.matrices
        if not (self.is_plain_averaging and self.connected and self.nodes > 1 and is_symmetric(W)):
            return False
        edge_weights = W.weight[W.target != W.source]
        return not (edge_weights < 0).any()

    def note_on_mean(self) -> str | None:
        """Return the note on a period that changes the mean, if it needs one."""
        if self.is_random or self.preserves_mean:
            return None
        if is_one_sided(self):
            if self.mixing == "row-stochastic":
                return "the columns do not sum to 1, so the nodes agree on a weighted mean, and not on the mean"
        elif self.mixing != "push-pull":
            return "a row or column does not sum to 1, so the convergence rates of plain averaging do not apply"
        return None
