"""The drift correction and shared momentum with uneven data, rollbacks and PyTorch's other features."""

import numpy as np
import pytest
import torch

from support.gossip.momentum import RANKS, Case
from support.gossip.ordinary_loops import TARGETS, Equations, after_a_load_in_a_round, clamped, converged, on_ranks
from support.gossip.workers import run_all

pytestmark = [pytest.mark.integration, pytest.mark.dist]

MIXINGS = ("drift", "mixed", "quasi-global")
# On a path, the ranks with data can be several steps ahead of one without.
METHODS = [Case(mixing, overlap, topology="path") for mixing in MIXINGS for overlap in (False, True)]
METHODS += [Case("drift", overlap, adam=True) for overlap in (False, True)]
ROLLBACK = "spike, model, optimizer"
SCRIPTS = [
    "uneven",
    ROLLBACK,
    "model",
    "spike, model, clear",
    "spike, mixer, model, optimizer",
    f"{ROLLBACK}, mixer",
    f"{ROLLBACK}, one rank",
    f"{ROLLBACK}, resume, parameters",
    "swap, overflow, plateau, clamp",
    "pretrained, clip, freeze, wrapper",
]
MORE = [f"{ROLLBACK}, hooks, wrapper", "uneven, hooks", "overflow, hooks", "compile"]


@pytest.mark.parametrize("script", [*SCRIPTS, *(pytest.param(each, marks=pytest.mark.slow) for each in MORE)])
def test_ranks_equal_the_equations(script):
    cases = [method._replace(special=script) for method in METHODS]
    if script == "uneven":
        cases += [case._replace(special=f"uneven, {ROLLBACK}") for case in cases[:2]]
    for case, found in run_all(RANKS, {case: (on_ranks, case, case.schedule()) for case in cases}, timeout=300).items():
        told, weights = zip(*found, strict=True)
        np.testing.assert_allclose(weights, Equations(case, case.schedule()).train(), atol=1e-10, err_msg=str(case))
        if "one rank" in script and case.mixing == "drift":
            assert "only some ranks have loaded" in told[1].pop(), case
        assert not any(told), case


def test_a_round_that_began_before_a_load_adds_only_the_change_of_plain_gossip():
    cases = [method._replace(special="spike", topology="ring") for method in METHODS if method.overlap]
    for case, found in run_all(RANKS, {case: (after_a_load_in_a_round, case, "ring") for case in cases}).items():
        states, sent, change = zip(*found, strict=True)
        assert all(loaded == final for loaded, final in states), case
        np.testing.assert_allclose(change, case.schedule().round(0).to_dense() @ sent - sent, atol=1e-10)


class TestLongerRuns:
    @pytest.fixture(scope="class")
    @classmethod
    def found(cls):
        calls = {mixing: (converged, mixing, torch.bfloat16) for mixing in MIXINGS}
        calls |= {again: (clamped, again) for again in (False, True)}
        calls["clamped"] = converged, "drift", torch.float64, True
        calls["sparse"] = converged, "drift", torch.float64, False, True
        return run_all(RANKS, calls)

    @pytest.mark.parametrize("name", [*MIXINGS, "sparse"])
    def test_bfloat16_weights_and_sparse_gradients_reach_the_optimum(self, found, name):
        np.testing.assert_allclose(found[name][0], TARGETS.mean(0), atol=0.02)

    def test_clamping_after_the_round_reaches_the_constrained_optimum(self, found):
        np.testing.assert_allclose(found["clamped"][0], TARGETS.mean(0).clip(0), atol=0.02)

    def test_weights_stay_in_their_range_only_if_they_are_clamped_after_the_round(self, found):
        assert any(lowest < 0 for _, lowest in found[False])
        assert found[True] == (([], 0),) * RANKS
