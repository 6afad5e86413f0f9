"""`correct_drift` with local steps and a compressor, in unusual loops. `test_triggers` compares the usual ones."""

import pytest
from torch.optim import SGD, AdamW

from support.gossip import drift
from support.gossip.workers import run_all

pytestmark = [pytest.mark.integration, pytest.mark.dist]

PLAIN = {"compressor": None, "consensus_step": None}


@pytest.fixture(scope="module")
def found():
    calls = {optimizer: (drift.compressed_and_resumed, optimizer) for optimizer in (SGD, AdamW)}
    calls |= {("uneven", steps): (drift.uneven_with_compression, steps) for steps in (0, 7)}
    calls["long rounds"] = (drift.uneven_with_long_rounds,)
    calls["turned on"] = (drift.spread_after_switch, {"correct_drift": False}, {})
    calls["shorter rounds"] = (drift.spread_after_switch, PLAIN | {"every": 8}, PLAIN | {"every": 1})
    return run_all(3, calls | {"overlap": (drift.overlapping_local_steps,)}, timeout=300)


@pytest.mark.parametrize("optimizer", [SGD, AdamW])
def test_a_run_resumes_bit_for_bit_and_sends_only_its_rotated_signs(found, optimizer):
    for whole, resumed, sent in found[optimizer]:
        assert whole == resumed
        assert sent == 2 * 2 * (256 + 16) // 8  # two peers get two blocks


@pytest.mark.parametrize("steps_before", [0, 7])
def test_ranks_without_data_keep_the_mean(found, steps_before):
    for moved, rounds in found["uneven", steps_before]:
        assert moved < 1e-12
        assert rounds == (steps_before + 9) // 2


def test_ranks_without_data_follow_the_rates_of_long_rounds(found):
    assert max(found["long rounds"]) < 1e-10


def test_a_compressed_run_can_begin_to_correct_when_it_resumes(found):
    before, _, last = found["turned on"][0]
    assert last < before / 5


def test_the_correction_shrinks_with_the_number_of_local_steps(found):
    before, largest, _ = found["shorter rounds"][0]
    assert largest <= before + 1e-3


def test_local_steps_cannot_overlap(found):
    assert all("replace start() and finish() with mix()" in told for (told,) in found["overlap"])
