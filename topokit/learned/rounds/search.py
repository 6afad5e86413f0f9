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

from topokit import __version__
from topokit.graphs.adjacency import adjacency_of_edges, graph_of_edges, sorted_edges
from topokit.graphs.edge_colouring import decompose
from topokit.graphs.matchings import heavy_matching
from topokit.kinds.link_losses import LinkLosses, loss_rates
from topokit.learned.rounds.objective import DTYPE, Objective, Response
from topokit.learned.rounds.simple import colour_classes
from topokit.learned.rounds.weights import connects, mixing_matrix, with_better_weights
from topokit.matrix import FloatArray, IntArray
from topokit.schedule import Schedule
from topokit.skew import LabelCounts
from topokit.skew.disagreement import OWN_BIAS
from topokit.skew.memories import MEMORY
from topokit.system.search import Search, Tell, deadline_of
from topokit.system.sizes import SEARCHED_ROUNDS

LEARNED_ROUNDS = "learned-rounds"
PERIOD = 6  # periods of 4 to 12 rounds trained equally well
STAGES = 3  # each stage consists of moves, and then of steps on the weights
MOVES = 40  # in each stage
WEIGHT_STEPS = 10  # in each stage
# An evaluation costs about the period times the squared number of nodes. Large searches take fewer moves and steps, so
# that they stay within this work. Unlike a time limit, that gives the same result on a slower machine.
WORK = 3e8
FAILURES_COST = 3  # failures make an evaluation this many times as expensive
GRACE = 2.0  # the seconds after the time limit in which an evaluation may still finish
UNMEASURED = 1e30  # the value of the start, which is the result if not even its evaluation finishes
HEAT = 0.4  # the first standard deviation of the logarithms of the gains; it falls to 0
TOLERANCE = 0.1  # times the heat: how much worse a move may make the objective


def objective_of(
    nodes: int, edges: IntArray, counts: LabelCounts | None, failures: tuple[float | LinkLosses, float] = (0, 0)
) -> Objective:
    """Return the objective on connected, sorted `edges`. Without label counts, each node has a class of its own."""
    bias = np.eye(nodes) - 1 / nodes
    if counts is not None:
        labels = counts.bias
        if labels.shape[1] > nodes:  # fewer columns with the same products suffice
            labels = np.linalg.qr(labels.T)[1].T
        bias = np.hstack((labels, np.sqrt(OWN_BIAS) * bias))
    # Links that share a failing node are treated as independent, which is exact for one peer.
    link_loss, node_loss = failures
    delivery = (1 - loss_rates(link_loss, *edges.T)) * (1 - node_loss) ** 2
    return Objective(edges, delivery, bias.astype(DTYPE), MEMORY)


def learn_rounds(
    objective: Objective, peers: int, *, seed: int = 0, time_limit: float | None = None, progress: Tell | None = None
) -> Schedule:
    """Search for a period of symmetric, nonnegative rounds in which each node has at most `peers` peers.

    The period has six rounds, or more if a node needs them to reach all neighbours that depend on it. If `peers` allows
    all links at once, the result is one round. Both are rounded up to whole steps. Use
    ``topokit.recommend(graph, goal="training")`` to compare the result with other schedules.

    Examples
    --------
    >>> ring = np.array([[0, 1], [0, 3], [1, 2], [2, 3]])
    >>> [learn_rounds(objective_of(4, ring, None), peers).period for peers in (1, 2)]
    [6, 1]
    """
    search: Search[FloatArray] = Search(deadline_of(time_limit), progress)
    objective = replace(objective, deadline=search.deadline + GRACE)
    with search.running(objective.nodes), suppress(TimeoutError):
        if peers >= np.bincount(objective.edges.ravel()).max():
            _on_all_links(objective, search)
        else:
            _on_matchings(objective, peers, np.random.default_rng(seed), search)
    rounds = [mixing_matrix(objective.nodes, objective.edges, weights) for weights in search.best]
    said = {"objective": "steady-distance", "peers": peers, "seed": seed, "stopped": search.stopped}
    return Schedule.cyclic(rounds, provenance={"topology": LEARNED_ROUNDS, "topokit": __version__, "search": said})


def _effort(objective: Objective, period: int) -> float:
    """Return the fraction of the usual moves and steps that fits into the limit on the work."""
    SEARCHED_ROUNDS.check(period * objective.nodes**2)
    evaluation = max(period, PERIOD) * objective.nodes**2
    if objective.has_failures:
        evaluation *= FAILURES_COST
    return min(WORK / evaluation / (STAGES * (MOVES + WEIGHT_STEPS)), 1)


def _on_all_links(objective: Objective, search: Search[FloatArray]) -> None:
    """Optimize the weights of one step's rounds, starting with those of Metropolis-Hastings."""
    period = objective.rounds_per_step
    steps = ceil(_effort(objective, period) * STAGES * WEIGHT_STEPS * 2)
    degrees = np.bincount(objective.edges.ravel())
    metropolis_weights = 1 / (1 + degrees[objective.edges].max(axis=1))
    found = _offer_start(objective, np.tile(metropolis_weights, (period, 1)), search)
    found = with_better_weights(found, [np.arange(len(objective.edges))] * period, steps, search.deadline)
    search.offer(found.weights, found.value)


def _offer_start(objective: Objective, weights: FloatArray, search: Search[FloatArray]) -> Response:
    search.offer(weights, UNMEASURED)
    found = Response(objective, weights)
    search.offer(weights, found.value)
    return found


class _Period(NamedTuple):
    """The state of a search. `matchings` holds the numbers of the links, by round and peer."""

    response: Response
    matchings: dict[tuple[int, int], IntArray]

    @property
    def links(self) -> list[IntArray]:
        """The links of each round."""
        links_by_round = []
        for t in range(len(self.response.weights)):
            matchings = [links for (round_number, _), links in self.matchings.items() if round_number == t]
            links_by_round.append(np.concatenate(matchings))
        return links_by_round


