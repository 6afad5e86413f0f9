"""Sequences that average exactly: published lengths, recurrences and modes, products in whole numbers."""

from fractions import Fraction
from math import lcm

import numpy as np
import pytest

from topokit.kinds.draws import Words
from topokit.registry import TOPOLOGIES
from topokit.topologies import base_graph, ceca_1p, ceca_2p, d_equistatic, null_cascade, simple_base_graph, u_equistatic
from topokit.topologies.underlying import underlying_rounds

# Lengths of Simple Base and Base, for k = 1 ... 4: those of the authors' code.
LENGTHS = {
    1: "3:3,3 5:5,5 6:5,4 7:5,5 9:7,7 10:7,6 12:7,5 14:7,6 24:9,6 25:9,9 33:11,11 48:11,7 96:13,8 100:13,11 129:15,15 "
    "200:15,12",
    2: "5:3,3 7:4,4 10:5,4 15:5,4 17:5,5 20:6,5 25:6,6 30:7,5 69:8,7 100:9,8 243:5,5 244:11,10",
    3: "15:4,4 17:5,5 25:5,5 30:5,5 100:7,6",
    4: "25:2,2 30:3,3 31:5,5 100:3,3 127:7,7",
}


def integer_period_product(name, nodes, **parameters):
    """The product of a period as whole numbers, and the common denominator."""
    rounds = TOPOLOGIES[name].build(nodes, **parameters)
    values, over = np.eye(rounds[0].nodes, dtype=object), 1
    for W in rounds:
        common = lcm(*map(int, W.denominator))
        share = np.array([int(p) * (common // int(q)) for p, q in zip(W.numerator, W.denominator, strict=True)], object)
        following = np.zeros_like(values)
        np.add.at(following, W.target, share[:, None] * values[W.source])
        values, over = following, over * common
    return values, over


@pytest.mark.parametrize("peers", LENGTHS)
def test_lengths_of_base_are_those_of_the_reference(peers):
    for case in LENGTHS[peers].split():
        nodes, lengths = case.split(":")
        built = [len(build(int(nodes), peers)) for build in (simple_base_graph, base_graph)]
        assert built == [int(length) for length in lengths.split(",")]


@pytest.mark.parametrize(
    ("name", "parameters"),
    [
        *((name, {"peers": peers}) for name in ("base", "simple-base") for peers in (1, 2, 3)),
        *((name, {}) for name in ("euclid", "hyper-cuboid")),
    ],
)
def test_the_product_of_a_period_is_j_in_integer_arithmetic(name, parameters):
    for nodes in (*range(2, 16), 25):
        values, over = integer_period_product(name, nodes, **parameters)
        assert (values * nodes == over).all()


def test_base_of_five_nodes_by_hand():
    # With one peer, sets {0, 1, 2, 3} and {4}: node 4 takes 4/5 of node 0 and gives as much; 1 and 2 are a pair.
    hub = np.eye(5)
    hub[[0, 4, 0, 4], [0, 4, 4, 0]] = 0.2, 0.2, 0.8, 0.8
    hub[np.ix_([1, 2], [1, 2])] = 0.5
    np.testing.assert_array_equal(base_graph(5)[2].to_dense(), hub)
    # With two, sets {0, 1, 2} and {3, 4}: node 3 meets node 0, and node 4 node 1.
    hub = np.diag([0.4, 0.4, 1, 0.4, 0.4])
    hub[[0, 3, 1, 4], [3, 0, 4, 1]] = 0.6
    np.testing.assert_array_equal(base_graph(5, peers=2)[1].to_dense(), hub)


def test_base_runs_groups_side_by_side_and_then_across():
    rounds = base_graph(15, peers=2)
    for W, of_five in zip(rounds, base_graph(5, peers=2), strict=False):
        np.testing.assert_array_equal(W.to_dense(), np.kron(np.eye(3), of_five.to_dense()))
    np.testing.assert_array_equal(rounds[3].to_dense(), np.kron(np.full((3, 3), 1 / 3), np.eye(5)))
    assert len(rounds) == 4


@pytest.mark.parametrize("build", [base_graph, null_cascade, ceca_2p, ceca_1p])
def test_thousands_of_nodes_average(build):
    built = build(10_000)
    rounds = getattr(built, "rounds", built)
    values = np.random.default_rng(0).standard_normal(rounds[0].nodes)
    mean = values[:10_000].mean()
    for W in rounds:
        values = W.to_csr() @ values
    np.testing.assert_allclose(values[:10_000], mean, atol=1e-14)


# --- CECA -------------------------------------------------------------------------------------------------------------


def published_recurrences(x, hat, one_port):
    """Node by node: x is the mean of itself and those covered, hat that of the others alone."""
    n, covered = len(x), 0
    for digit in map(int, f"{n - 1:b}"):
        if one_port:
            sender = [(j + 2 * covered + 1) % n if j % 2 else (j - 2 * covered - 1) % n for j in range(n)]
        else:
            sender = [(j - covered - digit) % n for j in range(n)]
        heard, whole = [(x if digit else hat)[sender[j]] for j in range(n)], 2 * covered + 1
        if digit:
            x, hat = (
                [(a + c) / 2 for a, c in zip(x, heard, strict=True)],
                [(covered * b + (covered + 1) * c) / whole for b, c in zip(hat, heard, strict=True)],
            )
        else:
            x, hat = (
                [((covered + 1) * a + covered * c) / whole for a, c in zip(x, heard, strict=True)],
                [(b + c) / 2 for b, c in zip(hat, heard, strict=True)],
            )
        covered = 2 * covered + digit
    return [*x, *hat]


@pytest.mark.parametrize("build", [ceca_2p, ceca_1p])
def test_ceca_follows_the_published_recurrences(build):
    for n in (2, 3, 4, 6, 7, 8, 12, 17, 22):
        if build is ceca_1p and n % 2:
            continue
        start = [Fraction(int(v)) for v in np.random.default_rng(n).integers(-99, 99, 2 * n)]
        state = start
        for W in build(n).rounds:
            following = [Fraction(0)] * (2 * n)
            for i, j, w in zip(W.target.tolist(), W.source.tolist(), W.fractions(), strict=True):
                following[i] += w * state[j]
            state = following
        mean = sum(start[:n]) / n
        assert state == published_recurrences(start[:n], start[n:], build is ceca_1p)
        assert state == [mean] * n + [(n * mean - x) / (n - 1) for x in start[:n]]


# --- Null-cascade -----------------------------------------------------------------------------------------------------


def removed_modes(W):
    """Modes i at which the symbol of a circulant round is exactly 0, from integers alone."""
    n, i = W.nodes, np.arange(W.nodes)
    if W.filter is not None:
        part, whole = W.filter.turn.numerator, W.filter.turn.denominator
        angle = whole * W.filter.shift * i % (whole * n)  # in units of a turn / (whole n)
        return set(i[(angle == part * n) | (angle == (whole - part) * n)].tolist())
    offsets = np.sort(W.source[W.target == 0])
    return set(i[(i * offsets[1] * offsets.size % n == 0) & (i * offsets[1] % n != 0)].tolist())


@pytest.mark.parametrize("peers", [2, 3, 4])
def test_null_cascades_remove_every_mode(peers):
    for nodes in (*range(2, 24), 59, 60, 105):
        rounds = null_cascade(nodes, peers)
        assert set.union(*map(removed_modes, rounds)) == set(range(1, nodes))
        for W in rounds:
            np.testing.assert_array_equal(np.roll(W.to_dense(), (1, 1), axis=(0, 1)), W.to_dense())
            if W.filter is not None:
                peer = 1 / (2 - 2 * np.cos(2 * np.pi * float(W.filter.turn)))
                assert W.weight.tolist() == pytest.approx(np.where(W.target == W.source, 1 - 2 * peer, peer), rel=1e-14)


def test_lengths_of_null_cascades():
    """Published, or measured independently."""
    lengths = {15: 3, 17: 8, 30: 4, 69: 12, 60: 5, 25: 4, 50: 5, 100: 6, 200: 7}
    assert {nodes: len(null_cascade(nodes)) for nodes in lengths} == lengths


# --- EquiStatic -------------------------------------------------------------------------------------------------------


def mean_of_basis(nodes, shifts, mirrored):
    """The mean of A(u), which weighs i by 1/n and i + u by (n - 1)/n, and of their transposes if mirrored."""
    matrices = [np.eye(nodes) / nodes + np.roll(np.eye(nodes), u, axis=1) * (nodes - 1) / nodes for u in shifts]
    return np.mean([*matrices, *(A.T for A in matrices if mirrored)], axis=0)


@pytest.mark.parametrize("build", [d_equistatic, u_equistatic])
@pytest.mark.parametrize(("nodes", "shifts"), [(2, 1), (5, 3), (15, 3), (20, None)])
def test_the_best_of_the_tries_is_kept(build, nodes, shifts):
    count = shifts or (nodes - 1).bit_length()
    tried = []
    for attempt in range(5):
        words = Words(8, attempt)
        tried.append(mean_of_basis(nodes, [1 + words.below(nodes - 1) for _ in range(count)], build is u_equistatic))
        W = build(nodes, shifts=shifts, tries=attempt + 1, seed=8)
        best = min(tried, key=lambda W: round(np.linalg.norm(W - 1 / nodes, 2), 9))
        np.testing.assert_allclose(W.to_dense(), best, rtol=1e-14)
        assert W.is_exact


@pytest.mark.parametrize("name", ["d-equistatic", "u-equistatic", "erdos-renyi", "half-random", "random-geometric"])
@pytest.mark.parametrize("nodes", [2, 3, 8])
def test_promises_of_random_topologies_hold_for_every_seed(name, nodes):
    promise, exact = TOPOLOGIES[name].promise(nodes), set()
    for seed in range(8):
        [W] = underlying_rounds(nodes, name, seed)
        assert max(W.in_degree) <= promise.degree
        exact.add(np.allclose(W.to_dense(), 1 / nodes))
    assert promise.exact is None or exact == {promise.exact}
