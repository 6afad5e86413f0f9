"""A run with a budget ends at the last step within it, and equals a run with as many steps."""

import json
import re
from functools import partial
from math import cos, pi
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from topokit import design
from topokit.errors import InputError
from topokit.network import Network
from topokit.network.steps import StepTimeSimulator
from topokit_trainer import TrainConfig, Trainer, sweep, train
from topokit_trainer.runner.algorithms import Algorithm
from topokit_trainer.runner.config.train_config import arguments_from_config
from topokit_trainer.runner.loops import budget as budget_module
from topokit_trainer.runner.loops import engine_check
from topokit_trainer.runner.record import seconds, waits

from support.cases.algorithms import CASES, case_of
from support.cases.budgets import budget_and_steps, budget_and_steps_on_ranks
from support.cases.changing_models import TIMES, result_of, spoil_vmap_after
from support.cases.problems import blobs, linear, settings
from support.cases.sent_messages import Pairs, two_fast_links
from support.processes.ranks import run_ranks
from support.runner.breaking import KilledError, without_time

QUICK_CASES = ["dsgd, local steps", "squarm-sgd", "gossip-isoloco, top-k", "teleportation", "push-sum, sampled"]
SINGLE_MODEL_CASES = [name for name in CASES if name != "teleportation, reset"]
FIXED_TRAFFIC = ["dsgd, plain", "dsgd", "dsgd, outer steps", "diloco", "ceca, Adam", "choco-sgd, QSGD", "gasloc"]
PROBLEM = {"nodes": 4, "problem": "quadratic:dimension=10"}
ROUND = 2 * 10 * 8  # the bytes that a node of a ring sends for that problem
TRIGGERED = {"algorithm": "sparq-sgd", "compressor": "sign", "consensus_step": 0.3, "trigger": "step:0,300,20"}


def assert_same(found, expected, tolerance=0.0):
    (rows, metrics, _), (expected_rows, expected_metrics, _) = found, expected
    for row, expected_row in zip(metrics, expected_metrics, strict=True):
        assert row == pytest.approx(expected_row, abs=tolerance)
    assert rows.keys() == expected_rows.keys()
    for key, row in rows.items():
        np.testing.assert_allclose(row, expected_rows[key], rtol=tolerance, atol=tolerance)


def quick_or_slow(names):
    return [name if name in QUICK_CASES else pytest.param(name, marks=pytest.mark.slow) for name in names]


@pytest.mark.parametrize("name", quick_or_slow(SINGLE_MODEL_CASES))
def test_every_algorithm_ends_at_the_last_step_within_its_budget(name):
    found, expected, budget = budget_and_steps(name, lr_schedule="constant")
    assert found[1][-1]["bytes_sent_per_node"] <= budget
    assert_same(found, expected, 1e-12)


@pytest.mark.parametrize("lr_schedule", ["cosine", "step"])
@pytest.mark.parametrize("name", FIXED_TRAFFIC)
def test_with_fixed_traffic_the_rates_are_those_of_as_many_steps(name, lr_schedule):
    found, expected, _ = budget_and_steps(name, spent_at=17, lr_schedule=lr_schedule, warmup=3)
    assert_same(found, expected, 1e-12)


@pytest.mark.parametrize("clock", ["simulated", "timed"])
def test_a_simulated_clock_ends_at_its_budget(clock):
    def rows(**limit):
        return without_time(train("pairwise", **PROBLEM, clock=clock, **limit).metrics)

    found = rows(budget="2kB")
    steps = found[-1]["step"]
    assert found == rows(steps=steps)
    assert found[-1]["bytes_sent_per_node"] <= 2000 < rows(steps=steps + 1)[-1]["bytes_sent_per_node"]


@pytest.mark.dist
@pytest.mark.integration
def test_ranks_end_together():
    cases = [("squarm-sgd", "constant"), ("dsgd", "cosine"), ("gossip-diloco, overlap", "constant")]
    cases += [("teleportation", "constant"), ("allreduce", "cosine"), ("dsgd, plain", "step")]
    for of_rank in run_ranks(budget_and_steps_on_ranks, 2, cases):
        for found, expected, _ in of_rank:
            assert_same(found, expected, 1e-12)


