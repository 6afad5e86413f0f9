"""Seeded sequences of rounds with exact weights, on links that come and go."""

from fractions import Fraction

import numpy as np

from support.oracles.fraction_products import from_rows

FAMILIES = ("symmetric", "directed", "circulant", "column-stochastic", "row-stochastic")


def trace(family, nodes, length, seed=0):
    """Rounds of a family. The first contains a ring, and the others may be disconnected or empty."""
    random = np.random.default_rng(seed)
    return [from_rows(_round(family, nodes, random, ring=t == 0)) for t in range(length)]


def _round(family, nodes, random, ring):
    eye = np.eye(nodes, dtype=object)
    shift = np.roll(eye, 1 if ring else random.integers(nodes), axis=0)
    if family == "circulant":
        return (2 * eye + shift) * Fraction(1, 3)
    if family == "directed":
        return (4 * eye + 2 * shift + random.permutation(eye)) * Fraction(1, 7)
    links = (random.random((nodes, nodes)) < 0.25) | (ring * shift > 0)
    if family == "symmetric":
        links = (links | links.T).astype(object)
        return eye + (links - np.diag(links.sum(axis=0))) * Fraction(1, nodes + 1)
    weights = (links + 3 * eye) * Fraction(1)
    return weights / weights.sum(axis=int(family == "row-stochastic"), keepdims=True)
