"""Find matchings with a large total gain, and split a graph into matchings, which is an edge colouring.

A matching is a set of edges of which no two share a node. A graph whose largest degree is D needs D matchings, and by
Vizing's theorem never more than D + 1.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from itertools import pairwise, product
from random import Random

import networkx as nx
import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command

from topokit.graphs.adjacency import graph_of_edges, sorted_edges
from topokit.graphs.message_lists import messages_of
from topokit.matrix import FloatArray, Graph, IntArray


def approximate_max_weight_matching(nodes: int, edges: IntArray, gains: FloatArray) -> IntArray:
    """Return the indices of edges that share no node, and have nearly the largest total gain.

    SciPy finds the best assignment of nodes to nodes much faster than networkx finds the best matching. It consists of
    pairs and cycles. Taking every other edge of a cycle loses nothing if it is even, and at most a third if it is odd.

    Examples
    --------
    >>> approximate_max_weight_matching(4, np.array([[0, 1], [1, 2], [2, 3]]), np.array([2.0, 3.0, 2.0])).tolist()
    [0, 2]
    """
    useful = np.flatnonzero(gains > 0)
    i, j = edges[useful].T
    gain_matrix = np.zeros((nodes, nodes))
    edge_index = np.full((nodes, nodes), -1)  # -1 stands for no edge
    gain_matrix[i, j] = gain_matrix[j, i] = gains[useful]
    edge_index[i, j] = edge_index[j, i] = useful
    _, assignment = scipy.optimize.linear_sum_assignment(gain_matrix, maximize=True)
    successor = assignment.tolist()
    seen: set[int] = set()
    chosen: list[int] = []
    for node in range(nodes):
        cycle = []
        while node not in seen:
            seen.add(node)
            cycle.append(node)
            node = successor[node]
        if len(cycle) == 2:
            chosen.append(edge_index[cycle[0], cycle[1]])
        elif len(cycle) > 2:
            ends = cycle, [*cycle[1:], cycle[0]]
            chosen.extend(edge_index[ends][_best_matching_in_cycle(gain_matrix[ends].tolist())])
    return np.array([link for link in chosen if link >= 0], dtype=np.int64)


def _best_matching_in_cycle(gains: list[float]) -> list[int]:
    """Return the positions in a cycle of which no two are adjacent, and that have the largest total gain."""
    # A choice is its total gain and its positions. These stay plain tuples, because searches run this loop very often.
    choices = []
    for path in (range(len(gains) - 1), range(1, len(gains))):  # the first or the last position is not used
        best: tuple[float, list[int]] = (0.0, [])
        best_without_previous = best
        for k in path:
            gain, positions = best_without_previous
            best_without_previous = best
            best = max(best, (gain + gains[k], [*positions, k]))
        choices.append(best)
    _, positions = max(choices)
    return positions


def decompose_into_matchings(graph: Graph, deadline: float = math.inf) -> list[IntArray]:
    """Split a connected graph into matchings: D (its largest degree) if it is bipartite, else at most D + 1.

    Edges are sorted, the smaller node first, so that the result does not depend on the order in which they were added.

    It takes O(nodes * edges) steps at most: an edge is coloured by swapping two colours along a path, after rotating a
    fan of edges where the graph has odd cycles (Misra, Gries 1992). Edges of the last colour are then recoloured
    wherever a single swap suffices. In this way, D matchings are found for most irregular graphs that have them, though
    not for all. `TimeoutError` is raised once `time.monotonic` has passed `deadline`.
    """
    messages = messages_of(graph, "MATCHA")
    max_degree = int(messages.in_degree.max(initial=0))
    bipartite = nx.is_bipartite(graph)
    colouring = _EdgeColouring(messages.nodes, max_degree if bipartite else max_degree + 1)
    for u, v in messages.edges.tolist():
        if time.monotonic() > deadline:
            raise TimeoutError
        if bipartite:
            colouring.colour_bipartite_edge(u, v)
        else:
            colouring.colour_edge(u, v)
    if not bipartite:
        colouring.try_to_remove_last_colour()
    classes = (colouring.edges(colour) for colour in range(max_degree + 1))
    return [np.array(edges, dtype=np.int64) for edges in classes if edges]


def decompose_greedily(nodes: int, edges: IntArray) -> list[IntArray]:
    """Give each edge the first colour that is free at both ends. This is fast, but may need 2D - 1 matchings."""
    used_bits = [0] * nodes
    matchings: dict[int, list[tuple[int, int]]] = {}
    for u, v in edges.tolist():
        taken = used_bits[u] | used_bits[v]
        lowest_free_bit = ~taken & (taken + 1)
        used_bits[u] |= lowest_free_bit
        used_bits[v] |= lowest_free_bit
        matchings.setdefault(lowest_free_bit.bit_length(), []).append((u, v))
    return [np.array(matching, dtype=np.int64) for matching in matchings.values()]


def decompose_by_maximum_matchings(
    graph: Graph, priority: Callable[[Graph, int], int], seed: int = 0, *, exact: bool = True
) -> list[IntArray]:
    """Split a graph into matchings by removing a maximum matching again and again. This may take more than D + 1.

    Each step takes the maximum matching whose nodes have the largest sum of ``priority(remaining graph, node)``. The
    seed breaks ties, so that the result does not depend on how networkx breaks them. Unless `exact`, the
    matchings are only nearly the best, which takes a small fraction of the time.

    Examples
    --------
    >>> [pairs.tolist() for pairs in decompose_by_maximum_matchings(nx.path_graph(4), lambda rest, node: 1)]
    [[[0, 1], [2, 3]], [[1, 2]]]
    """
    remaining = graph_of_edges(len(graph), messages_of(graph, "MATCHA").edges)
    rng = Random(seed)  # Python guarantees the sequence of `random` for all its versions
    matchings = []
    while remaining.number_of_edges():
        priorities = [priority(remaining, node) for node in remaining]
        for u, v, data in remaining.edges(data=True):
            data["weight"] = (priorities[u] + priorities[v]) * 2**40 + int(rng.random() * 2**30)
        pairs = (
            nx.max_weight_matching(remaining, maxcardinality=True)
            if exact
            else _approximate_maximum_matching(remaining)
        )
        remaining.remove_edges_from(pairs)
        matchings.append(sorted_edges(len(graph), *np.array(list(pairs), dtype=np.int64).T))
    return matchings


def _approximate_maximum_matching(graph: Graph) -> list[tuple[int, int]]:
    """Return a matching with nearly the most edges, and among those nearly the largest weight."""
    edges, weights = np.hsplit(np.array(list(graph.edges(data="weight"))), [2])
    # The offset favours more edges over heavier ones.
    chosen = edges[approximate_max_weight_matching(len(graph), edges, (weights.ravel() + weights.max()).astype(float))]
    unmatched = graph.subgraph(set(graph).difference(chosen.ravel().tolist()))  # one node of each odd cycle
    return [*map(tuple, chosen.tolist()), *nx.maximal_matching(unmatched)]


class _EdgeColouring:
    """A partial edge colouring: ``at[node][colour]`` is the neighbour that an edge of this colour leads to."""

    def __init__(self, nodes: int, colours: int) -> None:
        self.colours = colours
        self.neighbour_by_colour: list[dict[int, int]] = [{} for _ in range(nodes)]

    def colour_bipartite_edge(self, u: int, v: int) -> None:
        """Colour the edge u-v of a bipartite graph, after swapping two colours along a path from v to free one."""
        wanted = next(self._free_colours(u))
        other = next(self._free_colours(v))
        self._swap_path_colours(self._alternating_path(v, wanted, other), wanted, other)
        self._set_edge_colour(u, v, wanted)

    def colour_edge(self, u: int, v: int) -> None:
        """Colour an edge of any graph (Misra and Gries)."""
        fan = self._build_fan(u, v)
        free_at_u = next(self._free_colours(u))
        free_at_end = next(self._free_colours(fan[-1]))
        self._swap_path_colours(self._alternating_path(u, free_at_end, free_at_u), free_at_end, free_at_u)
        # The swap may have broken the fan. Rotate the intact prefix that ends at a node where the colour is free.
        last = next(k for k, x in enumerate(fan) if free_at_end not in self.neighbour_by_colour[x])
        self._rotate_fan(u, fan[: last + 1])
        self._set_edge_colour(u, fan[last], free_at_end)

    def try_to_remove_last_colour(self) -> None:
        """Recolour edges of the last colour wherever a single swap suffices. This often eliminates the colour."""
        self.colours -= 1
        last = self.colours
        for u, v in self.edges(last):
            for wanted, other in product(self._free_colours(u), self._free_colours(v)):
                path = self._alternating_path(v, wanted, other)
                if path[-1] != u:
                    self._swap_path_colours(path, wanted, other)
                    del self.neighbour_by_colour[u][last], self.neighbour_by_colour[v][last]
                    self._set_edge_colour(u, v, wanted)
                    break

    def edges(self, colour: int) -> list[tuple[int, int]]:
        """Return the edges that have the given colour, with the smaller node first."""
        partners = ((u, at.get(colour, -1)) for u, at in enumerate(self.neighbour_by_colour))
        return [(u, v) for u, v in partners if u < v]

    def _free_colours(self, node: int) -> Iterator[int]:
        return (colour for colour in range(self.colours) if colour not in self.neighbour_by_colour[node])

    def _set_edge_colour(self, u: int, v: int, colour: int) -> None:
        self.neighbour_by_colour[u][colour] = v
        self.neighbour_by_colour[v][colour] = u

    def _alternating_path(self, node: int, first: int, second: int) -> list[int]:
        """Return the path from `node` whose edges alternate between two colours. `second` must be free at `node`."""
        path = [node]
        colour, next_colour = first, second
        while colour in self.neighbour_by_colour[path[-1]]:
            path.append(self.neighbour_by_colour[path[-1]][colour])
            colour, next_colour = next_colour, colour
        return path

    def _swap_path_colours(self, path: list[int], first: int, second: int) -> None:
        colours = (first, second)
        for k, (u, v) in enumerate(pairwise(path)):
            del self.neighbour_by_colour[u][colours[k % 2]], self.neighbour_by_colour[v][colours[k % 2]]
        for k, (u, v) in enumerate(pairwise(path)):
            self._set_edge_colour(u, v, colours[(k + 1) % 2])

    def _build_fan(self, u: int, v: int) -> list[int]:
        """Return a fan of u: a list of neighbours of u that starts with v.

        The colour of the edge from u to each further neighbour is free at the previous neighbour.
        """
        fan = [v]
        unused = dict(sorted(self.neighbour_by_colour[u].items()))
        while True:
            colour = next((c for c in unused if c not in self.neighbour_by_colour[fan[-1]]), None)
            if colour is None:
                return fan
            fan.append(unused.pop(colour))

    def _rotate_fan(self, u: int, fan: list[int]) -> None:
        """Give every edge of a fan the colour of the next edge. The last edge is left uncoloured."""
        colour_to = {x: colour for colour, x in self.neighbour_by_colour[u].items()}
        colours = [colour_to[x] for x in fan[1:]]
        for x, colour in zip(fan[1:], colours, strict=True):
            del self.neighbour_by_colour[u][colour], self.neighbour_by_colour[x][colour]
        for x, colour in zip(fan, colours, strict=False):
            self._set_edge_colour(u, x, colour)