def test_with_a_trigger_the_rate_follows_the_bytes_and_not_the_steps():
    rows = train("ring", **PROBLEM, **TRIGGERED, budget="3kB", lr=0.02, lr_schedule="cosine", eval_every=1).metrics
    by_bytes = [0.01 * (1 + cos(pi * row["bytes_sent_per_node"] / 3000)) for row in rows]
    by_steps = [0.01 * (1 + cos(pi * row["step"] / rows[-1]["step"])) for row in rows]
    rates = np.array([row["lr"] for row in rows])
    assert rates[:-1].min() > 0
    assert abs(rates - by_bytes).max() < 0.0003 < 0.002 < abs(rates - by_steps).max()


@pytest.mark.parametrize(("steps", "last"), [(7, 7), (200, 200), (400, 300), (None, 300)])
def test_steps_are_a_second_limit_only_if_they_are_passed(steps, last):
    options = PROBLEM | {"lr_schedule": "cosine"}
    found = train("ring", **options, budget=f"{300 * ROUND}B", steps=steps)
    assert without_time(found.metrics) == without_time(train("ring", **options, steps=last).metrics)


def test_the_default_of_a_configuration_is_no_limit():
    assert TrainConfig().steps == 200
    assert train("ring", TrainConfig(lr=0.05), **PROBLEM, budget=f"{300 * ROUND}B").final["step"] == 300
    assert arguments_from_config(TrainConfig(budget="1 MB")) == ["--budget", "1MB"]
    assert arguments_from_config(TrainConfig(budget="1000kB", steps=200)) == ["--steps", "200", "--budget", "1MB"]


def test_callbacks_never_see_the_step_that_is_undone():
    steps = []
    train("ring", **PROBLEM, budget=f"{9 * ROUND}B", lr_schedule="cosine", on_step=steps.append)
    assert steps == list(range(1, 10))


class WithCodes(torch.nn.Linear):
    """Has a buffer without a mean, which the first node sends to all others after each round."""

    def __init__(self):
        super().__init__(64, 10)
        self.register_buffer("codes", torch.zeros(200, dtype=torch.long))

    def forward(self, x):
        if self.training:
            self.codes.copy_(x.flatten()[:200] > 0.3)
        return super().forward(x.flatten(1))


