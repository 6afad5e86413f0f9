"""The bottleneck of a fixed undirected graph: the few links through which two large groups of nodes communicate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import count, join_with_and
from topokit.kinds.failing import LinkLosses, loss_rates
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.node_names import Name, NamePair, describe_links
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.schedule import Schedule
from topokit.schedule.origin import BLEND_SUFFIX
from topokit.schedule.unused_links import UnusedLinks, find_unused_links
from topokit.spectral.cuts import sparsest_cut

MAX_NAMED_LINKS = 4  # in the sentence
MAX_STORED_LINKS = 100
MAX_NARROW_DENSITY = 0.25  # a ring of 12 has 0.31, and two triangles with a link between them have 0.24


@dataclass(frozen=True)
class Bottleneck:
    """The cut with the fewest links per pair of nodes on different sides, as far as it was found.

    If topokit chose the mixing weights, every link of the graph counts once, even if its weight is 0. If you gave them,
    a link counts with the absolute value of its weight. If links have different loss rates, it also counts with the
    share of messages that it delivers.

    Attributes
    ----------
    links : int
        The number of links between the two sides.
    nodes, other_nodes : int
        The number of nodes on the smaller side, and on the other.
    pairs : tuple of pairs
        These links by the names of their nodes, or by their ids if names repeat, each with the smaller side first.
        Empty if there are more than 100. For a networkx graph, `topokit.analyze` gives that graph's own nodes.
    relative_density : float
        The fraction of linked pairs between the sides, divided by that fraction in the whole graph.
    proved : bool
        Whether all cuts were compared, which happens up to 14 nodes.
    pair_names, pair_ids : tuple of pairs
        The same links by the labels of their nodes, and by ids that identify each node. They differ only if labels
        repeat.
    weighted_by : tuple of str
        What the links were weighted by: "mixing weights", "delivery rates", both or nothing.
    relative_weight : float
        Like `relative_density`, with weighted links.
    """

    links: int
    nodes: int
    other_nodes: int
    pairs: tuple[tuple[Any, Any], ...]
    relative_density: float
    proved: bool
    pair_names: tuple[NamePair, ...]
    pair_ids: tuple[NamePair, ...]
    weighted_by: tuple[str, ...]
    relative_weight: float

    @property
    def is_narrow(self) -> bool:
        """Whether the cut is much sparser than the graph."""
        return self.relative_weight <= MAX_NARROW_DENSITY

    def sentence(self) -> str:
        """Describe the cut, with its links if they are few."""
        links = count(self.links, "link")
        if self.links <= MAX_NAMED_LINKS:
            links += f" ({join_with_and(describe_links(self.pair_names, self.pair_ids), MAX_NAMED_LINKS)})"
        verb = "joins" if self.links == 1 else "join"
        text = f"{links} {verb} {count(self.nodes, 'node')} to the other {self.other_nodes}"
        if self.weighted_by:
            text += f"; links are weighted by their {join_with_and(self.weighted_by)}"
        return text if self.proved else f"{text}; the sparsest cut found"

    def to_dict(self) -> dict[str, Any]:
        """Return the attributes for JSON, which cannot hold every node of a networkx graph."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        del values["pair_names"]
        return values | {"pairs": self.pair_ids}


class GraphDetails(NamedTuple):
    """What the bottleneck needs to know about a schedule besides its rounds and its labels."""

    ids: Sequence[Name] | None = None
    has_given_weights: bool = False
    unused: UnusedLinks = UnusedLinks(np.zeros((0, 2), dtype=np.int64))

    @classmethod
    def of(cls, schedule: Schedule) -> GraphDetails:
        """Read the details from a schedule's provenance."""
        return cls(schedule.names.ids, _has_given_weights(schedule), find_unused_links(schedule))


def _has_given_weights(schedule: Schedule) -> bool:
    """Return whether the weights come from the user's matrix, edges or function."""
    origin = schedule.origin
    if origin.weights is not None:
        return origin.weights == "given" or origin.weights.removesuffix(BLEND_SUFFIX) not in WEIGHTS
    is_designed = TOPOLOGIES.knows(origin.topology or "") or origin.search.summary or len(schedule.graph_links)
    return not is_designed


