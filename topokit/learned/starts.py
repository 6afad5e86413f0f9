"""Random connected graphs within limits, from which searches start."""

from __future__ import annotations

import numpy as np
from scipy.sparse.csgraph import connected_components

from topokit.errors import GraphError
from topokit.learned.limits import Limits
from topokit.learned.moves import EdgeListGraph
from topokit.matrix import BoolArray, IntArray

MAX_ATTEMPTS = 20
PREFER_EQUAL_DEGREES = 1  # 0 means no preference
PREFER_HUBS = -1


def random_connected_graph(limits: Limits, rng: np.random.Generator) -> EdgeListGraph:
    """Draw a connected graph within limits, with as many edges as fit."""
    limits.require()
    graph = _try_random_graph(limits, rng)
    if graph is not None:
        return graph
    culprits = [limits.name_of(name) for name, other in limits.relaxed() if _try_random_graph(other, rng) is not None]
    culprit_names = " or ".join(culprits) or "several limits at once"
    if not culprits:
        advice = "the limits"
    elif len(culprits) == 1:
        advice = "that limit"
    else:
        advice = "one of these limits"
    raise GraphError(
        f"no connected graph of {limits.nodes} nodes was found within the limits ({MAX_ATTEMPTS} attempts); a "
        f"graph exists without {culprit_names}: relax {advice}"
    )


def _try_random_graph(limits: Limits, rng: np.random.Generator) -> EdgeListGraph | None:
    for _ in range(MAX_ATTEMPTS):
        builder = _RandomGraphBuilder(limits, rng)
        is_connected = builder.build_spanning_tree() if limits.fixed_pairs is None else builder.connect_fixed_edges()
        if is_connected:
            builder.add_random_edges()
            if len(builder.edges()) >= limits.fewest_edges:
                return EdgeListGraph(limits.nodes, builder.edges())
    return None


