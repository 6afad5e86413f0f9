"""Random connected graphs within limits, from which searches start."""

from __future__ import annotations

import numpy as np
from scipy.sparse.csgraph import connected_components

from topokit.errors import GraphError
from topokit.learned.limits import Limits
from topokit.learned.moves import State
from topokit.matrix import BoolArray, IntArray

TRIES = 20
EVEN = 1  # 0 means no preference
HUBS = -1


def random_start(limits: Limits, rng: np.random.Generator) -> State:
    """Draw a connected graph within limits, with as many edges as fit."""
    limits.require()
    found = _attempt(limits, rng)
    if found is not None:
        return found
    culprits = [limits.name_of(name) for name, other in limits.relaxed() if _attempt(other, rng) is not None]
    named = " or ".join(culprits) or "several limits at once"
    if not culprits:
        advice = "the limits"
    elif len(culprits) == 1:
        advice = "that limit"
    else:
        advice = "one of these limits"
    raise GraphError(
        f"no connected graph of {limits.nodes} nodes was found within the limits ({TRIES} attempts); a graph exists "
        f"without {named}: relax {advice}"
    )


def _attempt(limits: Limits, rng: np.random.Generator) -> State | None:
    for _ in range(TRIES):
        room = _Room(limits, rng)
        if room.span():
            room.fill()
            if len(room.edges()) >= limits.fewest_edges:
                return State(limits.nodes, room.edges())
    return None


class _Room:
    """A graph under construction, with the number of edges that each node and each host may still get."""

    def __init__(self, limits: Limits, rng: np.random.Generator) -> None:
        n = limits.nodes
        self.limits = limits
        self.rng = rng
        self.adjacency = np.zeros((n, n), dtype=np.bool_)
        self.left = limits.degrees.copy()
        if limits.host_of is None:
            self.host = np.zeros(n, dtype=np.int64)
        else:
            self.host = limits.host_of
        self.leaving = limits.leaving.copy()
        # If degrees may differ, the best graph can be very irregular. With few edges, for example, it can be a star.
        self.shape = EVEN
        if limits.regular is None:
            self.shape = int(rng.integers(HUBS, EVEN + 1))

    def edges(self) -> IntArray:
        return np.argwhere(np.triu(self.adjacency))

    def put(self, u: int, v: int, sign: int = 1) -> None:
        """Add the edge u-v if `sign` is 1, or remove it if `sign` is -1."""
        self.adjacency[u, v] = self.adjacency[v, u] = sign > 0
        self.left[u] -= sign
        self.left[v] -= sign
        if self.host[u] != self.host[v]:
            self.leaving[self.host[u]] -= sign
            self.leaving[self.host[v]] -= sign

    def partners(self, u: int) -> BoolArray:
        """Return a mask of the nodes to which a new edge from u can be added within the limits."""
        fits = self.limits.pairs[u] & ~self.adjacency[u] & (self.left > 0) & (self.left[u] > 0)
        may_leave = self.leaving[self.host] > 0
        return np.asarray(fits & ((self.host == self.host[u]) | (may_leave & may_leave[u])))

    def span(self) -> bool:
        """Build a random spanning tree within the limits, and return whether that succeeded."""
        n = self.limits.nodes
        inside = np.zeros(n, dtype=np.bool_)
        inside[self.rng.integers(n)] = True
        repairs = 50 * n  # limit on how often a subtree is removed to make room for a node
        while not inside.all():
            outside = self.rng.permutation(np.flatnonzero(~inside))
            for u in outside.tolist():
                open_ends = np.flatnonzero(self.partners(u) & inside)
                if open_ends.size:
                    room = self.shape * self.left[open_ends] + self.rng.random(open_ends.size)
                    self.put(u, int(open_ends[room.argmax()]))
                    inside[u] = True
                    break
            else:
                repairs -= 1
                if repairs < 0 or not self._repair(int(outside[0]), inside):
                    return False
        return True

    def _repair(self, u: int, inside: BoolArray) -> bool:
        """Remove a subtree to free a slot for node u; the removed nodes are attached again later."""
        ends = np.flatnonzero(self.limits.pairs[u] & inside)
        if not ends.size:
            ends = np.flatnonzero(inside)
        t = int(self.rng.choice(ends))
        neighbours = np.flatnonzero(self.adjacency[t])
        if not neighbours.size:
            return False
        x = int(self.rng.choice(neighbours))
        self.put(t, x, -1)
        piece = connected_components(self.adjacency, directed=False)[1]
        lost = piece == piece[x]
        if self.rng.random() >= 0.5 and 2 * lost.sum() > inside.sum():
            lost = inside & ~lost
        for node in np.flatnonzero(lost).tolist():
            for y in np.flatnonzero(self.adjacency[node]).tolist():
                self.put(node, y, -1)
        inside[lost] = False
        return True

    def fill(self) -> None:
        """Add random edges to the spanning tree until the limits allow no more."""
        for _ in range(self.limits.nodes - 1, self.limits.most_edges):
            # In a regular graph, first connect the nodes that lack the most edges. Otherwise, the last nodes would have
            # only each other left as partners.
            need = self.shape * self.left + self.rng.random(self.left.size)
            for u in np.argsort(-need).tolist():
                fits = np.flatnonzero(self.partners(u))
                if fits.size:
                    self.put(u, int(fits[need[fits].argmax()]))
                    break
            else:
                if not self._make_room():
                    return

    def _make_room(self) -> bool:
        """Replace an edge x-y by u-x and v-y, where u and v are below their degree limits.

        Return whether that succeeded.
        """
        open_nodes = np.repeat(np.arange(self.left.size), np.minimum(self.left, 2).clip(0))
        if open_nodes.size < 2 or self.limits.host_edges is not None:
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
                    self.put(one, other, sign)
                if connected_components(self.adjacency, directed=False)[0] == 1:
                    return True
                for one, other, sign in reversed(detour):
                    self.put(one, other, -sign)
        return False
