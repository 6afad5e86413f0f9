"""Several rounds per step: real ranks and the runner against dense equations, their counts, and what they refuse."""

from functools import partial
from math import nan

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design, recommend
from topokit.errors import InputError
from topokit_trainer import TrainConfig, sweep, train
from topokit_trainer.gossip import GossipMixer, gossip

from support.gossip import drift, early_receives, momentum, ordinary_loops, several_rounds
from support.gossip.momentum import RANKS, Case, on_ranks, runner_of, start_and_batches
from support.gossip.several_rounds import ROUNDS, WIDTH
from support.gossip.workers import run_all
from support.processes.ranks import run_ranks
from support.runner.workers import final_parameters

# These rounds change, and do not average exactly, so a wrong round changes the result.
case_of = partial(Case, overlap=False, rounds=ROUNDS, topology="path", failures=0.3)
MAIN = [
    case_of("local", special="resumed"),
    case_of("local", dtype="int8", rounds=4, special="hooks"),
    case_of("mixed", dtype="int8", special="resumed"),
    case_of("quasi-global", special="resumed"),
    case_of("drift", dtype="int8", special="resumed", rounds=2),
    case_of("drift", adam=True, dtype="int8", special="resumed"),
    case_of("drift", adam=True, dtype="bfloat16", special="masters", topology="directed-ring", failures=0),
]
ONLY_ON_RANKS = [case_of("drift", special="unfrozen", reloads=True), case_of("drift", adam=True, special="FSDP2")]
METHODS = [*map(case_of, ("local", "mixed", "quasi-global", "drift")), case_of("drift", adam=True)]
SCRIPTS = [case._replace(special=script) for case in METHODS for script in ("uneven", "spike, model, optimizer")]
# Rank 0 has a peer only in the second round.
PAIRS = [(np.eye(RANKS) + np.eye(RANKS)[partners]) / 2 for partners in ([0, 2, 1, 3], [1, 0, 3, 2])]
QUADRATIC = {"nodes": 8, "problem": "quadratic:zeta=3", "lr": 0.02}


def by_equations(case, problem):
    return (drift if case.mixing == "drift" else momentum).by_equations(case, *problem)


@pytest.fixture(scope="module")
def problem():
    return start_and_batches()


