"""Products of mixing matrices in plain fractions: slow, and obviously right."""

from fractions import Fraction

import numpy as np

from topokit.matrix import MixingMatrix


def from_rows(rows):
    """A mixing matrix from a dense list of rows of fractions."""
    entries = [(i, j, Fraction(w)) for i, row in enumerate(rows) for j, w in enumerate(row) if w]
    target, source, weights = zip(*entries, strict=True)
    return MixingMatrix.from_fractions(len(rows), target, source, weights)


def to_rows(matrix):
    rows = np.full((matrix.nodes, matrix.nodes), Fraction(0))
    weights = matrix.fractions() or map(Fraction, matrix.weight.tolist())
    for i, j, w in zip(matrix.target.tolist(), matrix.source.tolist(), weights, strict=True):
        rows[i, j] = w
    return rows


def product(rounds):
    result = to_rows(rounds[0])
    for matrix in rounds[1:]:
        result = to_rows(matrix) @ result
    return result


def wrong_entries(rounds, copies=1):
    """All (target, column, value) where the first block row of the product is not [J, 0], column by column."""
    n = rounds[0].nodes // copies
    P = product(rounds)[:n]
    expected = [Fraction(1, n)] * n + [Fraction(0)] * (n * (copies - 1))
    return [(i, j, P[i, j]) for j in range(n * copies) for i in range(n) if P[i, j] != expected[j]]


def dense_product(rounds):
    """The product in floating point."""
    result = np.eye(rounds[0].nodes)
    for matrix in rounds:
        result = matrix.to_dense() @ result
    return result


def dense_norm(rounds, copies=1):
    """The norm of the first block row of the product minus [J, 0], by singular values."""
    n = rounds[0].nodes // copies
    error = dense_product(rounds)[:n]
    error[:, :n] -= 1 / n
    return np.linalg.norm(error, 2)


def floats(W):
    """The same weights without the fractions."""
    return MixingMatrix.from_entries(W.nodes, W.target, W.source, W.weight)


def random_rounds(nodes, seed, largest=30):
    """Doubly stochastic rational rounds: means of permutations with odd weights, followed by J now and then."""
    rng = np.random.default_rng(seed)
    rounds = []
    for _ in range(rng.integers(1, 4)):
        shares = rng.integers(1, largest, size=3).tolist()
        rows = np.full((nodes, nodes), Fraction(0))
        for share in shares:
            rows[np.arange(nodes), rng.permutation(nodes)] += Fraction(share, sum(shares))
        rounds.append(from_rows(rows))
    if seed % 3 == 0:
        J = from_rows(np.full((nodes, nodes), Fraction(1, nodes)))
        rounds.insert(int(rng.integers(len(rounds) + 1)), J)
    return rounds


def renumbered(rounds, seed, copies=1):
    """The same rounds with their nodes permuted at random, all copies alike."""
    nodes = rounds[0].nodes // copies
    number = np.random.default_rng(seed).permutation(nodes)
    row = (np.arange(copies)[:, None] * nodes + number).ravel()
    return [W.between(W.nodes, row[W.target], row[W.source]) for W in rounds]
