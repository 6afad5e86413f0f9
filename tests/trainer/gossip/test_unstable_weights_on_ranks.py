"""A mixer repairs weights that diverge with momentum, unless it knows that the optimizer has none."""

import pytest

from support.gossip.unstable import RANKS, warnings_of_divergence, weight_of_hub
from support.gossip.workers import run_all

pytestmark = [pytest.mark.slow, pytest.mark.dist]

REPAIRED = {
    "unknown optimizer": ("plain",),
    "momentum": ("momentum", {}),
    "momentum on one rank": ("on one rank", {}),
    "momentum from a scheduler": ("one cycle", {}),
    "state of a repaired run": ("plain", {}, {"shrinks hubs": True}),
}
KEPT = {
    "plain": ("plain", {}),
    "adamw": ("adamw", {}),
    "mixed": ("momentum", {"momentum_mixing": "mixed"}),
    "turned off": ("momentum", {"scale_weights": False}),
    "state of version 2": ("momentum", {}, {"version": 2}),
}


@pytest.fixture(scope="module")
def results():
    jobs = {name: (weight_of_hub, *each) for name, each in (REPAIRED | KEPT).items()}
    return run_all(RANKS, jobs | {"diverging": (warnings_of_divergence,)}, timeout=600)


@pytest.mark.parametrize("name", [*REPAIRED, *KEPT])
def test_all_ranks_mix_with_the_same_weights_and_record_them(results, name):
    weights, recorded = zip(*results[name], strict=True)
    edge = 1 / 5 if name in REPAIRED else 2 / 7
    assert weights == pytest.approx([1 - 5 * edge, *[edge] * 5])
    assert set(map(bool, recorded)) == {name in REPAIRED}


def test_a_divergence_names_the_hub(results):
    assert any(
        "a likely cause is that in star-6, node 0 has the self weight -0.43" in x for x in results["diverging"][0]
    )
