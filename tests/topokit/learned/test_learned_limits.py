"""Limits on graphs, random graphs within them, and moves: against enumeration, and errors that name the limit."""

import itertools

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit.errors import GraphError, InputError
from topokit.learned.limits import Limits
from topokit.learned.moves import GraphBatch, candidate_moves
from topokit.learned.starts import random_connected_graph
from topokit.network import Host, Link, Network

ALL = 10**6  # moves of each kind: more than there are


def mask_of(graph):
    return nx.to_numpy_array(graph, nodelist=range(len(graph))).astype(bool)


@st.composite
def limited(draw, most_nodes=9):
    """Limits of many kinds, which a random graph keeps: they can be met."""
    n = draw(st.integers(2, most_nodes))
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    tree = nx.random_labeled_tree(n, seed=int(rng.integers(2**31)))
    graph = nx.compose(tree, nx.gnp_random_graph(n, rng.random() * 0.6, seed=int(rng.integers(2**31))))
    degree = np.array([graph.degree(v) for v in range(n)])
    m = graph.number_of_edges()
    given = {}
    if draw(st.booleans()):
        given["max_degree"] = int(degree.max()) if draw(st.booleans()) else degree + rng.integers(0, 2, n)
    if draw(st.booleans()):
        given["edges"] = m + int(rng.integers(0, 2))
    if draw(st.booleans()):
        given["allowed"] = mask_of(graph) | mask_of(nx.compose(tree, nx.gnp_random_graph(n, 0.5, seed=n)))
    if draw(st.booleans()):
        given["hosts"] = rng.integers(0, 3, n)
        most = Limits(n, hosts=given["hosts"]).crossing(np.array(graph.edges))
        given["host_edges"] = most + 1 if draw(st.booleans()) else int(most.max()) + 1
    return Limits(n, **given)


@settings(max_examples=12, deadline=None)
@given(limited(), st.integers(0, 1000))
def test_random_starts_keep_all_limits_that_can_be_met(limits, seed):
    rng = np.random.default_rng(seed)
    start = random_connected_graph(limits, rng)
    assert limits.broken(start.edges) is None
    again = random_connected_graph(limits, np.random.default_rng(seed))
    np.testing.assert_array_equal(start.edges, again.edges)


@pytest.mark.parametrize(("nodes", "degree"), [(4, 2), (9, 4), (10, 7), (24, 5)])
def test_starts_of_regular_limits_are_regular(nodes, degree):
    limits = Limits(nodes, max_degree=degree)
    assert limits.regular == degree
    for seed in range(5):
        assert (random_connected_graph(limits, np.random.default_rng(seed)).adjacency.sum(axis=1) == degree).all()


# What a graph breaks


def test_every_broken_limit_is_named():
    path = np.array([[0, 1], [1, 2], [2, 3]])
    assert Limits(4).broken(path) is None
    cases = [
        (Limits(4), path[:2], "no path joins nodes 0 and 3"),
        (Limits(4), np.concatenate((path, path[:1, ::-1])), "duplicate edge"),
        (Limits(4), np.concatenate((path, [[1, 1]])), "self-loop"),
        (Limits(4, max_degree=1), path, "node 1 has 2 neighbours, at most 1"),
        (Limits(4, max_degree=[1, 2, 1, 1]), path, "node 2 has 2 neighbours, at most 1"),
        (Limits(4, edges=2), path, "has 3 edges; the limits allow 3 to 2"),
        (Limits(4, min_edges=4), path, "has 3 edges; the limits allow 4 to 6"),
        (Limits(4, allowed=[(0, 1), (2, 1), (0, 3)]), path, "nodes 2 and 3 are joined"),
        (Limits(4, hosts=[0, 0, 1, 0], host_edges=1), path, "2 edges leave host 0, at most 1"),
        (Limits(4, hosts=[0, 0, 1, 0], host_edges=[2, 1]), path, "2 edges leave host 1, at most 1"),
    ]
    for limits, edges, said in cases:
        assert said in limits.broken(edges)


