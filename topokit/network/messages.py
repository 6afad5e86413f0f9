"""The messages of a round, whatever the kind of schedule: from which node to which, and how many vectors."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from topokit.convergence.messages import DRAWN
from topokit.kinds import Kind, Teleport
from topokit.matrix import FloatArray, IntArray, MixingMatrix


class MessageList(NamedTuple):
    """Messages that start together: their nodes, and how many vectors of the model's length each holds."""

    source: IntArray
    target: IntArray
    vectors: FloatArray


def messages_of_matrix(W: MixingMatrix, copies: int = 1) -> MessageList:
    """Return who sends to whom in a round: a node sends each of its states that another makes use of, once."""
    apart = (W.target != W.source) & (W.weight != 0)
    if copies == 1:
        source, target = W.source[apart], W.target[apart]
        return MessageList(source, target, np.ones(source.size))
    n = W.nodes // copies
    apart &= W.target % n != W.source % n
    states = np.unique(np.stack((W.target[apart] % n, W.source[apart])), axis=1)
    pairs, vectors = np.unique(np.stack((states[0], states[1] % n)), axis=1, return_counts=True)
    return MessageList(pairs[1], pairs[0], vectors.astype(np.float64))


def rounds_looked_at(rule: Kind) -> range:
    """Return the rounds that figures are taken from: a period, or the first 100 of what is drawn at random."""
    return range(rule.period or DRAWN)


def phases(rule: Kind, t: int) -> Iterator[MessageList]:
    """Yield the messages of round t, in the phases that wait for each other: hand-overs come before mixing."""
    if isinstance(rule, Teleport) and t > 0:
        before, now = np.concatenate(rule.holders(t - 1)), np.concatenate(rule.holders(t))
        moved = before != now
        yield MessageList(before[moved], now[moved], np.ones(int(moved.sum())))
    yield messages_of_matrix(rule.round(t), rule.copies)
