"""Search for a period of rounds on given links that has a small steady distance.

Each round consists of one matching per peer. A move replaces one matching by the one that gains most in a quadratic
model of the objective. The gains are perturbed at first, and slightly worse periods are accepted, which leads out of
local minima. Several times in between, all weights are optimized together.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import cycle, islice, product
from math import ceil
from typing import NamedTuple

import numpy as np
from scipy.sparse import csgraph

from topokit.graphs.adjacency import adjacency_of_edges, graph_of_edges, sorted_edges
from topokit.graphs.matchings import approximate_max_weight_matching, decompose_into_matchings
from topokit.kinds.failing import LinkLosses, loss_rates
from topokit.learned.rounds.baselines import edge_colouring_links
from topokit.learned.rounds.link_weights import connects_all_nodes, mixing_matrix, optimize_link_weights
from topokit.learned.rounds.objective import EVALUATION_DTYPE, PeriodEvaluation, SteadyDistanceObjective
from topokit.matrix import FloatArray, IntArray
from topokit.schedule import Schedule
from topokit.skew import LabelCounts
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.skew.disagreement import OWN_BIAS_SQUARED_NORM
from topokit.system.search import Search, Tell, deadline_of
from topokit.system.sizes import ROUND_SEARCH_SIZE_LIMIT
from topokit.version import __version__

LEARNED_ROUNDS_NAME = "learned-rounds"
DEFAULT_PERIOD = 6  # periods of 4 to 12 rounds trained equally well
NUM_STAGES = 3  # each stage consists of moves, and then of steps on the weights
MOVES_PER_STAGE = 40  # in each stage
WEIGHT_STEPS_PER_STAGE = 10  # in each stage
# An evaluation costs about the period times the squared number of nodes. Large searches take fewer moves and steps, so
# that they stay within this work. Unlike a time limit, that gives the same result on a slower machine.
MAX_OPERATIONS = 3e8
FAILURES_COST_FACTOR = 3  # failures make an evaluation this many times as expensive
GRACE_SECONDS = 2.0  # the seconds after the time limit in which an evaluation may still finish
UNEVALUATED_COST = 1e30  # the value of the start, which is the result if not even its evaluation finishes
START_TEMPERATURE = 0.4  # the first standard deviation of the logarithms of the gains; it falls to 0
UPHILL_TOLERANCE_FACTOR = 0.1  # times the temperature: how much worse a move may make the objective


def steady_distance_objective(
    nodes: int, edges: IntArray, counts: LabelCounts | None, failures: tuple[float | LinkLosses, float] = (0, 0)
) -> SteadyDistanceObjective:
    """Return the objective on connected, sorted `edges`. Without label counts, each node has a class of its own."""
    bias = np.eye(nodes) - 1 / nodes
    if counts is not None:
        labels = counts.bias
        if labels.shape[1] > nodes:  # fewer columns with the same products suffice
            labels = np.linalg.qr(labels.T)[1].T
        bias = np.hstack((labels, np.sqrt(OWN_BIAS_SQUARED_NORM) * bias))
    # Links that share a failing node are treated as independent, which is exact for one peer.
    link_loss, node_loss = failures
    delivery = (1 - loss_rates(link_loss, *edges.T)) * (1 - node_loss) ** 2
    return SteadyDistanceObjective(edges, delivery, bias.astype(EVALUATION_DTYPE), DEFAULT_DECAY)


def learn_rounds(
    objective: SteadyDistanceObjective,
    peers: int,
    *,
    seed: int = 0,
    time_limit: float | None = None,
    progress: Tell | None = None,
) -> Schedule:
    """Search for a period of symmetric, nonnegative rounds in which each node has at most `peers` peers.

    The period has six rounds, or more if a node needs them to reach all neighbours that depend on it. If `peers` allows
    all links at once, the result is one round. Both are rounded up to whole steps. Use
    ``topokit.recommend(graph, goal="training")`` to compare the result with other schedules.

    Examples
    --------
    >>> ring = np.array([[0, 1], [0, 3], [1, 2], [2, 3]])
    >>> [learn_rounds(steady_distance_objective(4, ring, None), peers).period for peers in (1, 2)]
    [6, 1]
    """
    search: Search[FloatArray] = Search(deadline_of(time_limit), progress)
    objective = replace(objective, deadline=search.deadline + GRACE_SECONDS)
    with search.running(objective.nodes), suppress(TimeoutError):
        if peers >= np.bincount(objective.edges.ravel()).max():
            _optimize_weights_on_all_links(objective, search)
        else:
            _anneal_matchings(objective, peers, np.random.default_rng(seed), search)
    rounds = [mixing_matrix(objective.nodes, objective.edges, weights) for weights in search.best]
    entry = {"objective": "steady-distance", "peers": peers, "seed": seed, "stopped": search.stopped}
    return Schedule.cyclic(
        rounds, provenance={"topology": LEARNED_ROUNDS_NAME, "topokit": __version__, "search": entry}
    )


def _affordable_effort_fraction(objective: SteadyDistanceObjective, period: int) -> float:
    """Return the fraction of the usual moves and steps that fits into the limit on the work."""
    ROUND_SEARCH_SIZE_LIMIT.check(period * objective.nodes**2)
    evaluation = max(period, DEFAULT_PERIOD) * objective.nodes**2
    if objective.has_failures:
        evaluation *= FAILURES_COST_FACTOR
    return min(MAX_OPERATIONS / evaluation / (NUM_STAGES * (MOVES_PER_STAGE + WEIGHT_STEPS_PER_STAGE)), 1)


def _optimize_weights_on_all_links(objective: SteadyDistanceObjective, search: Search[FloatArray]) -> None:
    """Optimize the weights of one step's rounds, starting with those of Metropolis-Hastings."""
    period = objective.rounds_per_step
    steps = ceil(_affordable_effort_fraction(objective, period) * NUM_STAGES * WEIGHT_STEPS_PER_STAGE * 2)
    degrees = np.bincount(objective.edges.ravel())
    metropolis_weights = 1 / (1 + degrees[objective.edges].max(axis=1))
    evaluation = _evaluate_and_offer_start(objective, np.tile(metropolis_weights, (period, 1)), search)
    evaluation = optimize_link_weights(evaluation, [np.arange(len(objective.edges))] * period, steps, search.deadline)
    search.offer(evaluation.weights, evaluation.value)