def _on_matchings(objective: Objective, peers: int, rng: np.random.Generator, search: Search[FloatArray]) -> None:
    required = _tree_matchings(objective, rng)
    period = objective.rounds_per_step * ceil(max(PERIOD, len(required) / peers) / objective.rounds_per_step)
    effort = _effort(objective, period)
    moves = ceil(effort * MOVES)
    weights, matchings = _start(objective, period, peers, required, rng)
    state = _Period(_offer_start(objective, weights, search), matchings)
    _offer_colouring(objective, peers, period, ceil(effort * WEIGHT_STEPS), search)
    places = cycle(sorted(state.matchings))
    heats = iter(np.linspace(effort * HEAT, 0, STAGES * moves))  # a short search has no time to recover from heat
    for stage in range(STAGES):
        search.say(f"searching for rounds, stage {stage + 1} of {STAGES}")
        for place in islice(places, moves):
            if search.timed_out:
                return
            state = _moved(state, place, next(heats), rng)
            search.offer(state.response.weights, state.response.value)
        response = with_better_weights(state.response, state.links, ceil(effort * WEIGHT_STEPS), search.deadline)
        state = state._replace(response=response)
        search.offer(response.weights, response.value)


def _offer_colouring(objective: Objective, peers: int, period: int, steps: int, search: Search[FloatArray]) -> None:
    """Offer an edge colouring that fits the period, with optimized weights. On a ring, moves do not find its order."""
    n = objective.nodes
    edges = objective.edges
    links = [np.searchsorted(edges @ [n, 1], pairs @ [n, 1]) for pairs in colour_classes(n, edges, peers)]
    if period % len(links) == 0:
        links *= period // len(links)
        weights = np.array([np.bincount(used, minlength=len(edges)) for used in links]) / (peers + 0.25)
        found = with_better_weights(Response(objective, weights), links, steps, search.deadline)
        search.offer(found.weights, found.value + 0.01)  # the moves win ties, so rounding does not decide them


def _tree_matchings(objective: Objective, rng: np.random.Generator) -> list[IntArray]:
    """Return matchings that together connect all nodes. A depth-first tree has low degrees, and so needs few."""
    n = objective.nodes
    edges = objective.edges
    order = rng.permutation(n)
    tree = csgraph.depth_first_tree(adjacency_of_edges(n, order.argsort()[edges]), 0).tocoo()
    matchings = decompose(graph_of_edges(n, sorted_edges(n, order[tree.row], order[tree.col])))
    return [np.searchsorted(edges @ [n, 1], pairs @ [n, 1]) for pairs in matchings]


def _start(
    objective: Objective, period: int, peers: int, required: list[IntArray], rng: np.random.Generator
) -> tuple[FloatArray, dict[tuple[int, int], IntArray]]:
    """Extend the required matchings, and add more. Like an edge colouring, they prefer links that were used least."""
    weights = np.zeros((period, len(objective.edges)))
    matchings = {}
    for number, (peer, t) in enumerate(product(range(peers), range(period))):
        gains = objective.delivery * rng.uniform(1, 2, len(objective.edges)) / (1 + np.count_nonzero(weights, axis=0))
        if number < len(required):
            gains[required[number]] += objective.nodes
        matchings[t, peer] = heavy_matching(objective.nodes, objective.edges, gains * (weights[t] == 0))
        weights[t, matchings[t, peer]] = 1 / (peers + 0.5)
    return weights, matchings


def _moved(state: _Period, place: tuple[int, int], heat: float, rng: np.random.Generator) -> _Period:
    """Replace one matching, unless that is clearly worse or disconnects the nodes."""
    old = state.response
    t, _ = place
    objective = old.objective
    weights = old.weights.copy()
    weights[t, state.matchings[place]] = 0
    wanted, gains = _offers(old, t, state.matchings[place], weights[t])
    chosen = heavy_matching(objective.nodes, objective.edges, gains * rng.lognormal(0, heat, len(gains)))
    weights[t, chosen] = wanted[chosen]
    if not connects(objective, weights):
        return state
    new = Response(objective, weights)
    if new.value < old.value + TOLERANCE * heat:
        return _Period(new, state.matchings | {place: chosen})
    return state


def _offers(response: Response, t: int, removed: IntArray, rest: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return each link's best weight and its gain, if it replaces the `removed` links at its two ends.

    `rest` holds the weights that stay in round t. At the weight w, a link gains 2 pull w - curvature w^2.
    """
    objective = response.objective
    edges = objective.edges
    delivery = objective.delivery
    curvature = np.maximum(delivery * response.coupling(t, edges, edges), 1e-30)
    # The removed link at each node, and its mean weight. That is 0 for nodes without one.
    link_at = np.zeros(objective.nodes, dtype=np.int64)
    weight_at = np.zeros(objective.nodes)
    link_at[edges[removed]] = removed[:, None]
    weight_at[edges[removed]] = (delivery * response.weights[t])[removed, None]
    pull = delivery * sum(weight_at[end] * response.coupling(t, edges, edges[link_at[end]]) for end in edges.T)
    pull[removed] = (curvature * response.weights[t])[removed]
    pull -= response.slopes(t, np.arange(len(edges))) / 2
    room = 1 - np.bincount(edges.ravel(), rest.repeat(2), objective.nodes)
    max_weights = np.maximum(room[edges].min(axis=1), 0) * (rest == 0)  # 0 for links that the round already uses
    wanted = np.clip(pull / curvature, 0, max_weights)
    return wanted, 2 * pull * wanted - curvature * wanted**2
