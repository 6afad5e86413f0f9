"""Grids of cases, of which the fast suite takes few."""

from itertools import product

import pytest


def grid(*axes):
    """Give all combinations as parameters; all are slow but a diagonal, which has each value of each axis."""
    diagonal = [tuple(axis[k % len(axis)] for axis in axes) for k in range(max(map(len, axes)))]
    return [pytest.param(*case, marks=() if case in diagonal else pytest.mark.slow) for case in product(*axes)]
