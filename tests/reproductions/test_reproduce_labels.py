"""The baseline of the comparison, and the table that the manual shows."""

from itertools import permutations

import numpy as np
import pytest
from reproduce_labels import PAGE, RESULTS, Results, stl_fw, table
from results_page import documented

pytestmark = pytest.mark.integration

COUNTS = np.random.default_rng(0).dirichlet([0.3] * 3, 5)


def objective(W, penalty):
    """The objective of STL-FW, as the paper writes it."""
    n = len(W)
    return np.square(W @ COUNTS - COUNTS.mean(axis=0)).sum() / n + penalty / n * np.square(W - 1 / n).sum()


def test_the_first_step_of_stl_fw_is_the_best_point_towards_the_steepest_permutation():
    eye = np.eye(5)
    steepest = min((eye[list(p)] for p in permutations(range(5))), key=lambda P: objective(eye + 1e-6 * (P - eye), 0.1))
    best = min(objective(eye + step * (steepest - eye), 0.1) for step in np.linspace(0, 1, 1001))
    assert objective(stl_fw(COUNTS, 1, 0.1), 0.1) == pytest.approx(best, rel=1e-5)


def test_stl_fw_is_doubly_stochastic_and_improves_with_its_degree():
    matrices = [stl_fw(COUNTS, degree, 0.1) for degree in (1, 2, 3)]
    for degree, W in enumerate(matrices, 1):
        np.testing.assert_allclose([W.sum(axis=0), W.sum(axis=1)], 1)
        assert np.count_nonzero(W, axis=1).max() == degree + 1
    assert (np.diff([objective(W, 0.1) for W in matrices]) < 0).all()


def test_the_manual_shows_the_stored_runs():
    stored = Results(RESULTS, perform=lambda *run: pytest.fail(f"this run is not stored: {run}"))
    assert documented({"labels": table(stored)}, PAGE) == {PAGE: PAGE.read_text()}
