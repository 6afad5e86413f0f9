"""Detect sites: groups of hosts with fast links inside each group, and slow links between groups."""

from __future__ import annotations

import numpy as np

from topokit.network.model import Network

GAP = 2.5  # links between sites are at least this many times slower than the links inside a site
NEVER = 1e30  # the message time in seconds that represents a missing link


def find_sites(network: Network, message_bytes: float) -> list[tuple[int, ...]]:
    """Group the hosts into sites, and return the nodes of each site.

    The hosts are clustered by single linkage on the time of a message. The dendrogram is cut where the ratio of
    successive merge times is largest. If no ratio exceeds `GAP`, all hosts form one site.
    """
    from scipy.cluster.hierarchy import fcluster, linkage

    site = np.zeros(len(network.hosts), dtype=np.int32)
    if site.size > 2:
        ends = np.array([host.nodes[0] for host in network.hosts])[np.array(np.triu_indices(site.size, 1))]
        bandwidth, latency = network.link(ends, ends[::-1])
        merges = linkage(np.nan_to_num((latency + message_bytes / bandwidth).max(axis=0), nan=NEVER))
        gaps = merges[1:, 2] / np.maximum(merges[:-1, 2], 1 / NEVER)
        if gaps.max() > GAP:
            site = fcluster(merges, merges[gaps.argmax(), 2], "distance")
    return sorted(tuple(np.flatnonzero(site[network.host_of] == k).tolist()) for k in np.unique(site))
