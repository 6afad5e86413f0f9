"""Overlapped rounds on real ranks scale weights with an eigenvalue near -1, and blocking rounds do not."""

import numpy as np
import pytest
from torch import nn

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer

from support.gossip.scaled import BETA, RANKS, RATE, STEPS, disagreeing, diverging, loop, path
from support.gossip.workers import run_all, start_of

pytestmark = [pytest.mark.integration, pytest.mark.dist]


@pytest.fixture(scope="module")
def results():
    calls = {way: (loop, way) for way in ("blocking", "overlapped", "resumed")}
    calls |= {"off": (loop, "overlapped", False), "uneven": (loop, "uneven", True, 0.0)}
    return run_all(RANKS, calls | {"diverging": (diverging,), "disagreeing": (disagreeing,)}, timeout=300)


@pytest.mark.parametrize(
    ("way", "scale", "rate"),
    [("blocking", 1, RATE), ("off", 1, RATE), ("overlapped", 0.78, RATE), ("resumed", 0.78, RATE), ("uneven", 0.78, 0)],
)
def test_ranks_equal_the_equations(results, way, scale, rate):
    W = (1 - scale) * np.eye(RANKS) + scale * path().round(0).to_dense()
    X = np.stack([start_of(rank) for rank in range(RANKS)])
    M = np.zeros_like(X)
    for _ in range(STEPS):
        M = W @ (BETA * M + X) if way == "blocking" else BETA * W @ M + X
        X = W @ X - rate * M
    np.testing.assert_allclose([x for x, _ in results[way]], X, rtol=0, atol=1e-12)


def test_rank_0_logs_the_scaling_once(results):
    assert [log.count("0.22 I + 0.78 W; scale_weights=False") for _, log in results["overlapped"]] == [1, 0, 0, 0]
    assert not any("eigenvalue" in log for way in ("blocking", "off") for _, log in results[way])


def test_a_run_that_diverges_names_the_eigenvalue_once(results):
    assert sum("smallest eigenvalue -0.7071" in warning for warning in results["diverging"][0]) == 1


def test_scale_weights_must_be_a_boolean_and_equal_on_all_ranks(results):
    assert all("scale_weights" in messages[-1] for messages in results["disagreeing"])
    with pytest.raises(InputError, match="True or False"):
        GossipMixer(nn.Linear(2, 2), "ring", scale_weights="no")
