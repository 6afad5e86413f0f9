"""TELEPORTATION in one's own loop, against the runner, its equations, and one process that keeps all the models."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from topokit.errors import InputError
from topokit_trainer import ElasticMixer
from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.mixer.combinations import combine
from topokit_trainer.mixer.settings import Settings

from support.gossip import teleporting as loops
from support.gossip.teleporting import PAIR, RANKS, STEPS, THREE, WALK, Loop, holders
from support.gossip.workers import run_all
from support.oracles.equations import ByHand, teleportation
from support.processes.ranks import caught, error_of, run_ranks
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration

STATEFUL = Loop(THREE, model=loops.Stateful)
MASTERS = Loop(THREE, optimizers=loops.with_masters, dtype=torch.bfloat16, names_masters=True)
IN_BFLOAT16 = 0.02  # the tolerance for mixed models, whose gradients are rounded to 8 bits
WITHOUT_ONE = tuple(0 if rank == holders(WALK, 1)[0] else STEPS for rank in range(RANKS))
LOOPS = {
    "one model": Loop(WALK),
    "all ranks": Loop("teleportation:active=4,inner=one-peer-exponential"),
    "groups and local steps": Loop(THREE, optimizers=loops.in_groups, every=3),
    "two optimizers": Loop(optimizers=loops.two_optimizers),
    "LBFGS": Loop(WALK, optimizers=loops.quasi_newton),
    "state in groups": Loop(optimizers=loops.counts_in_groups),
    "sparse momentum": Loop(model=loops.Lookup, optimizers=loops.momentum),
    "fused, channels last": Loop(model=loops.Convolution, optimizers=loops.fused_adam),
    "bfloat16": Loop(WALK, dtype=torch.bfloat16),
    "master weights": MASTERS,
    "buffers": STATEFUL,
    "frozen parameters": Loop(WALK, model=loops.Follower),
    "frozen parameters, a rank without data": Loop(WALK, model=loops.Follower, lengths=WITHOUT_ONE),
    "inactive ranks train too": replace(STATEFUL, schedule=PAIR, ignores_active=True),
    "scheduler": Loop(scheduler="on all ranks"),
    "hooks": Loop(has_hooks=True, scheduler="on all ranks"),
    "uneven data": Loop(optimizers=loops.momentum, lengths=(12, 5, 1, 9)),
    "resumed": replace(STATEFUL, schedule=PAIR, every=2, resumes_at=3),
    "NaN": Loop(THREE, poisoned=(4, holders(THREE, 4)[1])),
}
FAST = ("inactive ranks train too", "frozen parameters", "NaN")
WARNED = {  # a loop, and a part of its warning
    "NaN in the only model": (Loop(WALK, poisoned=(4, holders(WALK, 4)[0])), "no other model to replace them"),
    "NaN in buffers": (replace(STATEFUL, poisoned=(4, holders(THREE, 4)[1])), "this state has NaN values"),
}
FALLING_BEHIND = [
    ("cosine", "before", WALK),
    ("warm-up", "after", PAIR),
    ("stairs", "before", PAIR),
    ("exponential", "after", WALK),
]
KEEPING_UP = [("stairs", "all", WALK), ("cosine", "all", THREE), ("cosine", "skips", PAIR), ("warm-up", "skips", WALK)]
SCRIPTS = (
    loops.running_ahead,
    loops.with_copies_as_parameters,
    loops.with_one_of_two_optimizers,
    loops.with_too_many_active,
    loops.with_overlap,
    loops.with_mix_only_while_active,
    loops.with_a_skipped_step,
    loops.with_unfreezing,
    loops.with_another_optimizer_on_one_rank,
)


def like_the_runner(name):
    run = ByHand(loops.runner_case(name))
    samples = [[run.batches.samples(node, k) for k in range(run.steps)] for node in range(RANKS)]
    batches = [[(run.problem.x[batch], run.problem.y[batch]) for batch in own] for own in samples]
    return loops.like_the_runner, run.config, run.schedule, run.start[0], batches


@pytest.fixture(scope="module")
def four():
    calls = {name: like_the_runner(name) for name in loops.RUNNER_CASES}
    calls["scheduler in join"] = (caught, loops.with_a_scheduler_in_join)
    calls |= {("rates", by_hand): (caught, loops.with_rates_of_active_ranks, by_hand) for by_hand in (False, True)}
    calls |= {case: (error_of, loops.with_a_scheduler, *case) for case in FALLING_BEHIND + KEEPING_UP}
    return run_all(RANKS, calls | {name: (loops.on_rank, LOOPS[name]) for name in FAST})


@pytest.fixture(scope="module")
def others():
    return run_all(RANKS, {name: (loops.on_rank, loop) for name, loop in LOOPS.items() if name not in FAST})


@pytest.fixture(scope="module")
def mistakes():
    calls = {name: (loops.on_rank, loop) for name, (loop, _) in WARNED.items()}
    calls["hidden masters"] = error_of, loops.on_rank, replace(MASTERS, names_masters=False)
    return run_all(RANKS, calls | {script: (script,) for script in SCRIPTS})


@pytest.mark.dist
@pytest.mark.parametrize("name", loops.RUNNER_CASES)
def test_four_ranks_give_the_trajectory_of_the_runner_and_of_the_equations(four, name):
    config, schedule = like_the_runner(name)[1:3]
    last = config.steps // config.local_steps
    for number in (1, last // 2, last):
        found = np.stack([four[name][rank][number] for rank in holders(schedule, number)])
        trainer = loops.runner_case(name, steps=number * config.local_steps)
        assert np.abs(found - teleportation(ByHand(trainer))).max() < 1e-12
        trainer.run()
        assert np.abs(found - final_parameters(trainer)).max() < 1e-12


def check_against_one_process(loop, ranks, tolerance):
    expected, _ = caught(loops.in_one_process, replace(loop, device="cpu"))
    last = holders(loop.schedule, STEPS // loop.every)
    assert [found["active"] for found in ranks] == [rank in last for rank in range(RANKS)]
    for name in expected[0]:
        tokens = np.stack([state[name] for state in expected])
        assert np.abs(np.stack([ranks[rank]["own"][name] for rank in last]) - tokens).max() < tolerance, name
        mean = tokens[0] if name == "centre" else tokens.mean(axis=0)
        for found in ranks:
            assert np.abs(found["mean"][name] - mean).max() < tolerance, name


@pytest.mark.dist
@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in LOOPS])
def test_models_move_with_their_optimizers_and_buffers_and_only_they_are_averaged(request, name):
    loop = LOOPS[name]
    ranks = request.getfixturevalue("four" if name in FAST else "others")[name]
    check_against_one_process(loop, ranks, IN_BFLOAT16 if name == "master weights" else 1e-10)
    said = [text.partition(",")[0] for found in ranks for text in found["warnings"]]
    if loop.poisoned is None and all(loop.lengths):
        assert said == []


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.parametrize("name", WARNED)
def test_a_mistake_gets_a_warning(mistakes, name):
    assert any(WARNED[name][1] in text for found in mistakes[name] for text in found["warnings"])


@pytest.mark.dist
@pytest.mark.parametrize("case", FALLING_BEHIND)
def test_a_scheduler_that_steps_only_on_active_ranks_stops_all_ranks(four, case):
    assert all("call scheduler.step() and set learning rates on all ranks" in error for error in four[case])


@pytest.mark.dist
@pytest.mark.parametrize("by_hand", [False, True])
def test_active_ranks_alone_may_set_rates_that_count_no_steps(four, by_hand):
    ratios, warned = zip(*four["rates", by_hand], strict=True)
    assert [ratio for own in ratios for ratio in own] == pytest.approx([1] * 30)
    assert max(map(len, warned)) == int(by_hand)


@pytest.mark.dist
@pytest.mark.parametrize("case", KEEPING_UP)
def test_a_scheduler_on_all_ranks_may_miss_a_step(four, case):
    assert list(four[case]) == [""] * RANKS


@pytest.mark.dist
def test_hidden_master_weights_stop_all_ranks(mistakes):
    assert all("master_weights=" in error for error in mistakes["hidden masters"])


@pytest.mark.dist
def test_the_next_rank_replaces_a_model_with_nan_and_names_the_rank_that_it_came_from(four):
    step, source = LOOPS["NaN"].poisoned
    receiver = holders(THREE, step + 1)[1]
    replaced = [(rank, one.number) for rank in range(RANKS) for one in four["NaN"][rank]["rounds"] if one.replaced]
    assert replaced == [(receiver, step + 1)]
    assert f"the parameters of rank {source} are not finite in round 5" in four["NaN"][receiver]["warnings"][0]


@pytest.mark.dist
@pytest.mark.slow
def test_buffers_with_nan_do_not_move(mistakes):
    assert all(np.isfinite(x).all() for x in mistakes["NaN in buffers"][0]["mean"].values())


@pytest.mark.dist
def test_the_consensus_distance_is_that_of_the_active_ranks(four):
    ranks = four["NaN"]
    X = np.stack([np.concatenate(list(found["own"].values())) for found in ranks if found["active"]])
    distance = np.sqrt(((X - X.mean(axis=0)) ** 2).sum(axis=1).mean())
    assert [found["distance"] for found in ranks] == pytest.approx([distance] * RANKS)


@pytest.mark.dist
def test_inactive_ranks_send_nothing_and_constants_stay_where_they_are(four):
    for rank, found in enumerate(four["inactive ranks train too"]):
        for step, done in enumerate(found["rounds"]):
            assert done.bytes_sent < (20_000 if rank in holders(PAIR, step) else 1)  # the constant has 400 kB


@pytest.mark.dist
def test_a_rank_without_data_hands_over_no_old_learning_rate(four):
    for ratios, warned in four["scheduler in join"]:
        assert (set(ratios), warned) == ({1.0}, [])


@pytest.mark.dist
@pytest.mark.slow
def test_ranks_do_not_wait_for_rounds_in_which_they_have_no_part(mistakes):
    assert set(mistakes[loops.running_ahead]) == {False, True}


@pytest.mark.dist
@pytest.mark.slow
def test_step_counts_follow_the_model_through_skipped_steps_and_new_groups(mistakes):
    assert list(filter(None, mistakes[loops.with_a_skipped_step])) == [[5] * 4]
    assert list(filter(None, mistakes[loops.with_unfreezing])) == [[5, 5, 8, 8]] * 2


@pytest.mark.dist
@pytest.mark.slow
def test_an_invalid_script_raises_an_explanatory_error(mistakes):
    assert all("pass the copies as master_weights=" in said for said in mistakes[loops.with_copies_as_parameters])
    assert all("does not update 2.weight" in said for (said,) in mistakes[loops.with_one_of_two_optimizers])
    assert "outside of `if mixer.active:`" in str(mistakes[loops.with_mix_only_while_active])
    assert all("needs at least 5 nodes" in said for said in mistakes[loops.with_too_many_active])
    assert all("works only with mix()" in said for said in mistakes[loops.with_overlap])
    (said,) = filter(None, mistakes[loops.with_another_optimizer_on_one_rank])
    assert f"rank {holders(WALK, 0)[0]} has the optimizer SGD with groups of [4] parameters" in said


@pytest.mark.parametrize(
    ("schedule", "options", "problem"),
    [
        (PAIR, {"optimizer": None}, "optimizer=optimizer"),
        (PAIR, {"optimizer": "adam"}, "must be a torch.optim.Optimizer"),
        (PAIR, {"outer": "average"}, "TELEPORTATION does not work with outer="),
        (PAIR, {"compressor": "sign"}, "TELEPORTATION does not work with compressor="),
        (PAIR, {"split_batch": True}, "TELEPORTATION does not work with split_batch=True"),
        ("teleportation:active=1,2", {}, "--search-active"),
    ],
)
def test_one_rank_refuses_what_more_ranks_would(schedule, options, problem):
    model = nn.Linear(2, 2)
    with pytest.raises(InputError, match=problem):
        GossipMixer(model, schedule, **{"optimizer": loops.adam(model)} | options)


@pytest.mark.parametrize(
    ("schedule", "options"), [(PAIR, {}), ("ring", {"trigger": "constant:1", "compressor": "sign"})]
)
def test_one_rank_refuses_to_overlap_teleportation_or_a_trigger(schedule, options):
    model = nn.Linear(2, 2)
    mixer = GossipMixer(model, schedule, optimizer=loops.adam(model), **options)
    for call in (mixer.start, mixer.finish):
        with pytest.raises(InputError, match="works only with mix"):
            call()


def test_meshes_sites_and_callbacks_are_refused():
    with pytest.raises(InputError, match="does not work with mesh="):
        combine(PAIR, Settings.of(None, None, None), RANKS, has_mesh=True, has_optimizer=True)
    with pytest.raises(InputError, match="Callbacks and elastic runs do not support it"):
        ElasticMixer(nn.Linear(2, 2), PAIR, state=[], site="a")
    model = nn.Linear(2, 2)
    stateful = {"optimizer": loops.adam(model)[0]}
    with pytest.raises(InputError, match="Callbacks and elastic runs do not support it"):
        FixedRanks(model, PAIR, {}, stateful.copy)
    with pytest.raises(InputError, match="does not work with trigger="):
        FixedRanks(model, PAIR, {"trigger": "constant:1", "compressor": "sign"}, stateful.copy)


@pytest.mark.parametrize("schedule", ["ring", "teleportation:active=20"])
def test_a_single_rank_is_always_active(schedule):
    model = nn.Linear(2, 2)
    mixer = GossipMixer(model, schedule, optimizer=loops.adam(model))
    assert [(mixer.active, mixer.mix().number) for _ in range(3)] == [(True, 1), (True, 2), (True, 3)]


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.parametrize(("device", "gpus"), [("cpu", 0), pytest.param("cuda", RANKS, marks=pytest.mark.gpu)])
def test_a_rank_that_fails_ends_those_that_wait_for_a_model(device, gpus):
    said = run_ranks(loops.until_a_rank_fails, RANKS, 6, device, gpus=gpus)
    assert said.pop(holders(WALK, 6)[0]) == ""
    assert all("which has ended or does not answer" in text for text in said)


@pytest.mark.dist
@pytest.mark.slow
def test_a_wait_beyond_the_time_out_says_how_to_allow_it():
    ranks = run_ranks(loops.beyond_the_time_out, RANKS)
    assert any("pass a time-out that covers many rounds" in said for said in ranks)


@pytest.mark.dist
@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.parametrize("gpus", [RANKS, 1])
def test_models_move_between_gpus(gpus):
    cases = {name: replace(LOOPS[name], device="cuda") for name in ("resumed", "NaN", "uneven data")}
    found = run_all(RANKS, {name: (loops.on_rank, loop) for name, loop in cases.items()}, gpus=gpus)
    for name, loop in cases.items():
        check_against_one_process(loop, found[name], 1e-9)
