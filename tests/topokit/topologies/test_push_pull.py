"""Push-pull trees and proofs about push-pull pairs, against products in fractions.Fraction."""

from fractions import Fraction

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit.convergence.proofs import push_pull
from topokit.convergence.proofs.push_pull import Mismatch, prove_push_pull
from topokit.errors import ScheduleError
from topokit.kinds import Cyclic
from topokit.schedule import Schedule
from topokit.topologies import de_bruijn, one_peer_exponential, tree_push_pull

from support.oracles.fraction_products import floats, from_rows, to_rows

ROOT = to_rows(de_bruijn(9, 3))  # of J: two rounds are exact


def push_pull_round(R, C=None):
    """The round of a pull and a push matrix of fractions; by default the latter is the transpose."""
    R, zero = np.array(R, dtype=object), np.zeros((len(R), len(R)), dtype=object)
    return from_rows(np.block([[R, zero], [zero, R.T if C is None else np.array(C, dtype=object)]]))


def brute_force(rounds, limit):
    """The first numbers of rounds with equal pull rows and with equal push columns, and one of each."""
    n, found = rounds[0].nodes // 2, [None, None]
    P = np.eye(2 * n, dtype=int).astype(object)
    for t in range(limit):
        P = to_rows(rounds[t % len(rounds)]) @ P
        for part, lines in enumerate((P[:n, :n], P[n:, n:].T)):
            if found[part] is None and (lines == lines[0]).all():
                found[part] = t + 1, {i: w for i, w in enumerate(lines[0]) if w}
    return found, (P[:n, :n], P[n:, n:])


def assert_agrees(rounds):
    proof = prove_push_pull(rounds)
    (pull, push), products = brute_force(rounds, proof.searched)
    assert (None if proof.pull_rounds is None else (proof.pull_rounds, proof.pull_weights)) == pull
    assert (None if proof.push_rounds is None else (proof.push_rounds, proof.push_shares)) == push
    assert proof.status == ("false" if None in (pull, push) else "proved")
    if proof.apart is None:
        assert sum(proof.pull_weights.values()) == sum(proof.push_shares.values()) == 1
        return proof
    a, b = proof.apart.first, proof.apart.second
    assert proof.apart.part == ("pull" if pull is None else "push")
    if proof.apart.part == "pull":
        assert (products[0][a] != products[0][b]).any()
    else:
        assert (products[1][:, a] != products[1][:, b]).any()
    return proof


@pytest.mark.parametrize(("nodes", "arity"), [(2, 1), (3, 2), (4, 1), (7, 2), (8, 3), (8, 5)])
def test_trees_pull_from_and_push_to_the_root_in_their_depth(nodes, arity):
    kind = tree_push_pull(nodes, arity)
    assert (kind.copies, kind.mixing, kind.period, kind.nodes) == (2, "push-pull", 1, nodes)
    tree = nx.full_rary_tree(arity, nodes)
    expected = np.zeros((nodes, nodes))
    expected[0, 0] = 1
    for child, parent in nx.bfs_predecessors(tree, 0):
        expected[child, parent] = 1
    np.testing.assert_array_equal(kind.round(0).to_dense(), push_pull_round(expected).to_dense())
    proof = assert_agrees(kind.rounds)
    assert proof.pull_rounds == proof.push_rounds == nx.eccentricity(tree, 0)
    assert proof.pull_weights == proof.push_shares == {0: 1}


@pytest.mark.parametrize(("nodes", "arity", "depth"), [(10_000, 2, 13), (10_000, 7, 5), (999, 998, 1), (100, 1, 99)])
def test_large_trees(nodes, arity, depth):
    proof = prove_push_pull(tree_push_pull(nodes, arity).rounds)
    assert proof.status == "proved"
    assert proof.pull_rounds == proof.push_rounds == depth
    assert proof.pull_weights == proof.push_shares == {0: Fraction(1)}


def test_rounds_of_several_peers():
    proof = assert_agrees([push_pull_round(ROOT, ROOT)])
    assert (proof.pull_rounds, proof.push_rounds) == (2, 2)
    assert proof.pull_weights == proof.push_shares == dict.fromkeys(range(9), Fraction(1, 9))
    # A period of three rounds; the numbers of rounds of the two parts differ.
    rounds = [to_rows(W) for W in one_peer_exponential(8)]
    complete = [[Fraction(1, 8)] * 8 for _ in range(8)]
    proof = assert_agrees(
        [push_pull_round(R, C) for R, C in zip(rounds, (rounds[0], complete, rounds[2]), strict=True)]
    )
    assert (proof.pull_rounds, proof.push_rounds) == (3, 2)
    assert proof.sentence() == (
        "pull copies: all equal to the same mixture of 8 nodes after 3 rounds; "
        "push copies: summed and distributed over 8 nodes after 2 rounds; proved"
    )