def find_bottleneck(
    W: MixingMatrix,
    labels: Sequence[Name] | None,
    details: GraphDetails | None = None,
    link_failures: float | LinkLosses = 0,
) -> Bottleneck | None:
    """Return the bottleneck of a connected round, or None if it is directed, too large, or all pairs are equal links.

    Examples
    --------
    >>> from topokit import design
    >>> find_bottleneck(design("path", 4).round(0), "abcd").sentence()
    '1 link (b - c) joins 2 nodes to the other 2'
    """
    nodes = W.nodes
    details = details or GraphDetails()
    links = _weigh_links(W, details, link_failures)
    if links is None:
        return None
    edges, weights, weighted_by = links
    all_pairs = nodes * (nodes - 1) // 2
    if len(edges) == all_pairs and np.allclose(weights, 1):
        return None
    cut = sparsest_cut(nodes, edges, weights)
    if cut is None:
        return None
    is_crossing = cut.side[edges[:, 0]] != cut.side[edges[:, 1]]
    crossing = edges[is_crossing]
    pairs = []
    if len(crossing) <= MAX_STORED_LINKS:
        pairs = [(u, v) if cut.side[u] else (v, u) for u, v in sorted(crossing.tolist())]
    names = labels or range(nodes)
    ids = details.ids or names
    pair_ids = tuple((ids[u], ids[v]) for u, v in pairs)
    size = int(cut.side.sum())
    crossing_pairs = size * (nodes - size)
    return Bottleneck(
        links=len(crossing),
        nodes=size,
        other_nodes=nodes - size,
        pairs=pair_ids,
        relative_density=len(crossing) * all_pairs / (crossing_pairs * len(edges)),
        proved=cut.proved,
        pair_names=tuple((names[u], names[v]) for u, v in pairs),
        pair_ids=pair_ids,
        weighted_by=weighted_by,
        relative_weight=float(weights[is_crossing].sum() * all_pairs / (crossing_pairs * weights.sum())),
    )


class _WeightedLinks(NamedTuple):
    ends: IntArray  # each link once, shape (m, 2)
    weights: FloatArray  # the largest is 1
    weighted_by: tuple[str, ...]


def _weigh_links(W: MixingMatrix, details: GraphDetails, link_failures: float | LinkLosses) -> _WeightedLinks | None:
    """Return the links of the graph with what each counts in a cut, or None if some link goes only one way."""
    links = _two_way_links(W)
    if links is None or W.nodes < 2:
        return None
    ends, mixing_weights = links
    weights = np.ones(len(ends))
    weighted_by: tuple[str, ...] = ()
    if details.has_given_weights:
        weights = mixing_weights
        weighted_by = ("mixing weights",)
    loss = loss_rates(link_failures, *ends.T)

    unused, unused_loss = details.unused
    if len(unused):
        if unused_loss is None:
            unused_loss = np.full(len(unused), loss.max())
        is_new = ~np.isin(unused @ (W.nodes, 1), ends @ (W.nodes, 1))  # after a loss of nodes, some get a weight
        ends = np.concatenate((ends, unused[is_new]))
        loss = np.concatenate((loss, unused_loss[is_new]))
        weights = np.concatenate((weights, np.ones(is_new.sum())))
    if np.ptp(loss) > 0:  # a common rate, like failing nodes, weakens all cuts alike
        weights = weights * (1 - loss)
        weighted_by += ("delivery rates",)
    return _WeightedLinks(ends, weights / weights.max(), weighted_by)


def _two_way_links(W: MixingMatrix) -> tuple[IntArray, FloatArray] | None:
    """Return each link once, and the sum of its two absolute weights, or None if some link goes only one way."""
    keys = []
    sizes = []
    for low, high in ((W.source, W.target), (W.target, W.source)):
        is_sent = (low < high) & (W.weight != 0)
        key = low[is_sent].astype(np.int64) * W.nodes + high[is_sent]
        order = key.argsort()
        keys.append(key[order])
        sizes.append(np.abs(W.weight[is_sent])[order])
    if not np.array_equal(*keys):
        return None
    return np.stack(np.divmod(keys[0], W.nodes), axis=1), sizes[0] + sizes[1]