@pytest.mark.integration
@pytest.mark.dist
@pytest.mark.timeout(400)
class TestRanks:
    @pytest.fixture(scope="class")
    @classmethod
    def found(cls, problem):
        calls = {case: (on_ranks, case, case.schedule(), *problem) for case in MAIN + ONLY_ON_RANKS}
        calls |= {case: (ordinary_loops.on_ranks, case, case.schedule()) for case in SCRIPTS}
        calls |= {(a, b): (several_rounds.resumed_with, a, b) for a, b in [(1, 3), (3, 1), (3, 3)]}
        calls |= {("unequal", rank): (several_rounds.unequal, rank) for rank in (0, 2)}
        for mixing in ("mixed", "quasi-global"):
            calls[mixing] = partial(momentum.with_bad_batch, rounds_per_step=ROUNDS), mixing, False
        calls["adam"] = partial(drift.with_bad_batch, rounds_per_step=ROUNDS), nan, False
        calls |= {"idle": (several_rounds.with_nan, PAIRS, 1), "always": (several_rounds.with_nan, "ring", 12)}
        calls |= {"counted": (several_rounds.counted,), "behind": (several_rounds.behind, 10)}
        return run_all(RANKS, calls, timeout=300)

    def test_they_equal_the_equations(self, found, problem):
        for case in MAIN + ONLY_ON_RANKS:
            np.testing.assert_allclose(found[case], by_equations(case, problem), rtol=0, atol=1e-10, err_msg=str(case))

    def test_they_equal_the_runner(self, found):
        for case in MAIN:
            runner = runner_of(case)
            runner.run()
            np.testing.assert_allclose(found[case], final_parameters(runner), rtol=0, atol=1e-10, err_msg=str(case))

    def test_uneven_loops_and_rollbacks_equal_the_equations(self, found):
        for case in SCRIPTS:
            told, weights = zip(*found[case], strict=True)
            expected = ordinary_loops.Equations(case, case.schedule()).train()
            np.testing.assert_allclose(weights, expected, atol=1e-10, err_msg=str(case))
            assert not any(told), case

    def test_a_step_counts_the_number_and_the_bytes_of_all_rounds(self, found):
        sent = ROUNDS * 2 * 4 * WIDTH
        assert found["counted"] == ([(ROUNDS, sent), (6 * ROUNDS, sent)],) * RANKS

    def test_a_rank_may_be_ten_steps_behind(self, found):
        for (warning,), rounds in found["behind"]:
            assert "different numbers of steps" in warning
            assert rounds == 11 * ROUNDS

    def test_nan_is_replaced_in_the_first_round_with_a_peer(self, found):
        _, replaced, values = zip(*found["idle"], strict=True)
        assert replaced == ([True], [False], [False], [False])
        assert values == (1.5, 1.875, 1.875, 2.25)

    def test_nan_in_every_step_warns_only_twice(self, found):
        (_, second), replaced, _ = found["always"][0]
        assert "10th time in a row" in second
        assert all(replaced)

    @pytest.mark.parametrize("method", ["mixed", "quasi-global", "adam"])
    def test_a_bad_gradient_reaches_no_peer(self, found, method):
        told, values, *steps = zip(*found[method], strict=True)
        assert [len(each) for each in told] == [0, 1, 0, 0]
        assert np.isfinite(np.concatenate(values)).all()
        assert steps == ([(8,) * RANKS] if method == "adam" else [])

    @pytest.mark.parametrize(
        ("name", "text"),
        [
            ((1, 3), "rounds_per_step was 1 and is 3; use the settings of the saved run"),
            ((3, 1), "rounds_per_step was 3 and is 1; use the settings of the saved run"),
            (("unequal", 0), "and 1 on rank 0. All ranks need the same"),
            (("unequal", 2), "rounds_per_step is 1 on rank 2"),
        ],
    )
    def test_all_ranks_refuse_another_number(self, found, name, text):
        assert all(text in error for (error,) in found[name])
        assert not any(found[3, 3])

    def test_early_receives_change_no_result(self, problem):
        case, run = MAIN[5], ("ring", 8, {"rounds_per_step": ROUNDS, "correct_drift": True, "link_failures": 0.3})
        calls = [(early_receives.both_ways, on_ranks, case, case.schedule(), *problem), (early_receives.run_of, *run)]
        mixers, runs = zip(*run_ranks(early_receives.through_sockets, RANKS, calls, timeout=300), strict=True)
        early, late, posted = zip(*mixers, strict=True)
        assert any(posted)
        np.testing.assert_allclose([early, late], [by_equations(case, problem)] * 2, rtol=0, atol=1e-10)
        alone = early_receives.run_of(*run)
        for key in ("round", "consensus_distance", "bytes_sent_per_node"):
            assert runs[0][key] == pytest.approx(alone[key], rel=1e-4)

    @pytest.mark.gpu
    def test_gpus_equal_the_equations(self, problem):
        calls = {case: (on_ranks, case, case.schedule(), *problem, "cuda") for case in (MAIN[2], MAIN[5])}
        for case, found in run_all(RANKS, calls, gpus=RANKS, timeout=300).items():
            np.testing.assert_allclose(found, by_equations(case, problem), rtol=0, atol=1e-10, err_msg=str(case))


@pytest.mark.integration
@pytest.mark.parametrize("method", [{}, {"correct_drift": True}, {"momentum": 0.5, "momentum_mixing": "quasi-global"}])
def test_the_runner_resumes_only_with_the_same_number(method, tmp_path):
    run = partial(train, "ring", rounds_per_step=ROUNDS, link_failures=0.3, **QUADRATIC, **method)
    run(steps=5, out=tmp_path)
    with pytest.raises(InputError, match="holds a run with rounds-per-step 3, not 2"):
        run(steps=9, out=tmp_path, rounds_per_step=2)
    resumed, whole = run(steps=9, out=tmp_path).final, run(steps=9).final
    assert whole["round"] == 9 * ROUNDS
    assert all(resumed[key] == whole[key] for key in ("round", "consensus_distance", "bytes_sent_per_node"))


