"""What is left of a round, and of a schedule, when nodes are lost."""

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit import design
from topokit.errors import InputError, ScheduleError
from topokit.kinds import Sampled
from topokit.kinds.faults import find_mixing_violation
from topokit.kinds.kind import pair_averages
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit.schedule.survivors import SurvivorRounds, remove_lost_nodes, stochastic_complement

HALF = Fraction(1, 2)


@st.composite
def losses(draw):
    """A doubly stochastic round (a mixture of permutations, in fractions), and nodes that are lost."""
    n = draw(st.integers(2, 7))
    shuffles = draw(st.lists(st.permutations(range(n)), min_size=1, max_size=4))
    shares = draw(st.lists(st.integers(1, 9), min_size=len(shuffles), max_size=len(shuffles)))
    W = np.full((n, n), Fraction(0))
    for order, share in zip(shuffles, shares, strict=True):
        W[range(n), order] += Fraction(share, sum(shares))
    target, source = np.nonzero(W)
    matrix = MixingMatrix.from_fractions(n, target, source, W[target, source].tolist())
    return matrix, sorted(draw(st.sets(st.integers(0, n - 1), max_size=n - 1)))


@given(losses(), st.data())
@settings(max_examples=20, deadline=None)
def test_the_complement_is_the_random_walk_restricted_to_survivors(case, data):
    matrix, lost = case
    left = stochastic_complement(matrix, lost)
    assert left.is_exact
    assert find_mixing_violation(left, "doubly-stochastic") is None
    assert min(left.fractions()) > 0
    # The walk goes on among the lost, a hundred thousand steps, until it is back at the living.
    W, alive = matrix.to_dense(), np.delete(np.arange(matrix.nodes), lost)
    hops, total = W[np.ix_(lost, lost)], np.eye(len(lost))
    for _ in range(17):
        total, hops = total + hops @ total, hops @ hops
    back = W[np.ix_(alive, alive)] + W[np.ix_(alive, lost)] @ total @ W[np.ix_(lost, alive)]
    np.testing.assert_allclose(left.to_dense(), back, atol=1e-9)
    rounded = stochastic_complement(MixingMatrix.from_matrix(W), lost)
    np.testing.assert_allclose(rounded.to_dense(), left.to_dense(), atol=1e-14)
    # Losing one after the other is losing both.
    first = data.draw(st.sets(st.sampled_from(lost))) if lost else set()
    kept = [i for i in range(matrix.nodes) if i not in first]
    apart = stochastic_complement(stochastic_complement(matrix, first), [kept.index(i) for i in lost if i not in first])
    assert apart.fractions() == left.fractions()


def test_the_receiver_of_a_lost_node_gets_that_nodes_sender(tmp_path):
    left = remove_lost_nodes(design("one-peer-exponential", 8), [3])
    # In round 0 node i hears i + 1: node 2 heard the lost 3, and hears 4, which is row 3 now.
    assert left.rounds[0].to_dense()[2].tolist() == [0, 0, 0.5, 0.5, 0, 0, 0]
    assert all(max(W.in_degree.max(), W.out_degree.max()) == 1 for W in left.rounds)
    left.save(tmp_path / "left.json")
    assert Schedule.load(tmp_path / "left.json") == left
    assert left.provenance["without"] == [3]


def test_removing_few_of_many_nodes_is_exact():
    left = stochastic_complement(design("ring", 2_000).rounds[0], [5, 6, 1_000])
    # 4 hears 7 through 5 and 6: a third in, a half of what a pair keeps, a third on.
    at = np.flatnonzero((left.target == 4) & (left.source == 5))
    assert (left.nodes, left.value(int(at[0]))) == (1_997, Fraction(1, 9))


@pytest.mark.parametrize(
    ("matrix", "lost", "message"),
    [
        (np.full((4, 4), 0.25), [4], "there is no node 4 to lose; nodes are numbered 0 to 3"),
        (np.full((4, 4), 0.25), [-1], "there is no node -1 to lose"),
        (np.full((4, 4), 0.25), range(4), "all 4 nodes are lost; at least one must remain"),
        ([[1, 0], [1, 0]], [1], "only from doubly stochastic rounds"),
        # Node 2 keeps all of itself, and hears of 0 and 1 with weights that cancel.
        ([[0.5, 0, 0.5], [1, 0.5, -0.5], [-0.5, 0.5, 1]], [2], "node 2 cannot be removed"),
    ],
)
def test_impossible_losses_are_refused(matrix, lost, message):
    with pytest.raises(InputError, match=message):
        stochastic_complement(MixingMatrix.from_matrix(np.array(matrix, dtype=float)), lost)


def test_lost_nodes_are_removed_from_each_random_round():
    listed = Schedule.of(Sampled(design("one-peer-exponential", 8).rounds, ["1/2", "1/4", "1/4"], seed=5))
    for schedule in (listed, *(design(name, 8) for name in ("random-matching", "matcha"))):
        left = SurvivorRounds(schedule, [1, 6])
        for t in (0, 1, 17):
            expected = stochastic_complement(schedule.round(t), [1, 6])
            np.testing.assert_array_equal(left.round(t).to_dense(), expected.to_dense())
    assert (
        remove_lost_nodes(listed, [1, 6]).round(17).fractions() == SurvivorRounds(listed, [1, 6]).round(17).fractions()
    )
    with pytest.raises(InputError, match="can only be computed one round at a time"):
        remove_lost_nodes(schedule, [1])
    with pytest.raises(InputError, match=r"only from schedules of doubly stochastic rounds.*tree-push-pull"):
        SurvivorRounds(design("tree-push-pull", 7), [1])


def test_connectivity_of_the_survivors():
    around = SurvivorRounds(design("ring", 6), [1, 4])
    assert around.connected_components() == [(0, 2, 3, 5)]
    assert around.sentence() == "without nodes 1 and 4 the new weights connect the survivors"
    pairs = [pair_averages(5, np.array(edges), HALF) for edges in ([[0, 1], [2, 3]], [[1, 2], [3, 4]])]
    left = SurvivorRounds(Schedule.cyclic(pairs), [2])
    assert left.connected_components() == [(0, 1), (3, 4)]  # 2 met 1 and 3 in different rounds: nothing joins them now
    assert left.sentence() == "without node 2 the survivors are no longer connected: 0 and 1 | 3 and 4"
    with pytest.raises(ScheduleError, match=r"the survivors are no longer connected: 1 and 2 \| 4 and 5"):
        remove_lost_nodes(design("pairwise", 6), [0, 3])
    assert remove_lost_nodes(design("pairwise", 6), [0]).rule.edges.tolist() == [[0, 1], [1, 2], [2, 3], [3, 4]]
