"""Asynchronous gossip and A²CiD² in a training loop. No assertion depends on when the ranks happen to average."""

import platform
import sys

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design
from topokit.errors import InputError
from topokit_trainer import GossipMixer, Trainer
from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.mixer.combinations import combine
from topokit_trainer.mixer.settings import Settings

from support.cases.problems import blobs, linear, settings
from support.gossip import asynchronous as ranks
from support.gossip.asynchronous import RING, SIZE, change, mean_of_changes
from support.oracles.event_by_event import run_by_hand
from support.processes.ranks import caught, error_of, in_turn, mortal_ranks, run_ranks
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration

UNEVEN = (0, 5, 9, 12)
MEETING_WAYS = ("mix", "calls")
MEETING_STEPS = 16
MEETINGS = ("average_state_dict", "consensus_distance", "join")
STARTS = ("fresh", "loaded", "written", "resumed")
STOP_MOMENTS = ("before its values", "before its acknowledgement", "after its acknowledgement")
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="the test reads /proc")


def simulated_run(acid):
    """Return the call that replays a run of `topokit train` on mixers, its result, and that of the oracle."""
    schedule = design("pairwise", 4, graph="path", rate=1, seed=4)
    config = settings(steps=6, lr=0.1, momentum=0.9, weight_decay=0.01, perturb=0.3, speeds="1,3:0.4", acid=acid)
    trainer = Trainer(schedule, config, model=linear, data=blobs())
    start = final_parameters(trainer).copy()
    events = []
    gradients = [0] * 4
    for unit in range(config.steps):
        drawn = trainer.algorithm.clocks.events(unit)
        for time, node, other in zip(drawn.times.tolist(), drawn.node.tolist(), drawn.partner.tolist(), strict=True):
            if other < 0:
                inputs, targets = trainer.nodes.batches.of([node], [gradients[node]])
                gradients[node] += 1
            events.append((unit + time, node, other if other >= 0 else (inputs[0], targets[0])))
    trainer.run()
    dynamics = trainer.algorithm.dynamics
    by_hand, _ = run_by_hand(trainer, start, dynamics.eta, dynamics.alpha_tilde)
    return (ranks.on_a_simulated_clock, schedule, acid, start, events), final_parameters(trainer), by_hand


@pytest.fixture(scope="module")
def simulated():
    return {acid: simulated_run(acid) for acid in (False, True)}


@pytest.fixture(scope="module")
def found(simulated):
    """The results of four ranks in each scenario."""
    calls = {
        ("simulated", False): simulated[False][0],
        ("simulated", True): simulated[True][0],
        ("blocked", False): (ranks.with_a_blocked_rank, False),
        ("blocked", True): (ranks.with_a_blocked_rank, True),
        "uneven": (ranks.with_uneven_loops, UNEVEN),
        "evaluating": (ranks.with_ranks_that_evaluate,),
        "measuring": (ranks.with_ranks_that_evaluate_after_measuring,),
        "rolled back late": (ranks.rolled_back_after_an_evaluation,),
        "nan": (caught, ranks.with_nan),
        ("resumed", False): (ranks.resumed, False),
        ("resumed", True): (ranks.resumed, True),
        "loaded": (ranks.with_weights_loaded_at_the_end,),
        "budget": (ranks.with_a_budget,),
        ("rolled back", False): (caught, ranks.rolled_back, False),
        ("rolled back", True): (caught, ranks.rolled_back, True),
        "buffers": (caught, ranks.with_buffers),
        "mistakes": (ranks.mistakes,),
        "silent": (ranks.with_silent_neighbours,),
    }
    calls = {name: (ranks.keeping_all_steps, *call) for name, call in calls.items()}
    calls |= {("late", meeting): (caught, ranks.with_late_ranks, [3], meeting) for meeting in MEETINGS}
    calls["two late"] = (ranks.with_late_ranks, [1, 3], "join")
    calls |= {("more batches", others): (caught, ranks.with_more_batches, others) for others in (0, 4)}
    calls["always late"] = (caught, ranks.late_in_every_step)
    calls["repeating"] = (caught, ranks.repeating_a_discarded_step)
    calls["alone"] = (caught, ranks.alone_after_resuming)
    return dict(zip(calls, zip(*run_ranks(in_turn, 4, list(calls.values())), strict=True), strict=True))


