"""Every feature under every front, against the same equations. A diagonal is fast; all of it is slow."""

from contextlib import nullcontext
from importlib.util import find_spec
from itertools import product

import numpy as np
import pytest
import torch

from support.callbacks.split_workers import EVERY
from support.elastic.sites import lighthouses
from support.mixer.fronts import FEATURES, FRONTS, RANKS, Feature, by_equations, run_front, running_mean_by_equations
from support.mixer.split import expected_weights
from support.mixer.split_fronts import SPLIT_FRONTS, refusals, run_split
from support.processes.blocked_pairs import connected_pairs
from support.processes.ranks import error_of, run_ranks

FAST = {
    ("topokit train", "blocked pair"),
    ("GossipMixer", "NaN repair"),
    ("ElasticMixer", "compressed isoloco"),
}
PACKAGES = {"transformers": "transformers", "lightning": "lightning", "ElasticMixer": "torchft"}
LOADED = {"transformers": ("transformers.trainer",), "lightning": ("lightning.pytorch",)}
LEFT_OUT = {
    ("ElasticMixer", "blocked pair"),  # sites have their own connections and relays, which tests/trainer/elastic tests
    # The runner has no guard against explosions, unfreezes no layers, and resumes only with unchanged settings.
    *product(["topokit train"], ["exploded update", "unfreezing", "changed every", "lr 1 and 1.0"]),
}
CELLS = [
    pytest.param(*cell, marks=() if cell in FAST else pytest.mark.slow)
    for cell in product(FRONTS, FEATURES)
    if cell not in LEFT_OUT
]
REFUSED = {  # a part of the error, and the options that cause it with a split batch
    "weights each machine by its samples": {"schedule": "ring", "outer": "gossip-diloco"},
    "neither sparse outer steps nor overlap": {"schedule": "ring", "outer": "sparseloco"},
    "needs the parameter active": {"schedule": "teleportation"},
    "asynchronous gossip": {"schedule": "pairwise"},
    "needs an algorithm of its own": {"schedule": "ceca-1p"},
    "budget must be": {"schedule": "matcha:budget=7"},
    "did you mean 'ring'": {"schedule": "rign", "outer": "diloco"},
}

pytestmark = [pytest.mark.integration, pytest.mark.dist]


def skip_without_package(front):
    if front in PACKAGES and find_spec(PACKAGES[front]) is None:
        pytest.skip(f"{PACKAGES[front]} is not installed")


def under(front, feature, folder, *wrapper):
    """Return the ranks' results of `run_front`, or of a `wrapper` that calls it."""
    skip_without_package(front)
    if feature.blocked and torch.__version__ < "2.8":
        pytest.skip("needs gloo's lazy connections")
    with lighthouses(RANKS) if front == "ElasticMixer" else nullcontext(folder) as place:
        function, *arguments = *wrapper, run_front, front, feature, place
        return run_ranks(function, RANKS, *arguments, loaded=LOADED.get(front, ()))


@pytest.mark.parametrize(("front", "name"), CELLS)
def test_a_feature_under_a_front(front, name, tmp_path):
    feature = FEATURES[name]
    results = under(front, feature, tmp_path)

    expected = by_equations(feature, front)
    for result in results:
        np.testing.assert_allclose(result.matrices, results[0].matrices, atol=1e-12)
        error = np.linalg.norm(result.matrices - expected) / np.linalg.norm(expected)
        if feature.compressor is None or feature.outer == "sparseloco":
            assert error < 1e-9
        else:
            assert 1e-4 < error < 0.1  # messages were rounded to 8 bits, which the isotropic step amplifies
        assert result.running_mean == pytest.approx(running_mean_by_equations(feature))
    told = [warning for result in results for warning in result.warnings]
    assert bool(told) == bool(feature.warning), told
    assert all(feature.warning in warning for warning in told), told
    assert not connected_pairs([result.connections for result in results]) & set(feature.blocked)


@pytest.mark.slow
@pytest.mark.parametrize("front", FRONTS)
def test_every_front_refuses_a_misspelt_compressor(front, tmp_path):
    for error in under(front, Feature("complete", "diloco", "topk:0.1"), tmp_path, error_of):
        assert "topk" in error
        assert "top-k" in error


@pytest.mark.slow
@pytest.mark.parametrize("front", SPLIT_FRONTS)
def test_a_split_batch_under_a_front(front, tmp_path):
    skip_without_package(front)
    options = {"schedule": "tree-packing", "every": EVERY, "split_batch": True}
    with lighthouses(2) if front == "ElasticMixer" else nullcontext([tmp_path]) as places:
        results = run_ranks(run_split, 2, front, options, places[0], loaded=LOADED.get(front, ()))
    steps = [own for own, _ in results]
    fast, slow = (len(own[-3][2]) for own in steps)
    assert fast == pytest.approx(3 * slow, abs=2)
    for _, weights in results:
        np.testing.assert_allclose(weights, expected_weights(steps, EVERY), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("front", SPLIT_FRONTS)
def test_every_front_refuses_the_same_combinations(front, tmp_path):
    skip_without_package(front)
    place = None if front == "ElasticMixer" else tmp_path
    rows = [options | {"split_batch": True} for options in REFUSED.values()]
    for errors in run_ranks(refusals, 2, front, rows, place, loaded=LOADED.get(front, ())):
        for expected, error in zip(REFUSED, errors, strict=True):
            assert expected in error
