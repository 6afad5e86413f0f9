"""The links to add to a user's graph for the largest spectral gap, and the graph before and after."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Any

import networkx as nx
import numpy as np

from topokit.analysis.analyzer import lazy_report
from topokit.analysis.sentences import stated_rounds_to_agree
from topokit.building.apply_weights import design_links
from topokit.building.given_graphs import links_in_schedule
from topokit.convergence.self_weights import STABLE_WEIGHTS
from topokit.errors import GraphError, count, join_with_and
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.links import Links
from topokit.graphs.provenance import added_link_provenance, graph_provenance, node_names_of
from topokit.graphs.strays import node_labels_or_numbers
from topokit.learned.added_edges import LimitsWithFixedEdges, NewEdges, learn_added_edges
from topokit.learned.moves import EdgeListGraph
from topokit.matrix import Graph, IntArray, MixingMatrix
from topokit.node_names import NamePair, describe_links
from topokit.registry import WEIGHTS, Weighting
from topokit.request.allowed_pairs import ALLOWED_PAIRS, read_allowed_pairs
from topokit.request.model import SEARCH_TIME_SHARE, Request
from topokit.request.searches import OBJECTIVE_BY_WEIGHTS, worker_count
from topokit.schedule import Schedule
from topokit.schedule.notes import was_interrupted, without_advice
from topokit.schedule.origin import BLEND_SUFFIX
from topokit.system.search import STOP_REASON_SUFFIXES, Stopped
from topokit.text.answers import format_number
from topokit.weights.by_degree import metropolis_hastings_weights

DEFAULT_WEIGHTS = "laplacian"  # as for other learned graphs
# The share of the search's weights in the default blend. With 1/2, momentum raised the consensus error on some hubs.
SEARCH_WEIGHTS_SHARE = 1 / 3
MAX_LINKS_IN_SENTENCE = 12
# The notes on a graph's file advise these options, which are refused beside --add-edges, or have another meaning.
UNSUITABLE_OPTION_PATTERN = re.compile("--(directed|weights|links)")


@dataclass(frozen=True)
class AddedEdges:
    """The links that `topokit.add_edges` has added to a graph.

    Attributes
    ----------
    added : list of pairs
        The new links, by the names of their nodes, or by their ids if names repeat. For a networkx graph, these are its
        own nodes.
    schedule : Schedule
        One round on the given links and the new ones.
    gap_before, gap_after : float
        The spectral gap without and with the new links, both with the schedule's rule for the weights, and on reliable
        links. A disconnected graph has the gap 0.
    rounds_before, rounds_after : int or None
        The rounds that reduce the consensus error 1000-fold. None if the nodes never agree.
    why_fewer : str
        Why there are fewer links than requested, or an empty string.
    stopped : {"end", "time", "interrupt"}
        Why the search ended.
    added_names, added_ids : list of pairs
        The new links by the labels of their nodes, and by ids that identify each node. They differ only if labels
        repeat.
    """

    added: list[tuple[Any, Any]]
    schedule: Schedule = field(repr=False)
    gap_before: float
    gap_after: float
    rounds_before: int | None
    rounds_after: int | None
    why_fewer: str
    stopped: Stopped
    added_names: list[NamePair] = field(default_factory=list, repr=False)
    added_ids: list[NamePair] = field(default_factory=list, repr=False)

    def __post_init__(self) -> None:
        for name in ("added_names", "added_ids"):
            if not vars(self).get(name):
                object.__setattr__(self, name, list(self.added))

    def describe_added(self) -> list[str]:
        """Write each new link so that its nodes can be identified."""
        return describe_links(self.added_names, self.added_ids)

    def describe_weights(self) -> str:
        """Say how the schedule's weights differ from those of the search, or return an empty string."""
        origin = self.schedule.origin
        objective = origin.search.objective
        if origin.weights == f"{objective}{BLEND_SUFFIX}":
            return (
                f"they are one third {objective} and two thirds Metropolis-Hastings, because {objective} weights "
                "alone can train worse with momentum"
            )
        if self.added and origin.weights != objective:
            return f"the search compared links with {objective} weights"
        return ""

    def sentence(self) -> str:
        """Describe the new links and their effect in one line."""
        weights = f"with {self.schedule.origin.weights} weights"
        if self.added:
            links = join_with_and(self.describe_added(), MAX_LINKS_IN_SENTENCE)
            gaps = f"from {format_number(self.gap_before)} to {format_number(self.gap_after)}"
            text = f"adding {count(len(self.added), 'link')} ({links}) raises the spectral gap {gaps}, {weights}"
        else:
            text = f"no link was added, and the spectral gap stays {format_number(self.gap_after)}, {weights}"
        if self.why_fewer:
            text += f"; {self.why_fewer}"
        return text + STOP_REASON_SUFFIXES.get(self.stopped, "")

    def __str__(self) -> str:
        return self.sentence()