@pytest.mark.dist
@pytest.mark.parametrize("acid", [False, True])
def test_on_a_simulated_clock_mixers_follow_the_runner_and_the_equations(found, simulated, acid):
    _, of_runner, by_hand = simulated[acid]
    np.testing.assert_allclose(found["simulated", acid], of_runner, rtol=0, atol=1e-12)
    np.testing.assert_allclose(found["simulated", acid], by_hand, rtol=0, atol=1e-12)
    assert np.abs(of_runner - simulated[not acid][1]).max() > 1e-3


def check_blocked_rank(results, tolerance):
    assert results[3]["untouched"]
    models = np.stack([own["own"] for own in results])
    for own in results:
        np.testing.assert_allclose([own["mean"], own["later"]], [mean_of_changes([30, 30, 30, 5])] * 2, atol=tolerance)
        assert own["inside"] == 0
        assert own["distance"] == pytest.approx(np.sqrt(models.var(axis=0).sum()))
        assert own["later distance"] < max(own["distance"], tolerance)  # four averagings can give exact consensus


@pytest.mark.dist
@pytest.mark.parametrize("acid", [False, True])
def test_fast_ranks_finish_while_one_is_blocked_and_the_mean_has_every_step(found, acid):
    check_blocked_rank(found["blocked", acid], 1e-12)


@pytest.mark.dist
@pytest.mark.gpu
@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float32, 1e-5), pytest.param(torch.bfloat16, 0.15, marks=pytest.mark.slow)]
)
def test_a_blocked_rank_does_not_delay_others_on_gpus_with_nccl(dtype, tolerance):
    check_blocked_rank(run_ranks(ranks.keeping_all_steps, 4, ranks.on_gpus, dtype, gpus=4), tolerance)


@pytest.mark.dist
def test_ranks_that_have_finished_keep_averaging_and_take_part_in_collective_calls(found):
    assert [len(means) for means, *_ in found["uneven"]] == [0, 1, 1, 1]
    for means, final, sent, averagings in found["uneven"]:
        for mean in means:
            np.testing.assert_allclose(mean, mean_of_changes([0, 4, 4, 4]), atol=1e-12)
        np.testing.assert_allclose(final[0], mean_of_changes(UNEVEN), atol=1e-12)
        assert sent == 64 * averagings  # a row is padded to 64 bytes
    assert sum(averagings for *_, averagings in found["uneven"]) % 2 == 0


@pytest.mark.dist
def test_ranks_keep_averaging_while_they_evaluate_the_averaged_model(found):
    for evaluated, final in found["evaluating"]:
        np.testing.assert_allclose(evaluated, mean_of_changes([3] * 4), atol=1e-12)
        np.testing.assert_allclose(final, mean_of_changes([3, 3, 3, 6]), atol=1e-12)


@pytest.mark.dist
def test_ranks_keep_averaging_after_they_measure_the_consensus_distance(found):
    np.testing.assert_allclose(found["measuring"], [mean_of_changes([3, 3, 3, 6])] * 4, atol=1e-12)


@pytest.mark.dist
def test_a_rank_that_evaluates_does_not_undo_a_rollback_of_the_others(found):
    np.testing.assert_allclose(found["rolled back late"], [mean_of_changes([8] * 4)] * 4, atol=1e-12)


@pytest.mark.dist
def test_a_step_with_nan_is_discarded(found):
    for rank, (mean, warned) in enumerate(found["nan"]):
        np.testing.assert_allclose(mean, mean_of_changes([6] * 4) - change(1, 2) / 4, atol=1e-12)
        assert ["rank 1 are not finite in round 3" in text for text in warned] == [True] * (rank == 1)


