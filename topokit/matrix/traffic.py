"""Count the messages of each node in a round, for any number of states per node."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from topokit.matrix import FloatArray, IntArray, MixingMatrix


class MessageList(NamedTuple):
    """Messages that start simultaneously: their senders, receivers, and sizes in model-sized vectors."""

    source: IntArray
    target: IntArray
    vectors: FloatArray


def messages_of_matrix(W: MixingMatrix, copies: int = 1) -> MessageList:
    """Return who sends to whom in a round. A node sends each state once to every node that uses it."""
    n = W.nodes // copies
    is_message = (W.target % n != W.source % n) & (W.weight != 0)
    source, target = W.source[is_message], W.target[is_message]
    if copies == 1:
        return MessageList(source, target, np.ones(source.size))
    # Pairs are encoded as single integers, which sort much faster than columns.
    receiver, state = np.divmod(np.unique(target % n * W.nodes + source), W.nodes)
    pairs, vectors = np.unique(receiver * n + state % n, return_counts=True)
    return MessageList(pairs % n, pairs // n, vectors.astype(np.float64))


class Traffic(NamedTuple):
    """Peers and messages of one round.

    Attributes
    ----------
    in_degree, out_degree : ndarray, shape (n,)
        Number of other nodes that each node receives from, and sends to.
    sent : ndarray, shape (n,)
        Number of vectors that each node sends: one for each pair of a state and a node that uses this state.
    """

    in_degree: IntArray
    out_degree: IntArray
    sent: IntArray

    @property
    def messages(self) -> int:
        """Number of vectors that all nodes send."""
        return int(self.sent.sum())


def count_traffic(W: MixingMatrix, copies: int = 1) -> Traffic:
    """Count each node's peers and sent vectors in a round.

    W has ``copies * n`` rows, and row c * n + i is state c of node i.
    """
    if copies == 1:
        return Traffic(W.in_degree, W.out_degree, W.out_degree)
    n = W.nodes // copies
    source, target, vectors = messages_of_matrix(W, copies)
    sent = np.bincount(source, vectors, n).astype(np.int64)
    return Traffic(np.bincount(target, minlength=n), np.bincount(source, minlength=n), sent)
