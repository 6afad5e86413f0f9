"""Who sends how much to whom in a round, node by node, whatever the number of states that a node keeps."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from topokit.matrix import IntArray, MixingMatrix


class Traffic(NamedTuple):
    """Peers and messages of one round.

    in_degree, out_degree: shape (n,); number of other nodes that each node receives from, and sends to
    sent: shape (n,); number of vectors that each node sends: one for each of its states that another node makes use of
    """

    in_degree: IntArray
    out_degree: IntArray
    sent: IntArray

    @property
    def messages(self) -> int:
        """Number of vectors that all nodes send."""
        return int(self.sent.sum())


def traffic(W: MixingMatrix, copies: int = 1) -> Traffic:
    """Count peers and messages of a round of copies * n rows, in which row c * n + i is state c of node i."""
    if copies == 1:
        return Traffic(W.in_degree, W.out_degree, W.out_degree)
    n = W.nodes // copies
    target, source = W.target % n, W.source % n
    off = (target != source) & (W.weight != 0)
    pairs = np.unique(np.stack((target[off], source[off])), axis=1)
    vectors = np.unique(np.stack((target[off], W.source[off])), axis=1)
    return Traffic(
        np.bincount(pairs[0], minlength=n).astype(np.int64),
        np.bincount(pairs[1], minlength=n).astype(np.int64),
        np.bincount(vectors[1] % n, minlength=n).astype(np.int64),
    )