@pytest.mark.dist
@pytest.mark.parametrize("mixer_first", [False, True])
def test_resuming_restores_both_copies_independently_of_the_initial_weights(found, mixer_first):
    for mean, rounds, plain, _ in found["resumed", mixer_first]:
        np.testing.assert_allclose(mean, mean_of_changes([20, 4, 5, 6]), atol=1e-12)
        assert rounds == 0
        assert "the option acid was True and is False" in plain
    assert max(lead for *_, lead in found["resumed", mixer_first]) > 1e-9


@pytest.mark.dist
def test_weights_that_all_ranks_load_at_the_end_are_the_averaged_model(found):
    np.testing.assert_array_equal(found["loaded"], np.full((4, SIZE), 7.0))


@pytest.mark.dist
def test_ranks_share_one_budget_of_steps_that_counts_from_the_start_of_the_run(found):
    steps, means, later, in_rounds = zip(*found["budget"], strict=True)
    assert steps[3] <= 1
    assert sum(steps) >= 100
    np.testing.assert_allclose(means, [mean_of_changes(steps)] * 4, atol=1e-12)
    numbers = [number for own in later for number in own]
    assert len(numbers) >= 20
    assert sum(steps) == min(numbers) < max(numbers) < sum(steps) + 20
    assert in_rounds == ([0, 4, 8],) * 4


@pytest.mark.dist
def test_ranks_that_resume_without_steps_average_and_the_last_rank_is_warned(found):
    averagings, warned = zip(*found["alone"], strict=True)
    assert averagings[0] + averagings[2] >= averagings[3] > 5
    assert list(map(len, warned)) == [0, 0, 0, 1]
    assert "since ranks 0, 1, 2 stopped training" in warned[3][0]
    assert "mixer.steps(total)" in warned[3][0]


def mean_without_late_steps(late):
    discarded = sum(change(rank, step) for rank in late for step in (3, 4, 5, 9, 10, 11))
    return mean_of_changes([12] * 4) - discarded / 4


@pytest.mark.dist
@pytest.mark.parametrize("meeting", MEETINGS)
def test_a_rank_completes_one_step_while_the_others_wait_and_its_steps_count_again_after_the_meeting(found, meeting):
    for mean, warned in found["late", meeting]:
        np.testing.assert_allclose(mean, mean_without_late_steps([3]), atol=1e-12)
        assert warned == []


@pytest.mark.dist
def test_half_of_the_ranks_do_not_train_on_alone(found):
    np.testing.assert_allclose(found["two late"], [mean_without_late_steps([1, 3])] * 4, atol=1e-12)


@pytest.mark.dist
@pytest.mark.parametrize("others", [0, 4])
def test_steps_beyond_those_of_the_other_ranks_count_inside_join(found, others):
    discarded = sum(change(3, step) for step in range(1, others))
    epoch = mean_of_changes([others] * 3 + [30]) - discarded / 4
    for mean, warned in found["more batches", others]:
        np.testing.assert_allclose(mean, 2 * epoch, atol=1e-12)
        assert warned == []


@pytest.mark.dist
def test_ranks_that_meet_after_every_step_lose_none(found):
    for mean, warned in found["always late"]:
        np.testing.assert_allclose(mean, mean_of_changes([4] * 4), atol=1e-12)
        assert warned == []


@pytest.mark.dist
def test_a_discarded_step_is_not_taken_for_an_undone_round(found):
    for mean, warned in found["repeating"]:
        np.testing.assert_allclose(mean, 0.25, atol=0.02)
        assert warned == []