def with_allowed_pairs(request: Request, allowed: Any, header: str | None = None, **_unused: Any) -> Request:
    """Return the request with the pairs of a network, of a links file or of a graph, which are matched by name.

    A bandwidth or a latency for the file is accepted, but has no effect.
    """
    return replace(request, allowed=read_allowed_pairs(allowed, request.node_names, header))


def _edge_array(graph: Graph) -> IntArray:
    """Return the edges without self-loops and repeats, sorted, with the smaller node first."""
    pairs = sorted({(min(u, v), max(u, v)) for u, v in graph.edges() if u != v})
    return np.array(pairs, dtype=np.int64).reshape(-1, 2)


def design_added_edges(request: Request) -> AddedEdges:
    """Search for the links that a request asks for, and measure the graph without and with them."""
    links = _given_links(request)
    limits = _build_limits(links, request)
    is_connected = nx.is_connected(_undirected(links))
    before = _design_with(links, limits.fixed_edges[:0], request) if is_connected else None

    added, objective, stopped = _search(limits, request)
    has_default_weights = request.weights is None
    if has_default_weights and objective == STABLE_WEIGHTS:
        request = replace(request, weights=STABLE_WEIGHTS)
        before = _design_with(links, added[:0], request) if is_connected else None
    why_fewer = _why_fewer_links(limits, added, request, stopped)
    after = before if before is not None and not len(added) else _design_with(links, added, request)
    if has_default_weights:
        if was_interrupted(after):  # the blend has no certificate that would record this
            stopped = "interrupt"
        after = _blend_with_metropolis(after, _extended(links, added))
        if before is not None:
            before = _blend_with_metropolis(before, links)

    gap_before, rounds_before = _gap_and_rounds(before)
    gap_after, rounds_after = _gap_and_rounds(after)
    if before is not None and len(added) and gap_after <= gap_before:  # the search does not know every rule
        why_fewer = f"the links that are best with {objective} weights do not raise it"
        added = added[:0]
        after, gap_after, rounds_after = before, gap_before, rounds_before

    names = node_labels_or_numbers(links)
    named = [(names[u], names[v]) for u, v in added.tolist()]
    ids = node_names_of(links).ids
    added_ids = [(ids[u], ids[v]) for u, v in added.tolist()]
    figures = (gap_before, gap_after, rounds_before, rounds_after)
    result = AddedEdges(list(added_ids), after, *figures, why_fewer, stopped, added_names=named, added_ids=added_ids)
    search = {"objective": objective, "seed": request.seed, "stopped": stopped, "summary": result.sentence()}
    graph = _with_edges(links.as_one_graph(), added)
    schedule = after.recording(
        search=search, **graph_provenance(graph, with_links=True), **added_link_provenance(added)
    )
    for note in schedule.notes:
        statement = without_advice(note, UNSUITABLE_OPTION_PATTERN) or note
        request.caller.note(f"{request.topology or request.caller.origin('graph')}: {statement}")
    return replace(result, schedule=schedule)


def _given_links(request: Request) -> Links:
    """Return the user's links or the named graph. Refuse all but one graph whose links go both ways."""
    links = request.links
    if links is None:
        schedule = request.named()
        if schedule.period == 1:
            links = links_in_schedule(schedule)
    if links is None or links.rounds:
        raise request.caller.refusal("add_edges", "it needs one fixed graph, but these links change by round")
    graph = links.as_one_graph()
    if not all(graph.has_edge(v, u) for u, v in graph.edges()):
        why = "it needs an undirected graph, but this one is directed"
        if request.links is not None:
            why += f": {_advice_on_one_way_links(links)}"
        raise request.caller.refusal("add_edges", why)
    return links


def _advice_on_one_way_links(links: Links) -> str:
    if links.form in ("edge list", "adjacency list"):
        return "to read its links as two-way, pass --undirected (in Python, directed=False)"
    return (
        "add the reverse of each link; in Python, pass graph.to_undirected() to topokit.add_edges, with the graph of "
        "a file from topokit.read_graph"
    )


def _build_limits(links: Links, request: Request) -> LimitsWithFixedEdges:
    """Return the limits of the search, or raise an error if the given graph breaks them, or cannot get connected."""
    assert request.add_edges is not None
    graph = _undirected(links)
    names = node_names_of(links).display_names()
    edges = _edge_array(graph)
    degree = np.bincount(edges.ravel(), minlength=links.nodes)
    if request.max_degree is not None and degree.max() > request.max_degree:
        name = names[int(degree.argmax())]
        raise request.caller.refusal(
            "max_degree", f"node {name} already has {degree.max()} links, which all stay: pass at least that number"
        )
    parts = nx.number_connected_components(graph)
    if request.add_edges < parts - 1:
        raise GraphError(
            f"the graph has {parts} components, and connecting them takes {count(parts - 1, 'link')}: pass at least "
            f"{request.caller.name('add_edges', str(parts - 1))}"
        )
    allowed = None
    if request.allowed is not None:
        every_pair = _with_edges(graph, request.allowed)
        unreached = set(every_pair) - nx.node_connected_component(every_pair, 0)
        if unreached:
            raise GraphError(
                f"{ALLOWED_PAIRS} never connect node {names[min(unreached)]} with node {names[0]}: allow more pairs"
            )
        allowed = EdgeListGraph(links.nodes, _edge_array(every_pair)).adjacency
    return LimitsWithFixedEdges(
        links.nodes,
        max_degree=request.max_degree,
        edges=len(edges) + request.add_edges,
        min_edges=len(edges) or None,
        allowed=allowed,
        fixed_edges=edges,
    )


