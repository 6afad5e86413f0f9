"""What holds for every front, outer method, compressor and dtype. A few cases are fast; all pairs are slow."""

import sys
from functools import cache
from itertools import combinations, product
from operator import attrgetter

import numpy as np
import pytest
import torch

from support.cases.grids import for_missing_pairs
from support.gossip.workers import run_all
from support.mixer.invariants import (
    FRONTS,
    INVARIANTS,
    Case,
    at_rest,
    counted_bytes,
    loaded_later,
    resting_limit,
    resumed,
    saved_model,
)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.dist,
    pytest.mark.timeout(660),
    pytest.mark.skipif(sys.platform != "linux", reason="reads the counters of sockets"),
]

METHODS = (None, "gossip-diloco", "diloco", "noloco", "gasloc", "isotropic", "isoloco", "gossip-isoloco", "auto")
COMPRESSORS = (None, "bf16", "fp16", "int:4", "qsgd:16", "sign", "top-k:0.25", "rand-k:0.25", "low-rank:8")
DTYPES = ("float32", "bfloat16", "float16", "float64")
SPARSE = (("sparseloco", "sparse:0.25"), ("sparse-isoloco", "sparse:0.25"))
SENDING_GRADIENTS = ("diloco", "isoloco", "gossip-isoloco", "auto")

DIAGONAL = (
    Case("gossip()", None, None, "float16"),
    Case("GossipMixer", None, "qsgd:16", "bfloat16"),
    Case("GossipMixer", "gossip-diloco", None, "bfloat16", streamed=True),
    Case("gossip()", "diloco", "int:4", "bfloat16"),
    Case("GossipMixer", "noloco", "top-k:0.25", "float16"),
    Case("gossip()", "gasloc", "bf16", "float64"),
    Case("GossipMixer", "gossip-isoloco", "rand-k:0.25", "float32", streamed=True),
    Case("GossipMixer", "auto", "int:4", "float32", streamed=True),
)


def feasible_cases():
    """Yield every combination that the mixers accept."""
    for outer, compressor in (*product(METHODS, COMPRESSORS), *SPARSE):
        if outer in ("diloco", "isoloco", "auto") and compressor == "low-rank:8":
            continue
        can_stream = outer in SENDING_GRADIENTS or (outer is not None and compressor in (None, "bf16", "sparse:0.25"))
        for front, dtype, streamed in product(FRONTS, DTYPES, (False, True) if can_stream else (False,)):
            yield Case(front, outer, compressor, dtype, streamed)


FAST = (DIAGONAL[0], DIAGONAL[4], DIAGONAL[7])  # plain gossip, compressed gossip, and a streamed exact mean
OTHERS = for_missing_pairs(feasible_cases(), DIAGONAL)
CASES = [
    pytest.param(case, id=str(case), marks=() if case in FAST else pytest.mark.slow) for case in (*DIAGONAL, *OTHERS)
]


@cache
def launch(cases, size):
    """Run all invariants of some cases in one launch of ranks."""
    calls = {(invariant, case): (invariant, case) for case in cases for invariant in INVARIANTS}
    return run_all(size, calls, timeout=600)


def found(invariant, case):
    """Return what each rank has found."""
    if case in DIAGONAL:
        return launch((case,), 2)[invariant, case]
    alike = tuple(other for other in OTHERS if other.compressor == case.compressor)
    size = 4 if case.compressor in (None, "int:4") else 2  # four ranks take several times as long
    return launch(alike, size)[invariant, case]


def precision(case):
    return torch.finfo(getattr(torch, case.dtype)).eps


def test_the_cases_have_every_feasible_pair_of_features():
    feasible = list(feasible_cases())
    assert len(CASES) < len(feasible) / 10
    for one, other in combinations(Case._fields, 2):
        pair = attrgetter(one, other)
        assert set(map(pair, feasible)) == {pair(case.values[0]) for case in CASES}, (one, other)


@pytest.mark.parametrize("case", CASES)
def test_weights_without_gradients_come_to_rest(case):
    settled, later = np.swapaxes(found(at_rest, case), 0, 1)
    moved = (later - settled) / np.linalg.norm(settled[0])
    limit = resting_limit(case)
    if case.compressor == "sign" and case.outer in SENDING_GRADIENTS:  # error feedback still sends what was dropped
        limit = 0.02  # twice the largest movement that was measured
    assert np.linalg.norm(moved.mean(axis=0)) < limit
    if case.compressor == "bf16":  # ranks cannot agree more closely than their messages tell them
        limit = torch.finfo(torch.bfloat16).eps
    if case.compressor not in ("sign", "rand-k:0.25"):  # with these, ranks still move around their mean
        assert np.linalg.norm(moved, axis=1).max() < limit


@pytest.mark.parametrize("case", CASES)
def test_a_resumed_run_equals_the_undisturbed_one(case):
    for undisturbed, model_first, mixer_first in found(resumed, case):
        assert np.isfinite(undisturbed).all()
        np.testing.assert_array_equal(model_first, undisturbed)
        np.testing.assert_array_equal(mixer_first, undisturbed)


@pytest.mark.parametrize("case", CASES)
def test_weights_can_be_loaded_before_or_after_the_mixer_is_made(case):
    for before, after in found(loaded_later, case):
        assert np.isfinite(before).all()
        np.testing.assert_array_equal(after, before)


@pytest.mark.parametrize("case", CASES)
def test_the_saved_model_contains_every_step(case):
    own, saved, by_default = zip(*found(saved_model, case), strict=True)
    assert not np.array_equal(own[0], own[1])
    # The all-reduce adds the ranks in float64, in another order than NumPy does.
    summation = len(own) * np.finfo(np.float64).eps * np.abs(own).max()
    atol = precision(case) / 1000 + summation
    np.testing.assert_allclose(saved[0], np.mean(own, axis=0), rtol=precision(case), atol=atol)
    # Differences from the slow weights have at least 4 bits. They are about as long as the ranks are apart.
    allowed = 0.3 * np.linalg.norm(own[0] - own[1]) + precision(case) * np.linalg.norm(own[0])
    assert np.linalg.norm(by_default[0] - saved[0]) < allowed
    np.testing.assert_array_equal(by_default[1:], by_default[:-1])


@pytest.mark.parametrize("case", CASES)
def test_reported_bytes_are_those_of_the_sockets(case):
    for reported, carried in np.sum(found(counted_bytes, case), axis=0):
        assert reported > 0
        assert reported == pytest.approx(carried, rel=0.05)
