"""The candidates on the links that exist: the search for rounds, simple rules, weights for all links, and MATCHA."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import networkx as nx
import numpy as np

from topokit.building.designer import design, design_graph
from topokit.errors import GraphError
from topokit.graphs.adjacency import graph_of_edges, sorted_edges
from topokit.graphs.matchings import decompose_greedily, decompose_into_matchings
from topokit.learned.rounds.baselines import links_of_matchings, random_round_links, schedule_with_common_weight
from topokit.learned.rounds.search import DEFAULT_PERIOD, LEARNED_ROUNDS_NAME, learn_rounds, steady_distance_objective
from topokit.matrix import Graph, IntArray
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.request.judge import MIN_SEARCH_SECONDS, Judge
from topokit.request.model import Request
from topokit.request.ranking import Candidate, why_outside_limits
from topokit.request.training_settings import amplification_reason
from topokit.schedule import Schedule
from topokit.skew.decay_factors import AGREEMENT_DECAY, DEFAULT_DECAY
from topokit.spectral import DENSE_LIMIT
from topokit.system.search import NEGLIGIBLE_SECONDS, deadline_of
from topokit.system.sizes import ROUND_SEARCH_SIZE_LIMIT
from topokit.topologies.matcha import fastest_matcha_rounds
from topokit.version import __version__
from topokit.weights.optimal.time_limit import ignoring_lack_of_time

# The names of candidates.
ALL_LINKS = "all-links"
MATCHA = "matcha"
COLOURING = "edge-colouring"
RANDOM_PAIRS = "random-pairs"

NONNEGATIVE_WEIGHT_RULES = ("metropolis-hastings", "max-degree-plus-one", "fmmc")
SIGNED_WEIGHT_RULES = ("laplacian", "fdla")  # these may have negative weights, which training does not tolerate as well
MAX_MATCHA_NODES = 500  # its solver has no time limit, and takes 20 s for 1,000 nodes
MAX_EXACT_MATCHA_NODES = 50  # above this, maximum matchings for the baseline would take longer than the search
SOLVER_TIME_SHARE = 0.4  # of the time that is left, for each optimal weighting
MIN_DEFAULT_SOLVER_SECONDS = 3.0  # with less, a large graph may get Metropolis-Hastings weights instead
ROUND_SEARCH_TIME_SHARE = 0.75  # of the time that is left, for each search for rounds
COLOURING_TIME_SHARE = 0.5  # of the time that is left, if the user set a limit
# The share of its own weight in the plain mean that a node gives to its peers instead.
SELF_WEIGHT_SHARES_TO_GIVE_AWAY = (0, 0.3, 0.6, 0.8)


def search_rounds_per_peer_count(judge: Judge) -> Iterator[Candidate]:
    """Yield the result of the search for each number of peers. With a limit on the peers, that limit comes first."""
    request = judge.request
    peer_counts = _peer_counts_below_max_degree(judge)
    if request.max_degree is not None:
        peer_counts = peer_counts[-1:] + peer_counts[:-1]
    for peers in peer_counts:
        search = partial(learn_rounds_for_request, request, peers)
        yield judge.try_search(LEARNED_ROUNDS_NAME, {"peers": peers}, search, ROUND_SEARCH_TIME_SHARE)


def colouring_and_random_pairs(judge: Judge) -> Iterator[Candidate]:
    """Yield for each number of peers an edge colouring and random pairs, each with its best common weight."""
    nodes = judge.request.nodes
    seed = judge.request.seed
    try:
        edges = two_way_edges(judge.request)
    except GraphError as error:
        yield Candidate(COLOURING, {}, False, str(error))
        return
    peer_counts = _peer_counts_below_max_degree(judge)
    if not peer_counts:
        return
    matchings, is_greedy = _colour_within_time_limit(judge, edges)
    for peers in peer_counts:
        # On a graph that is too large to colour in time, measuring each number of peers takes too long as well.
        if is_greedy and _is_out_of_time(judge) and peers not in (peer_counts[0], peer_counts[-1]):
            colouring = Candidate(COLOURING, {"peers": peers}, False, "not tried")
        else:
            colouring = _tune_common_weight(judge, COLOURING, peers, links_of_matchings(matchings, peers))
        yield colouring.cut_short() if is_greedy and not colouring.is_cut_short else colouring
        if _is_out_of_time(judge):
            yield Candidate(RANDOM_PAIRS, {"peers": peers}, False, "not tried").cut_short()
        else:
            yield _tune_common_weight(judge, RANDOM_PAIRS, peers, random_round_links(nodes, edges, peers, seed))


def _colour_within_time_limit(judge: Judge, edges: IntArray) -> tuple[list[IntArray], bool]:
    """Return the matchings of an edge colouring, and whether the user's limit left time only for a greedy one."""
    nodes = judge.request.nodes
    seconds = None
    if judge.request.time_limit is not None:
        seconds = max(judge.share_of_time_left(COLOURING_TIME_SHARE), NEGLIGIBLE_SECONDS)
    try:
        return decompose_into_matchings(graph_of_edges(nodes, edges), deadline_of(seconds)), False
    except TimeoutError:
        return decompose_greedily(nodes, edges), True