def _search(limits: LimitsWithFixedEdges, request: Request) -> NewEdges:
    objective = None
    if request.weighting is not None:
        objective = OBJECTIVE_BY_WEIGHTS.get(request.weighting.name, DEFAULT_WEIGHTS)
    time_limit = request.time_limit
    if time_limit is not None and request.optimises:
        time_limit *= SEARCH_TIME_SHARE
    try:
        return learn_added_edges(
            limits,
            objective,
            seed=request.seed,
            time_limit=time_limit,
            workers=worker_count(limits.nodes, request),
            progress=request.caller.progress,
        )
    except GraphError:  # its advice is to relax limits that the user has not set
        why = "found no links within {max_degree} that connect the graph's components: raise it"
        raise GraphError(request.caller.fill_in_option_names(why)) from None


def _undirected(links: Links) -> Graph:
    return links.as_one_graph().to_undirected(as_view=True)


def _with_edges(graph: Graph, edges: IntArray) -> Graph:
    """Copy a graph, and add edges. A directed graph gets both directions."""
    if graph.is_directed():
        edges = np.concatenate((edges, edges[:, ::-1]))
    extended = graph.copy()
    extended.add_edges_from((u, v) for u, v in edges.tolist() if not graph.has_edge(u, v))
    return extended


def _design_with(links: Links, added: IntArray, request: Request) -> Schedule:
    """Give the graph with the added edges its weights."""
    options = request.weight_options
    if "time_limit" in options:  # the graphs before and after share the time that the search leaves
        options["time_limit"] *= (1 - SEARCH_TIME_SHARE) / 2
    return design_links(_extended(links, added), request.weighting or WEIGHTS[DEFAULT_WEIGHTS], options)


def _extended(links: Links, added: IntArray) -> Links:
    return replace(links, graph=_with_edges(links.as_one_graph(), added))


def _blend_with_metropolis(fast: Schedule, links: Links) -> Schedule:
    """Blend the links' weights in `fast` with their Metropolis-Hastings weights.

    The weights with the largest gap leave some nodes a self weight of 0 or less, and fmmc weights leave some links
    unused. With SGD's momentum, the nodes can then end further apart than without any new links. The blend uses every
    link. Its gap is at least the same blend of the two gaps, because the SLEM is convex in symmetric weights.
    """

    def build(graph: GraphLike) -> MixingMatrix:
        fast_part = SEARCH_WEIGHTS_SHARE * fast.round(0).to_csr()
        metropolis_part = (1 - SEARCH_WEIGHTS_SHARE) * metropolis_hastings_weights(graph).to_csr()
        return MixingMatrix.from_matrix(fast_part + metropolis_part)

    name = f"{fast.origin.weights}{BLEND_SUFFIX}"
    rule = Weighting(name, summary="a blend of two rules", source="topokit", build=build, exact=False, sparse=True)
    return design_links(links, rule)


def _gap_and_rounds(schedule: Schedule | None) -> tuple[float, int | None]:
    """Return the figures that `topokit.analyze` reports. None stands for a disconnected graph."""
    if schedule is None:
        return 0.0, None
    report = lazy_report(schedule, schedule.name)
    return report.gap_per_round or 0.0, stated_rounds_to_agree(report)


def _why_fewer_links(limits: LimitsWithFixedEdges, added: IntArray, request: Request, stopped: str) -> str:
    if len(added) == request.add_edges:
        return ""
    is_open = limits.pairs & ~limits.fixed_pairs
    is_open[*added.T] = False
    degree = limits.fixed_pairs.sum(axis=1) + np.bincount(added.ravel(), minlength=limits.nodes)
    has_room = degree < limits.degrees
    further = "further " if len(added) else ""
    if not np.triu(is_open & has_room & has_room[:, None]).any():
        return f"no {further}pair of nodes can be linked within the limits"
    if stopped in ("time", "interrupt"):
        return f"the search ended before it found {'a further' if further else 'a'} link that raises the gap"
    if request.optimises:
        return f"the search found no {further}link that raises the gap"
    return f"the search found no {further}link that raises the gap, as a new link can lower the weights of the others"