@pytest.mark.parametrize(("local_steps", "lr_schedule"), [(1, "constant"), (2, "cosine")])
def test_the_copies_of_state_without_a_mean_stay_within_the_budget(local_steps, lr_schedule):
    run = partial(train, "ring", nodes=4, model=WithCodes, local_steps=local_steps, lr_schedule=lr_schedule)
    expected = run(steps=6 * local_steps - 1).metrics
    five_rounds = expected[-1]["bytes_sent_per_node"]
    for budget in (five_rounds, five_rounds * 6 // 5 - 1):
        for found, row in zip(without_time(run(budget=f"{budget}B").metrics), without_time(expected), strict=True):
            assert found == pytest.approx(row)


class Alone(Algorithm):
    def step(self, nodes, step):
        nodes.descend(step)


class Burst(Algorithm):
    """Mixes once in each step, but ten times in the eighth."""

    def step(self, nodes, step):
        nodes.descend(step)
        for _ in range(10 if step == 7 else 1):
            nodes.mix(step)


@pytest.mark.parametrize("checkpoint_every", [0, 3, 7])
def test_a_step_that_sends_far_more_than_the_others_is_undone_too(checkpoint_every, tmp_path):
    options = PROBLEM | {"algorithm": Burst, "eval_every": 7, "checkpoint_every": checkpoint_every}
    found = train("ring", **options, budget=f"{15 * ROUND}B", out=tmp_path)
    assert without_time(found.metrics) == without_time(train("ring", **options, steps=7).metrics)


class Counting(Algorithm):
    """Registers none of its state, and changes the models through an attribute when the run ends."""

    def prepare(self, nodes, step):
        self.count = 0
        self.moves = [torch.zeros(())]
        self.models = list(nodes.parameters)

    def step(self, nodes, step):
        nodes.descend(step)
        nodes.mix(step)
        self.count += 1
        self.moves[0] += 2

    def finish(self):
        self.models[0].mul_(1 + self.count / 100)

    def figures(self):
        return {"count": self.count, "moves": float(self.moves[0])}


def test_the_last_evaluation_sees_the_attributes_of_an_own_algorithm():
    found = train("ring", **PROBLEM, algorithm=Counting, budget=f"{10 * ROUND}B")
    assert (found.final["count"], found.final["moves"]) == (10, 20)
    assert without_time(found.metrics) == without_time(train("ring", **PROBLEM, algorithm=Counting, steps=10).metrics)


@pytest.mark.filterwarnings("ignore:node 0 had NaN or Inf")
def test_outer_steps_discard_a_last_round_that_has_diverged():
    run = partial(train, "ring", nodes=4, algorithm="diloco", local_steps=4, lr=1e30)
    expected = run(steps=11)
    found = run(budget=f"{expected.final['bytes_sent_per_node']}B")
    assert (found.final["step"], found.final["loss"]) == (11, expected.final["loss"])


class Annealing(Burst):
    options = ("steps",)

    def __init__(self, steps):
        self.steps = steps


def test_an_algorithm_that_takes_the_steps_needs_them():
    with pytest.raises(InputError, match=r"takes the number of steps.*pass --steps"):
        train("ring", **PROBLEM, algorithm=Annealing, budget=f"{3 * ROUND}B")
    assert train("ring", **PROBLEM, algorithm=Annealing, budget=f"{3 * ROUND}B", steps=5).final["step"] == 3


class Sometimes(Algorithm):
    def step(self, nodes, step):
        nodes.descend(step)
        if step % 5 == 0:
            nodes.mix(step)


def test_an_own_algorithm_with_fixed_traffic_has_the_rates_of_as_many_steps():
    options = PROBLEM | {"algorithm": Sometimes, "lr_schedule": "cosine"}
    found = train("ring", **options, budget=f"{9 * ROUND}B")
    assert without_time(found.metrics) == without_time(train("ring", **options, steps=45).metrics)


class NewPeers(Algorithm):
    def step(self, nodes, step):
        nodes.descend(step)
        identity = np.eye(nodes.schedule.nodes)
        nodes.mix_with(step, (identity + np.random.default_rng(step).permutation(identity)) / 2)


def test_seconds_equal_a_calculation_by_hand():
    # A node sends its two messages at 1 kB/s, so a step takes 0.1 + 0.16 seconds.
    timing = {"step_time": "100ms", "links": Network.uniform(4, "1kB/s")}
    final = train("ring", **PROBLEM, **timing, budget="10s").final
    assert (final["step"], final["predicted_seconds"]) == (38, pytest.approx(38 * 0.26))
    found = train("ring", **PROBLEM, **timing, budget="10s", lr_schedule="cosine")
    expected = train("ring", **PROBLEM, **timing, steps=38, lr_schedule="cosine")
    assert without_time(found.metrics) == without_time(expected.metrics)


@pytest.mark.parametrize(
    ("module", "function", "algorithm"),
    [(seconds, "ring_all_reduce_seconds", "allreduce"), (waits, "require_links", NewPeers)],
)
def test_a_budget_of_seconds_does_not_repeat_its_work_in_each_step(module, function, algorithm, monkeypatch):
    spy = Mock(wraps=getattr(module, function))
    monkeypatch.setattr(module, function, spy)
    timing = {"step_time": "100ms", "links": Network.uniform(16, "1MB/s"), "budget": "5s"}
    final = train("ring", **PROBLEM | {"nodes": 16}, **timing, algorithm=algorithm).final
    assert final["step"] > 40
    assert 0 < spy.call_count < 10


@pytest.mark.parametrize(
    ("schedule", "options"),
    [
        (design("teleportation", 4, active=2, inner="complete"), {"speeds": "1,3:0.5"}),
        (design("ring", 4), {"algorithm": "gossip-diloco", "local_steps": 5}),
    ],
)
def test_a_budget_of_seconds_does_not_simulate_the_waits_in_each_step(schedule, options, monkeypatch):
    spy = Mock(wraps=StepTimeSimulator.seconds)
    monkeypatch.setattr(StepTimeSimulator, "seconds", lambda *arguments, **keywords: spy(*arguments, **keywords))
    timing = {"step_time": "100ms", "links": Network.uniform(4, "1MB/s"), "budget": "8s"}
    final = train(schedule, problem=PROBLEM["problem"], **timing, **options).final
    assert final["step"] > 40
    assert final["predicted_seconds"] <= 8
    assert spy.call_count < 15


def test_a_budget_of_seconds_refuses_the_first_message_without_a_link():
    steps = []
    timing = {"step_time": "100ms", "links": two_fast_links(), "budget": "5s", "on_step": steps.append}
    with pytest.raises(InputError, match="no link from"):
        train("ring", **PROBLEM, **timing, algorithm=partial(Pairs, pairs="across"))
    assert not steps


def kill_after(last, step):
    if step == last:
        raise KilledError


@pytest.mark.parametrize("lr_schedule", ["constant", "cosine"])
def test_a_killed_run_resumes_to_the_same_end(lr_schedule, tmp_path):
    def trainer(out):
        limits = {"steps": None, "budget": "4kB", "lr_schedule": lr_schedule}
        return case_of("squarm-sgd", **limits, out=out, checkpoint_every=4)

    expected = result_of(trainer(None))
    assert expected[1][-1]["step"] > 10
    for before in (9, expected[1][-1]["step"]):
        killed = trainer(tmp_path / str(before))
        killed.on_step = partial(kill_after, before)
        with pytest.raises(KilledError):
            killed.run()
        assert_same(result_of(trainer(tmp_path / str(before))), expected, 1e-12)
        assert_same(result_of(trainer(tmp_path / str(before))), expected, 1e-12)  # it has finished


def test_a_larger_budget_continues_a_run_and_keeps_its_model(tmp_path):
    def run(budget, **options):
        return train("ring", nodes=4, budget=budget, eval_every=1, **options)

    first = run("400kB", out=tmp_path).final["step"]
    lines = []
    found = run("800kB", out=tmp_path, report=lines.append)
    assert f"resuming after step {first}" in lines
    assert without_time(found.metrics) == without_time(run("800kB").metrics)
    assert [file.name for file in tmp_path.glob("*/step-*.pt")] == [f"step-{first:08d}.pt"]
    assert "\nsteps" not in (tmp_path / "run.toml").read_text()
    with pytest.raises(InputError, match="budget '800kB', not '400kB'"):
        run("400kB", out=tmp_path)


def test_a_run_whose_rates_or_end_would_change_is_not_continued(tmp_path):
    train("ring", **PROBLEM, budget="1kB", lr_schedule="cosine", out=tmp_path / "decay")
    with pytest.raises(InputError, match="budget '1kB', not '2kB'"):
        train("ring", **PROBLEM, budget="2kB", lr_schedule="cosine", out=tmp_path / "decay")
    timed = PROBLEM | {"budget": "2s", "step_time": "100ms", "out": tmp_path / "timed"}
    train("ring", **timed, links=Network.uniform(4, "1kB/s"))
    train("ring", **timed, links=Network.uniform(4, "1kB/s"))
    with pytest.raises(InputError, match="holds a run with links"):
        train("ring", **timed, links=Network.uniform(4, "2kB/s"))


def test_the_loop_finds_its_own_end_after_a_wrong_engine(monkeypatch):
    monkeypatch.setattr(engine_check, "MAX_TIME_SHARE", float("inf"))
    monkeypatch.setattr("topokit_trainer.runner.local.gradients.engine_choice._time_engines", lambda *_: TIMES)
    limits = {"steps": None, "budget": "4kB", "lr_schedule": "constant"}
    spoilt = case_of("squarm-sgd", **limits, gradients="auto")
    spoil_vmap_after(spoilt, 9)
    found = result_of(spoilt)
    assert "vmap computed other gradients" in found[2]
    assert_same(found, result_of(case_of("squarm-sgd", **limits)), 1e-9)


def test_a_target_is_checked_at_the_last_step():
    final = train("ring", nodes=4, budget="9MB", target_loss=0.0, eval_every=1000).final
    reached = train("ring", nodes=4, budget="9MB", target_loss=final["node_loss_mean"] + 1e-6, eval_every=1000).final
    assert final["steps_to_target"] is None
    assert reached["steps_to_target"] == reached["step"] <= final["step"]


def test_a_function_is_asked_only_for_rounds_near_the_run(tmp_path):
    def lasting_ring(nodes, t, seed):
        assert t < 100_000
        return np.asarray(design("ring", nodes))

    assert train(lasting_ring, **PROBLEM, budget=f"{5 * ROUND}B", out=tmp_path).final["step"] == 5
    assert json.loads((tmp_path / "schedule-function.json").read_text())["rounds"] == 5


@pytest.mark.parametrize("lr_schedule", ["constant", "cosine"])
@pytest.mark.parametrize("options", [{"algorithm": Alone}, TRIGGERED | {"trigger": "constant:1e30"}])
def test_a_run_that_would_never_spend_its_budget_is_refused(options, lr_schedule, monkeypatch):
    monkeypatch.setattr(budget_module, "MIN_SILENT_STEPS", 20)
    options = PROBLEM | options | {"budget": "1MB", "lr_schedule": lr_schedule}
    with pytest.raises(InputError, match=r"never spend --budget 1MB.*in the last 20 of 20 steps.*pass --steps"):
        train("complete", **options)
    found = train("complete", **options, steps=30)
    expected = train("complete", **options | {"budget": None}, steps=30)
    assert without_time(found.metrics) == without_time(expected.metrics)


@pytest.mark.parametrize("lr_schedule", ["constant", "cosine"])
def test_a_budget_below_one_round_is_refused_with_one_that_works(lr_schedule):
    options = {"nodes": 4, "local_steps": 3, "lr_schedule": lr_schedule}
    with pytest.raises(InputError, match="not enough for the first round") as refusal:
        train("ring", **options, budget="1kB")
    (enough,) = re.findall(r"at least (\S+)$", str(refusal.value))
    assert train("ring", **options, budget=enough).final["round"] == 1


@pytest.mark.parametrize("budget", [1000, "1000", "10Mb", "10M", "0s", "-1MB", "1h", "", "1e99GB"])
def test_a_budget_needs_a_unit_and_a_positive_amount(budget):
    with pytest.raises(InputError, match="such as 10MB"):
        TrainConfig(budget=budget)


@pytest.mark.parametrize(
    ("schedule", "options", "message"),
    [
        ("ring", {"budget": "1s"}, "needs --step-time, and --bandwidth or --links"),
        ("ring", {"budget": "1s", "step_time": "1ms"}, "needs --step-time, and --bandwidth or --links"),
        ("ring", {"on_failure": "reweight"}, "does not work with --survive"),
        ("teleportation:active=1,2", {}, "would share one --budget"),
        ("pairwise", {"clock": "real"}, "pass --clock simulated"),
    ],
)
def test_runs_that_cannot_keep_a_budget_are_refused(schedule, options, message):
    with pytest.raises(InputError, match=message):
        train(schedule, nodes=4, **{"budget": "1MB"} | options)


def test_a_sweep_tunes_each_budget_and_then_trains_nothing_again(tmp_path):
    def run():
        budgets = [f"{5 * ROUND}B", f"{11 * ROUND}B"]
        return sweep("ring", **PROBLEM, budget=budgets, local_steps=[1, 2], lr=[0.03, 0.1], out=tmp_path)

    steps = sorted(seeds[0].last()["step"] for seeds in run().methods.values())
    assert steps == [5, 11, 11, 23]
    stamps = {file: file.stat().st_mtime_ns for file in tmp_path.glob("*/metrics.jsonl")}
    run()
    assert stamps == {file: file.stat().st_mtime_ns for file in tmp_path.glob("*/metrics.jsonl")}


def test_an_optimizer_for_each_node_follows_the_budget():
    def result(**limit):
        config = settings(optimizer="muon", lr_schedule="cosine", **limit)
        return result_of(Trainer(design("ring", 4), config, model=linear, data=blobs()))

    expected = result(steps=6)
    assert_same(result(steps=None, budget=f"{expected[1][-1]['bytes_sent_per_node']}B"), expected)