def test_pairs_that_never_agree(monkeypatch):
    identity, tree = np.eye(5, dtype=int), to_rows(tree_push_pull(5).round(0))
    R, C = tree[:5, :5], tree[5:, 5:]
    pull_fails = assert_agrees([push_pull_round(identity, C)])
    assert pull_fails.apart == Mismatch("pull", 0, 1)
    assert (pull_fails.push_rounds, pull_fails.pull_rounds, pull_fails.never) == (2, None, True)
    assert pull_fails.sentence() == (
        "the pull copies of nodes 0 and 1 may still differ after 4 rounds, and after any other number of rounds"
    )
    push_fails = assert_agrees([push_pull_round(R, identity)])
    assert push_fails.apart.part == "push"
    assert push_fails.sentence().startswith("the values that nodes 0 and ")
    six = [push_pull_round(to_rows(W), to_rows(W)) for W in one_peer_exponential(6)]
    assert assert_agrees(six).searched == 15
    monkeypatch.setattr(push_pull, "MAX_ROUNDS", 1)
    early = assert_agrees([push_pull_round(R, C)])
    assert not early.never
    assert early.sentence().endswith("after 1 round")


@st.composite
def draw_row_stochastic(draw, nodes):
    """A matrix with rows of sum 1: mostly of single entries, so that products do become equal."""
    rows = []
    for _ in range(nodes):
        numbers = [0] * nodes
        numbers[draw(st.integers(0, nodes - 1))] = 1
        if draw(st.booleans()) and draw(st.booleans()):
            numbers[draw(st.integers(0, nodes - 1))] += draw(st.sampled_from([1, 2, -3]))
        rows.append([Fraction(x, sum(numbers)) for x in numbers])
    return np.array(rows)


@settings(max_examples=6, deadline=None)
@given(st.data())
def test_random_pairs_against_brute_force(data):
    nodes = data.draw(st.integers(1, 5))
    period = data.draw(st.integers(1, 3))
    rounds = [
        push_pull_round(data.draw(draw_row_stochastic(nodes)), data.draw(draw_row_stochastic(nodes)).T)
        for _ in range(period)
    ]
    proof = assert_agrees(rounds)
    if proof.never:  # one more period than is said to be enough
        (pull, push), _ = brute_force(rounds, proof.searched + period)
        assert (pull and pull[0], push and push[0]) == (proof.pull_rounds, proof.push_rounds)


def test_floating_point_weights_are_decided_up_to_rounding():
    third = floats(push_pull_round(ROOT, ROOT))
    proof = prove_push_pull([third])
    assert (proof.status, proof.pull_rounds, proof.push_rounds) == ("numerical", 2, 2)
    assert proof.pull_weights == pytest.approx(dict.fromkeys(range(9), 1 / 9))
    assert proof.push_shares == pytest.approx(dict.fromkeys(range(9), 1 / 9))
    assert "up to rounding" in proof.sentence()
    skew = np.array([[1, 2, 0], [1, 2, 0], [0, 1, 2]], dtype=object) * Fraction(1, 3)
    proof = prove_push_pull([floats(push_pull_round(skew))])
    assert proof.status == "false"
    assert proof.apart == Mismatch("pull", 0, 2)
    proof = prove_push_pull([floats(push_pull_round(np.full((3, 3), Fraction(1, 3)), skew.T))])
    assert (proof.pull_rounds, proof.apart.part) == (1, "push")
    # Floats such as 0.5 are exact.
    halves = [floats(push_pull_round(to_rows(W), to_rows(W))) for W in one_peer_exponential(4)]
    assert prove_push_pull(halves).status == "proved"


def test_proofs_as_json_values():
    proof = prove_push_pull(tree_push_pull(4).rounds)
    values = proof.to_dict()
    assert (values["pull_weights"], values["push_shares"], values["apart"]) == ({"0": "1"}, {"0": "1"}, None)
    assert values.keys() == {*vars(proof), "sentence"}
    identity = [[1, 0], [0, 1]]
    assert prove_push_pull([push_pull_round(identity, identity)]).to_dict()["apart"] == {
        "part": "pull",
        "first": 0,
        "second": 1,
    }


@pytest.mark.parametrize(
    ("rounds", "message"),
    [
        (one_peer_exponential(4), r"W\[.*\] mixes the two copies"),
        ([push_pull_round([[1, 1], [0, 1]], [[1, 0], [0, 1]])], "row 0 of the pull part sums to 2"),
    ],
)
def test_rounds_that_are_not_push_pull_pairs(rounds, message):
    with pytest.raises(ScheduleError, match=message):
        Schedule.of(Cyclic(rounds, copies=2, mixing="push-pull"))