class _RandomGraphBuilder:
    """A graph under construction, with the number of edges that each node and each host may still get."""

    def __init__(self, limits: Limits, rng: np.random.Generator) -> None:
        n = limits.nodes
        self.limits = limits
        self.rng = rng
        self.adjacency = np.zeros((n, n), dtype=np.bool_)
        self.spare_degree = limits.degrees.copy()
        if limits.host_of is None:
            self.host = np.zeros(n, dtype=np.int64)
        else:
            self.host = limits.host_of
        self.leaving = limits.leaving.copy()
        # If degrees may differ, the best graph can be very irregular. With few edges, for example, it can be a star.
        self.degree_preference = PREFER_EQUAL_DEGREES
        if limits.regular is None:
            self.degree_preference = int(rng.integers(PREFER_HUBS, PREFER_EQUAL_DEGREES + 1))

    def edges(self) -> IntArray:
        return np.argwhere(np.triu(self.adjacency))

    def change_edge(self, u: int, v: int, sign: int = 1) -> None:
        """Add the edge u-v if `sign` is 1, or remove it if `sign` is -1."""
        self.adjacency[u, v] = self.adjacency[v, u] = sign > 0
        self.spare_degree[u] -= sign
        self.spare_degree[v] -= sign
        if self.host[u] != self.host[v]:
            self.leaving[self.host[u]] -= sign
            self.leaving[self.host[v]] -= sign

    def addable_partners(self, u: int) -> BoolArray:
        """Return a mask of the nodes to which a new edge from u can be added within the limits."""
        fits = self.limits.pairs[u] & ~self.adjacency[u] & (self.spare_degree > 0) & (self.spare_degree[u] > 0)
        may_leave = self.leaving[self.host] > 0
        return np.asarray(fits & ((self.host == self.host[u]) | (may_leave & may_leave[u])))

    def build_spanning_tree(self) -> bool:
        """Build a random spanning tree within the limits, and return whether that succeeded."""
        n = self.limits.nodes
        in_tree = np.zeros(n, dtype=np.bool_)
        in_tree[self.rng.integers(n)] = True
        repairs = 50 * n  # limit on how often a subtree is removed to make room for a node
        while not in_tree.all():
            outside = self.rng.permutation(np.flatnonzero(~in_tree))
            for u in outside.tolist():
                open_ends = np.flatnonzero(self.addable_partners(u) & in_tree)
                if open_ends.size:
                    priority = self.degree_preference * self.spare_degree[open_ends] + self.rng.random(open_ends.size)
                    self.change_edge(u, int(open_ends[priority.argmax()]))
                    in_tree[u] = True
                    break
            else:
                repairs -= 1
                if repairs < 0 or not self._detach_subtree(int(outside[0]), in_tree):
                    return False
        return True

    def connect_fixed_edges(self) -> bool:
        """Add the fixed edges, join their components by random edges, and return whether that succeeded."""
        assert self.limits.fixed_pairs is not None
        for u, v in np.argwhere(np.triu(self.limits.fixed_pairs)).tolist():
            self.change_edge(u, v)
        component = connected_components(self.adjacency, directed=False)[1]
        # A component with room for only one edge ends a branch, so such components are joined last.
        room = np.bincount(component, self.spare_degree).clip(max=2)
        order = np.argsort(-room[component] - self.rng.random(len(component)))
        is_joined = component == component[order[0]]
        while not is_joined.all():
            for u in order[~is_joined[order]].tolist():
                open_ends = np.flatnonzero(self.addable_partners(u) & is_joined)
                if open_ends.size:
                    self.change_edge(u, int(self.rng.choice(open_ends)))
                    is_joined |= component == component[u]
                    break
            else:
                return False
        return True

    def _detach_subtree(self, u: int, in_tree: BoolArray) -> bool:
        """Remove a subtree to free a slot for node u; the removed nodes are attached again later."""
        ends = np.flatnonzero(self.limits.pairs[u] & in_tree)
        if not ends.size:
            ends = np.flatnonzero(in_tree)
        t = int(self.rng.choice(ends))
        neighbours = np.flatnonzero(self.adjacency[t])
        if not neighbours.size:
            return False
        x = int(self.rng.choice(neighbours))
        self.change_edge(t, x, -1)
        component = connected_components(self.adjacency, directed=False)[1]
        detached = component == component[x]
        if self.rng.random() >= 0.5 and 2 * detached.sum() > in_tree.sum():
            detached = in_tree & ~detached
        for node in np.flatnonzero(detached).tolist():
            for y in np.flatnonzero(self.adjacency[node]).tolist():
                self.change_edge(node, y, -1)
        in_tree[detached] = False
        return True

    def add_random_edges(self) -> None:
        """Add random edges to the connected graph until the limits allow no more."""
        for _ in range(len(self.edges()), self.limits.most_edges):
            # In a regular graph, first connect the nodes that lack the most edges. Otherwise, the last nodes would have
            # only each other left as partners.
            priority = self.degree_preference * self.spare_degree + self.rng.random(self.spare_degree.size)
            for u in np.argsort(-priority).tolist():
                fits = np.flatnonzero(self.addable_partners(u))
                if fits.size:
                    self.change_edge(u, int(fits[priority[fits].argmax()]))
                    break
            else:
                if not self._rewire_to_add_edge():
                    return

    def _rewire_to_add_edge(self) -> bool:
        """Replace an edge x-y by u-x and v-y, where u and v are below their degree limits.

        Return whether that succeeded.
        """
        open_nodes = np.repeat(np.arange(self.spare_degree.size), np.minimum(self.spare_degree, 2).clip(0))
        if open_nodes.size < 2 or self.limits.host_edges is not None or self.limits.fixed_pairs is not None:
            return False
        x, y = np.concatenate((self.edges(), self.edges()[:, ::-1])).T
        taken = self.adjacency | ~self.limits.pairs
        for _ in range(4):
            u, v = self.rng.choice(open_nodes, 2, replace=False).tolist()
            fits = np.flatnonzero(~taken[u, x] & ~taken[v, y])
            if fits.size:
                k = int(self.rng.choice(fits))
                detour = ((int(x[k]), int(y[k]), -1), (u, int(x[k]), 1), (v, int(y[k]), 1))
                for one, other, sign in detour:
                    self.change_edge(one, other, sign)
                if connected_components(self.adjacency, directed=False)[0] == 1:
                    return True
                for one, other, sign in reversed(detour):
                    self.change_edge(one, other, -sign)
        return False
