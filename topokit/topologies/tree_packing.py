"""The exact mean in one round, along weighted spanning trees that are designed for a network."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import topokit
from topokit.errors import InputError
from topokit.kinds.trees import MAX_TREE_NODES, Trees, even_trees
from topokit.registry import Promise, topology

if TYPE_CHECKING:
    import topokit.network
    import topokit.network.cost
    import topokit.trees.certificate

TREE_PACKING = "tree-packing"

Size: TypeAlias = str | float  # an alias, so that the registry passes `-p message_bytes=1GB` on as a string


def _tree_packing_size_error(nodes: int, **_: object) -> str | None:
    if not 2 <= nodes <= MAX_TREE_NODES:
        return f"needs 2 to {MAX_TREE_NODES} nodes"
    return None


@topology(
    TREE_PACKING,
    "static",
    summary="the exact mean along weighted trees designed for a network (--links); without a network, an all-to-all",
    source="packing of spanning trees: Tutte 1961, Nash-Williams 1961",
    obstacle=_tree_packing_size_error,
    weights=None,
    sizes=f"up to {MAX_TREE_NODES}",
    degree="up to n-1",
    exact="always",
    promise=lambda nodes, **_: Promise(degree=nodes - 1, exact=True),
    ranked=False,  # `recommend` adds this topology to the ranking only if a network is given
    fixes_weights=True,
)
def tree_packing(
    nodes: int, network: topokit.network.Network | str | Path | None = None, message_bytes: Size | None = None
) -> Trees:
    """Assign each share of the vector to a spanning tree, to minimise the time until all nodes have the exact mean.

    Parameters
    ----------
    network : Network or path of a links file, optional
        Without a network, the trees are n stars with equal shares, which is optimal on identical hosts.
    message_bytes : str or float, optional
        Size of the vector as transmitted, after any compression: "100MB", or bytes. Required with a network.

    Examples
    --------
    >>> from topokit.network import Network
    >>> len(tree_packing(4).trees), len(tree_packing(4, Network.uniform(4, "1Gbit/s", "50ms"), "1kB").trees)
    (4, 1)
    """
    if network is None and message_bytes is None:
        return Trees(even_trees(nodes))
    if network is None or message_bytes is None:
        raise InputError(f"{TREE_PACKING} needs both network and message_bytes (--links and --model-size), or neither")
    if not isinstance(network, topokit.network.Network):
        network = topokit.network.Network.load(network, nodes=nodes)
    topokit.network.cost.require_same_node_count(nodes, network)
    size = topokit.network.parse_size(message_bytes, "the size of a message")
    return topokit.trees.certificate.certified_trees(network, size)
