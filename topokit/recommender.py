"""Recommend a topology: rank every family that exists for a number of nodes by the cost of reaching consensus.

A node sends its messages one after the other, so the busiest node determines the cost. The score is the number of
model-sized messages that the busiest node sends to reduce the consensus error 1000-fold in the worst case. For random
schedules, it is the expected number of messages in the rounds that reduce the expected squared error by a factor of
1000^2. If a network is given, topologies are ranked by time: the number of rounds times the predicted seconds per
round. The caller can also choose explicitly between rounds, messages and seconds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, Literal, NamedTuple, get_args

from topokit.convergence.averaging import worst_case_rounds
from topokit.convergence.consensus import MAX_APPLIED
from topokit.convergence.failures import under_failures
from topokit.convergence.lower_bounds import least_mean_degree, stays_above
from topokit.convergence.messages import busiest_messages, expected_rounds
from topokit.designer import design  # which fills the registry
from topokit.errors import ConvergenceError, GraphError, InputError, LinkError, count
from topokit.kinds.failing import Failing, check_probability
from topokit.learned.for_training import TrainingRequest
from topokit.learned.schedules import sequence_schedule
from topokit.learned.sequences.sequences import learn_sequence
from topokit.network import Network, round_seconds
from topokit.network.allreduce import linked_allreduce_seconds
from topokit.ranking import FACTOR, LEARNED, Candidate, Fewest, Recommendation, cost_of, described, is_plain, misfit
from topokit.registry import TOPOLOGIES, Topology
from topokit.schedule import Schedule
from topokit.schedule.arguments import checks_positions
from topokit.skew import LabelCountsLike, as_label_counts
from topokit.spectral import DENSE_LIMIT, centred, iterative_norm
from topokit.spectral.periods import squared_symbols
from topokit.system.search import Search, Tell
from topokit.system.sizes import RANKED_PERIOD, RANKING
from topokit.topologies.tree_packing import TREE_PACKING

__all__ = ["Candidate", "Fewest", "Recommendation", "recommend"]

Family = Callable[[Candidate | None], Iterable[Candidate]]  # builds its candidates, given the best of earlier families

MAX_PEERS = 4
MAX_PERIOD = 200  # topologies with a longer period, in rounds, are not ranked
SEARCHED = 10  # sequences are searched only up to this many nodes, where a search takes about a second
STEPS = 50  # number of moves in each chain of that sequence search
MAX_COMPLETE = 300  # above this many nodes, the complete graph is not built, because all its metrics are known
MAX_KEPT = 1000  # above this many nodes, a ranking keeps only the schedule of its best candidate in memory
MAX_ALL_FAILING = 64  # up to this many nodes, every periodic topology is measured with failures
HOPELESS = 1.25  # the others are skipped if they cost this many times the leader's cost even without failures
MAX_ITERATED = 10_000  # above this many weights in a period, counting rounds with an eigensolver can take minutes


@checks_positions
def recommend(
    nodes: int,
    *,
    max_degree: int | None = None,
    undirected: bool = False,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    seed: int = 0,
    fewest: Fewest | None = None,
    trees: bool = True,
    progress: Tell | None = None,
    link_failures: float = 0.0,
    node_failures: float = 0.0,
    round_time: Callable[[Schedule], float] | None = None,
    goal: Literal["agreement", "training"] = "agreement",
    label_counts: LabelCountsLike | None = None,
    time_limit: float | None = None,
) -> Recommendation:
    """Rank every topology that exists for a number of nodes (at least 2) and fits the limits.

    Parameters
    ----------
    max_degree : int, optional
        Maximum number of messages that a node may send, and receive, per round.
    undirected : bool, default False
        If True, only topologies whose mixing matrices are all symmetric are ranked.
    network, message_bytes : optional
        The network on which to predict seconds, and the size of the model: a string such as "100MB", or bytes.
    seed : int, default 0
        Seed for the random topologies and for the search.
    fewest : {"rounds", "messages", "seconds"}, optional
        The metric to rank by. Default: seconds if a network is given, otherwise messages.
    trees : bool, default True
        Whether a ranking by seconds includes ``tree-packing``, designed for the network. If False, only gossip
        topologies are ranked.
    progress : callable, optional
        Called with the progress before each family of topologies is evaluated.
    link_failures, node_failures : float, default 0
        As in `topokit.with_failures`. The ranking then uses the expected squared error from random initial values.
    round_time : callable, optional
        Returns the seconds of a schedule's round on the network. By default, node k runs on the network's node k.
    goal : {"agreement", "training"}, default "agreement"
        "training" ranks by `topokit.skew.steady_distance`, with up to 32 peers, and returns a `TrainingRecommendation`.
        Without `max_degree`, it tries up to log2 n peers, and recommends the number after which more hardly help.
    label_counts, time_limit : optional
        For training: each node's samples per class (see `topokit.skew.as_label_counts`). Placed and learned graphs then
        compete too, and their searches share `time_limit` seconds (default: 30).

    Returns
    -------
    Recommendation
        The candidates, best first. Ties are broken by fewer rounds, then fewer messages, exact averaging, symmetric
        matrices, and the shorter period. Up to 10 nodes, the result of a short search for sequences is included. The
        complete graph of more than three nodes comes last, because an all-reduce computes the same mean with 2(n-1)/n
        messages per node instead of n-1. Above 1,000 nodes, a topology that is slow to measure is not ranked if a lower
        bound shows that it cannot win; its ``why`` says so.

    Examples
    --------
    >>> recommend(16).best.name
    'one-peer-hypercube'
    >>> recommend(12, max_degree=2, undirected=True).best.label
    'base-3'
    >>> recommend(20, fewest="rounds", max_degree=1).best.label
    'euclid'
    >>> recommend(10, goal="training", max_degree=2).best.max_degree
    2
    """
    if nodes < 2:
        raise InputError(f"a topology needs at least 2 nodes, got {nodes}")
    if max_degree is not None and max_degree < 1:
        raise InputError(
            f"max_degree must be at least 1, got {max_degree}: a node that sends nothing cannot reach consensus"
        )
    failures = check_probability(link_failures, "link"), check_probability(node_failures, "node")
    _check_goal(goal, (network, message_bytes, fewest, round_time), (label_counts, time_limit))
    if goal == "training":
        counts = None if label_counts is None else as_label_counts(label_counts).of_nodes(nodes)
        return TrainingRequest(nodes, max_degree, undirected, seed, failures, counts).ranking(time_limit, progress)
    by = _metric(fewest, network, message_bytes)
    RANKING.check(nodes)
    asked = _Request(nodes, max_degree, undirected, seed, by, network, message_bytes, failures, round_time)
    families: dict[str, Family] = {e.name: partial(asked.of_family, e) for e in TOPOLOGIES.values() if e.ranked}
    families[LEARNED] = lambda _: asked.searched()
    all_reduce = None
    if network is not None and message_bytes is not None:
        if trees and by == "seconds" and not any(failures):
            families[TREE_PACKING] = lambda _: [asked.packed_trees()]
        all_reduce = linked_allreduce_seconds(network, message_bytes)
    return Recommendation(nodes, _best_of_each(families, asked, progress), all_reduce, by)


def _check_goal(goal: str, for_agreement: Iterable[object], for_training: Iterable[object]) -> None:
    """Reject the arguments that belong to the other goal."""
    if goal not in ("agreement", "training"):
        raise InputError("the argument 'goal' must be 'agreement' or 'training'")
    if goal == "training" and any(value is not None for value in for_agreement):
        raise InputError("goal='training' uses neither 'fewest' nor a network; to train on a network, use topokit.plan")
    if goal == "agreement" and any(value is not None for value in for_training):
        raise InputError("label_counts and time_limit only apply with goal='training'")


def _metric(fewest: Fewest | None, network: Network | None, message_bytes: str | float | None) -> Fewest:
    """Return the cost by which to rank for agreement."""
    if (network is None) != (message_bytes is None):
        raise InputError("predicting seconds requires both a network and a message size")
    by: Fewest = fewest or ("messages" if network is None else "seconds")
    if by not in get_args(Fewest):
        raise InputError(f"the argument 'fewest' is {by!r}; expected one of {', '.join(get_args(Fewest))}")
    if by == "seconds" and network is None:
        raise InputError("ranking by seconds requires a network: pass one, or rank by 'messages' or 'rounds'")
    return by


def _best_of_each(families: Mapping[str, Family], asked: _Request, progress: Tell | None) -> tuple[Candidate, ...]:
    """Rank the best candidate of each family. Candidates are built one at a time, to save memory."""
    search: Search[Candidate] = Search(tell=progress)
    candidates: list[Candidate] = []
    for number, (name, family) in enumerate(families.items(), start=1):
        search.say(f"ranking {number} of {len(families)}: {name}")
        leader = next((c for c in candidates if c.ranked and not asked.all_to_all(c)), None)
        best = asked.best_of(map(asked.timed, family(leader)), leader)
        if best is None:
            continue
        candidates.append(best)
        candidates.sort(key=asked.place)
        if asked.nodes > MAX_KEPT:
            for candidate in candidates[1:]:
                candidate._release_schedule()
    return tuple(candidates)


class _Request(NamedTuple):
    """The arguments of `recommend`."""

    nodes: int
    max_degree: int | None
    undirected: bool
    seed: int
    fewest: Fewest
    network: Network | None
    message_bytes: str | float | None
    failures: tuple[float, float]  # of links and of nodes
    round_time: Callable[[Schedule], float] | None

    def best_of(self, variants: Iterable[Candidate], leader: Candidate | None) -> Candidate | None:
        """Return the best candidate of a family, with failures if there are any."""
        if any(self.failures):
            variants = (self.failing(each, leader) if each.ranked else each for each in variants)
        return min(variants, key=self.place, default=None)

    def failing(self, found: Candidate, leader: Candidate | None) -> Candidate:
        """Return a candidate with the costs that it has if links and nodes fail."""
        unranked = replace(found, ranked=False, rounds=None, score=None, seconds=None)
        if found.schedule is None or found.rounds is None:
            return replace(unranked, why="not measured with failures: it has too many links")
        cost = cost_of(found, self.fewest)
        is_cheap = found.period is not None and self.nodes <= MAX_ALL_FAILING
        if not is_cheap and leader is not None and cost > HOPELESS * cost_of(leader, self.fewest):
            return replace(unranked, why=f"not measured: it needs {cost:.4g} {self.fewest} even without failures")
        rule = Failing(found.schedule.rule, *self.failures, self.seed)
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

    def place(self, candidate: Candidate) -> tuple[object, ...]:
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
        """Return whether every node sends to all others in a single round."""
        if candidate.name == TREE_PACKING:
            return False  # tree packing sends only shares of the vector, as an all-reduce does
        one_round = candidate.rounds == 1 or (candidate.period == 1 and bool(candidate.exact))  # failures add rounds
        return candidate.max_degree == self.nodes - 1 > 2 and one_round

    def of_family(self, entry: Topology, leader: Candidate | None) -> Iterator[Candidate]:
        """Yield the candidates of one topology family, one for each number of peers that is worth trying.

        If the family has a ``degree`` parameter, the largest feasible degree up to its default is used.
        """
        parameters: dict[str, Any] = {"seed": self.seed} if "seed" in entry.parameters else {}
        if "degree" in entry.parameters:
            usual = int(entry.parameters["degree"])
            fitting = range(min(usual, self.max_degree or usual), 1, -1)
            exist = (degree for degree in fitting if entry.obstacle(self.nodes, degree=degree) is None)
            parameters["degree"] = next(exist, usual)
        if "peers" not in entry.parameters:
            yield self.candidate(entry, parameters, leader)
            return
        least = int(entry.parameters["peers"])
        most = max(least, min(MAX_PEERS, self.max_degree or MAX_PEERS))
        tried = {*range(least, most + 1), *(self.shortest(entry, least) if self.fewest == "rounds" else ())}
        to_beat = inf
        for peers in sorted(tried):
            variant = {**parameters, "peers": peers}
            if to_beat < inf and not any(self.failures) and self.least_messages(entry, variant) > to_beat:
                continue  # a ranking shows only the best candidate of a family
            found = self.candidate(entry, variant, leader)
            # On a network, a candidate can still turn out to need a missing link.
            if found.ranked and self.fewest == "messages" and self.network is None and self.nodes > DENSE_LIMIT:
                to_beat = min(to_beat, cost_of(found, "messages"))
            yield found

    def least_messages(self, entry: Topology, parameters: Mapping[str, Any]) -> float:
        """Return a lower bound on the messages of a random topology without drawing its rounds, and 0 for others."""
        if entry.kind != "random" or entry.obstacle(self.nodes, **parameters) is not None:
            return 0
        contraction = design(entry.name, self.nodes, **parameters).claims.expected_contraction
        if contraction is None:
            return 0
        return (expected_rounds(contraction, FACTOR) or 0) * least_mean_degree(self.nodes, contraction)

    def shortest(self, entry: Topology, least: int) -> list[int]:
        """Return the numbers of peers to try when minimising rounds: the smallest for each achievable exact period.

        All-to-all exchanges are excluded.
        """
        found: dict[int, int] = {}  # maps each period to the fewest peers that achieve it
        for peers in range(least, min(self.nodes - 2, self.max_degree or self.nodes) + 1):
            if entry.obstacle(self.nodes, peers=peers) is None and entry.promise is not None:
                promise = entry.promise(self.nodes, peers=peers)
                if promise.exact and promise.period is not None:
                    found.setdefault(promise.period, peers)
        return list(found.values())

    def searched(self) -> list[Candidate]:
        """Return candidates from a short search for exact sequences; only for small numbers of nodes.

        `topokit design --learn` reproduces them.
        """
        found = []
        for degree in range(1, min(MAX_PEERS, self.max_degree or MAX_PEERS) + 1 if self.nodes <= SEARCHED else 1):
            short = learn_sequence(self.nodes, degree=degree, seed=self.seed, steps=STEPS)
            if short.method == "search" and short.exact:
                parameters = {"period": short.period, "max_degree": degree, "seed": self.seed}
                again = learn_sequence(self.nodes, degree=degree, seed=self.seed, period=short.period)
                found.append(self.judged(_measured(LEARNED, parameters, sequence_schedule(again))))
        return found

    def packed_trees(self) -> Candidate:
        """Return the candidate of trees designed for the network.

        It is not ranked if the network is too large, or is not connected by links in both directions.
        """
        try:
            schedule = design(TREE_PACKING, self.nodes, network=self.network, message_bytes=self.message_bytes)
        except (GraphError, LinkError) as error:
            return Candidate(TREE_PACKING, {}, False, str(error))
        return self.judged(_measured(TREE_PACKING, {}, schedule))

    def candidate(self, entry: Topology, parameters: dict[str, Any], leader: Candidate | None) -> Candidate:
        """Build and evaluate one topology. It is not ranked if it does not exist or would take too long to evaluate."""
        name = entry.label(parameters)
        fixed = () if entry.numbered is None else (entry.numbered.parameter,)
        shown = {key: value for key, value in parameters.items() if key not in fixed}
        if (obstacle := entry.obstacle(self.nodes, **parameters)) is not None:
            near = " or ".join(map(str, entry.nearest(self.nodes, **parameters)))
            return Candidate(name, shown, False, f"{obstacle}: use {near} nodes" if near else obstacle)
        promise = None if entry.promise is None else entry.promise(self.nodes, **parameters)
        if promise is not None and promise.period is not None and promise.period > MAX_PERIOD:
            return Candidate(name, shown, False, f"its period of {promise.period} rounds is too long")
        if entry.name == "random-regular" and parameters["degree"] == 2 and self.nodes > DENSE_LIMIT:
            # Few such graphs are connected, so drawing one can take minutes.
            return Candidate(name, shown, False, "not measured: it is a ring in random order, and mixes as slowly")
        if entry.name == "complete" and self.nodes > MAX_COMPLETE:
            most = self.nodes - 1  # the metrics are known without building the n(n - 1) messages
            known = Candidate(name, shown, True, "", period=1, max_degree=most, rounds=1, score=most)
            return self.judged(replace(known, exact=True, contraction=0.0, symmetric=True))
        try:
            if promise is not None:
                RANKED_PERIOD.check(promise.nonzeros(self.nodes))
            schedule = design(name, self.nodes, **shown)
            if _is_slow_to_measure(schedule):
                found = described(name, shown, schedule)
                if against := misfit(found, self.max_degree, self.undirected) or self.beaten(schedule, leader):
                    return replace(found, ranked=False, why=against)
            return self.judged(_measured(name, shown, schedule))
        except (GraphError, ConvergenceError) as error:
            return Candidate(name, shown, False, str(error))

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
        if self.network is None or self.message_bytes is None:
            return None
        if self.round_time is not None:
            return self.round_time(schedule)
        return round_seconds(schedule, self.network, self.message_bytes).seconds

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
        schedule, against = found.schedule, misfit(found, self.max_degree, self.undirected)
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
            share = 2 * (self.nodes - 1) / self.nodes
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


def _measured(name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
    claims, rounds = schedule.claims, schedule.period
    if rounds is None:
        expected = claims.expected_contraction
        rounds = None if expected is None else expected_rounds(expected, FACTOR)
    elif not (claims.exact_averaging or _needs_one_period(schedule)):
        rounds = worst_case_rounds(schedule.rounds, FACTOR) if is_plain(schedule) else None
    score = None if rounds is None else busiest_messages(schedule.rule, rounds)
    return replace(described(name, parameters, schedule), rounds=rounds, score=score)
