"""The gain of the drift correction against the eigenvalues of its dense linear system."""

from functools import cache

import numpy as np
import pytest

from topokit import as_schedule
from topokit.convergence.drift import CORRECTION_LEAK, MAX_GAIN, drift_rule, largest_gain
from topokit.errors import InputError
from topokit.kinds import Drawn, Matchings


def is_stable(schedule, scale, gain):
    eye = np.eye(schedule.nodes)
    product = centre = np.kron(np.eye(2), eye - 1 / schedule.nodes)
    for t in range(schedule.period or 100):
        C = scale * (schedule.round(t).to_dense() - eye)
        product = centre @ np.block([[eye + C, eye + C], [gain * C, (1 - CORRECTION_LEAK) * eye + gain * C]]) @ product
    return abs(np.linalg.eigvals(product)).max() < 1


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [8, 17, 24, 64])
@pytest.mark.parametrize(
    "name", ["ring", "star", "exponential", "one-peer-exponential", "base-2", "euclid", "random-matching"]
)
def test_the_limit_is_where_the_system_becomes_unstable(monkeypatch, name, nodes):
    monkeypatch.setattr(Drawn, "round", cache(Drawn.round))  # every gain needs the same rounds
    schedule = as_schedule(name, nodes)
    rule = drift_rule(schedule.rule, name)
    scale = rule.scaling.scale
    for gain in (rule.gain(), rule.gain(overlaps=True, adaptive=True), 0.8 * rule.limit):
        assert is_stable(schedule, scale, gain)
    assert rule.limit == MAX_GAIN or not is_stable(schedule, scale, 1.2 * rule.limit)


def test_a_symmetric_matrix_has_a_formula_and_scaling_allows_more():
    schedule = as_schedule("grid", 12, weights="laplacian")
    smallest = np.linalg.eigvalsh(schedule.round(0).to_dense())[0]
    unscaled = largest_gain(schedule.rule, leak=0)
    assert unscaled == pytest.approx(2 * (1 + smallest) / (1 - smallest), abs=1e-3)
    assert drift_rule(schedule.rule, "").limit > 5 * unscaled


@pytest.mark.parametrize("seed", range(4))
def test_with_rare_random_rounds_the_mean_square_is_stable(seed):
    gain = drift_rule(Matchings(2, [[(0, 1)]], [0.2], 0.5, seed=seed), "").gain()
    pause = np.array([[1, 1], [0, 1 - CORRECTION_LEAK]])
    meeting = np.array([[0, 0], [-gain, 1 - CORRECTION_LEAK - gain]])
    assert abs(np.linalg.eigvals(0.8 * np.kron(pause, pause) + 0.2 * np.kron(meeting, meeting))).max() < 1


@pytest.mark.parametrize("nodes", [64, 300])
def test_a_long_directed_ring_is_refused(nodes):
    ring = as_schedule((np.eye(nodes) + np.roll(np.eye(nodes), 1, axis=0)) / 2)
    with pytest.raises(InputError, match=r"unstable on the ring.*undirected"):
        drift_rule(ring.rule, "the ring")
