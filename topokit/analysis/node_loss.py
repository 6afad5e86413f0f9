"""What the loss of nodes does to the links of a schedule: whether the rest is connected, and which links are added."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.errors import count, listed
from topokit.matrix.traffic import messages_of_matrix
from topokit.schedule import Schedule

MAX_LINKS, MAX_NODES = 100, 8  # text shortens longer lists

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
    """

    lost: tuple[Name, ...]
    connected: bool
    parts: tuple[tuple[Name, ...], ...]
    added_links: tuple[tuple[Name, Name], ...]

    @classmethod
    def between(cls, before: Schedule, after: Schedule | None, lost: Sequence[int]) -> NodeLoss:
        """Compare a schedule with the schedule of its survivors, if they have one.

        Examples
        --------
        >>> from topokit import design
        >>> from topokit.schedule.survivors import survivors
        >>> ring = design("ring", 5)
        >>> NodeLoss.between(ring, survivors(ring, [2]), [2])
        NodeLoss(lost=(2,), connected=True, parts=((0, 1, 3, 4),), added_links=((1, 3), (3, 1)))
        """
        names = before.labels or range(before.nodes)
        living = np.delete(np.arange(before.nodes), lost).tolist()
        remaining = _links(before)[living][:, living]
        parts: dict[int, list[Name]] = {}
        for node, part in zip(living, connected_components(remaining, connection="strong")[1], strict=True):
            parts.setdefault(int(part), []).append(names[node])
        added = [] if after is None else sorted(zip(*(_links(after) > remaining).nonzero(), strict=True))
        return cls(
            tuple(names[node] for node in lost),
            len(parts) == 1,
            tuple(tuple(part) for part in parts.values()),
            tuple((names[living[sender]], names[living[receiver]]) for sender, receiver in added),
        )

    def headline(self) -> str:
        """Say whether the survivors are connected, and whether the rest of the report depends on added links."""
        needs = f" The results below need {count(len(self._link_names()), 'added link')}." if self.added_links else ""
        return f"Without {self._verdict()}.{needs}"

    def sentence(self) -> str:
        """Say whether the survivors are connected, and otherwise into which parts they fall."""
        if self.connected:
            return f"without {self._verdict()}"
        parts = " | ".join(listed(part, MAX_NODES) for part in self.parts[:MAX_NODES])
        more = f" | ... ({len(self.parts)} parts)" if len(self.parts) > MAX_NODES else ""
        return f"without {self._verdict()}: {parts}{more}"

    def links_text(self) -> str:
        """List the added links."""
        links = self._link_names()
        return (listed(links, MAX_LINKS) or "none") + (" (--json lists all)" if len(links) > MAX_LINKS else "")

    def _verdict(self) -> str:
        who = f"{'nodes' if len(self.lost) > 1 else 'node'} {listed(self.lost, MAX_NODES)}"
        return f"{who}, the remaining links {'still' if self.connected else 'do not'} connect the survivors"

    def _link_names(self) -> list[str]:
        """Name each added link once, also if it is used in both directions."""
        arrows: dict[tuple[Name, Name], str] = {}
        for sender, receiver in self.added_links:
            if (receiver, sender) in arrows:
                arrows[receiver, sender] = "<->"
            else:
                arrows[sender, receiver] = "->"
        return [f"{sender}{arrow}{receiver}" for (sender, receiver), arrow in arrows.items()]


def _links(schedule: Schedule) -> Any:
    """Return a sparse boolean matrix of who sends (row) to whom (column) in any round."""
    if schedule.trees is None:
        messages = [messages_of_matrix(W) for W in schedule.rule.connections() or ()]
    else:
        messages = schedule.rule.phases(0)  # the mixing matrix of trees does not show their links
    ends = np.hstack([np.empty((2, 0), dtype=np.int64), *((each.source, each.target) for each in messages)])
    return sparse.csr_array((np.ones(ends.shape[1]), (ends[0], ends[1])), shape=(schedule.nodes,) * 2) > 0
