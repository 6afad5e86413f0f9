"""Predict the time of any set of trees on a network, and the number of pieces that pipeline each share."""

from __future__ import annotations

from collections.abc import Sequence

from topokit.kinds.trees import Tree
from topokit.network.capacities import Capacities
from topokit.network.model import Network
from topokit.network.quantities import parse_size
from topokit.network.tree_cost import cost_of_trees, piece_count

__all__ = ["piece_count", "tree_seconds"]


def tree_seconds(trees: Sequence[Tree], network: Network, message_bytes: str | float) -> float:
    """Predict the seconds that a set of trees needs to give all nodes the mean.

    Parameters
    ----------
    trees : sequence of Tree
        The trees, whose shares must add up to 1. Node i of each tree runs on node i of the network.
    message_bytes : str or float
        Size of the whole vector as transmitted: "100MB", or bytes.

    Raises
    ------
    InputError
        If the network has a different number of nodes, or lacks a link that a tree needs.

    Examples
    --------
    >>> from topokit.trees import even_trees
    >>> round(tree_seconds(even_trees(8), Network.uniform(8, "1Gbit/s", "1ms"), "100MB"), 2)
    1.4
    """
    return cost_of_trees(trees, Capacities(network), parse_size(message_bytes, "the size of a message")).seconds