def brute_broken(limits, edges):
    """Whether a graph, given as a set of pairs, keeps limits; by networkx, one rule after the other."""
    graph = nx.Graph()
    graph.add_nodes_from(range(limits.nodes))
    graph.add_edges_from(edges)
    degree = np.broadcast_to(limits.nodes if limits.max_degree is None else limits.max_degree, (limits.nodes,))
    allowed = np.ones((limits.nodes,) * 2, dtype=bool) if limits.allowed is None else np.asarray(limits.allowed)
    broken = any(graph.degree(v) > degree[v] for v in graph) or any(not allowed[u, v] for u, v in edges)
    broken |= len(edges) > (limits.edges or len(edges))
    broken |= len(edges) < max(limits.min_edges or 0, limits.nodes - 1)
    if limits.host_edges is not None:
        most = np.broadcast_to(limits.host_edges, (int(np.max(limits.hosts)) + 1,))
        for host, count in enumerate(most):
            broken |= sum((limits.hosts[u] == host) != (limits.hosts[v] == host) for u, v in edges) > count
    return bool(broken)


# Moves


def brute_moves(edges, limits):
    """All legal swaps, exchanges, additions and deletions: sets of edges removed and added."""
    edges = {tuple(edge) for edge in edges.tolist()}
    absent = set(itertools.combinations(range(limits.nodes), 2)) - edges
    tries = [((e,), ()) for e in edges] + [((), (e,)) for e in absent]
    tries += [((e,), (f,)) for e in edges for f in absent]
    for (a, b), (x, y) in itertools.combinations(sorted(edges), 2):
        for new in (((a, x), (b, y)), ((a, y), (b, x))):
            if len({a, b, x, y}) == 4:
                tries.append((((a, b), (x, y)), tuple(tuple(sorted(e)) for e in new)))
    found = set()
    for gone, new in tries:
        after = (edges - set(gone)) | set(new)
        if set(new) <= absent and not brute_broken(limits, after):
            found.add((frozenset(gone), frozenset(new)))
    return found


def as_sets(move):
    return tuple(frozenset(tuple(sorted(e)) for e in edges.tolist() if e[0] >= 0) for edges in (move[:2], move[2:]))


@pytest.mark.slow
@settings(max_examples=8, deadline=None)
@given(limited(7), st.integers(0, 1000))
def test_moves_are_all_those_that_keep_limits_and_no_others(limits, seed):
    rng = np.random.default_rng(seed)
    state = random_connected_graph(limits, rng)
    for _ in range(2):  # the second state has the fewest edges that a move leads to
        batch = GraphBatch.of(state)
        moves = candidate_moves(batch, [limits], [rng], ALL)
        found = list(map(as_sets, moves.edges()))
        after = [batch.after_moves(moves.select(np.array([index])))[0] for index in range(len(moves))]
        assert set(found) == brute_moves(state.edges, limits)
        swaps = [move for move in found if len(move[0]) == 2]
        assert len(swaps) == len(set(swaps))
        for (gone, new), moved in zip(found, after, strict=True):
            assert set(map(tuple, moved.edges.tolist())) == set(map(tuple, state.edges.tolist())) - gone | new
        connected = [moved for moved in after if limits.broken(moved.edges) is None]
        state = min(connected, key=lambda moved: len(moved.edges), default=state)


# Limits that cannot be met


TWO_TRIANGLES = nx.disjoint_union(nx.complete_graph(3), nx.complete_graph(3))

IMPOSSIBLE = [
    ({"nodes": 8, "edges": 6}, "at most 6 edges cannot connect 8 nodes: allow 7"),
    ({"nodes": 4, "max_degree": [1, 1, 1, 2]}, "allow only 2 edges, but connecting 4 nodes takes 3: raise max_degree"),
    ({"nodes": 6, "allowed": mask_of(TWO_TRIANGLES)}, "never connect node 3 with node 0: allow more pairs"),
    ({"nodes": 6, "edges": 7, "min_edges": 8}, "min_edges asks for 8 edges, but the other limits allow at most 7"),
    ({"nodes": 4, "hosts": [0, 0, 1, 1], "host_edges": [1, 0]}, "no edge may leave host 1.*raise host_edges"),
    ({"nodes": 6, "hosts": [0, 0, 1, 1, 2, 2], "host_edges": 1}, "host_edges allows only 1 edges between 3 hosts"),
    (  # not seen at once: a star needs its centre
        {"nodes": 5, "max_degree": [2, 4, 4, 4, 4], "allowed": [(0, 1), (0, 2), (0, 3), (0, 4), (1, 2)]},
        "a graph exists without max_degree or allowed: relax one of these limits",
    ),
]


