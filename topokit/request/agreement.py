"""The ranking for agreement, by the cost of reaching consensus.

A node sends its messages one after the other, so the busiest node determines the cost. The score is the number of
model-sized messages that the busiest node sends to reduce the consensus error 1000-fold in the worst case. For random
schedules, it is the expected number of messages in the rounds that reduce the expected squared error by a factor of
1000^2. If a network is given, topologies are ranked by time: the number of rounds times the predicted seconds per
round. Without one, schedules on given links are ranked by rounds. The caller can also choose the metric explicitly.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import ceil, log
from typing import Any

from topokit.convergence import FACTOR
from topokit.convergence.averaging import worst_case_rounds
from topokit.convergence.consensus import MAX_APPLIED
from topokit.convergence.failures import under_failures
from topokit.convergence.lower_bounds import stays_above
from topokit.convergence.messages import busiest_messages, expected_rounds
from topokit.errors import LinkError, count
from topokit.kinds.failing import Failing
from topokit.network import round_seconds
from topokit.network.allreduce import linked_allreduce_seconds
from topokit.registry import TOPOLOGIES
from topokit.request.judge import Judge
from topokit.request.model import Request
from topokit.request.placing import placed_seconds
from topokit.request.ranking import (
    ONLY_A_BOUND,
    Candidate,
    Fewest,
    Recommendation,
    cost_of,
    described,
    is_plain,
    misfit,
    with_deferred_schedule,
)
from topokit.schedule import Schedule
from topokit.spectral import DENSE_LIMIT, centred, iterative_norm
from topokit.spectral.periods import squared_symbols
from topokit.topologies.tree_packing import TREE_PACKING

MAX_PEERS = 4
MAX_KEPT = 1000  # above this many nodes, a ranking of named topologies keeps only its best schedule in memory
MAX_ALL_FAILING = 64  # up to this many nodes, every periodic topology is measured with failures
HOPELESS = 1.25  # the others are skipped if they cost this many times the leader's cost even without failures
MAX_ITERATED = 10_000  # above this many weights in a period, counting rounds with an eigensolver can take minutes


class Agreement(Judge):
    """Ranks by the rounds, messages or seconds that reduce the consensus error 1000-fold."""

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        # On given links, the fewest rounds also need no more messages than the default weights, which use every link.
        default: Fewest = "messages" if request.graph is None else "rounds"
        self.fewest: Fewest = request.fewest or (default if request.network is None else "seconds")
        is_placed = request.place and request.network is not None
        self.round_time = placed_seconds(request) if is_placed else request.round_time

    @property
    def peer_counts(self) -> tuple[int, ...]:
        """The numbers of peers to try: up to four."""
        return tuple(range(1, min(MAX_PEERS, self.request.max_degree or MAX_PEERS) + 1))

    @property
    def leader(self) -> Candidate | None:
        """The best candidate so far."""
        return next((c for c in self.found if c.ranked and not self.all_to_all(c)), None)

    def add(self, candidate: Candidate) -> None:
        """Let a candidate compete. Candidates are built one at a time, to save memory."""
        self.found.append(candidate)
        self.found.sort(key=self.sort_key)
        if self.request.form.is_free and self.request.nodes > MAX_KEPT:
            self.found[1:] = [with_deferred_schedule(loser) for loser in self.found[1:]]

    def ranking(self) -> Recommendation:
        """Rank the candidates that were added."""
        request, all_reduce, on_links = self.request, None, not self.request.form.is_free
        if request.network is not None and request.message_bytes is not None:
            all_reduce = linked_allreduce_seconds(request.network, request.message_bytes)
        return Recommendation(request.nodes, tuple(self.found), all_reduce, self.fewest, on_links)

    def measured(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule, with its costs on the network and with failures."""
        return self.best_of([self.counted(name, parameters, schedule)])

    def counted(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule with its rounds and messages, unless it is slow to measure and loses."""
        if _is_slow_to_measure(schedule):
            found = described(name, parameters, schedule)
            if against := misfit(found, self.request.max_degree, self.request.undirected) or self.beaten(
                schedule, self.leader
            ):
                return replace(found, ranked=False, why=against)
        found = _measured(name, parameters, schedule)
        if found.rounds is not None or self.request.form.is_free:
            return self.judged(found)
        found = self.judged(_at_most(found, schedule))
        return replace(found, why=f"{found.why}; {ONLY_A_BOUND}", is_bound=True) if found.ranked else found

    def best_of(self, variants: Iterable[Candidate]) -> Candidate:
        """Return the best of some candidates, after adding their seconds and the failures, if there are any."""
        variants = map(self.timed, variants)
        if any(self.request.failures):
            variants = (self.failing(each, self.leader) if each.ranked else each for each in variants)
        return min(variants, key=self.sort_key)

    def failing(self, found: Candidate, leader: Candidate | None) -> Candidate:
        """Return a candidate with the costs that it has if links and nodes fail."""
        unranked = replace(found, ranked=False, rounds=None, score=None, seconds=None)
        if found.schedule is None or found.rounds is None:
            return replace(unranked, why="not measured with failures: it has too many links")
        cost = cost_of(found, self.fewest)
        is_cheap = found.period is not None and self.request.nodes <= MAX_ALL_FAILING
        if not is_cheap and leader is not None and cost > HOPELESS * cost_of(leader, self.fewest):
            return replace(unranked, why=f"not measured: it needs {cost:.4g} {self.fewest} even without failures")
        rule = Failing(found.schedule.rule, *self.request.failures, self.request.seed)
        result = under_failures(rule, rough=True)
        if result.method == "simulated" and result.rounds is not None:
            least_cost = cost * (result.rounds - (result.margin or 0)) / found.rounds
            if leader is None or least_cost < cost_of(leader, self.fewest):  # only a possible winner needs all runs
                result = under_failures(rule)
        why = f"{result.pace()}; {result.drift_sentence()}" if result.drift else result.pace()
        if result.rounds is None:
            return replace(unranked, why=why, failures=result)
        score = busiest_messages(found.schedule.rule, result.rounds)
        seconds = None if found.seconds is None else found.seconds * result.rounds / found.rounds
        return replace(found, why=why, failures=result, rounds=result.rounds, score=score, seconds=seconds)

    def sort_key(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key of a candidate in the ranking; smaller is better."""
        return (
            not candidate.ranked,
            candidate.ranked and self.all_to_all(candidate),
            cost_of(candidate, self.fewest),
            candidate.rounds or 0,
            candidate.score or 0,
            not candidate.exact,
            not candidate.symmetric,
            candidate.period or 0,
            # Remaining ties go to fewer parameters, then to a family made for special sizes, then to a named topology.
            len(candidate.parameters),
            candidate.name not in TOPOLOGIES or TOPOLOGIES[candidate.name].sizes == "any",
            candidate.name not in TOPOLOGIES,
        )

    def all_to_all(self, candidate: Candidate) -> bool:
        """Return whether every node sends to all others in a single round, which is ranked last."""
        if self.fewest == "seconds":
            return False  # on long links, one round can be faster than any all-reduce
        if self.request.graph is not None:
            return False  # the user asked for the best use of these links
        if candidate.name == TREE_PACKING:
            return False  # tree packing sends only shares of the vector, as an all-reduce does
        one_round = candidate.rounds == 1 or (candidate.period == 1 and bool(candidate.exact))  # failures add rounds
        return candidate.max_degree == self.request.nodes - 1 > 2 and one_round

    def beaten(self, schedule: Schedule, leader: Candidate | None) -> str | None:
        """Return why a periodic schedule cannot win, if the rounds that cost as much as the leader are too few."""
        if leader is None or not schedule.claims.nonnegative:  # with negative weights, fewer rounds might be enough
            return None
        try:
            seconds = self.seconds_per_round(schedule) or 0
        except LinkError as error:
            return str(error)

        def cost(rounds: int) -> float:
            if self.fewest == "messages":
                return busiest_messages(schedule.rule, rounds)
            return rounds * seconds if self.fewest == "seconds" else rounds

        budget = cost_of(leader, self.fewest)
        affordable = bisect_right(range(1, MAX_APPLIED + 1), budget, key=cost)
        if affordable == MAX_APPLIED or not stays_above(schedule.rounds, affordable, 1 / FACTOR):
            return None
        return f"cannot win: it needs more than the {budget:.4g} {self.fewest} of {leader.name}"

    def seconds_per_round(self, schedule: Schedule) -> float | None:
        """Predict the seconds of a round, if there is a network. Raise `LinkError` if a link is missing."""
        if self.request.network is None or self.request.message_bytes is None:
            return None
        if self.round_time is not None:
            return self.round_time(schedule)
        return round_seconds(schedule, self.request.network, self.request.message_bytes).seconds

    def timed(self, candidate: Candidate) -> Candidate:
        """Return the candidate with its predicted seconds, if there is a network."""
        if candidate.schedule is None or candidate.rounds is None:
            return candidate
        try:
            seconds = self.seconds_per_round(candidate.schedule)
        except LinkError as error:
            return replace(candidate, ranked=False, why=str(error)) if candidate.ranked else candidate
        return candidate if seconds is None else replace(candidate, seconds=candidate.rounds * seconds)

    def judged(self, found: Candidate) -> Candidate:
        """Check a candidate against the user's limits, and return it with `ranked` and `why` set accordingly."""
        schedule, against = found.schedule, misfit(found, self.request.max_degree, self.request.undirected)
        if against is None and found.rounds is None:
            known = found.period is not None or schedule is None or schedule.claims.expected_contraction is not None
            against = "does not converge for all initial values" if known else "its expected contraction is not known"
        if against is not None:
            return replace(found, ranked=False, why=against, score=None)
        return replace(found, why=self.why(found))

    def why(self, found: Candidate) -> str:
        """Describe how fast a candidate converges."""
        rounds, after = count(found.rounds or 0, "round"), count(found.period or 0, "round")
        if found.period is None:
            return f"random: reduces the error {FACTOR}-fold in {rounds}, in expectation"
        if self.all_to_all(found) and found.exact:
            share = 2 * (self.request.nodes - 1) / self.request.nodes
            return f"exact after 1 round, but an all-reduce needs only {share:.3g} messages per node"
        if found.schedule is not None and found.schedule.trees is not None:
            return f"exact after 1 round, along {count(len(found.schedule.trees), 'tree')} designed for this network"
        if found.exact:
            return f"exact after {after}"
        if found.contraction is None or found.contraction > 1 - 1e-9:
            return f"reduces the error {FACTOR}-fold in {rounds}"
        left = f"multiplies the error by at most {found.contraction:.4g}"
        if found.contraction > 0.9999:
            left = f"multiplies the error by at most 1 - {1 - found.contraction:.2g}"
        return f"each round {left}" if found.period == 1 else f"each period of {after} {left}"


def _is_slow_to_measure(schedule: Schedule) -> bool:
    """Return whether a schedule is large, and has no structure from which its worst-case rounds follow."""
    claims = schedule.claims
    if schedule.nodes <= DENSE_LIMIT or schedule.period is None or not is_plain(schedule):
        return False
    if claims.exact_averaging or (schedule.period == 1 and claims.symmetric):
        return False
    return sum(W.nonzeros for W in schedule.rounds) > MAX_ITERATED and squared_symbols(schedule.rounds) is None


def _needs_one_period(schedule: Schedule) -> bool:
    """Return whether a schedule that is too large for a proof of exact averaging needs precisely one period.

    This avoids the norms of its partial products, on which the eigensolver may not converge.
    """
    if schedule.claims.exact_averaging is False or not schedule.claims.nonnegative or not _is_slow_to_measure(schedule):
        return False
    rounds, limit = schedule.rounds, 1 / FACTOR
    return stays_above(rounds, len(rounds) - 1, limit) and iterative_norm(*centred(rounds), schedule.nodes)[0] <= limit


def _at_most(found: Candidate, schedule: Schedule) -> Candidate:
    """Bound the rounds by whole periods if they are too many to follow. Given links may allow nothing faster."""
    if not (found.period and found.contraction and found.contraction < 1 - 1e-12):
        return found
    rounds = found.period * ceil(log(FACTOR) / -log(found.contraction))
    return replace(found, rounds=rounds, score=busiest_messages(schedule.rule, rounds))


def _measured(name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
    claims, rounds = schedule.claims, schedule.period
    if rounds is None:
        expected = claims.expected_contraction
        rounds = None if expected is None else expected_rounds(expected, FACTOR)
    elif not (claims.exact_averaging or _needs_one_period(schedule)):
        rounds = worst_case_rounds(schedule.rounds, FACTOR) if is_plain(schedule) else None
    score = None if rounds is None else busiest_messages(schedule.rule, rounds)
    return replace(described(name, parameters, schedule), rounds=rounds, score=score)
