"""Scaled weights, against closed forms and the spectral radius of the steps of a whole period."""

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, analyze, as_schedule, design, with_failures
from topokit.analysis.lines import main_lines
from topokit.convergence.stability import overlap_scaling, scale_towards_identity, smallest_eigenvalue


def radius(schedule, scale, rate, momentum):
    """The growth per period of m+ = b W m + h x, x+ = W x - m+."""
    eye = np.eye(schedule.nodes)
    product = np.eye(2 * schedule.nodes)
    for matrix in schedule.rounds:
        W = eye + scale * (matrix.to_dense() - eye)
        product = np.block([[W - rate * eye, -momentum * W], [rate * eye, momentum * W]]) @ product
    return np.abs(np.linalg.eigvals(product)).max()


@pytest.mark.parametrize(
    ("name", "nodes", "weights", "expected"),
    [
        ("ring", 250, None, -1 / 3),
        ("ring", 6, "metropolis-boyd", -1),
        ("ring", 1002, "metropolis-boyd", -1),
        ("star", 8, "laplacian", -7 / 9),
        ("hypercube", 2048, None, -10 / 12),
        ("path", 6, "fdla", -np.cos(np.pi / 6)),
        ("path", 1200, None, (1 - 2 * np.cos(np.pi / 1200)) / 3),
        ("no-communication", 3, None, 1),
    ],
)
def test_the_smallest_eigenvalue_equals_its_closed_form(name, nodes, weights, expected):
    assert smallest_eigenvalue(design(name, nodes, weights=weights).round(0)) == pytest.approx(expected, abs=5e-5)


def test_reports_show_the_smallest_eigenvalue():
    def line(*arguments, **options):
        return dict(main_lines(analyze(*arguments, **options))).get("smallest eigenvalue")

    assert line("star", 8, weights="laplacian") == "-0.7778, which limits the learning rate"
    assert line("torus", 16) == "-0.6"
    assert line("directed-ring", 3) == "0.25 (real part)"
    assert line(nx.path_graph(3), weights="neighbour-mean") == "-0.1667"
    assert line("base", 5) is None
    assert analyze("ring", 4).to_dict()["smallest_eigenvalue"] == pytest.approx(-1 / 3)


SOUND = ["ring", "grid", "directed-ring", "exponential", "one-peer-exponential", "base", "euclid", "null-cascade"]
SOUND += ["random-matching", "no-communication"]


@pytest.mark.parametrize(("name", "nodes"), [*((name, 17) for name in SOUND), ("torus", 16), ("de-bruijn", 256)])
def test_stable_schedules_are_not_scaled(name, nodes):
    rule = design(name, nodes).rule
    assert overlap_scaling(rule, mixed_momentum=True).scale == 1
    assert overlap_scaling(rule, mixed_momentum=False).scale == 1


def test_only_mixed_momentum_needs_the_hypercube_scaled():
    rule = design("hypercube", 32).rule
    assert overlap_scaling(rule, mixed_momentum=False).scale == 1
    scaled = scale_towards_identity(rule.round(0), overlap_scaling(rule, mixed_momentum=True).scale)
    assert np.linalg.eigvalsh(scaled.to_dense())[0] == pytest.approx(-1 / 3)


def test_scaling_makes_unstable_schedules_stable():
    path = design("path", 6, weights="laplacian")
    changing = Schedule.cyclic([path.round(0), design("ring", 6, weights="metropolis-boyd").round(0)])
    for schedule in (path, changing, as_schedule("d-equistatic:shifts=2", 11)):
        scale = overlap_scaling(schedule.rule, mixed_momentum=True).scale
        assert radius(schedule, 1, 0.15, 0.9) > 1 > radius(schedule, scale, 0.4, 0.9)
        assert radius(schedule, 1.15 * scale, 0.47, 0.9) > 1, "the weights were scaled more than necessary"


@pytest.mark.integration
def test_random_rounds_and_a_late_unstable_stretch_are_scaled():
    path = design("path", 6, weights="laplacian")
    late = Schedule.cyclic([design("path", 6).round(0)] * 400 + [path.round(0)] * 50)
    for schedule in (late, with_failures(path, link_failures=0.02), design("matcha", 12)):
        assert overlap_scaling(schedule.rule, mixed_momentum=True).scale < 1
