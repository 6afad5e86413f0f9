"""Fixed ranks unfreeze a layer in the middle of a run. `test_fronts.py` compares this with the equations."""

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from support.gossip.unfreezing import CASES, EVERY, rounds_after_resuming, whole_and_resumed, with_bad_first_step
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.dist]

FAST = {"trees", "overlap", "CHOCO"}


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in CASES])
def test_the_layer_is_mixed_and_a_checkpoint_resumes_exactly(name):
    results = run_ranks(whole_and_resumed, 3, name)
    for whole, resumed_frozen, resumed_trainable in results:
        assert_array_equal(resumed_frozen, whole)
        assert_array_equal(resumed_trainable, whole)
    first, *others = (whole for whole, *_ in results)
    if CASES[name].agree:
        assert_array_equal(others, [first, first])
    else:  # the layer's weights start around 0, which is the target of rank 0, so only its peers can raise them
        assert first[: 8 * 8].mean() > 0.05


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("diloco", np.nan),
        pytest.param("trees", 1e6, marks=pytest.mark.slow),
        pytest.param("gossip-diloco", np.nan, marks=pytest.mark.slow),
        pytest.param("gossip-diloco", 1e6, marks=pytest.mark.slow),
        pytest.param("CHOCO", np.nan, marks=pytest.mark.slow),
    ],
)
def test_a_bad_first_step_of_the_layer_does_not_spread(name, fault):
    results = run_ranks(with_bad_first_step, 3, name, fault)
    assert [bool(told) for told, _ in results] == [False, True, False]
    for _, weights in results:
        assert abs(weights).max() < 4  # they start below 1, and the targets are 0, 1 and 2


def test_an_exchange_in_progress_is_applied_after_resuming_with_another_every():
    assert run_ranks(rounds_after_resuming, 2, EVERY + 1) == [2, 2]
