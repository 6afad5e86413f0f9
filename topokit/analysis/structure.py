"""The first part of a report: the weights, peers and period of a schedule."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from types import MappingProxyType
from typing import Any, ParamSpec, Self, TypeVar

import numpy as np

from topokit.analysis.figures import Column, figure
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.timeline import Timeline
from topokit.convergence.messages import DRAWN, Counts, counts_by_round
from topokit.errors import ConvergenceError, ScheduleError, count
from topokit.kinds import Cyclic, Kind, Teleport
from topokit.kinds.failing import Failing
from topokit.kinds.faults import EXPECTED, check_connected, first_fault
from topokit.matrix import IntArray, MixingMatrix
from topokit.schedule.claims import averages, compute_claims
from topokit.weights.optimal.recheck import Optimality

P = ParamSpec("P")
ValueT = TypeVar("ValueT")


@dataclass(frozen=True)
class Degree:
    """Number of peers of a node, excluding itself: the maximum and the mean over all nodes and rounds."""

    max: int
    mean: float

    @classmethod
    def of(cls, degrees: Sequence[IntArray]) -> Degree:
        """Summarise the degrees of the nodes in each round."""
        return cls(max(int(d.max()) for d in degrees), float(np.mean([d.sum() / d.size for d in degrees])))

    def words(self) -> str:
        """Return the maximum as text, with the mean if it differs."""
        return str(self.max) if self.mean == self.max else f"{self.max} (mean {self.mean:.4g})"


class Structure:
    """The metrics of a `Report` that concern the structure of the rounds."""

    # The inputs of the metrics. `Report` documents them and defines their defaults.
    nodes: int
    kind: str
    copies: int
    mixing: str
    period: int | None
    symmetric: bool | None
    doubly_stochastic: bool | None
    nonnegative: bool | None
    connected: bool
    weighting: str | None
    optimality: Optimality | None
    without: NodeLoss | None
    trace: Timeline | None
    seed: int
    notes: tuple[str, ...]

    _rule: Kind
    _cycle: Sequence[MixingMatrix] = ()  # the rounds of a period
    _unknown: Mapping[str, str] = MappingProxyType({})  # the note on each metric that could not be computed
    _random = False  # whether rounds are random
    _plain = False  # whether rounds are x <- W x with doubly stochastic W, as all convergence rates assume
    _averages = False  # whether a period preserves the mean, or has two copies per node and averages the first

    @classmethod
    def of(cls, rule: Kind, **known: Any) -> Self:
        """Create a lazy report for a rule, which computes each metric on first access.

        Keyword arguments set attributes of the report directly.
        """
        r = object.__new__(cls)
        vars(r).update(known, _rule=rule, nodes=rule.nodes, kind=rule.name, copies=rule.copies, mixing=rule.mixing)
        if not isinstance(rule, Cyclic):
            claims = compute_claims(rule)
            plain = r.mixing == "doubly-stochastic" and r.kind not in ("teleport", "failures")
            vars(r).update({what: getattr(claims, what) for what in EXPECTED}, _random=True, _plain=plain)
            if isinstance(rule, Failing):
                base = cls.of(rule.base)
                vars(r).update(connected=base.connected, faults=base.faults)
            return r
        vars(r).update(_cycle=rule.rounds, period=rule.period)
        vars(r).update({what: what not in r.faults for what in (*EXPECTED, "connected")})
        plain = r.copies == 1 and r.doubly_stochastic is True
        by_period = r.mixing == "row-stochastic" or r.copies == 2  # single rounds need not be doubly stochastic
        vars(r).update(_plain=plain, _averages=plain or (by_period and averages(rule)))
        if r._averages:
            return r
        if not r._one_sided and r.mixing != "push-pull":
            r._note("a row or column does not sum to 1, so the convergence rates of plain averaging do not apply")
        elif r._one_sided and r.mixing == "row-stochastic":
            r._note("the columns do not sum to 1, so the nodes agree on a weighted mean, and not on the mean")
        return r

    @property
    def _one_sided(self) -> bool:
        """Whether the weights of a period are nonnegative, and only their columns or only their rows sum to 1."""
        declared = self.copies == 1 and self.mixing in ("column-stochastic", "row-stochastic")
        return bool(declared and self.period and self.nonnegative and not self.doubly_stochastic)

    @property
    def _averages_by_product(self) -> bool:
        """Whether single rounds change the mean, but the product of a period preserves it."""
        return self._averages and self.copies == 1 and not self._plain

    def _note(self, text: str) -> None:
        if text not in self.notes:
            vars(self)["notes"] = (*self.notes, text)

    def _attempt(self, what: str, find: Callable[P, ValueT], *values: P.args, **named: P.kwargs) -> ValueT | None:
        """Call `find`. If it raises `ConvergenceError`, add a note that `what` is not known, and return None."""
        try:
            return find(*values, **named)
        except ConvergenceError as error:
            vars(self)["_unknown"] = {**self._unknown, what: f"{what} is not known: {error}"}
            self._note(self._unknown[what])
            return None

    @property
    def _repair(self) -> NodeLoss | None:
        return self.without if self.without and self.without.is_repaired else None

    @property
    @figure("lost nodes")
    def _lost_text(self) -> str | None:
        """Whether every surviving node still reaches every other over the links that the schedule had."""
        return None if self._repair is None else self._repair.sentence()

    @property
    @figure("added links")
    def _added_text(self) -> str | None:
        """Links that the trainer's new weights use to bypass the lost nodes. All metrics assume that they exist."""
        return None if self._repair is None else self._repair.links_text()

    @property
    @figure("remaining links")
    def _remaining_text(self) -> str | None:
        """The spectral gap of the survivors without any added link."""
        return None if self._repair is None else self._repair.gap_text()

    @property
    @figure("nodes")
    def _nodes_text(self) -> str:
        """Number n of workers that mix their parameters."""
        return str(self.nodes)

    @cached_property
    def active_nodes(self) -> tuple[int, ...] | None:
        """For TELEPORTATION, the number of nodes that train in a round, for each team of models that mix together."""
        return tuple(team.active for team in self._rule.teams) if isinstance(self._rule, Teleport) else None

    @property
    @figure("active nodes")
    def _active_text(self) -> str | None:
        """Number k of nodes that train in a round of TELEPORTATION. They are drawn at random, and only they mix."""
        if self.active_nodes is None:
            return None
        teams = ", in separate teams" if len(self.active_nodes) > 1 else ""
        return f"{' + '.join(map(str, self.active_nodes))} of {self.nodes} in each round{teams}"

    @cached_property
    def faults(self) -> Mapping[str, str]:
        """A description of the first violation of each property that does not hold, by the property's name.

        The properties are ``symmetric``, ``doubly_stochastic``, ``nonnegative`` and ``connected``.
        """
        found = {what: fault for what in EXPECTED if (fault := first_fault(self._cycle, what)) is not None}
        try:
            if self._cycle:
                check_connected(self._cycle, self.copies)
        except ScheduleError as error:
            found["connected"] = str(error)
        return found

    @property
    @figure("weights", Column("symmetric", "symmetric", "symmetric", last=True))
    def _weights_text(self) -> str:
        """W[i, j] is the weight that node i gives to the value from node j. Symmetric means W[i, j] = W[j, i].

        Doubly stochastic means that all rows and columns of W sum to one, so mixing preserves the average of the nodes.
        """
        sums = self.doubly_stochastic if self.mixing == "doubly-stochastic" else True
        facts = {self.mixing.replace("-stochastic", " stochastic"): sums, "nonnegative": self.nonnegative}
        facts |= {"symmetric": self.symmetric, "connected": None if self.connected or self.without else False}
        words = (what if holds else f"not {what}" for what, holds in facts.items() if holds is not None)
        repaired = " before the loss, then repaired" if self._repair else ""
        rule = f"{self.weighting}{repaired}: " if self.weighting else ""
        return rule + ", ".join(words).replace("not nonnegative", "some negative")

    @property
    @figure("copies")
    def _copies_text(self) -> str | None:
        """Number of state vectors that every node keeps and mixes. The first one holds the result."""
        return f"{self.copies} states per node" if self.copies > 1 else None

    @cached_property
    def _counts(self) -> Counts:
        if isinstance(self._rule, Failing) and self._rule.base.period:
            self._note("peers and messages include those of failed links")
            return counts_by_round(self._rule.base)  # only whole periods give the exact mean
        if self._random:
            lost = ", including those of failed links" if isinstance(self._rule, Failing) else ""
            self._note(f"peers and messages are counted in rounds 0 to {DRAWN - 1}{lost}")
        return counts_by_round(self._rule)

    @cached_property
    def in_degree(self) -> Degree:
        """Number of peers that a node receives from. Random schedules are measured on their first 100 rounds."""
        return Degree(int(self._counts.max_in_degree.max()), float(np.mean(self._counts.pairs / self.nodes)))

    @cached_property
    def out_degree(self) -> Degree:
        """Number of peers that a node sends to."""
        return Degree(int(self._counts.max_out_degree.max()), self.in_degree.mean)

    @property
    @figure("peers per node", Column("max_degree", "degree", "degree", "out_degree.max"))
    def _peers_text(self) -> str:
        """Largest in-degree and out-degree in a round, without self-loops."""
        return f"at most {self.in_degree.words()} in, {self.out_degree.words()} out"

    @property
    @figure("period", Column("period", "period", r"$\tau$"))
    def _period_text(self) -> str | None:
        """Number τ of rounds after which the schedule repeats."""
        return None if self.period is None else count(self.period, "round")

    @property
    @figure("rounds")
    def _kind_text(self) -> str | None:
        """Rounds are sampled from a seed that all nodes share."""
        return f"random ({self.kind})" if self.period is None else None

    @property
    @figure("trace")
    def _timeline(self) -> Timeline | None:
        """The length of the trace of contacts from which the schedule was made."""
        return self.trace