@pytest.mark.integration
@pytest.mark.dist
def test_a_mixer_has_the_rounds_of_its_design_or_of_its_saved_run():
    found = run_all(RANKS, {saved: (several_rounds.designed, RANKS, saved) for saved in (None, 1)}, timeout=300)
    W = design("ring", RANKS).round(0).to_dense()
    for saved, rounds in ((None, ROUNDS), (1, 1)):
        counts, values = zip(*found[saved], strict=True)
        assert set(counts) == {rounds}
        assert values == pytest.approx(np.linalg.matrix_power(W, rounds) @ np.arange(RANKS))


@pytest.mark.integration
@pytest.mark.dist
def test_a_step_of_chebyshev_is_its_period_unless_a_saved_run_had_fewer_rounds():
    name = "chebyshev:graph=path"  # which is exact after one round for each nonzero eigenvalue
    found = run_all(RANKS, {saved: (several_rounds.named, name, saved) for saved in (None, 1)}, timeout=300)
    assert list(found[None]) == [(RANKS - 1, pytest.approx((RANKS - 1) / 2))] * RANKS
    assert [rounds for rounds, _ in found[1]] == [1] * RANKS


def test_a_run_with_chebyshev_agrees_after_each_step():
    last = train("chebyshev:graph=path", steps=2, **QUADRATIC).final
    assert (last["round"], last["consensus_distance"]) == (2 * 7, pytest.approx(0, abs=1e-10))


def test_a_run_has_the_rounds_of_its_design_by_default():
    mean = recommend("path", 8, goal="exact-mean").best.schedule
    last = sweep(mean, steps=2, **QUADRATIC).records[0].last()
    assert (last["round"], last["consensus_distance"]) == (2 * mean.period, pytest.approx(0, abs=1e-12))
    three = design("ring", 8).recording(rounds_per_step=3)
    for options, rounds in (({}, 3), ({"rounds_per_step": 1}, 1), ({"algorithm": "gradient-tracking"}, 1)):
        assert sweep(three, steps=2, **options, **QUADRATIC).records[0].last()["round"] == 2 * rounds
    with pytest.raises(InputError, match=r"designed for 3 rounds per step, .* pass --rounds-per-step 1"):
        train(three, steps=2, order="awc", **QUADRATIC)


def test_a_sweep_counts_the_rounds_and_the_bytes_of_each_run():
    runs = sweep("ring", steps=5, rounds_per_step=[1, 4], **QUADRATIC)
    for run, rounds in zip(runs.records, (1, 4), strict=True):
        last = run.last()
        assert f"rounds-per-step={rounds}" in run.name
        assert (last["round"], last["bytes_sent_per_node"]) == (5 * rounds, 5 * rounds * 2 * last["model_bytes"])


@pytest.mark.parametrize(
    "other",
    [
        {"local_steps": 2},
        {"order": "awc"},
        {"order": "cta"},
        {"outer_every": 2},
        {"on_failure": "reweight"},
        {"algorithm": "gradient-tracking"},
    ],
)
def test_the_runner_refuses_unsupported_settings(other):
    with pytest.raises(InputError, match=r"--rounds-per-step (does not work with --|only applies to dsgd)"):
        TrainConfig(rounds_per_step=2, **other)


@pytest.mark.parametrize("rounds", [0, 1.5, True, "4", 65])
def test_the_mixer_refuses_a_bad_number(rounds):
    with pytest.raises(InputError, match="rounds_per_step must be a whole number"):
        GossipMixer(nn.Linear(2, 2), "ring", rounds_per_step=rounds)


def test_a_single_rank_counts_its_rounds_and_refuses_overlap():
    model = nn.Linear(2, 2)
    with gossip(model, torch.optim.SGD(model.parameters()), "ring", overlap=True, rounds_per_step=4) as mixer:
        for act in (mixer.start, mixer.finish, partial(model, torch.ones(2))):
            with pytest.raises(InputError, match=r"rounds_per_step= works only with mix\(\)"):
                act()
        assert mixer.mix().number == 4
