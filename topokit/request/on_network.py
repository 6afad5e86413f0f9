"""The ranking for training on a network, by the predicted seconds to a target loss, and its candidates.

The steps to a target grow like 1 + c D, where D is the steady distance, and c grows with the skew of the labels. The
drift correction lowers c. The candidates are rounds on the links that are faster than a delay, and baselines.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import networkx as nx
import numpy as np

from topokit.building.designer import design, design_graph
from topokit.building.given_graphs import without_edge_values
from topokit.errors import GraphError, InputError
from topokit.learned.rounds.search import LEARNED_ROUNDS_NAME
from topokit.matrix import FloatArray, Graph, IntArray
from topokit.network import parse_size, seconds_per_step
from topokit.network.cost import exchange_seconds
from topokit.request.judge import Judge
from topokit.request.model import Request
from topokit.request.on_links import ALL_LINKS, learn_rounds_for_request
from topokit.request.ranking import Candidate
from topokit.request.training import TrainingJudge, TrainingRecommendation, with_node_names
from topokit.request.training_settings import INT8_BYTES_RATIO, heterogeneity
from topokit.schedule import Schedule

if TYPE_CHECKING:
    from topokit.planner import Plan

# The names of the baselines.
SHORTEST_RING = "shortest-ring"
SPANNING_TREE = "spanning-tree"
COMPLETE = "complete"
BASELINE_NAMES = (SHORTEST_RING, SPANNING_TREE, COMPLETE)
NUM_DELAY_THRESHOLDS = 6  # from the least delay that connects the nodes to the largest, in equal ratios
PEER_COUNTS_TO_TRY = (1, 2, 4)
# The search does not know the delays, so slower links shorten its step only by chance, to about this share.
PRUNING_MARGIN = 0.8


class DistanceCost(NamedTuple):
    """The constants of c = noise + skew * heterogeneity, and c without label counts, where D is the worst bias's."""

    noise: float
    skew: float
    unknown: float

    def of(self, request: Request) -> float:
        """Return the further steps per unit of the steady distance, relative to the steps of exact averaging."""
        counts = request.label_counts
        if counts is None:
            return self.unknown
        return self.noise + self.skew * heterogeneity(counts)


# `make reproduce NAME=links` fits these on two datasets, and tests them on other networks.
PLAIN_DISTANCE_COST = DistanceCost(noise=11, skew=270, unknown=20)
CORRECTED_DISTANCE_COST = DistanceCost(noise=8.1, skew=29, unknown=6.8)
DEFAULT_HETEROGENEITY = 0.3  # about the mean heterogeneity of the cases to which the unknown costs were fitted
# A plan is advised if it is predicted to be this many times as fast. The planner predicts long runs, and local steps
# lose about that factor in short ones. The steps of an all-reduce are certain.
MIN_PLAN_SPEEDUP = 3
MIN_ALL_REDUCE_SPEEDUP = 1.25
MAX_FRONT_CANDIDATES = 5


