"""What the loss of nodes does to the links of a schedule: whether the rest is connected, and which links are added."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.building.apply_weights import design_links
from topokit.errors import InputError, count, join_with_and
from topokit.graphs.links import Links, as_networkx
from topokit.graphs.strays import remove_nodes
from topokit.matrix.trace import union_adjacency
from topokit.matrix.traffic import messages_of_matrix
from topokit.node_names import describe_node
from topokit.registry import WEIGHTS, Weighting
from topokit.schedule import Schedule
from topokit.schedule.survivors import CONNECTIVITY_SAMPLE_ROUNDS
from topokit.text.answers import format_number

# Text shortens longer lists.
MAX_LISTED_LINKS = 100
MAX_LISTED_NODES = 8
MAX_OPTIMIZED_NODES = 200  # of a saved schedule; optimizing larger ones again can take minutes

Name = int | str


@dataclass(frozen=True)
class NodeLoss:
    """The links of a schedule after losing nodes. Nodes have the names or numbers that they had before.

    Attributes
    ----------
    lost
        The lost nodes.
    connected, parts
        Whether every survivor reaches every other over the remaining links, and the groups within which they do.
    added_links
        The pairs (sender, receiver) that the new weights use, and that no round had before.
    remaining_gap, remaining_weights
        The spectral gap per round of the remaining links alone, and the rule that gave them new weights.
    is_repaired
        Whether the weights are those of the trainer. Otherwise, the nodes were removed before weights were computed.
    by_id
        If labels repeat, the same loss with the ids of the nodes in place of their names.
    """

    lost: tuple[Name, ...]
    connected: bool
    parts: tuple[tuple[Name, ...], ...]
    added_links: tuple[tuple[Name, Name], ...]
    remaining_gap: float | None = field(default=None, repr=False)
    remaining_weights: str | None = field(default=None, repr=False)
    is_repaired: bool = field(default=True, repr=False)
    by_id: NodeLoss | None = field(default=None, repr=False)

    @classmethod
    def between(cls, before: Schedule, after: Schedule | None, lost: Sequence[int]) -> NodeLoss:
        """Compare a schedule with the schedule of its survivors, if they have one.

        Examples
        --------
        >>> from topokit import design
        >>> from topokit.schedule.survivors import remove_lost_nodes
        >>> ring = design("ring", 5)
        >>> NodeLoss.between(ring, remove_lost_nodes(ring, [2]), [2])
        NodeLoss(lost=(2,), connected=True, parts=((0, 1, 3, 4),), added_links=((1, 3), (3, 1)))
        """
        living = np.delete(np.arange(before.nodes), lost).tolist()
        remaining = _link_matrix(before)[living][:, living]
        parts: dict[int, list[int]] = {}
        _, part_of_node = connected_components(remaining, connection="strong")
        for node, part in zip(living, part_of_node, strict=True):
            parts.setdefault(int(part), []).append(node)
        added = []
        if after is not None:
            senders, receivers = (_link_matrix(after) > remaining).nonzero()
            added = sorted(zip(senders, receivers, strict=True))

        def named_by(names: Sequence[Name]) -> NodeLoss:
            return cls(
                lost=tuple(names[node] for node in lost),
                connected=len(parts) == 1,
                parts=tuple(tuple(names[node] for node in part) for part in parts.values()),
                added_links=tuple((names[living[sender]], names[living[receiver]]) for sender, receiver in added),
            )

        loss = named_by(before.labels or range(before.nodes))
        by_id = named_by(before.names.ids)
        return loss if by_id == loss else replace(loss, by_id=by_id)

    def headline(self) -> str:
        """Say whether the survivors are connected, and whether the rest of the report depends on added links."""
        if not self.is_repaired:
            return f"Without {self._lost_nodes_phrase()},"
        if not self.added_links:
            return f"Without {self._connectivity_phrase()}."
        gap = ""
        if self.remaining_gap:
            number = format_number(self.remaining_gap)
            gap = f", and {self.remaining_weights} weights give them a spectral gap of {number}"
        return (
            f"Without {self._connectivity_phrase()}{gap}. A run that loses a node passes its weights on to its "
            f"neighbours, so the results below need {count(len(self._added_link_names()), 'added link')}."
        )

    def gap_text(self) -> str | None:
        """State the gap of the remaining links, if it is known."""
        if self.remaining_gap is None:
            return None
        how = f"with {self.remaining_weights} weights" if self.connected else "because they are not connected"
        return f"alone, they have the gap {format_number(self.remaining_gap)}, {how}"

    def sentence(self) -> str:
        """Say whether the survivors are connected, and otherwise into which parts they fall."""
        text = f"without {self._connectivity_phrase()}"
        if self.connected:
            return text
        parts = map(_describe_nodes, self.parts[:MAX_LISTED_NODES], (self.by_id or self).parts)
        text += ": " + " | ".join(join_with_and(part, MAX_LISTED_NODES) for part in parts)
        if len(self.parts) > MAX_LISTED_NODES:
            text += f" | ... ({len(self.parts)} parts)"
        return text

    def links_text(self) -> str:
        """List the added links."""
        links = self._added_link_names()
        text = join_with_and(links, MAX_LISTED_LINKS) or "none"
        if len(links) > MAX_LISTED_LINKS:
            text += " (--json lists all)"
        return text

    def _lost_nodes_phrase(self) -> str:
        noun = "nodes" if len(self.lost) > 1 else "node"
        lost = _describe_nodes(self.lost, (self.by_id or self).lost)
        return f"{noun} {join_with_and(lost, MAX_LISTED_NODES)}"

    def _connectivity_phrase(self) -> str:
        verb = "still connect" if self.connected else "do not connect"
        return f"{self._lost_nodes_phrase()}, the remaining links {verb} the survivors"

    def _added_link_names(self) -> list[str]:
        """Name each added link once, also if it is used in both directions."""
        arrows: dict[tuple[Name, Name], str] = {}
        for sender, receiver in map(_describe_nodes, self.added_links, (self.by_id or self).added_links):
            if (receiver, sender) in arrows:
                arrows[receiver, sender] = "<->"
            else:
                arrows[sender, receiver] = "->"
        return [f"{sender}{arrow}{receiver}" for (sender, receiver), arrow in arrows.items()]


def _describe_nodes(names: Sequence[Name], ids: Sequence[Name]) -> list[str]:
    return list(map(describe_node, names, ids))


def reweight_remaining_links(
    before: Schedule, lost: Sequence[int], weights: Weighting | None = None, given: Links | None = None
) -> Schedule:
    """Give new weights to the links of a period that remain: the chosen `weights`, or else the schedule's own.

    If these do not exist for the remaining links, the default ones apply. The result's origin names the rule. A
    user's function gets what remains of the `given` links, because it may read their attributes.

    Examples
    --------
    >>> from topokit import design
    >>> reweight_remaining_links(design("ring", 5), [0]) == design("path", 4)
    True
    """
    union = _link_matrix(before)
    if given is not None and weights is not None and weights.is_own:
        links = remove_nodes(replace(given, graph=as_networkx(given.graph)), lost)
    elif before.period == 1:
        living = np.delete(np.arange(before.nodes), lost)
        links = Links(union[living][:, living])
    else:
        graph_class: Any = nx.Graph if before.claims.symmetric else nx.DiGraph
        graph = nx.from_scipy_sparse_array(union, create_using=graph_class)
        messages = map(messages_of_matrix, before.rounds)
        rounds = [[(u, v, None) for u, v in zip(each.source, each.target, strict=True)] for each in messages]
        links = remove_nodes(Links(graph, rounds), lost)
    rule = weights or _reusable_weighting(before)
    if rule is not None and rule.name != "given":  # given weights no longer sum to 1
        with suppress(InputError):  # as for uniform weights, which need equal degrees
            return design_links(links, rule)
    return design_links(links)


def _reusable_weighting(schedule: Schedule) -> Weighting | None:
    """Return the registered rule that gave a schedule its weights, unless applying it again would take long."""
    rule = schedule.origin.weights
    if rule is None or rule not in WEIGHTS:
        return None
    if WEIGHTS[rule].optimise is not None and schedule.nodes > MAX_OPTIMIZED_NODES:
        return None
    return WEIGHTS[rule]


def _link_matrix(schedule: Schedule) -> Any:
    """Return a sparse boolean matrix of who sends (row) to whom (column) in any round."""
    if schedule.trees is None:
        rounds = schedule.rule.connections() or [schedule.round(t) for t in range(CONNECTIVITY_SAMPLE_ROUNDS)]
        return union_adjacency(rounds, schedule.nodes) > 0
    source, target, shares = schedule.rule.phases(0)[0]  # the mixing matrix of trees does not show their links
    return sparse.csr_array((shares, (source, target)), shape=(schedule.nodes,) * 2) > 0
