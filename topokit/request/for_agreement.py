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

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.consensus import MAX_APPLIED_ROUNDS, worst_case_rounds
from topokit.convergence.expectation import is_contraction_tight
from topokit.convergence.failures import convergence_under_failures, with_worst_case
from topokit.convergence.lower_bounds import error_stays_above
from topokit.convergence.message_cost import expected_rounds, messages_of_busiest_node
from topokit.errors import ConvergenceError, LinkError, count
from topokit.kinds.failing import Failing
from topokit.network import round_seconds
from topokit.network.allreduce import best_allreduce_seconds_or_none
from topokit.registry import TOPOLOGIES
from topokit.request.judge import Judge
from topokit.request.model import Request
from topokit.request.placing import make_placed_round_timer
from topokit.request.ranking import (
    UPPER_BOUND_NOTE,
    Candidate,
    Fewest,
    Recommendation,
    candidate_from_schedule,
    ranking_cost,
    suits_plain_dsgd,
    why_outside_limits,
    with_deferred_schedule,
)
from topokit.schedule import Schedule
from topokit.spectral import DENSE_LIMIT, centred, iterative_norm
from topokit.spectral.periods import squared_fourier_moduli
from topokit.text.inexact import format_contraction_bound
from topokit.topologies.tree_packing import TREE_PACKING

MAX_PEERS = 4
# Above this many nodes, a ranking of named topologies keeps only its best schedule in memory.
MAX_NODES_TO_KEEP_SCHEDULES = 1000
MAX_NODES_TO_SIMULATE_ALL = 64  # up to this many nodes, every periodic topology is measured with failures
PRUNING_COST_RATIO = 1.25  # the others are skipped if they cost this many times the leader's cost even without failures
# Above this many weights in a period, counting rounds with an eigensolver can take minutes.
MAX_EIGENSOLVER_NONZEROS = 10_000