def _is_out_of_time(judge: Judge) -> bool:
    """Return whether to stop at an edge colouring with the plain mean. Only a limit that the user set does that."""
    return judge.request.time_limit is not None and judge.share_of_time_left(1) == MIN_SEARCH_SECONDS


def why_too_large_to_search(request: Request) -> str | None:
    """Return why no rounds are searched for agreement on a large graph."""
    if not request.form.for_training and request.nodes > DENSE_LIMIT:
        return f"not searched above {DENSE_LIMIT:,} nodes, where counting its rounds takes minutes"
    return None


def _tune_common_weight(judge: Judge, name: str, peers: int, rounds: list[IntArray]) -> Candidate:
    """Raise the weight from that of the plain mean, as long as that helps.

    Where counting takes longer the more rounds there are, lower it instead: graphs that mix slowly need high weights.
    """
    shares: tuple[float, ...] = SELF_WEIGHT_SHARES_TO_GIVE_AWAY
    if why_too_large_to_search(judge.request) and not _is_out_of_time(judge):
        shares = shares[::-1]
    candidates: list[Candidate] = []
    for share in shares:
        weight = int(1e4 * (peers + share) / (peers * (peers + 1))) / 1e4  # rounded down to four decimals
        build = partial(schedule_with_common_weight, name, judge.request.nodes, rounds, weight)
        candidates.append(judge.try_build(name, {"peers": peers, "weight": weight}, build))
        best = min(candidates, key=judge.sort_key)
        if best.ranked and best is not candidates[-1]:
            break
        if len(candidates) < len(shares) and _is_out_of_time(judge):
            return best.cut_short()
    return best


def all_links_candidates(judge: Judge) -> Iterator[Candidate]:
    """Yield one round on all links, with each rule for its weights.

    If that has too many peers, a ranking for training still measures the learned weights, as a baseline, up to the
    size at which rounds are searched.
    """
    request = judge.request
    graph = _given_graph(judge)
    excluded = _exclude_if_too_many_peers(judge, ALL_LINKS)
    is_too_large = excluded is not None and DEFAULT_PERIOD * request.nodes**2 > ROUND_SEARCH_SIZE_LIMIT.most
    if request.form.for_training and not graph.is_directed() and not is_too_large:
        search = partial(learn_rounds_for_request, request, request.possible_peers)
        yield judge.try_search(ALL_LINKS, {"weights": "learned"}, search, SOLVER_TIME_SHARE)
    elif excluded is not None:
        yield excluded
    if excluded is not None:
        return
    rules: tuple[str, ...] = NONNEGATIVE_WEIGHT_RULES
    if graph.is_directed():
        rules = ("balanced",)
    elif request.form.for_training:
        yield Candidate(ALL_LINKS, {"weights": ",".join(SIGNED_WEIGHT_RULES)}, False, "not tried: they may be negative")
    else:
        rules += SIGNED_WEIGHT_RULES
    plain = request.plain
    if plain is not None:
        default_rule = plain.origin.weights or "own"
        if default_rule not in rules:  # such as the weights of de-bruijn, which no rule finds
            yield judge.try_build(ALL_LINKS, {"weights": default_rule}, lambda: plain)
    for rule in rules:
        options = {}
        if WEIGHTS[rule].optimise is not None:
            options["time_limit"] = _solver_seconds(judge)
        build = partial(design_graph, graph, rule, weight_options=options)
        with ignoring_lack_of_time():
            candidate = judge.try_build(ALL_LINKS, {"weights": rule}, build)
        yield candidate


def _solver_seconds(judge: Judge) -> float:
    """Return the time limit for optimal weights. Only a limit that the user set can leave them no time."""
    seconds = judge.share_of_time_left(SOLVER_TIME_SHARE)
    if judge.request.time_limit is None:
        return max(seconds, MIN_DEFAULT_SOLVER_SECONDS)
    return seconds