@pytest.mark.parametrize(("given", "said"), IMPOSSIBLE)
def test_limits_that_cannot_be_met_are_named(given, said, monkeypatch):
    monkeypatch.setattr("topokit.learned.starts.MAX_ATTEMPTS", 2)
    with pytest.raises(GraphError, match=said):
        random_connected_graph(Limits(**given), np.random.default_rng(0))


# Arguments that make no sense


BAD = [
    ({"nodes": 1}, "at least 2 nodes, got 1"),
    ({"nodes": 6.5}, "number of nodes must be an integer, got 6.5"),
    ({"nodes": 6, "edges": 0}, "edges must be at least 1, got 0"),
    ({"nodes": 3, "max_degree": [2, 2, -1]}, "max_degree of node 2 is -1; expected at least 1"),
    ({"nodes": 3, "max_degree": [2, 2]}, r"max_degree has shape \(2,\); expected a number, or one for each of 3"),
    ({"nodes": 3, "max_degree": [[2], [2, 1]]}, "max_degree is not an array"),
    (
        {"nodes": 3, "allowed": np.ones((2, 3), dtype=bool)},
        r"'allowed' has shape \(2, 3\); expected \(3, 3\), or pairs",
    ),
    ({"nodes": 3, "allowed": np.triu(np.ones((3, 3)))}, r"not symmetric: it differs at \(0, 1\) and \(1, 0\)"),
    ({"nodes": 3, "allowed": [(0, 1), (-1, 2)]}, "'allowed' names node -1, but nodes are numbered 0 to 2"),
    ({"nodes": 3, "hosts": [0, 1]}, "hosts must be 3 numbers: for each node, the index of its host, counted from 0"),
    ({"nodes": 3, "host_edges": 1}, "needs the host of each node: pass hosts= too"),
    ({"nodes": 3, "hosts": [0, 1, 1], "host_edges": [1, 1, 1]}, r"host_edges has shape \(3,\).*each of 2 hosts"),
]


def test_invalid_arguments_are_refused():
    for arguments, said in BAD:
        with pytest.raises(InputError, match=said):
            Limits(**arguments)


def test_derived_properties_of_limits():
    limits = Limits(np.int64(6), max_degree=np.int32(3))
    assert (limits.regular, limits.most_edges, limits.fewest_edges) == (3, 9, 5)
    assert (Limits(7, max_degree=3).regular, Limits(7, max_degree=3).most_edges) == (None, 10)
    cubic = {"nodes": 6, "max_degree": 3, "hosts": [0, 0, 0, 1, 1, 1]}
    assert [one.regular for one in (Limits(6, max_degree=9), Limits(6), Limits(2), Limits(**cubic))] == [5, 5, 1, 3]
    for more in ({"edges": 8}, {"max_degree": [3] * 5 + [2]}, {"allowed": mask_of(TWO_TRIANGLES)}, {"host_edges": 4}):
        assert Limits(**cubic | more).regular is None
    assert Limits(6, allowed=mask_of(nx.cycle_graph(6))).most_edges == 6
    assert Limits(4, allowed=[(0, 1), (1, 0), (2, 2)]).pairs.sum() == 2
    assert Limits(4, hosts=[0, 2, 2, 0]).crossing(np.array([[0, 1], [1, 2], [2, 3]])).tolist() == [2, 0, 2]
    assert Limits(4).crossing(np.array([[0, 1]])).tolist() == [0]


def test_limits_of_a_network():
    hosts = (Host("a", (0, 2), 1.0, 1.0), Host("b", (1, 3), 1.0, 1.0))
    links = (Link("a", "a", 1.0), Link("b", "b", 1.0), Link(0, 1, 1.0), Link(1, 0, 1.0), Link(2, 3, 1.0))
    limits = Limits.of_network(Network(hosts, links), edges=3)
    assert limits.hosts.tolist() == [0, 1, 0, 1]
    assert np.argwhere(np.triu(limits.pairs)).tolist() == [[0, 1], [0, 2], [1, 3]]  # 2 -> 3 has no way back
    assert limits.edges == 3
    less = Limits.of_network(Network(hosts, links), allowed=[(0, 2), (1, 3), (2, 3)])
    assert np.argwhere(np.triu(less.pairs)).tolist() == [[0, 2], [1, 3]]
    with pytest.raises(GraphError, match="never connect node 1 with node 0"):
        less.require()
