"""The links of a graph that its optimal weights leave at zero.

The certificate of the weights lists them. A schedule with failures, or without some nodes, has no certificate, and so
keeps them in the entry ``unused_links`` of its provenance.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from topokit.graphs.provenance import ENDPOINT_KEYS, read_certified_links, read_stored_links, read_stored_loss
from topokit.kinds.failing import LinkLosses, links_of_round
from topokit.matrix import FloatArray, IntArray
from topokit.schedule.model import Schedule


class UnusedLinks(NamedTuple):
    """Links with the smaller node first, shape (m, 2), and their loss rates if these were measured."""

    ends: IntArray
    loss: FloatArray | None = None


def find_unused_links(schedule: Schedule) -> UnusedLinks:
    """Return the links of a schedule's graph that have no weight.

    Examples
    --------
    >>> import networkx as nx
    >>> from topokit import design
    >>> find_unused_links(design(nx.complete_multipartite_graph(1, 1, 6), weights="fmmc")).ends.tolist()
    [[0, 1]]
    """
    stored = read_stored_links(schedule.provenance, schedule.nodes, "unused_links")
    if len(stored):
        return UnusedLinks(np.sort(stored), read_stored_loss(schedule.provenance, "unused_links", len(stored)))
    edges = _links_offered_to_optimizer(schedule)
    if not len(edges):
        return UnusedLinks(edges)
    to_key = (schedule.nodes, 1)
    unused = np.setdiff1d(np.sort(edges) @ to_key, links_of_round(schedule.round(0)).ends @ to_key)
    return UnusedLinks(np.column_stack(np.divmod(unused, schedule.nodes)))


def _links_offered_to_optimizer(schedule: Schedule) -> IntArray:
    if schedule.period != 1:
        return np.zeros((0, 2), dtype=np.int64)
    if schedule.origin.weights is None:  # a ranking has learned the weights, which have no certificate
        return schedule.graph_links
    return read_certified_links(schedule.provenance)


def unused_link_provenance(schedule: Schedule, link_failures: float | LinkLosses = 0) -> dict[str, Any]:
    """Return the entry ``unused_links``, if there are any."""
    ends = find_unused_links(schedule).ends
    if not len(ends):
        return {}
    entry = dict(zip(ENDPOINT_KEYS, ends.T.tolist(), strict=True))
    if isinstance(link_failures, LinkLosses):
        table = link_failures.content()
        loss = dict(zip(zip(table["source"], table["target"], strict=True), table["loss"], strict=True))
        entry["loss"] = [loss.get((u, v), 1.0) for u, v in ends.tolist()]  # only links that are used need a rate
    return {"unused_links": entry}
