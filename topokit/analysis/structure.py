"""The first part of `Metrics`: the weights, peers and period of a schedule."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ParamSpec, TypeAlias, TypeVar

import numpy as np

from topokit.convergence.messages import NUM_SAMPLED_ROUNDS, Counts, message_counts_by_round
from topokit.errors import ConvergenceError, ScheduleError
from topokit.kinds import Cyclic, Kind, Pairwise, Teleport
from topokit.kinds.failing import Failing
from topokit.kinds.faults import EXPECTED_TEXT_BY_PROPERTY, check_connected, find_property_violation
from topokit.matrix import IntArray, MixingMatrix
from topokit.schedule.claims import compute_claims, is_plain_averaging

P = ParamSpec("P")
ValueT = TypeVar("ValueT")
ReportOrMetrics: TypeAlias = Any  # both have the metrics as attributes


@dataclass(frozen=True)
class Degree:
    """Number of peers of a node, excluding itself: the maximum and the mean over all nodes and rounds."""

    max: int
    mean: float

    @classmethod
    def of(cls, degrees: Sequence[IntArray]) -> Degree:
        """Summarise the degrees of the nodes in each round."""
        largest = max(int(of_round.max()) for of_round in degrees)
        means = [of_round.sum() / of_round.size for of_round in degrees]
        return cls(largest, float(np.mean(means)))

    def words(self) -> str:
        """Return the maximum as text, with the mean if it differs."""
        if self.mean == self.max:
            return str(self.max)
        return f"{self.max} (mean {self.mean:.4g})"


def is_one_sided(metrics: ReportOrMetrics) -> bool:
    """Return whether the weights of a period are nonnegative, and only their columns or only their rows sum to 1."""
    is_declared = metrics.copies == 1 and metrics.mixing in ("column-stochastic", "row-stochastic")
    return bool(is_declared and metrics.period and metrics.nonnegative and not metrics.doubly_stochastic)


class StructureMetrics:
    """The part of `Metrics` that concerns the structure of the rounds."""

    symmetric: bool | None
    doubly_stochastic: bool | None
    nonnegative: bool | None

    def __init__(self, rule: Kind, *, seed: int = 0, notes: Sequence[str] = ()) -> None:
        self.rule = rule
        self.seed = seed
        self.nodes = rule.nodes
        self.kind: str = rule.name
        self.copies = rule.copies
        self.mixing: str = rule.mixing
        self.period: int | None = None
        self.connected = True
        self.averagings_per_step = rule.averagings_per_step if isinstance(rule, Pairwise) else None

        # These four are replaced instead of modified, so that a shallow copy has its own log.
        self.notes = tuple(notes)
        self.unknown: Mapping[str, str] = {}
        self.is_lower_bound = False
        self.gap_error = 0.0

        self._matrices: Sequence[MixingMatrix] = ()  # the rounds of a period
        self._is_random = not isinstance(rule, Cyclic)
        # Whether rounds are x <- W x with doubly stochastic W, as all convergence rates assume.
        self._is_plain_averaging = False
        # Whether a period preserves the mean, or has two copies per node and averages the first.
        self._preserves_mean = False
        if isinstance(rule, Cyclic):
            self._inspect_period(rule)
        else:
            self._inspect_random_rule(rule)

    def _inspect_random_rule(self, rule: Kind) -> None:
        """Set the properties of the weights from what the rule guarantees for every draw."""
        claims = compute_claims(rule)
        self.symmetric = claims.symmetric
        self.doubly_stochastic = claims.doubly_stochastic
        self.nonnegative = claims.nonnegative
        self._is_plain_averaging = self.mixing == "doubly-stochastic" and self.kind not in ("teleport", "failures")
        if isinstance(rule, Failing):
            without_failures = StructureMetrics(rule.base)
            self.connected = without_failures.connected
            self.faults = without_failures.faults

    def _inspect_period(self, rule: Cyclic) -> None:
        """Set the properties of the weights by checking each round."""
        self._matrices = rule.rounds
        self.period = rule.period
        self.symmetric = "symmetric" not in self.faults
        self.doubly_stochastic = "doubly_stochastic" not in self.faults
        self.nonnegative = "nonnegative" not in self.faults
        self.connected = "connected" not in self.faults
        self._is_plain_averaging = self.copies == 1 and self.doubly_stochastic
        only_product_matters = self.mixing == "row-stochastic" or self.copies == 2
        self._preserves_mean = self._is_plain_averaging or (only_product_matters and is_plain_averaging(rule))
        if self._preserves_mean:
            return
        if is_one_sided(self):
            if self.mixing == "row-stochastic":
                self._add_note(
                    "the columns do not sum to 1, so the nodes agree on a weighted mean, and not on the mean"
                )
        elif self.mixing != "push-pull":
            self._add_note(
                "a row or column does not sum to 1, so the convergence rates of plain averaging do not apply"
            )

    @property
    def _only_product_preserves_mean(self) -> bool:
        """Whether single rounds change the mean, but the product of a period preserves it."""
        return self._preserves_mean and self.copies == 1 and not self._is_plain_averaging

    def _add_note(self, text: str) -> None:
        if text not in self.notes:
            self.notes = (*self.notes, text)

    def _compute_or_note(
        self, subject: str, compute: Callable[P, ValueT], *args: P.args, **kwargs: P.kwargs
    ) -> ValueT | None:
        """Call `compute`. After a `ConvergenceError`, note that `subject` is not known, and return None."""
        try:
            return compute(*args, **kwargs)
        except ConvergenceError as error:
            self._note_unknown(subject, str(error))
            return None

    def _note_unknown(self, subject: str, reason: str) -> None:
        self.unknown = {**self.unknown, subject: f"{subject} is not known: {reason}"}
        self._add_note(self.unknown[subject])

    @cached_property
    def active_nodes(self) -> tuple[int, ...] | None:
        """For TELEPORTATION, the number of nodes that train in a round, for each team of models that mix together."""
        if not isinstance(self.rule, Teleport):
            return None
        return tuple(team.active for team in self.rule.teams)

    @cached_property
    def faults(self) -> Mapping[str, str]:
        """A description of the first violation of each property that does not hold, by the property's name.

        The properties are ``symmetric``, ``doubly_stochastic``, ``nonnegative`` and ``connected``.
        """
        faults = {}
        for name in EXPECTED_TEXT_BY_PROPERTY:
            fault = find_property_violation(self._matrices, name)
            if fault is not None:
                faults[name] = fault
        if self._matrices:
            try:
                check_connected(self._matrices, self.copies)
            except ScheduleError as error:
                faults["connected"] = str(error)
        return faults

    @cached_property
    def _message_counts(self) -> Counts:
        if isinstance(self.rule, Failing) and self.rule.base.period:
            self._add_note("peers and messages include those of failed links")
            return message_counts_by_round(self.rule.base)  # only whole periods give the exact mean
        if self._is_random and self.kind != "pairwise":  # each round of pairs has two messages
            note = f"peers and messages are counted in rounds 0 to {NUM_SAMPLED_ROUNDS - 1}"
            if isinstance(self.rule, Failing):
                note += ", including those of failed links"
            self._add_note(note)
        return message_counts_by_round(self.rule)

    @cached_property
    def in_degree(self) -> Degree:
        """Number of peers that a node receives from. Random schedules are measured on their first 100 rounds."""
        counts = self._message_counts
        return Degree(max=int(counts.max_in_degree.max()), mean=float(np.mean(counts.pairs / self.nodes)))

    @cached_property
    def out_degree(self) -> Degree:
        """Number of peers that a node sends to."""
        return Degree(int(self._message_counts.max_out_degree.max()), self.in_degree.mean)
