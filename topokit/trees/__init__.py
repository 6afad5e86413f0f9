"""The exact mean along weighted spanning trees: their design for a network, their cost, and lower bounds.

A report's *lower bound* holds for every method that sums along spanning trees and returns the result along the same
edges. That includes hierarchical all-reduces, but not a ring, which can be faster if links are very asymmetric. Its
*bound from cuts* holds for every algorithm: however the nodes are split in two, a full vector must cross each way.
"""

from typing import TYPE_CHECKING

from topokit.kinds.trees import Tree, Trees, even_trees
from topokit.network.tree_cost import piece_count, tree_seconds
from topokit.system.lazy import attach_lazily

if TYPE_CHECKING:
    from topokit.trees.certificate import stored_design, trees_among
    from topokit.trees.gather import gather_seconds, sparse_message_bytes
    from topokit.trees.packing import Packing, balanced_stars, pack_trees
    from topokit.trees.proof import prove_trees
else:
    __getattr__, __dir__ = attach_lazily(
        __name__,
        {
            "certificate": ["stored_design", "trees_among"],
            "gather": ["gather_seconds", "sparse_message_bytes"],
            "packing": ["Packing", "balanced_stars", "pack_trees"],
            "proof": ["prove_trees"],
        },
    )

__all__ = [
    "Packing",
    "Tree",
    "Trees",
    "balanced_stars",
    "even_trees",
    "gather_seconds",
    "pack_trees",
    "piece_count",
    "prove_trees",
    "sparse_message_bytes",
    "stored_design",
    "tree_seconds",
    "trees_among",
]
