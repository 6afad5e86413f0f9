"""Edge colourings: a graph split into matchings, sets of edges of which no two share a node.

A graph whose largest degree is D needs D matchings, and by Vizing's theorem never more than D + 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise, product
from random import Random

import networkx as nx
import numpy as np

from topokit.graphs.adjacency import graph_of_edges, sorted_edges
from topokit.graphs.matchings import heavy_matching
from topokit.graphs.messages import messages_of
from topokit.matrix import Graph, IntArray


def decompose(graph: Graph) -> list[IntArray]:
    """Split a connected graph into matchings: D (its largest degree) if it is bipartite, else at most D + 1.

    Edges are sorted, the smaller node first, so that the result does not depend on the order in which they were added.

    It takes O(nodes * edges) steps at most: an edge is coloured by swapping two colours along a path, after rotating a
    fan of edges where the graph has odd cycles (Misra, Gries 1992). Edges of the last colour are then recoloured
    wherever a single swap suffices. In this way, D matchings are found for most irregular graphs that have them, though
    not for all.
    """
    messages = messages_of(graph, "MATCHA")
    largest = int(messages.in_degree.max(initial=0))
    bipartite = nx.is_bipartite(graph)
    colouring = _Colouring(messages.nodes, largest if bipartite else largest + 1)
    for u, v in messages.edges.tolist():
        if bipartite:
            colouring.add_bipartite(u, v)
        else:
            colouring.add(u, v)
    if not bipartite:
        colouring.save_last()
    classes = (colouring.edges(colour) for colour in range(largest + 1))
    return [np.array(edges, dtype=np.int64) for edges in classes if edges]


def largest_first(
    graph: Graph, priority: Callable[[Graph, int], int], seed: int = 0, *, exact: bool = True
) -> list[IntArray]:
    """Split a graph into matchings by removing a maximum matching again and again. This may take more than D + 1.

    Each step takes the maximum matching whose nodes have the largest sum of ``priority(remaining graph, node)``. The
    seed breaks ties, so that the result does not depend on how networkx breaks them. Unless `exact`, the
    matchings are only nearly the best, which takes a small fraction of the time.

    Examples
    --------
    >>> [pairs.tolist() for pairs in largest_first(nx.path_graph(4), lambda rest, node: 1)]
    [[[0, 1], [2, 3]], [[1, 2]]]
    """
    rest = graph_of_edges(len(graph), messages_of(graph, "MATCHA").edges)
    draws = Random(seed)  # Python guarantees the sequence of `random` for all its versions
    matchings = []
    while rest.number_of_edges():
        of_node = [priority(rest, node) for node in rest]
        for u, v, data in rest.edges(data=True):
            data["weight"] = (of_node[u] + of_node[v]) * 2**40 + int(draws.random() * 2**30)
        pairs = nx.max_weight_matching(rest, maxcardinality=True) if exact else _large_matching(rest)
        rest.remove_edges_from(pairs)
        matchings.append(sorted_edges(len(graph), *np.array(list(pairs), dtype=np.int64).T))
    return matchings


def _large_matching(graph: Graph) -> list[tuple[int, int]]:
    """Return a matching with nearly the most edges, and among those nearly the largest weight."""
    edges, weights = np.hsplit(np.array(list(graph.edges(data="weight"))), [2])
    # The offset favours more edges over heavier ones.
    chosen = edges[heavy_matching(len(graph), edges, (weights.ravel() + weights.max()).astype(float))]
    left = graph.subgraph(set(graph).difference(chosen.ravel().tolist()))  # one node of each odd cycle
    return [*map(tuple, chosen.tolist()), *nx.maximal_matching(left)]


class _Colouring:
    """A partial edge colouring: ``at[node][colour]`` is the neighbour that an edge of this colour leads to."""

    def __init__(self, nodes: int, colours: int) -> None:
        self.colours = colours
        self.at: list[dict[int, int]] = [{} for _ in range(nodes)]

    def add_bipartite(self, u: int, v: int) -> None:
        """Colour the edge u-v of a bipartite graph, after swapping two colours along a path from v to free one."""
        wanted = next(self._free(u))
        other = next(self._free(v))
        self._swap(self._path(v, wanted, other), wanted, other)
        self._set(u, v, wanted)

    def add(self, u: int, v: int) -> None:
        """Colour an edge of any graph (Misra and Gries)."""
        fan = self._fan(u, v)
        at_u = next(self._free(u))
        at_end = next(self._free(fan[-1]))
        self._swap(self._path(u, at_end, at_u), at_end, at_u)
        # The swap may have broken the fan. Rotate the intact prefix that ends at a node where the colour is free.
        last = next(k for k, x in enumerate(fan) if at_end not in self.at[x])
        self._rotate(u, fan[: last + 1])
        self._set(u, fan[last], at_end)

    def save_last(self) -> None:
        """Recolour edges of the last colour wherever a single swap suffices. This often eliminates the colour."""
        self.colours -= 1
        last = self.colours
        for u, v in self.edges(last):
            for wanted, other in product(self._free(u), self._free(v)):
                path = self._path(v, wanted, other)
                if path[-1] != u:
                    self._swap(path, wanted, other)
                    del self.at[u][last], self.at[v][last]
                    self._set(u, v, wanted)
                    break

    def edges(self, colour: int) -> list[tuple[int, int]]:
        """Return the edges that have the given colour, with the smaller node first."""
        partners = ((u, at.get(colour, -1)) for u, at in enumerate(self.at))
        return [(u, v) for u, v in partners if u < v]

    def _free(self, node: int) -> Iterator[int]:
        return (colour for colour in range(self.colours) if colour not in self.at[node])

    def _set(self, u: int, v: int, colour: int) -> None:
        self.at[u][colour] = v
        self.at[v][colour] = u

    def _path(self, node: int, first: int, second: int) -> list[int]:
        """Return the path from `node` whose edges alternate between two colours. `second` must be free at `node`."""
        path = [node]
        colour, next_colour = first, second
        while colour in self.at[path[-1]]:
            path.append(self.at[path[-1]][colour])
            colour, next_colour = next_colour, colour
        return path

    def _swap(self, path: list[int], first: int, second: int) -> None:
        colours = (first, second)
        for k, (u, v) in enumerate(pairwise(path)):
            del self.at[u][colours[k % 2]], self.at[v][colours[k % 2]]
        for k, (u, v) in enumerate(pairwise(path)):
            self._set(u, v, colours[(k + 1) % 2])

    def _fan(self, u: int, v: int) -> list[int]:
        """Return a fan of u: a list of neighbours of u that starts with v.

        The colour of the edge from u to each further neighbour is free at the previous neighbour.
        """
        fan = [v]
        unused = dict(sorted(self.at[u].items()))
        while True:
            colour = next((c for c in unused if c not in self.at[fan[-1]]), None)
            if colour is None:
                return fan
            fan.append(unused.pop(colour))

    def _rotate(self, u: int, fan: list[int]) -> None:
        """Give every edge of a fan the colour of the next edge. The last edge is left uncoloured."""
        colour_to = {x: colour for colour, x in self.at[u].items()}
        colours = [colour_to[x] for x in fan[1:]]
        for x, colour in zip(fan[1:], colours, strict=True):
            del self.at[u][colour], self.at[x][colour]
        for x, colour in zip(fan, colours, strict=False):
            self._set(u, x, colour)