@dataclass(frozen=True, kw_only=True)
class NetworkRecommendation(TrainingRecommendation):
    """A ranking by the predicted time to a target loss.

    A candidate's ``seconds`` are those of one step. Its ``score`` is ``seconds * (1 + c * steady_distance)``: the
    seconds for the progress that exact averaging makes in one step.

    Attributes
    ----------
    distance_cost, corrected_cost : float
        The value of c for plain steps, and for candidates whose settings correct the drift.
    plan : Plan or None
        The fastest plan of `topokit.plan` that averages all nodes exactly, usually in outer steps. There is none if the
        request has a graph, a limit on the peers or failures, which such a plan would not respect.
    """

    distance_cost: float
    corrected_cost: float = 0.0
    plan: Plan | None = None

    @property
    def front(self) -> list[Candidate]:
        """The best five of the candidates that no other beats in both seconds per step and steps, best first."""
        ranked = [candidate for candidate in self.candidates if candidate.ranked]
        front = []
        for place, candidate in enumerate(ranked):
            # Whatever beats a candidate in both has a better score, and so comes before it.
            if not any(_dominates_in_seconds_and_steps(better, candidate) for better in ranked[:place]):
                front.append(candidate)
        return front[:MAX_FRONT_CANDIDATES]

    def _rival_candidates(self) -> list[Candidate]:
        return self.front

    @property
    def baselines(self) -> list[Candidate]:
        """The shortest ring, the minimum spanning tree and the complete graph, as far as they were measured."""
        return [c for c in self.candidates if c.name in BASELINE_NAMES and c.score is not None]

    def relative_time(self, candidate: Candidate) -> float | None:
        """Return the predicted time to a target loss, divided by that of the recommended candidate."""
        return candidate.score and candidate.score / (self.candidates[0].score or 1)

    @property
    def plan_speedup(self) -> float:
        """How many times as fast as the recommended candidate `plan` is predicted to be, or 0 without a plan."""
        return 0.0 if self.plan is None else _plan_speedup(self.plan, self.candidates[0])

    @property
    def advises_plan(self) -> bool:
        """Whether `plan` is predicted to be clearly faster than any schedule that averages in every step."""
        return self.plan is not None and _is_clearly_faster(self.plan, self.candidates[0])

    def sentence(self) -> str:
        """Return one sentence that names the fastest way to train: `plan`, or the recommended schedule."""
        if self.best is None:
            return super().sentence()
        if self.plan is not None and self.advises_plan:
            local_steps = self.plan.method.local_steps
            method = f"averaging all models once in {local_steps} steps" if local_steps > 1 else "an all-reduce"
            subject = f"outer steps, {method}, are" if self.plan.method.has_outer_momentum else f"{method} is"
            gain = f"{self.plan_speedup:.1f} times as fast as the best schedule, {self.best.label}"
            return f"{subject} predicted to reach a target loss soonest, {gain}"
        step = f"with {self.best.seconds:.3g} s per step{self.doubt}"
        return f"{self.best.label} is predicted to reach a target loss soonest{self.condition}, {step}"

    def _value_and_error(self, candidate: Candidate) -> tuple[float, float]:
        cost = self.corrected_cost if "correct_drift" in candidate.settings else self.distance_cost
        error = (candidate.seconds or 0) * cost * (candidate.steady_distance_error or 0)
        return candidate.score or 0, error

    def table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the column headings and one row per candidate. Each row begins with the rank, or with ``"out"``."""
        headings = ["", "topology", "peers", "step [s]", "distance", "time", "why"]
        rows = []
        for place, c in enumerate(self.candidates, start=1):
            rank = place if c.ranked else "out"
            rows.append([rank, c.label, c.max_degree, c.seconds, c.distance_cell, self.relative_time(c), c.why])
        return headings, rows

    def printed_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return `table`. Its scores are times, which it already shows."""
        return self.table()


def _relative_steps_to_target(candidate: Candidate) -> float:
    return round((candidate.score or 1) / (candidate.seconds or 1), 9)


def _dominates_in_seconds_and_steps(one: Candidate, other: Candidate) -> bool:
    """Return whether `one` needs neither more seconds per step nor more steps than `other`."""
    if (one.seconds or 0) > (other.seconds or 0):
        return False
    return _relative_steps_to_target(one) <= _relative_steps_to_target(other)


def _plan_speedup(plan: Plan, best: Candidate) -> float:
    return (best.score or 0) / (plan.step_seconds * plan.steps)


def _is_clearly_faster(plan: Plan, best: Candidate) -> bool:
    min_speedup = MIN_PLAN_SPEEDUP if plan.method.local_steps > 1 else MIN_ALL_REDUCE_SPEEDUP
    return _plan_speedup(plan, best) >= min_speedup


