"""Peers and messages of a round and of many, counted one by one."""

import numpy as np
import pytest

from topokit import analyze, design
from topokit.convergence.message_cost import messages_of_busiest_node
from topokit.matrix import MixingMatrix
from topokit.matrix.traffic import count_traffic


def counted(W, copies):
    """Peers and messages from the dense matrix, pair by pair."""
    n = len(W) // copies
    vectors = {(row % n, column % n, column // n) for row, column in np.argwhere(W) if row % n != column % n}
    peers = {(target, source) for target, source, _ in vectors}
    ends = [np.bincount([pair[side] for pair in peers], minlength=n).tolist() for side in (0, 1)]
    return (*ends, len(vectors))


@pytest.mark.parametrize("name", ["ring", "exponential", "star", "base-3", "ceca-2p", "ceca-1p", "tree-push-pull"])
def test_peers_and_messages(name):
    schedule = design(name, 12)
    for W in schedule.rounds:
        found = count_traffic(W, schedule.copies)
        expected = counted(W.to_dense(), schedule.copies)
        assert (found.in_degree.tolist(), found.out_degree.tolist(), found.messages) == expected


def test_message_counts_with_several_copies():
    # Row 0 (copy 0 of node 0) takes both copies of node 1; its other copy takes one of them again.
    both = count_traffic(MixingMatrix.from_entries(4, [0, 0, 1, 2, 3], [1, 3, 1, 3, 3], [0.5, 0.5, 1.0, 1.0, 1.0]), 2)
    assert (both.in_degree.tolist(), both.out_degree.tolist(), both.messages) == ([1, 0], [0, 1], 2)
    zero = MixingMatrix.from_entries(2, [0, 0, 1, 1], [0, 1, 0, 1], [1.0, 0.0, 0.0, 1.0])
    assert count_traffic(zero, 1).messages == count_traffic(zero, 2).messages == 0


@pytest.mark.parametrize("name", ["pairwise", "matcha", "random-matching", "ou-equidyn"])
def test_expected_messages_are_the_mean_of_many_rounds(name):
    rule = design(name, 9, **({"graph": "star"} if name in ("pairwise", "matcha") else {})).rule
    drawn = np.mean([rule.sent(t) for t in range(500)], axis=0)
    assert messages_of_busiest_node(rule, 10) == pytest.approx(10 * drawn.max(), rel=0.08)


def test_busiest_messages_are_counted_across_periods():
    rule = design("base-3", 25).rule
    for rounds in (1, 4, 9, 23):
        sent = sum((rule.round(t).to_dense() != 0).sum(axis=0) - 1 for t in range(rounds))
        assert messages_of_busiest_node(rule, rounds) == sent.max()
    report = analyze(design("base-3", 24))
    assert report.messages_to_shrink == 5
    assert "the busiest node sends 5 to reduce the error 1000-fold" in str(report)