def graph_topology_candidates(judge: Judge) -> Iterator[Candidate]:
    """Yield the topologies that are designed on a graph, such as MATCHA. Any of their rounds may use all links.

    In a ranking for training, MATCHA is a baseline. It then has about as many matchings per round as peers are allowed.
    """
    request = judge.request
    for entry in TOPOLOGIES.values():
        if not entry.takes_graph or "rate" in entry.parameters:  # asynchronous pairs have a rate, and no common rounds
            continue
        if entry.period_is_step and request.form.for_training:
            yield Candidate(entry.name, {}, False, amplification_reason(request.rounds_per_step))
            continue
        if entry.name == MATCHA and request.nodes > MAX_MATCHA_NODES:
            yield Candidate(
                entry.name, {}, False, f"not tried above {MAX_MATCHA_NODES} nodes, where its solver is slow"
            )
            continue
        if entry.name == MATCHA and _is_out_of_time(judge):
            yield Candidate(MATCHA, {}, False, "not tried").cut_short()
            continue
        build = partial(design, entry.name, request.nodes, graph=_given_graph(judge), seed=request.seed)
        excluded = _exclude_if_too_many_peers(judge, entry.name)
        if excluded is None:
            candidate = judge.try_build(entry.name, {}, build)
            yield replace(candidate, max_degree=request.possible_peers)
        elif request.form.for_training and entry.name == MATCHA:
            budget = float(f"{judge.peer_counts[-1] / request.possible_peers:.2g}")
            baseline = judge.try_build(
                MATCHA, {"budget": budget}, partial(_design_matcha_baseline, _given_graph(judge), budget, request.seed)
            )
            yield replace(baseline, max_degree=request.possible_peers, ranked=False, why=excluded.why)
        else:
            yield excluded


def _design_matcha_baseline(graph: Graph, budget: float, seed: int) -> Schedule:
    """Return MATCHA as a baseline. On larger graphs, its gap can be a tenth below that of the named topology."""
    if len(graph) <= MAX_EXACT_MATCHA_NODES or graph.is_directed():
        return design(MATCHA, len(graph), graph=graph, budget=budget, seed=seed)
    rule = fastest_matcha_rounds(graph, budget, seed, exact=False)
    return Schedule(rule, provenance={"topology": MATCHA, "seed": seed, "topokit": __version__})


def learn_rounds_for_request(
    request: Request, peers: int, time_limit: float, *, edges: IntArray | None = None
) -> Schedule:
    """Search for rounds on `edges`, or on all links that go both ways, with all that the request knows."""
    counts = None
    decay = AGREEMENT_DECAY
    if request.form.for_training:
        counts = request.label_counts
        # With the decay of one round for a whole step, the search finds swaps that allow only a small correction gain.
        decay = DEFAULT_DECAY**request.rounds_per_step
    if edges is None:
        edges = two_way_edges(request)
    objective = steady_distance_objective(request.nodes, edges, counts, request.failures)
    objective = replace(objective, decay=decay, rounds_per_step=request.rounds_per_step)
    return learn_rounds(objective, peers, seed=request.seed, time_limit=time_limit, progress=request.caller.status)


def two_way_edges(request: Request) -> IntArray:
    """Return the sorted links that go both ways. Raise `GraphError` if they do not connect the nodes."""
    graph = request.graph
    if graph is None:
        return np.column_stack(np.triu_indices(request.nodes, 1))
    two_way: Graph = graph.to_undirected(reciprocal=True) if isinstance(graph, nx.DiGraph) else graph
    if not nx.is_connected(two_way):
        raise GraphError("pairs need links that go both ways, and those do not connect all nodes")
    return sorted_edges(request.nodes, *np.array(two_way.edges).T)


def _peer_counts_below_max_degree(judge: Judge) -> list[int]:
    return [peers for peers in judge.peer_counts if peers < judge.request.possible_peers]


def _given_graph(judge: Judge) -> Graph:
    assert judge.request.graph is not None
    return judge.request.graph


def _exclude_if_too_many_peers(judge: Judge, name: str) -> Candidate | None:
    """Return an unranked candidate if a round on all links has too many peers. It is then not worth building."""
    candidate = Candidate(name, {}, False, "", max_degree=judge.request.possible_peers)
    why = why_outside_limits(candidate, judge.request.max_degree, undirected=False)
    if why is None:
        return None
    return replace(candidate, why=why)
