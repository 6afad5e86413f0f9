"""The bottleneck of a fixed undirected graph: the few links through which two large groups of nodes communicate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from topokit.errors import count, join_with_and
from topokit.matrix import IntArray, MixingMatrix
from topokit.node_names import Name
from topokit.spectral.cuts import sparsest_cut

MAX_NAMED_LINKS = 4  # in the sentence
MAX_STORED_LINKS = 100
MAX_NARROW_DENSITY = 0.25  # a ring of 12 has 0.31, and two triangles with a link between them have 0.24


@dataclass(frozen=True)
class Bottleneck:
    """The cut with the fewest links per pair of nodes on different sides, as far as it was found.

    Every link with a weight other than 0 counts once.

    Attributes
    ----------
    links : int
        The number of links between the two sides.
    nodes, other_nodes : int
        The number of nodes on the smaller side, and on the other.
    pairs : tuple of pairs
        These links by the names of their nodes, each with the smaller side first. Empty if there are more than 100.
    relative_density : float
        The fraction of linked pairs between the sides, divided by that fraction in the whole graph.
    proved : bool
        Whether all cuts were compared, which happens up to 14 nodes.
    """

    links: int
    nodes: int
    other_nodes: int
    pairs: tuple[tuple[Name, Name], ...]
    relative_density: float
    proved: bool

    @property
    def is_narrow(self) -> bool:
        """Whether the cut is much sparser than the graph."""
        return self.relative_density <= MAX_NARROW_DENSITY

    def sentence(self) -> str:
        """Describe the cut, with its links if they are few."""
        links = count(self.links, "link")
        if self.links <= MAX_NAMED_LINKS:
            links += f" ({join_with_and([f'{u} - {v}' for u, v in self.pairs], MAX_NAMED_LINKS)})"
        verb = "joins" if self.links == 1 else "join"
        text = f"{links} {verb} {count(self.nodes, 'node')} to the other {self.other_nodes}"
        return text if self.proved else f"{text}; the sparsest cut found"


def find_bottleneck(W: MixingMatrix, labels: Sequence[Name] | None) -> Bottleneck | None:
    """Return the bottleneck of a connected round, or None if it is directed, complete or too large.

    Examples
    --------
    >>> from topokit import design
    >>> find_bottleneck(design("path", 4).round(0), "abcd").sentence()
    '1 link (b - c) joins 2 nodes to the other 2'
    """
    nodes = W.nodes
    edges = _two_way_links(W)
    all_pairs = nodes * (nodes - 1) // 2
    if edges is None or len(edges) == all_pairs:
        return None
    cut = sparsest_cut(nodes, edges)
    if cut is None:
        return None
    crossing = edges[cut.side[edges[:, 0]] != cut.side[edges[:, 1]]]
    names = labels or range(nodes)
    pairs = []
    if len(crossing) <= MAX_STORED_LINKS:
        for u, v in sorted(crossing.tolist()):
            pairs.append((names[u], names[v]) if cut.side[u] else (names[v], names[u]))
    size = int(cut.side.sum())
    relative_density = len(crossing) * all_pairs / (size * (nodes - size) * len(edges))
    return Bottleneck(len(crossing), size, nodes - size, tuple(pairs), relative_density, cut.proved)


def _two_way_links(W: MixingMatrix) -> IntArray | None:
    """Return each link once, shape (m, 2), or None if some link goes only one way."""
    is_sent = W.weight != 0
    source = W.source[is_sent].astype(np.int64)
    target = W.target[is_sent].astype(np.int64)
    forward = np.sort((source * W.nodes + target)[source < target])
    backward = np.sort((target * W.nodes + source)[target < source])
    if not np.array_equal(forward, backward):
        return None
    return np.stack(np.divmod(forward, W.nodes), axis=1)