def _evaluate_and_offer_start(
    objective: SteadyDistanceObjective, weights: FloatArray, search: Search[FloatArray]
) -> PeriodEvaluation:
    search.offer(weights, UNEVALUATED_COST)
    evaluation = PeriodEvaluation(objective, weights)
    search.offer(weights, evaluation.value)
    return evaluation


class _PeriodState(NamedTuple):
    """The state of a search. `matchings` holds the numbers of the links, by round and peer."""

    evaluation: PeriodEvaluation
    matchings: dict[tuple[int, int], IntArray]

    @property
    def links_by_round(self) -> list[IntArray]:
        """The links of each round."""
        links_by_round = []
        for t in range(len(self.evaluation.weights)):
            matchings = [links for (round_number, _), links in self.matchings.items() if round_number == t]
            links_by_round.append(np.concatenate(matchings))
        return links_by_round


def _anneal_matchings(
    objective: SteadyDistanceObjective, peers: int, rng: np.random.Generator, search: Search[FloatArray]
) -> None:
    required = _spanning_tree_matchings(objective, rng)
    period = objective.rounds_per_step * ceil(max(DEFAULT_PERIOD, len(required) / peers) / objective.rounds_per_step)
    effort = _affordable_effort_fraction(objective, period)
    moves = ceil(effort * MOVES_PER_STAGE)
    weights, matchings = _initial_weights_and_matchings(objective, period, peers, required, rng)
    state = _PeriodState(_evaluate_and_offer_start(objective, weights, search), matchings)
    _offer_edge_colouring(objective, peers, period, ceil(effort * WEIGHT_STEPS_PER_STAGE), search)
    slots = cycle(sorted(state.matchings))
    # A short search has no time to recover from a high temperature.
    temperatures = iter(np.linspace(effort * START_TEMPERATURE, 0, NUM_STAGES * moves))
    for stage in range(NUM_STAGES):
        search.report_progress(f"searching for rounds, stage {stage + 1} of {NUM_STAGES}")
        for slot in islice(slots, moves):
            if search.timed_out:
                return
            state = _try_replacing_matching(state, slot, next(temperatures), rng)
            search.offer(state.evaluation.weights, state.evaluation.value)
        evaluation = optimize_link_weights(
            state.evaluation, state.links_by_round, ceil(effort * WEIGHT_STEPS_PER_STAGE), search.deadline
        )
        state = state._replace(evaluation=evaluation)
        search.offer(evaluation.weights, evaluation.value)


