"""Grids of cases, of which the fast suite takes few."""

from itertools import combinations, product

import pytest


def grid(*axes):
    """Give all combinations as parameters; all are slow but a diagonal, which has each value of each axis."""
    diagonal = [tuple(axis[k % len(axis)] for axis in axes) for k in range(max(map(len, axes)))]
    return [pytest.param(*case, marks=() if case in diagonal else pytest.mark.slow) for case in product(*axes)]


def fast_only(cases, *fast):
    """Give all cases as parameters; all are slow but those in `fast`."""
    assert all(case in cases for case in fast)
    return [pytest.param(case, marks=() if case in fast else pytest.mark.slow) for case in cases]


def with_optional(cases, optional):
    """Give all cases as parameters; those in `optional` test optional features, and so are integration tests."""
    return [pytest.param(case, marks=pytest.mark.integration if case in optional else ()) for case in cases]


def pairs_in(cases):
    """Return the pairs of features that the cases have. A case is a tuple, and a feature is a position and a value."""
    return {pair for case in cases for pair in combinations(enumerate(case), 2)}


def for_missing_pairs(feasible, given):
    """Return few of the `feasible` cases which, together with `given`, have every feasible pair of features."""
    pairs = {case: pairs_in([case]) for case in feasible}
    missing = pairs_in(pairs) - pairs_in(given)
    chosen = []
    while missing:
        chosen.append(max(pairs, key=lambda case: len(pairs[case] & missing)))
        missing -= pairs[chosen[-1]]
    return tuple(chosen)
