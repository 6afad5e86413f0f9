"""The candidates on the links that exist: weights for all links, topologies on a graph, and edge colourings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import networkx as nx

from topokit import __version__
from topokit.designer import design, design_graph
from topokit.errors import GraphError
from topokit.learned.sequences.sequence_search import colour_rounds
from topokit.matrix import Graph
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.request.judge import Judge
from topokit.request.ranking import Candidate, misfit
from topokit.schedule import Schedule

ALL_LINKS = "all-links"
COLOURING = "edge-colouring"
RULES = ("metropolis-hastings", "max-degree-plus-one", "fmmc")
SIGNED_RULES = ("laplacian", "fdla")  # these may have negative weights, which training does not tolerate as well
MATCHA_NODES = 500  # its solver has no time limit, and takes 20 s for 1,000 nodes
SOLVER_SHARE = 0.4  # of the time that is left, for each optimal weighting


def weightings(judge: Judge) -> Iterator[Candidate]:
    """Yield one round on all links, with each rule for its weights."""
    request, graph = judge.request, _graph(judge)
    if (too_many := _over_the_limit(judge, ALL_LINKS)) is not None:
        yield too_many
        return
    rules = RULES if request.for_training else (*RULES, *SIGNED_RULES)
    for rule in ("balanced",) if graph.is_directed() else rules:
        options = {} if WEIGHTS[rule].optimise is None else {"time_limit": judge.seconds(SOLVER_SHARE)}
        yield judge.tried(ALL_LINKS, {"weights": rule}, partial(design_graph, graph, rule, weight_options=options))


def topologies(judge: Judge) -> Iterator[Candidate]:
    """Yield the topologies that are designed on a graph, such as MATCHA. Any of their rounds may use all links."""
    request = judge.request
    for entry in TOPOLOGIES.values():
        if not entry.takes_graph or "rate" in entry.parameters:  # asynchronous pairs have a rate, and no common rounds
            continue
        if entry.name == "matcha" and request.nodes > MATCHA_NODES:
            yield Candidate(entry.name, {}, False, f"not tried above {MATCHA_NODES} nodes, where its solver is slow")
            continue
        build = partial(design, entry.name, request.nodes, graph=_graph(judge), seed=request.seed)
        found = _over_the_limit(judge, entry.name) or judge.tried(entry.name, {}, build)
        yield replace(found, max_degree=request.busiest)


def edge_colourings(judge: Judge) -> Iterator[Candidate]:
    """Yield for each number of peers the rounds that use all matchings of the graph in turn."""
    for peers in judge.peer_counts:
        if peers < judge.request.busiest:
            yield judge.tried(COLOURING, {"peers": peers}, partial(_coloured, _graph(judge), peers))


def _coloured(graph: Graph, peers: int) -> Schedule:
    allowed = nx.to_numpy_array(two_way(graph)) > 0
    rounds = colour_rounds(allowed, peers, None)
    assert rounds is not None
    return Schedule.cyclic(rounds, provenance={"topology": COLOURING, "topokit": __version__})


def two_way(graph: Graph) -> Graph:
    """Return the links that go both ways. Raise `GraphError` if they do not connect the nodes."""
    both: Graph = graph.to_undirected(reciprocal=True) if isinstance(graph, nx.DiGraph) else graph
    if not nx.is_connected(both):
        raise GraphError("pairs need links that go both ways, and those do not connect all nodes")
    return both


def _graph(judge: Judge) -> Graph:
    assert judge.request.graph is not None
    return judge.request.graph


def _over_the_limit(judge: Judge, name: str) -> Candidate | None:
    """Return a candidate that is out if a round on all links has too many peers. It is then not worth building."""
    found = Candidate(name, {}, False, "", max_degree=judge.request.busiest)
    why = misfit(found, judge.request.max_degree, undirected=False)
    return None if why is None else replace(found, why=why)
