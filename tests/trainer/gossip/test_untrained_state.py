"""Fixed ranks copy state without a mean from one rank, average statistics, and send no constants."""

from functools import cache

import numpy as np
import pytest
import torch

from support.devices.gpus import needs_emulator
from support.gossip import untrained_state as workers
from support.gossip.untrained_state import FOLLOWED, OPTIONS, Stateful, noting_warnings
from support.gossip.workers import run_all
from support.processes.blocked_pairs import connected_pairs
from support.processes.ranks import run_ranks

RUNS = [*OPTIONS, "start and finish"]
FAST = ("every step", ("NaN", "every step"), "with_batch_norm")

pytestmark = [pytest.mark.integration, pytest.mark.dist]


@cache
def launch(fast):
    calls = {name: (workers.plain_run, name) for name in RUNS}
    calls |= {("NaN", name): (workers.with_bad_leader, name) for name in ("every step", "streamed")}
    calls |= {("short", topology): (workers.with_short_loops, topology) for topology in ("ring", "tree-packing")}
    others = ("costs", "with_batch_norm", "changing_late", "resumed", "under_a_callback", "with_growing_buffer")
    others += ("with_changing_base", "with_redrawn_layer", "resumed_without_one_state")
    calls |= {name: (getattr(workers, name),) for name in others}
    calls |= {("late", is_declared): (workers.with_late_buffer, is_declared) for is_declared in (True, False)}
    return run_all(4, {name: (noting_warnings, *call) for name, call in calls.items() if (name in FAST) == fast})


def found(name):
    """Return each rank's result and warnings."""
    return launch(name in FAST)[name]


def named(names):
    return [pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in names]


@pytest.mark.parametrize("name", named(RUNS))
def test_all_ranks_have_the_state_of_rank_0_after_a_round(name):
    for (history, _, _), _ in found(name):
        assert history[3::2] == [{4}, {6}, {8}]


@pytest.mark.parametrize("name", named(RUNS))
def test_the_averaged_model_has_means_of_statistics_and_the_rest_from_rank_0(name):
    for rank, ((_, saved, own), _) in enumerate(found(name)):
        assert all(np.all(np.equal(saved[tensor], 9)) for tensor in FOLLOWED)
        assert saved["norm.running_mean"] == [9 * 2.5] * 2
        np.testing.assert_allclose(saved["average.bias"], Stateful().average.bias + 9 * 2.5, rtol=1e-6)
        assert saved["ignored"] == [9 * (rank + 1)] * 2
        assert not {"base", "average.weight"} & saved.keys()
        assert own == {8 + rank + 1}


@pytest.mark.parametrize("name", named(RUNS))
def test_gossip_that_never_agrees_names_the_copied_tensors(name):
    told = [warning for _, warnings in found(name) for warning in warnings]
    assert len(told) == (name != "streamed")
    assert all("in_place" in warning and "counter" not in warning for warning in told)


@pytest.mark.slow
def test_state_uses_only_the_links_of_the_schedule_and_constants_stay():
    for rank, ((peers, sent, hashes), _) in enumerate(found("costs")):
        assert peers <= {(rank - 1) % 4, (rank + 1) % 4}
        assert sent < 2000 * 65  # the base alone has 200,000 bytes
        assert hashes == (1 + 7 if rank == 0 else 1)  # after the first step, and in rounds 1, 2, 4 ... 64


def test_batch_norm_costs_nothing_in_rounds():
    for (hashed, sent), _ in found("with_batch_norm"):
        assert hashed == 0
        assert sent == {2 * 2 * 64}  # two peers get two parameters of one cache line each


@pytest.mark.slow
def test_state_that_begins_to_change_late_is_found():
    for history, _ in found("changing_late"):
        assert history[15:] == [{6}, {7}, {8}, {9}, {10}]


@pytest.mark.parametrize("name", named(["every step", "streamed"]))
def test_nan_on_rank_0_does_not_spread_and_is_repaired(name):
    for (state, own_average, saved_average), _ in found(("NaN", name)):
        # With outer steps, rank 0 returns to its state after step 4 at once. Otherwise rank 1 leads from then on.
        assert state == {11 if name == "streamed" else 4 + 8 * 2}
        assert np.isfinite(saved_average).all()
        assert name == "every step" or np.isfinite(own_average).all()


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "tree-packing"])
def test_ranks_that_have_run_out_of_data_hand_over(topology):
    assert [state for state, _ in found(("short", topology))] == [{2 + 6 * 3}] * 4


@pytest.mark.slow
def test_a_resumed_run_copies_in_the_same_rounds():
    for (whole, resumed), _ in found("resumed"):
        assert resumed == whole


@pytest.mark.slow
def test_a_callback_leaves_the_mean_of_a_moving_average_and_resumes_each_rank_s_own():
    for (whole, resumed), _ in found("under_a_callback"):
        assert resumed == whole
        assert whole["frozen"] == [6, 6]
        np.testing.assert_allclose(whole["average.bias"], Stateful().average.bias + 6 * 2.5, rtol=1e-6)


@pytest.mark.slow
def test_a_base_model_that_changes_is_reported_and_not_sent():
    results, told = zip(*found("with_changing_base"), strict=True)
    assert all(state == [4, 4] and sent < 20_000 for state, sent in results)
    assert sum("the frozen base changed" in warning for warning in told[0]) == 1


@pytest.mark.slow
def test_a_buffer_of_unequal_shapes_stays():
    for rank, ((state, length), told) in enumerate(found("with_growing_buffer")):
        assert (state, length) == ({3}, 1 + 3 * (rank % 3 + 1))
        assert not any("table" in warning for warning in told)


@pytest.mark.slow
def test_a_buffer_that_begins_as_none_is_copied():
    assert list(found(("late", True))) == [(3, [])] * 4


@pytest.mark.slow
def test_a_buffer_that_rounds_do_not_copy_is_reported():
    for _, (in_training, when_saving) in found(("late", False)):
        assert "the model got codes after the mixer was created" in in_training
        assert "rounds have not copied codes" in when_saving


@pytest.mark.slow
def test_a_layer_that_only_looks_like_a_moving_average_is_named():
    for _, told in found("with_redrawn_layer"):
        assert ["the mean of average.weight, which looks like" in warning for warning in told] == [True]


@pytest.mark.slow
def test_a_rank_without_a_saved_state_copies_in_the_same_rounds_as_the_others():
    assert [state for state, _ in found("resumed_without_one_state")] == [{4}] * 4


@pytest.mark.slow
@pytest.mark.skipif(torch.__version__ < "2.8", reason="needs gloo's lazy connections")
def test_state_is_passed_around_blocked_pairs():
    blocked = [(0, 1), (0, 3), (2, 3)]  # what remains is the path 0, 2, 1, 3
    results, ends = zip(*run_ranks(workers.behind_firewalls, 4, blocked), strict=True)
    assert list(results) == [[({4}, 5)] * 2] * 4
    assert not connected_pairs(ends) & set(blocked)


@pytest.mark.slow
@pytest.mark.gpu
@needs_emulator
def test_gpus_copy_state_and_do_not_wait_for_constants():
    assert run_ranks(workers.on_gpus, 4, gpus=4) == [[{6}, [6 * 2.5] * 2, 0, [0, 0]]] * 4


@pytest.mark.slow
def test_shards_of_frozen_parameters_follow_the_rule():
    for state, change in run_ranks(workers.sharded, 4):
        assert state == {4}
        assert change == pytest.approx([4 * 1.5] * 4)