class AgreementJudge(Judge):
    """Ranks by the rounds, messages or seconds that reduce the consensus error 1000-fold."""

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        # On given links, the fewest rounds also need no more messages than the default weights, which use every link.
        default: Fewest = "messages" if request.graph is None else "rounds"
        if request.network is not None:
            default = "seconds"
        self.fewest: Fewest = request.fewest or default
        self.round_time = request.round_time
        if request.place and request.network is not None:
            self.round_time = make_placed_round_timer(request)

    @property
    def peer_counts(self) -> tuple[int, ...]:
        """The numbers of peers to try: up to four."""
        return tuple(range(1, min(MAX_PEERS, self.request.max_degree or MAX_PEERS) + 1))

    @property
    def leader(self) -> Candidate | None:
        """The best candidate so far."""
        return next((c for c in self.candidates if c.ranked and not self.is_all_to_all(c)), None)

    def add(self, candidate: Candidate) -> None:
        """Add a candidate to the ranking. In a large ranking, only the best one keeps its schedule."""
        self.candidates.append(candidate)
        self.candidates.sort(key=self.sort_key)
        if self.request.form.is_free and self.request.nodes > MAX_NODES_TO_KEEP_SCHEDULES:
            self.candidates[1:] = [with_deferred_schedule(loser) for loser in self.candidates[1:]]

    def build_ranking(self) -> Recommendation:
        """Rank the candidates that were added."""
        request = self.request
        on_links = not request.form.is_free
        all_reduce = None
        if request.network is not None and request.message_bytes is not None:
            all_reduce = best_allreduce_seconds_or_none(request.network, request.message_bytes)
        return Recommendation(request.nodes, tuple(self.candidates), all_reduce, self.fewest, on_links)

    def measure(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule, with its costs on the network and with failures."""
        return self.best_of([self.measure_rounds(name, parameters, schedule)])

    def measure_rounds(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule with its rounds and messages, unless it is slow to measure and loses."""
        if _is_slow_to_measure(schedule):
            candidate = candidate_from_schedule(name, parameters, schedule)
            why_excluded = why_outside_limits(candidate, self.request.max_degree, self.request.undirected)
            if not why_excluded:
                why_excluded = self.why_cannot_win(schedule, self.leader)
            if why_excluded:
                return replace(candidate, ranked=False, why=why_excluded)
        try:
            candidate = _count_rounds_and_messages(name, parameters, schedule)
        except ConvergenceError:  # counting takes too long, but a bound may do
            candidate = candidate_from_schedule(name, parameters, schedule)
            if self.request.form.is_free or _with_upper_bound_on_rounds(candidate, schedule).rounds is None:
                raise
        if candidate.rounds is not None or self.request.form.is_free:
            return self.apply_limits(candidate)
        candidate = self.apply_limits(_with_upper_bound_on_rounds(candidate, schedule))
        if not candidate.ranked:
            return candidate
        return replace(candidate, why=f"{candidate.why}; {UPPER_BOUND_NOTE}", is_bound=True)

    def best_of(self, variants: Iterable[Candidate]) -> Candidate:
        """Return the best of some candidates, after adding their seconds and the failures, if there are any."""
        variants = map(self.add_seconds, variants)
        if any(self.request.failures):
            variants = (self.add_failure_costs(each, self.leader) if each.ranked else each for each in variants)
        return min(variants, key=self.sort_key)

    def add_failure_costs(self, candidate: Candidate, leader: Candidate | None) -> Candidate:
        """Return a candidate with the costs that it has if links and nodes fail."""
        unranked = replace(candidate, ranked=False, rounds=None, score=None, seconds=None)
        if candidate.schedule is None or candidate.rounds is None:
            return replace(unranked, why="not measured with failures: it has too many links")
        cost = ranking_cost(candidate, self.fewest)
        is_cheap = candidate.period is not None and self.request.nodes <= MAX_NODES_TO_SIMULATE_ALL
        if not is_cheap and leader is not None and cost > PRUNING_COST_RATIO * ranking_cost(leader, self.fewest):
            return replace(unranked, why=f"not measured: it needs {cost:.4g} {self.fewest} even without failures")
        rule = Failing(candidate.schedule.rule, *self.request.failures, self.request.seed)
        result = convergence_under_failures(rule, rough=True)
        if result.method == "simulated" and result.rounds is not None:
            least_cost = cost * (result.rounds - (result.margin or 0)) / candidate.rounds
            if leader is None or least_cost < ranking_cost(
                leader, self.fewest
            ):  # only a possible winner needs all runs
                result = convergence_under_failures(rule)
        result = with_worst_case(rule, result)
        why = result.describe_convergence()
        if result.drift:
            why += f"; {result.drift_sentence()}"
        rounds = result.rounds_to_agree
        if rounds is None:
            return replace(unranked, why=why, failures=result)
        score = messages_of_busiest_node(candidate.schedule.rule, rounds)
        seconds = None
        if candidate.seconds is not None:
            seconds = candidate.seconds * rounds / candidate.rounds
        return replace(candidate, why=why, failures=result, rounds=rounds, score=score, seconds=seconds)

    def sort_key(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key of a candidate in the ranking; smaller is better."""
        return (
            not candidate.ranked,
            candidate.ranked and self.is_all_to_all(candidate),
            ranking_cost(candidate, self.fewest),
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

    def is_all_to_all(self, candidate: Candidate) -> bool:
        """Return whether every node sends to all others in a single round, which is ranked last."""
        if self.fewest == "seconds":
            return False  # on long links, one round can be faster than any all-reduce
        if self.request.graph is not None:
            return False  # the user asked for the best use of these links
        if candidate.name == TREE_PACKING:
            return False  # tree packing sends only shares of the vector, as an all-reduce does
        one_round = candidate.rounds == 1 or (candidate.period == 1 and bool(candidate.exact))  # failures add rounds
        other_nodes = self.request.nodes - 1
        return candidate.max_degree == other_nodes and other_nodes > 2 and one_round

    def why_cannot_win(self, schedule: Schedule, leader: Candidate | None) -> str | None:
        """Return why a periodic schedule cannot win, if the rounds that cost as much as the leader are too few."""
        if leader is None or not schedule.claims.nonnegative:  # with negative weights, fewer rounds might be enough
            return None
        try:
            seconds = self.seconds_per_round(schedule) or 0
        except LinkError as error:
            return str(error)

        def cost(rounds: int) -> float:
            if self.fewest == "messages":
                return messages_of_busiest_node(schedule.rule, rounds)
            if self.fewest == "seconds":
                return rounds * seconds
            return rounds

        budget = ranking_cost(leader, self.fewest)
        affordable_rounds = bisect_right(range(1, MAX_APPLIED_ROUNDS + 1), budget, key=cost)
        if affordable_rounds == MAX_APPLIED_ROUNDS or not error_stays_above(
            schedule.rounds, affordable_rounds, 1 / ERROR_REDUCTION_FACTOR
        ):
            return None
        return f"cannot win: it needs more than the {budget:.4g} {self.fewest} of {leader.name}"

    def seconds_per_round(self, schedule: Schedule) -> float | None:
        """Predict the seconds of a round, if there is a network. Raise `LinkError` if a link is missing."""
        if self.request.network is None or self.request.message_bytes is None:
            return None
        if self.round_time is not None:
            return self.round_time(schedule)
        return round_seconds(schedule, self.request.network, self.request.message_bytes).seconds

    def add_seconds(self, candidate: Candidate) -> Candidate:
        """Return the candidate with its predicted seconds, if there is a network."""
        if candidate.schedule is None or candidate.rounds is None:
            return candidate
        try:
            seconds = self.seconds_per_round(candidate.schedule)
        except LinkError as error:
            if not candidate.ranked:
                return candidate  # it keeps its first reason
            return replace(candidate, ranked=False, why=str(error))
        if seconds is None:
            return candidate
        return replace(candidate, seconds=candidate.rounds * seconds)

    def apply_limits(self, candidate: Candidate) -> Candidate:
        """Check a candidate against the user's limits, and return it with `ranked` and `why` set accordingly."""
        why_excluded = why_outside_limits(candidate, self.request.max_degree, self.request.undirected)
        if why_excluded is None and candidate.rounds is None:
            schedule = candidate.schedule
            why_excluded = "does not converge for all initial values"
            if candidate.period is None and schedule is not None and schedule.claims.expected_contraction is None:
                why_excluded = "its expected contraction is not known"
        if why_excluded is not None:
            return replace(candidate, ranked=False, why=why_excluded, score=None)
        return replace(candidate, why=self.describe_convergence(candidate))

    def describe_convergence(self, candidate: Candidate) -> str:
        """Describe how fast a candidate converges."""
        rounds = count(candidate.rounds or 0, "round")
        period = count(candidate.period or 0, "round")
        if candidate.period is None:
            return f"random: reduces the error {ERROR_REDUCTION_FACTOR}-fold in {rounds}, in expectation"
        if self.is_all_to_all(candidate) and candidate.exact:
            messages = 2 * (self.request.nodes - 1) / self.request.nodes
            return f"exact after 1 round, but an all-reduce needs only {messages:.3g} messages per node"
        if candidate.schedule is not None and candidate.schedule.trees is not None:
            trees = count(len(candidate.schedule.trees), "tree")
            return f"exact after 1 round, along {trees} designed for this network"
        if candidate.exact:
            return f"exact after {period}"
        if candidate.contraction is None or candidate.contraction > 1 - 1e-9:
            return f"reduces the error {ERROR_REDUCTION_FACTOR}-fold in {rounds}"
        factor = format_contraction_bound(candidate.contraction)
        subject = "each round" if candidate.period == 1 else f"each period of {period}"
        return f"{subject} multiplies the error by at most {factor}"


def _is_slow_to_measure(schedule: Schedule) -> bool:
    """Return whether a schedule is large, and has no structure from which its worst-case rounds follow."""
    claims = schedule.claims
    if schedule.nodes <= DENSE_LIMIT or schedule.period is None or not suits_plain_dsgd(schedule):
        return False
    if claims.exact_averaging or (schedule.period == 1 and claims.symmetric):
        return False
    return (
        sum(W.nonzeros for W in schedule.rounds) > MAX_EIGENSOLVER_NONZEROS
        and squared_fourier_moduli(schedule.rounds) is None
    )


def _agrees_in_exactly_one_period(schedule: Schedule) -> bool:
    """Return whether a schedule that is too large for a proof of exact averaging needs precisely one period.

    This avoids the norms of its partial products, on which the eigensolver may not converge.
    """
    if schedule.claims.exact_averaging is False or not schedule.claims.nonnegative or not _is_slow_to_measure(schedule):
        return False
    rounds = schedule.rounds
    target_error = 1 / ERROR_REDUCTION_FACTOR
    if not error_stays_above(rounds, len(rounds) - 1, target_error):
        return False
    return iterative_norm(*centred(rounds), schedule.nodes)[0] <= target_error


def _with_upper_bound_on_rounds(candidate: Candidate, schedule: Schedule) -> Candidate:
    """Bound the rounds by whole periods if they are too many to follow. Given links may allow nothing faster."""
    if not (candidate.period and candidate.contraction and candidate.contraction < 1 - 1e-12):
        return candidate
    rounds = candidate.period * ceil(log(ERROR_REDUCTION_FACTOR) / -log(candidate.contraction))
    return replace(candidate, rounds=rounds, score=messages_of_busiest_node(schedule.rule, rounds))


def _count_rounds_and_messages(name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
    claims = schedule.claims
    rounds = None
    is_bound = False
    if schedule.period is None:
        if claims.expected_contraction is not None:
            rounds = expected_rounds(claims.expected_contraction, ERROR_REDUCTION_FACTOR)
            is_bound = not is_contraction_tight(schedule.rule)
    elif claims.exact_averaging or _agrees_in_exactly_one_period(schedule):
        rounds = schedule.period
    elif suits_plain_dsgd(schedule):
        rounds = worst_case_rounds(schedule.rounds, ERROR_REDUCTION_FACTOR)
    messages = None if rounds is None else messages_of_busiest_node(schedule.rule, rounds)
    return replace(
        candidate_from_schedule(name, parameters, schedule), rounds=rounds, score=messages, is_bound=is_bound
    )