@pytest.mark.dist
def test_a_rollback_is_exact_after_a_collective_call_and_warns_otherwise(found):
    for mean, warned in found["rolled back", True]:
        np.testing.assert_allclose(mean, mean_of_changes([3] * 4), atol=1e-12)
        assert warned == []
    for _, (warning,) in found["rolled back", False]:
        assert "call mixer.consensus_distance() on all ranks right before loading" in warning


@pytest.fixture(scope="module")
def resumptions():
    """The results of four ranks in the scenarios in which a pause of the averaging must end early."""
    calls = {("meeting", way): (ranks.meeting_in_every_step, way, MEETING_STEPS) for way in MEETING_WAYS}
    calls |= {("first step", start): (ranks.with_a_long_first_step, start) for start in STARTS}
    calls["rolled back"] = (caught, ranks.rolled_back_while_measuring)
    calls["loading"] = (caught, ranks.loading_in_the_first_step)
    calls["waiting"] = (ranks.waiting_while_others_measure,)
    calls["pauses"] = (ranks.pauses_after_meetings,)
    calls = {name: (ranks.keeping_all_steps, *call) for name, call in calls.items()}
    return dict(zip(calls, zip(*run_ranks(in_turn, 4, list(calls.values())), strict=True), strict=True))


@pytest.mark.dist
@pytest.mark.parametrize("way", MEETING_WAYS)
def test_ranks_that_meet_in_every_step_keep_the_rate_and_the_mean(resumptions, way):
    rates, means = zip(*resumptions["meeting", way], strict=True)
    assert 0.8 < np.mean(rates) < 1.2
    np.testing.assert_allclose(means, [mean_of_changes([MEETING_STEPS] * 4)] * 4, atol=1e-12)


@pytest.mark.dist
def test_a_rank_without_steps_averages_between_the_measurements_of_the_others(resumptions):
    assert resumptions["waiting"][3] == [True, False, False, False]


@pytest.mark.dist
def test_a_rollback_is_exact_although_ranks_that_measure_in_every_step_do_not_pause(resumptions):
    for (is_paused, mean), warned in resumptions["rolled back"]:
        assert (is_paused, warned) == (False, [])
        np.testing.assert_allclose(mean, mean_of_changes([8] * 4), atol=1e-12)


@pytest.mark.dist
def test_other_meetings_still_pause_the_averaging(resumptions):
    assert resumptions["pauses"] == ([True, False, True, True],) * 4


@pytest.mark.dist
@pytest.mark.parametrize("start", STARTS)
def test_a_rank_averages_during_a_long_first_step_of_a_loop_over_steps(resumptions, start):
    steps, means = zip(*resumptions["first step", start], strict=True)
    assert steps[1] == 2
    loaded = 0 if start == "fresh" else 7
    np.testing.assert_allclose(means, [loaded + mean_of_changes(steps)] * 4, atol=1e-12)


@pytest.mark.dist
def test_a_load_inside_the_first_step_of_a_loop_over_steps_is_exact(resumptions):
    for mean, warned in resumptions["loading"]:
        np.testing.assert_allclose(mean, 7 + mean_of_changes([4] * 4), atol=1e-12)
        assert warned == []


def check_stopped_rank(results, tolerance):
    averagings, means = zip(*results, strict=True)
    np.testing.assert_allclose(means, [mean_of_changes([6, 3, 6])] * 3, atol=tolerance)
    assert averagings[0] == averagings[1] + averagings[2]  # rank 0 is the centre of the star


@needs_linux
@pytest.mark.dist
@pytest.mark.parametrize("moment", STOP_MOMENTS)
def test_a_rank_that_stalls_in_an_exchange_neither_moves_the_mean_nor_holds_up_its_partner(moment):
    check_stopped_rank(run_ranks(ranks.keeping_all_steps, 3, ranks.with_a_stopped_rank, moment), 1e-12)


@needs_linux
@pytest.mark.dist
@pytest.mark.gpu
def test_a_stall_does_not_move_the_mean_on_gpus():
    check_stopped_rank(run_ranks(ranks.keeping_all_steps, 3, ranks.with_a_stopped_rank_on_gpus, gpus=3), 1e-5)


