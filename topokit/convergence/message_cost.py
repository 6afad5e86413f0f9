"""The message cost of consensus: what the busiest node sends to reduce the consensus error 1000-fold.

Rankings, reports and tables all use these functions.
"""

from __future__ import annotations

from math import ceil, log
from typing import NamedTuple

import numpy as np

from topokit.convergence.round_sample import sample_of
from topokit.kinds import Cyclic, Kind, Matchings, Pairwise, Sampled, Trees
from topokit.kinds.failing import Failing
from topokit.matrix import FloatArray, IntArray
from topokit.matrix.trace import Trace
from topokit.matrix.traffic import count_traffic

NUM_SAMPLED_ROUNDS = 100  # number of rounds that are sampled to measure a random schedule
NUM_ROUNDS_FOR_EACH_NODE = 2048  # to measure single nodes; with fewer, the busiest would owe much to chance


def measured_round_indices(kind: Kind) -> range:
    """Return the indices of the rounds that metrics are computed from: one period, or 100 rounds if they are random."""
    return range(kind.period or NUM_SAMPLED_ROUNDS)


class Counts(NamedTuple):
    """For each round: its messages, its pairs of sender and receiver, and the largest degrees of a node."""

    messages: IntArray
    pairs: IntArray
    max_in_degree: IntArray
    max_out_degree: IntArray


def message_counts_by_round(kind: Kind) -> Counts:
    """Count the messages and peers of the `measured_round_indices`."""
    if isinstance(kind, Cyclic) and isinstance(kind.rounds, Trace):
        trace = kind.rounds
        first_rows = trace.starts[:-1]
        messages = np.add.reduceat(trace.whole.in_degree, first_rows)
        max_in_degree = np.maximum.reduceat(trace.whole.in_degree, first_rows)
        max_out_degree = np.maximum.reduceat(trace.whole.out_degree, first_rows)
        return Counts(messages, messages, max_in_degree, max_out_degree)
    rows = []
    for t in measured_round_indices(kind):
        if kind.is_black_box:  # the estimates need the same rounds
            flow = count_traffic(sample_of(kind).round(t))
            num_messages = flow.messages
        else:
            flow = kind.traffic(t)
            num_messages = kind.messages(t)
        rows.append((num_messages, flow.in_degree.sum(), flow.in_degree.max(), flow.out_degree.max()))
    return Counts(*np.array(rows).T)


def messages_of_busiest_node(kind: Kind, rounds: int) -> float:
    """Count the messages that the busiest node sends in the first `rounds` rounds (in expectation, if random)."""
    if isinstance(kind, Failing):
        return messages_of_busiest_node(kind.base, rounds)  # lost messages count
    if isinstance(kind, Trees):
        return rounds * float(kind.vectors_sent().max())
    if not isinstance(kind, Cyclic):
        return rounds * float(expected_messages(kind).max())
    periods, rest = divmod(rounds, kind.period)
    if isinstance(kind.rounds, Trace):
        trace = kind.rounds
        repeats = np.where(trace.round_of_row < rest, periods + 1, periods)
        return int(np.bincount(trace.members, trace.whole.out_degree * repeats).max())
    sent = np.array([kind.sent(t) for t in range(kind.period)])
    return int((periods * sent.sum(axis=0) + sent[:rest].sum(axis=0)).max())


def expected_messages(kind: Kind) -> FloatArray:
    """Return the expected number of messages of each node in a round of a random schedule."""
    if isinstance(kind, Sampled):
        sent = np.array([count_traffic(W, kind.copies).sent for W in kind.rounds])
        return np.asarray(np.array(kind.probabilities, dtype=np.float64) @ sent)
    if isinstance(kind, Matchings | Pairwise):
        return np.bincount(kind.edges.ravel(), kind.chances.repeat(2), kind.nodes).astype(np.float64)
    if kind.is_black_box:
        return sample_of(kind).mean_out_degree(NUM_ROUNDS_FOR_EACH_NODE)
    # Samplers and TELEPORTATION treat all nodes alike, so the mean over the nodes is used. A fifth of the rounds is
    # enough if all those rounds have the same number of messages.
    counts = [kind.messages(t) for t in range(NUM_SAMPLED_ROUNDS // 5)]
    if len(set(counts)) > 1:
        counts += [kind.messages(t) for t in range(NUM_SAMPLED_ROUNDS // 5, NUM_SAMPLED_ROUNDS)]
    return np.full(kind.nodes, np.mean(counts) / kind.nodes)


def max_messages_per_round(kind: Kind) -> int:
    """Return the maximum number of messages of a node in a round. Random schedules are measured on 100 rounds."""
    if isinstance(kind, Cyclic) and isinstance(kind.rounds, Trace):
        return int(kind.rounds.whole.out_degree.max())
    return max(int(kind.sent(t).max()) for t in measured_round_indices(kind))


def expected_rounds(contraction: float, factor: float) -> int | None:
    """Return the number of random rounds that reduce the expected squared error by ``factor**2``.

    `contraction` is the expected factor on the squared error per round. Return None if it is 1 or more.
    """
    if contraction >= 1 - 1e-14:  # any closer to 1, rounding errors would determine the count
        return None
    if contraction > 0:
        return max(1, ceil(2 * log(factor) / -log(contraction)))
    return 1
