"""Every feature under every front, against the same equations. A diagonal is fast; all of it is slow."""

from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from itertools import product

import numpy as np
import pytest
import torch

from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port

from support.elastic.sites import FOREVER
from support.mixer.fronts import FEATURES, FRONTS, RANKS, Feature, by_equations, run_front, running_mean_by_equations
from support.processes.blocked_pairs import connected_pairs
from support.processes.ranks import error_of, run_ranks

FAST = {
    ("topokit train", "blocked pair"),
    ("GossipMixer", "NaN repair"),
    ("ElasticMixer", "compressed isoloco"),
}
PACKAGES = {"transformers": "transformers", "lightning": "lightning", "ElasticMixer": "torchft"}
LOADED = {"transformers": ("transformers.trainer",), "lightning": ("lightning.pytorch",)}
LEFT_OUT = {  # the manual names these differences
    ("ElasticMixer", "blocked pair"),  # elastic sites need all pairs
    *product(["topokit train"], ["exploded update", "unfreezing", "changed every", "lr 1 and 1.0"]),
}
CELLS = [
    pytest.param(*cell, marks=() if cell in FAST else pytest.mark.slow)
    for cell in product(FRONTS, FEATURES)
    if cell not in LEFT_OUT
]

pytestmark = pytest.mark.dist


@contextmanager
def lighthouses():
    servers = [coordination().LighthouseServer("127.0.0.1:0", RANKS, **FOREVER) for _ in range(2)]
    try:
        yield [f"127.0.0.1:{host_and_port(server.address())[1]}" for server in servers]
    finally:
        for server in servers:
            server.shutdown()


def under(front, feature, folder, *wrapper):
    """Return the ranks' results of `run_front`, or of a `wrapper` that calls it."""
    if front in PACKAGES and find_spec(PACKAGES[front]) is None:
        pytest.skip(f"{PACKAGES[front]} is not installed")
    if feature.blocked and torch.__version__ < "2.8":
        pytest.skip("needs gloo's lazy connections")
    with lighthouses() if front == "ElasticMixer" else nullcontext(folder) as place:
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