class NetworkTrainingJudge(TrainingJudge):
    """Ranks by the seconds per step times the predicted steps to a target loss."""

    @property
    def most_peers(self) -> int:
        """The limit on the peers. Without one, the seconds decide how many are worth it."""
        return self.request.max_degree or self.request.nodes - 1

    def sort_key(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key. It is rounded, so that all machines let a baseline win against an equal schedule."""
        rounded_score = float(f"{candidate.score or np.inf:.5g}")
        return not candidate.ranked, rounded_score, candidate.name not in BASELINE_NAMES

    def measure(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule, with its steady distance, its seconds per step and its score."""
        request = self.request
        candidate = super().measure(name, parameters, schedule)
        if candidate.steady_distance is None or candidate.schedule is None:
            return candidate
        network, size, step = _network_bytes_and_step_time(request)
        if "message_dtype" in candidate.settings:
            size = INT8_BYTES_RATIO * parse_size(size, "the size of a message")
        seconds = seconds_per_step(
            candidate.schedule, network, size, step, waiting=request.waiting, rounds_per_step=request.rounds_per_step
        )
        constants = CORRECTED_DISTANCE_COST if "correct_drift" in candidate.settings else PLAIN_DISTANCE_COST
        cost = constants.of(request)
        return replace(candidate, seconds=seconds, score=seconds * (1 + cost * candidate.steady_distance))

    def build_ranking(self) -> NetworkRecommendation:
        """Rank the candidates that were added, and ask the planner for a faster way."""
        self.report_progress("comparing with outer steps")
        candidates = sorted(self.candidates, key=self.sort_key)
        plans = _exact_averaging_plans(self.request)
        advised = [plan for plan in plans if _is_clearly_faster(plan, candidates[0])]
        return NetworkRecommendation(
            self.request.nodes,
            tuple(candidates),
            on_links=True,
            peers_tried=self.peer_counts,
            failures=self.request.failures,
            memory=self.memory,
            rounds_per_step=self.request.rounds_per_step,
            distance_cost=PLAIN_DISTANCE_COST.of(self.request),
            corrected_cost=CORRECTED_DISTANCE_COST.of(self.request),
            plan=next(iter(advised or plans), None),
        )


def _network_bytes_and_step_time(request: Request) -> tuple[Any, Any, Any]:
    return request.network, request.message_bytes, request.step_seconds


def _exact_averaging_plans(request: Request) -> list[Plan]:
    """Return the plans that average all nodes exactly and that `topokit train` can run, the fastest first."""
    from topokit.planner import plan  # slow to import

    is_limited = request.max_degree is not None and request.max_degree < request.nodes - 1
    if not request.form.is_free or is_limited or any(request.failures) or not request.trees:
        return []
    network, size, step = _network_bytes_and_step_time(request)
    skew = DEFAULT_HETEROGENEITY if request.label_counts is None else heterogeneity(request.label_counts)
    try:
        # With a list of schedules, it tries no gossip of its own, and keeps the order of the nodes.
        result = plan(
            request.nodes, network=network, message_bytes=size, step_seconds=step, heterogeneity=skew, schedules=[]
        )
    except InputError:  # the planner refuses steps without computation, for example
        return []
    plans = []
    for option in result.plans:
        # With overlapped fragments, the nodes never have the same model, and their own losses stay high.
        is_reliable = option.checked and option.method.ends_equal and not option.method.extrapolated
        if is_reliable and option.schedule.nodes == request.nodes and option.command():
            plans.append(replace(option, schedule=with_node_names(option.schedule, request)))
    return plans


def baseline_candidates(judge: Judge) -> Iterator[Candidate]:
    """Yield RING and MST of Marfoq et al. (2020), and the complete graph."""
    request = judge.request
    delays = _link_delays(request)
    is_complete = np.isfinite(delays).sum() == request.nodes * (request.nodes - 1)
    if not is_complete:
        yield Candidate(COMPLETE, {}, False, "some nodes are not linked")
    yield judge.try_build(SHORTEST_RING, {}, partial(_design_shortest_ring, delays, request.undirected))
    yield judge.try_build(SPANNING_TREE, {}, partial(_design_spanning_tree, delays))
    if is_complete:
        yield judge.try_build(COMPLETE, {}, partial(design, COMPLETE, request.nodes))


def search_on_fast_links(judge: Judge) -> Iterator[Candidate]:
    """Yield for each delay the learned weights of all faster links, and rounds with few peers on those links."""
    request = judge.request
    delays = _link_delays(request)
    try:
        connecting_delay = max(float(delays[edge]) for edge in _minimum_spanning_tree(delays).edges)
    except GraphError:
        return  # the baselines say why
    last_step_seconds: dict[int | None, float] = {}  # by the number of peers, or None for all links
    for search in _plan_link_searches(request, delays, connecting_delay):
        name = ALL_LINKS
        parameters: dict[str, Any] = {}
        if search.has_rounds:
            name = LEARNED_ROUNDS_NAME
            parameters["peers"] = search.peers
        milliseconds = np.format_float_positional(1000 * search.max_delay, precision=4, fractional=False, trim="-")
        parameters["delay"] = f"{milliseconds}ms"
        peers = parameters.get("peers")
        best_score = min((c.score for c in judge.candidates if c.ranked and c.score), default=np.inf)
        if PRUNING_MARGIN * last_step_seconds.get(peers, 0) >= best_score:
            yield Candidate(name, parameters, False, "not searched: its step was too slow to win even on faster links")
            continue
        run_search = partial(learn_rounds_for_request, request, search.peers, edges=search.edges)
        candidate = judge.try_search(name, parameters, run_search, share=0.5)
        yield candidate
        last_step_seconds[peers] = candidate.seconds or 0


class _LinkSearch(NamedTuple):
    """A search on the `edges` whose delay is at most `max_delay` seconds."""

    has_rounds: bool  # otherwise, the peers suffice for all edges at once, and only their weights are searched
    peers: int
    max_delay: float
    edges: IntArray


def _plan_link_searches(request: Request, delays: FloatArray, connecting_delay: float) -> list[_LinkSearch]:
    """Return the searches for several limits on the delay and on the peers, in the order in which to run them."""
    distinct_delays = np.unique(delays[np.isfinite(delays)])
    thresholds = np.geomspace(connecting_delay, distinct_delays[-1], NUM_DELAY_THRESHOLDS) * (1 + 1e-9)
    largest_delays_below = distinct_delays[distinct_delays.searchsorted(thresholds) - 1]
    searches = []
    for max_delay in np.unique(largest_delays_below):
        edges = np.argwhere(np.triu(delays <= max_delay))
        max_degree = int(np.bincount(edges.ravel()).max())
        max_peers = min(request.max_degree or max_degree, max_degree)
        peer_counts = {*(peers for peers in PEER_COUNTS_TO_TRY if peers < max_peers), max_peers}
        searches += [_LinkSearch(peers < max_degree, peers, max_delay, edges) for peers in peer_counts]
    # Weights for all links are found quickly and often win, so they come first, in case that the time runs out.
    return sorted(searches, key=lambda search: (search.has_rounds, search.peers, search.max_delay))


def _link_delays(request: Request) -> FloatArray:
    """Return the seconds of one message on each link alone. They are infinite for pairs that may not exchange any."""
    assert request.network is not None
    assert request.message_bytes is not None
    allowed = ~np.eye(request.nodes, dtype=bool)
    if request.graph is not None:
        given = nx.to_numpy_array(request.graph, range(request.nodes)) > 0
        allowed &= given & given.T
    size = parse_size(request.message_bytes, "the size of a message")
    return np.maximum(exchange_seconds(request.network, size, allowed), 1e-12)  # networkx reads 0 as no link


def _minimum_spanning_tree(delays: FloatArray) -> Graph:
    graph = nx.from_numpy_array(np.where(np.isfinite(delays), delays, 0))
    if not nx.is_connected(graph):
        raise GraphError("the links that go both ways do not connect all nodes")
    tree: Graph = nx.minimum_spanning_tree(graph)
    return tree


def _design_spanning_tree(delays: FloatArray) -> Schedule:
    tree = without_edge_values(_minimum_spanning_tree(delays), SPANNING_TREE)
    return design_graph(tree, "metropolis", name=SPANNING_TREE)


def _design_shortest_ring(delays: FloatArray, undirected: bool) -> Schedule:
    """Return the ring along Christofides' tour. Missing links count as very slow ones, so that it avoids them."""
    nodes = len(delays)
    slowest = delays[np.isfinite(delays)].max(initial=1e-12)
    tour = nx.approximation.christofides(nx.from_numpy_array(np.minimum(delays, nodes * slowest)))
    if np.isinf(delays[tour[:-1], tour[1:]]).any():
        raise GraphError("no ring through all nodes was found on these links")
    ring: Graph = nx.empty_graph(nodes, nx.Graph if undirected else nx.DiGraph)
    nx.add_path(ring, tour)
    return design_graph(ring, "uniform", name=SHORTEST_RING)
