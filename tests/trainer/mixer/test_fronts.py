"""Every feature under every front, against the same equations. A diagonal is fast; all of it is slow."""

from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from itertools import product

import numpy as np
import pytest
import torch

from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port

from support.elastic.sites import FOREVER
from support.mixer.fronts import FEATURES, FRONTS, RANKS, by_equations, run_front
from support.processes.blocked_pairs import connected_pairs
from support.processes.ranks import run_ranks

FAST = {
    ("topokit train", "blocked pair"),
    ("GossipMixer", "NaN repair"),
    ("gossip()", "trees"),
    ("ElasticMixer", "compressed isoloco"),
}
PACKAGES = {"transformers": "transformers", "lightning": "lightning", "ElasticMixer": "torchft"}
LOADED = {"transformers": ("transformers.trainer",), "lightning": ("lightning.pytorch",)}
CELLS = [
    pytest.param(*cell, marks=() if cell in FAST else pytest.mark.slow)
    for cell in product(FRONTS, FEATURES)
    if cell != ("ElasticMixer", "blocked pair")  # elastic sites need all pairs
]


@contextmanager
def lighthouse():
    server = coordination().LighthouseServer("127.0.0.1:0", RANKS, **FOREVER)
    try:
        yield f"127.0.0.1:{host_and_port(server.address())[1]}"
    finally:
        server.shutdown()


@pytest.mark.dist
@pytest.mark.parametrize(("front", "name"), CELLS)
def test_a_feature_under_a_front(front, name, tmp_path):
    feature = FEATURES[name]
    if front in PACKAGES and find_spec(PACKAGES[front]) is None:
        pytest.skip(f"{PACKAGES[front]} is not installed")
    if feature.blocked and torch.__version__ < "2.8":
        pytest.skip("needs gloo's lazy connections")
    with lighthouse() if front == "ElasticMixer" else nullcontext(tmp_path) as place:
        results, ends = zip(
            *run_ranks(run_front, RANKS, front, feature, place, loaded=LOADED.get(front, ())), strict=True
        )

    expected = by_equations(feature)
    for result in results:
        np.testing.assert_allclose(result, results[0], atol=1e-12)
        error = np.linalg.norm(result - expected) / np.linalg.norm(expected)
        if feature.compressor is None or feature.outer == "sparseloco":
            assert error < 1e-9
        else:
            assert 1e-4 < error < 0.1  # messages were rounded to 8 bits, which the isotropic step amplifies
    assert not connected_pairs(ends) & set(feature.blocked)