def _offer_edge_colouring(
    objective: SteadyDistanceObjective, peers: int, period: int, steps: int, search: Search[FloatArray]
) -> None:
    """Offer an edge colouring that fits the period, with optimized weights. On a ring, moves do not find its order."""
    n = objective.nodes
    edges = objective.edges
    if np.bincount(edges.ravel()).max() > period * peers:  # no colouring fits, and that of a dense graph takes long
        return
    links = [np.searchsorted(edges @ [n, 1], pairs @ [n, 1]) for pairs in edge_colouring_links(n, edges, peers)]
    if period % len(links) == 0:
        links *= period // len(links)
        weights = np.array([np.bincount(used, minlength=len(edges)) for used in links]) / (peers + 0.25)
        evaluation = optimize_link_weights(PeriodEvaluation(objective, weights), links, steps, search.deadline)
        search.offer(
            evaluation.weights, evaluation.value + 0.01
        )  # the moves win ties, so rounding does not decide them


def _spanning_tree_matchings(objective: SteadyDistanceObjective, rng: np.random.Generator) -> list[IntArray]:
    """Return matchings that together connect all nodes. A depth-first tree has low degrees, and so needs few."""
    n = objective.nodes
    edges = objective.edges
    order = rng.permutation(n)
    tree = csgraph.depth_first_tree(adjacency_of_edges(n, order.argsort()[edges]), 0).tocoo()
    matchings = decompose_into_matchings(graph_of_edges(n, sorted_edges(n, order[tree.row], order[tree.col])))
    return [np.searchsorted(edges @ [n, 1], pairs @ [n, 1]) for pairs in matchings]


def _initial_weights_and_matchings(
    objective: SteadyDistanceObjective, period: int, peers: int, required: list[IntArray], rng: np.random.Generator
) -> tuple[FloatArray, dict[tuple[int, int], IntArray]]:
    """Extend the required matchings, and add more. Like an edge colouring, they prefer links that were used least."""
    weights = np.zeros((period, len(objective.edges)))
    matchings = {}
    for number, (peer, t) in enumerate(product(range(peers), range(period))):
        gains = objective.delivery * rng.uniform(1, 2, len(objective.edges)) / (1 + np.count_nonzero(weights, axis=0))
        if number < len(required):
            gains[required[number]] += objective.nodes
        matchings[t, peer] = approximate_max_weight_matching(
            objective.nodes, objective.edges, gains * (weights[t] == 0)
        )
        weights[t, matchings[t, peer]] = 1 / (peers + 0.5)
    return weights, matchings


def _try_replacing_matching(
    state: _PeriodState, slot: tuple[int, int], temperature: float, rng: np.random.Generator
) -> _PeriodState:
    """Replace one matching, unless that is clearly worse or disconnects the nodes."""
    old = state.evaluation
    t, _ = slot
    objective = old.objective
    weights = old.weights.copy()
    weights[t, state.matchings[slot]] = 0
    best_weights, gains = _replacement_weights_and_gains(old, t, state.matchings[slot], weights[t])
    chosen = approximate_max_weight_matching(
        objective.nodes, objective.edges, gains * rng.lognormal(0, temperature, len(gains))
    )
    weights[t, chosen] = best_weights[chosen]
    if not connects_all_nodes(objective, weights):
        return state
    new = PeriodEvaluation(objective, weights)
    if new.value < old.value + UPHILL_TOLERANCE_FACTOR * temperature:
        return _PeriodState(new, state.matchings | {slot: chosen})
    return state


def _replacement_weights_and_gains(
    evaluation: PeriodEvaluation, t: int, removed: IntArray, remaining: FloatArray
) -> tuple[FloatArray, FloatArray]:
    """Return each link's best weight and its gain, if it replaces the `removed` links at its two ends.

    `remaining` holds the weights that stay in round t. At the weight w, a link gains 2 pull w - curvature w^2.
    """
    objective = evaluation.objective
    edges = objective.edges
    delivery = objective.delivery
    curvature = np.maximum(delivery * evaluation.half_hessian_entries(t, edges, edges), 1e-30)
    # The removed link at each node, and its mean weight. That is 0 for nodes without one.
    link_at = np.zeros(objective.nodes, dtype=np.int64)
    weight_at = np.zeros(objective.nodes)
    link_at[edges[removed]] = removed[:, None]
    weight_at[edges[removed]] = (delivery * evaluation.weights[t])[removed, None]
    pull = delivery * sum(
        weight_at[end] * evaluation.half_hessian_entries(t, edges, edges[link_at[end]]) for end in edges.T
    )
    pull[removed] = (curvature * evaluation.weights[t])[removed]
    pull -= evaluation.weight_gradient(t, np.arange(len(edges))) / 2
    room = 1 - np.bincount(edges.ravel(), remaining.repeat(2), objective.nodes)
    max_weights = np.maximum(room[edges].min(axis=1), 0) * (remaining == 0)  # 0 for links that the round already uses
    best_weights = np.clip(pull / curvature, 0, max_weights)
    return best_weights, 2 * pull * best_weights - curvature * best_weights**2