@pytest.mark.dist
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the test sets an option of glibc's allocator")
@pytest.mark.parametrize("tensors", [1, 400])
def test_a_new_mixer_fills_one_copy_however_many_tensors_the_model_has(tensors):
    """The other two copies are allocated, but become resident only in the first averaging."""
    for copies in run_ranks(ranks.resident_copies, 2, tensors, 8_000_000):
        assert 0.7 < copies < 1.3


@pytest.mark.dist
def test_after_a_rank_fails_join_averages_until_the_others_have_finished():
    with mortal_ranks(ranks.joining_after_a_death, 3) as group:
        for averagings, error in group.results(1, 2):
            assert averagings > 5
            assert "After a failure, save this rank's own model" in error


@pytest.mark.dist
def test_statistics_are_averaged_and_other_state_is_that_of_rank_0_with_a_warning(found):
    for rank, ((statistics, scale, own), warned) in enumerate(found["buffers"]):
        assert statistics == pytest.approx([0.15, 0.3])
        assert (scale, own) == (1, 1 + rank)
        assert [text.startswith("scale changed without being trained") for text in warned] == [True]


@pytest.mark.dist
def test_different_settings_and_unfreezing_are_refused(found):
    for errors in found["mistakes"]:
        assert "option acid" in errors["acid"]
        assert "use the same schedule on all ranks" in errors["schedule"]
        assert "a layer was unfrozen" in errors["unfrozen"]


@pytest.mark.dist
def test_a_silent_or_ended_neighbour_is_logged_once(found):
    for rank, (silent, ended) in enumerate(found["silent"]):
        assert silent.startswith(f"rank {rank} receives no heartbeats (UDP) from rank {(rank - 1) % 4}")
        assert ended.startswith(f"rank {(rank + 1) % 4} has ended")


@pytest.mark.dist
def test_ranks_train_on_without_those_that_have_ended():
    with mortal_ranks(ranks.with_ranks_that_end, 4) as group:
        results = group.results(0, 3)
    for (said, error, model), (rank, ended) in zip(results, [(0, 1), (3, 2)], strict=True):
        assert said[0].startswith(f"rank {ended} has ended, and rank {rank} trains on without it")
        assert error.startswith(f"rank {rank} waits for rank")
        assert np.isfinite(model).all()


@pytest.mark.parametrize(
    ("topology", "options", "problem"),
    [
        (RING, {"every": 4}, "pairwise:rate=0.25"),
        (RING, {"outer": "diloco"}, "does not work with outer="),
        (RING, {"compressor": "sign"}, "does not work with compressor="),
        (RING, {"split_batch": True}, "split_batch=True"),
        ("ring", {"acid": True}, "acid=True needs a pairwise schedule"),
        ("tree-packing", {"acid": True}, "acid=True needs a pairwise schedule"),
    ],
)
def test_unsupported_options_are_refused_on_any_number_of_ranks(topology, options, problem):
    given = Settings.of(**{"every": None, "outer": None, "compressor": None} | options)
    for size in (1, 4):
        assert problem in error_of(combine, topology, given, size)


def test_one_rank_trains_alone_and_refuses_what_several_would():
    mixer = GossipMixer(ranks.zeros(), RING, acid=True)
    ranks.take(mixer, range(3))
    np.testing.assert_allclose(ranks.mean_model(mixer), mean_of_changes([3]))
    assert (mixer.rounds, mixer.averagings) == (3, 0)
    for call in (mixer.start, mixer.finish):
        assert "already runs in the background" in error_of(call)
    with pytest.raises(InputError, match="does not work with mesh="):
        combine(RING, Settings.of(None, None, None), 4, has_mesh=True)
    with pytest.raises(InputError, match="Callbacks and elastic runs do not support"):
        FixedRanks(nn.Linear(1, 1), RING, {}, dict)
