"""Steps are judged by the product of their rounds. The oracle multiplies dense matrices."""

import warnings
from functools import reduce

import numpy as np
import pytest

import topokit
from topokit.convergence.drift import drift_rule
from topokit.convergence.stability import amplification_warning, cause_of_divergence, step_amplifies_error
from topokit.convergence.steps import preserves_mean, rounds_to_preserve_mean, why_mean_changes

from support.cases.tree_rounds import gather_and_spread, path_mean

TREE = path_mean(4)  # six rounds
CHEBYSHEV = topokit.design("chebyshev:graph=ring,rounds=4", 16)
RING = topokit.design("ring", 4).round(0).to_dense()
# Nodes 0 and 1 average in two rounds. The product is doubly stochastic, but it is not the mean.
PAIR = [np.block([[W, np.zeros((2, 2))], [np.zeros((2, 2)), np.eye(2)]]) for W in gather_and_spread(2)]
INEXACT = topokit.as_schedule([*PAIR, RING])
WEIGHTED = topokit.design("star", 4, weights="neighbour-mean")


def products(schedule, rounds):
    """Return the matrices of enough steps to cover every start round."""
    matrices = [schedule.round(t).to_dense() for t in range(rounds * schedule.period)]
    return [reduce(lambda P, W: W @ P, matrices[t : t + rounds]) for t in range(0, len(matrices), rounds)]


@pytest.mark.parametrize(
    ("schedule", "fewest"),
    [(TREE, 6), (topokit.as_schedule(gather_and_spread(3) * 2), 4), (INEXACT, 3), (WEIGHTED, None), (CHEBYSHEV, 1)],
)
def test_the_mean_is_preserved_if_the_columns_of_every_step_sum_to_one(schedule, fewest):
    for rounds in range(1, 14):
        expected = all(np.allclose(P.sum(axis=0), 1) for P in products(schedule, rounds))
        assert preserves_mean(schedule.rule, rounds) == expected, rounds
    assert rounds_to_preserve_mean(schedule.rule) == fewest


def test_a_step_amplifies_if_its_product_does():
    expected = [max(np.linalg.norm(P - 1 / 16, 2) for P in products(CHEBYSHEV, k)) > 1 for k in range(1, 9)]
    assert [step_amplifies_error(CHEBYSHEV.rule, k) for k in range(1, 9)] == expected
    assert (expected[0], expected[3]) == (True, False)
    assert "in plain gossip with 4 rounds per step" in amplification_warning(CHEBYSHEV.rule, 1)
    assert not amplification_warning(CHEBYSHEV.rule, 4)
    assert [bool(cause_of_divergence(CHEBYSHEV.rule, "", k)) for k in (1, 4)] == [True, False]


def test_failures_and_rounding_break_the_product():
    assert step_amplifies_error(topokit.with_failures(CHEBYSHEV, link_failures=0.1).rule, 4)
    assert "rounding errors" in amplification_warning(CHEBYSHEV.rule, 4, is_rounded=True)
    failing = topokit.with_failures(TREE, node_failures=0.1).rule
    assert not preserves_mean(failing, 6)
    assert "every message arrives" in why_mean_changes(failing, 6, "{}")
    assert "not rounded" in why_mean_changes(TREE.rule, 6, "{}", has_rounded_messages=True)
    assert preserves_mean(topokit.with_failures(TREE, link_failures=0).rule, 6)


def test_the_reason_names_only_a_number_of_rounds_that_a_step_can_have():
    assert why_mean_changes(TREE.rule, 4, "K={}").endswith("but a step has 4 rounds; pass K=6")
    assert not why_mean_changes(TREE.rule, 12, "K={}")
    assert "66 rounds, but a step can have at most 64" in why_mean_changes(path_mean(34).rule, 1, "K={}")


def test_the_correction_does_not_scale_rounds_that_preserve_the_mean_only_together():
    swap = np.roll(np.eye(4), 2, axis=0) * 0.8 + 0.05
    same_product = [PAIR[1] @ PAIR[0], np.eye(4), swap]
    assert drift_rule(topokit.as_schedule(same_product).rule, "", rounds_per_step=3).scaling.scale < 1
    assert drift_rule(topokit.as_schedule([*PAIR, swap]).rule, "", rounds_per_step=3).scaling.scale == 1


def test_the_report_on_exact_rounds():
    with warnings.catch_warnings(action="error"):
        report = topokit.analyze(TREE, rounds_per_step=6, label_counts=np.eye(4) * 10 + 1)
        assert topokit.prove_exact_averaging(TREE).status == "proved"
    assert (report.gap_per_round, report.contraction, report.steady_distance) == (1, 0, 0)
    assert report.exact_after == report.worst_case_rounds == report.simulated_rounds == 6
    assert report.eigenvalues == (1, 0, 0, 0)
    assert report.messages_to_shrink == 2
    assert not [note for note in report.notes if "mean" in note]
    assert topokit.Schedule.loads(TREE.dumps()).claims.exact_averaging
    assert any("rounds_per_step=6" in note for note in topokit.analyze(TREE, rounds_per_step=4).notes)


def test_the_report_on_a_product_that_only_preserves_the_mean():
    (P, *_), report = products(INEXACT, 3), topokit.analyze(INEXACT, rounds_per_step=3)
    assert report.exact_averaging.status == "false"
    assert report.contraction == pytest.approx(np.linalg.norm(P - 1 / 4, 2))
    assert report.gap_per_round == pytest.approx(1 - np.abs(np.linalg.eigvals(P - 1 / 4)).max() ** (1 / 3))
    assert report.steady_distance == pytest.approx(topokit.steady_distance(P))
    assert "weighted mean" not in str(report)
    assert "weighted mean" in str(topokit.analyze(WEIGHTED))


def test_a_comparison_ranks_steps_by_their_products():
    table = topokit.compare({"fast": CHEBYSHEV, "plain": "ring"}, 16, rounds_per_step=4)
    assert table.answer.startswith("fast has the lowest")
    assert table.answer.endswith(f"{topokit.steady_distance(products(CHEBYSHEV, 4)[0]):.3g}.")
    assert "Left out" in topokit.compare({"fast": CHEBYSHEV, "plain": "ring"}, 16, rounds_per_step=2).answer
    assert topokit.compare({"tree": TREE, "plain": "path"}, 4, rounds_per_step=6).answer.startswith("tree has")
