"""A mixer warns if the script's optimizer has a momentum with which its weights can diverge."""

import pytest

from support.gossip.unstable import RANKS, warnings_of_loop
from support.gossip.workers import run_all

pytestmark = [pytest.mark.slow, pytest.mark.dist]

WARNING = (
    "in star-6, node 0 has the self weight -0.43, so training with SGD's momentum can diverge; "
    "design the schedule with --weights fmmc"
)
WARNED = {
    "observed optimizer": (),
    "given optimizer": ("momentum", {}),
    "overlapped, unscaled": ("momentum", {"scale_weights": False}, "laplacian", True),
}
QUIET = {
    "plain": ("plain",),
    "adamw": ("adamw",),
    "mixed": ("momentum", {"momentum_mixing": "mixed"}),
    "corrected": ("momentum", {"correct_drift": True}),
    "two rounds": ("momentum", {"rounds_per_step": 2}),
    "fmmc": ("momentum", None, "fmmc"),
}


@pytest.fixture(scope="module")
def results():
    arguments = WARNED | QUIET | {"diverging": ("momentum", None, "laplacian", False, 1e200)}
    return run_all(RANKS, {name: (warnings_of_loop, *each) for name, each in arguments.items()}, timeout=600)


@pytest.mark.parametrize("name", [*WARNED, *QUIET])
def test_each_rank_warns_once_of_local_momentum_on_unscaled_weights(results, name):
    expected = [WARNING] if name in WARNED else []
    assert list(results[name]) == [expected] * RANKS


def test_a_divergence_names_the_same_cause(results):
    assert f"if the run has diverged, a likely cause is that {WARNING}" in results["diverging"][0]
