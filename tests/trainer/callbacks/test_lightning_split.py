"""Lightning with ``split_batch=True`` on three sites and on three fixed ranks, against a plain Trainer."""

from collections import Counter
from dataclasses import replace
from importlib.util import find_spec

import numpy as np
import pytest

from support.callbacks.lightning_scripts import ACCUMULATION, SAMPLES, WORKERS, Script, call_worker
from support.processes.ranks import run_ranks

VERY_SLOW = (1000, 1, 1)
ONE_FAST = (1000, 1, 1000)
LOCAL = {"every": 4}
# With max_time, Lightning broadcasts after every batch.
DISPLAYS = {
    "logger": True,
    "log_every_n_steps": 2,
    "enable_progress_bar": True,
    "max_time": {"hours": 1},
    "num_sanity_val_steps": 1,
}
ON_BOTH = {
    "limited": Script(arguments={"limit_train_batches": 7, "val_check_interval": 3, "max_epochs": 4}),
    "very slow": Script(VERY_SLOW, monitor="train_epoch", arguments=DISPLAYS),
    "stops": Script(stops_early=True),
    "manual": Script(manual=True, arguments={"max_steps": 20}),
    "local": Script((1, 2, 6), stops_early=True, options=LOCAL),
    "local, monitors training": Script((1, 2, 6), monitor="train_epoch", options=LOCAL),
    "LBFGS": Script(optimizer="LBFGS"),
}
LEFT_OUT = {
    "displays": Script(ONE_FAST, latency=100, monitor="train_epoch", arguments=DISPLAYS),
    "stops": Script(ONE_FAST, latency=100, monitor="train_epoch", stops_early=True),
}
ON_SITES = ON_BOTH | {f"killed at {step}": Script(killed_at=(1, step)) for step in (9, 10)}
ON_SITES |= {"joins": Script(last_site_joins_at=4)}

pytestmark = [
    pytest.mark.integration,
    pytest.mark.dist,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not all(map(find_spec, ["lightning", "torchft"])), reason="needs Lightning and torchft"),
]
slow = pytest.mark.slow
on_both = pytest.mark.parametrize("place", ["sites", "ranks"])


def in_ranks(function, *arguments, **options):
    return run_ranks(call_worker, 3, function, *arguments, loaded=[WORKERS], timeout=500, **options)


def run(folder, on_sites, on_ranks):
    """Return a function that returns the result of one machine, and those of the three machines in a place."""
    found = in_ranks("run_all", folder, on_sites, on_ranks)
    alone = {name: result for each in found for name, result in each["alone"].items()}
    return lambda place, name: (alone[name], [each[place][name] for each in found])


@pytest.fixture(scope="module")
def usual(tmp_path_factory):
    return run(tmp_path_factory.mktemp("usual"), {"usual": Script()}, {"usual": Script()})


@pytest.fixture(scope="module")
def story(tmp_path_factory):
    return run(tmp_path_factory.mktemp("stories"), ON_SITES, ON_BOTH)


@pytest.fixture(scope="module")
def left_out(tmp_path_factory):
    takes_over = Script((3, 1000, 1000), latency=100, slows_at=(0, 12))  # a round is a single step
    return run(tmp_path_factory.mktemp("left out"), LEFT_OUT | {"takes over": takes_over}, LEFT_OUT)


def column(result, name):
    return [epoch[name] for epoch in result["epochs"]]


def assert_same_model(alone, machines):
    for machine in machines:
        assert (machine["error"], machine["warnings"], machine["step"]) == ("", [], alone["step"])
        np.testing.assert_allclose(machine["weights"], alone["weights"], atol=1e-9)


def assert_same_epochs(alone, machines, names=("step", "rate", "held out", "train_epoch", "samples")):
    for machine in machines:
        for name in names:
            assert column(machine, name) == pytest.approx(column(alone, name), rel=1e-5), name


def samples_of(machines):
    return Counter(number for machine in machines for _, numbers in machine["passes"] for number in numbers)


@on_both
def test_three_machines_have_the_weights_and_the_rates_of_one(usual, place):
    alone, machines = usual(place, "usual")
    assert (alone["step"], len(set(column(alone, "rate")))) == (30, 3)
    assert_same_model(alone, machines)
    assert_same_epochs(alone, machines)
    assert samples_of(machines) == dict.fromkeys(range(SAMPLES), 6)
    for machine in machines:
        assert machine["way"] == "exact"
        assert machine["norms"] == pytest.approx(alone["norms"])
        assert machine["last"] == pytest.approx(alone["last"])


@on_both
def test_shares_change_and_have_fewer_passes_while_hooks_count_the_batches_of_one_machine(usual, place):
    alone, machines = usual(place, "usual")
    for machine in machines:
        assert machine["batches"] == alone["batches"]
        shares = {sum(len(numbers) for at, numbers in machine["passes"] if at == step) for step in (0, 1, 3, 7, 15)}
        assert len(shares) > 2
    assert sum(len(machine["passes"]) for machine in machines) < 2 * ACCUMULATION * alone["step"]


def test_a_metric_counts_the_samples_of_all_ranks_without_the_profiling(usual):
    for rank in usual("ranks", "usual")[1]:
        assert column(rank, "count") == [SAMPLES] * 6


@slow
@on_both
@pytest.mark.parametrize("name", ["limited", "stops"])
def test_other_scripts_give_the_result_of_one_machine(story, place, name):
    alone, machines = story(place, name)
    assert_same_model(alone, machines)
    assert_same_epochs(alone, machines)
    assert machines[0]["validated"] == alone["validated"]
    assert alone["step"] == {"limited": 12, "stops": 15}[name]


@slow
@on_both
def test_a_very_slow_machine_gets_the_gradients_but_no_samples(story, place):
    alone, machines = story(place, "very slow")
    assert not machines[0]["passes"]
    assert_same_model(alone, machines)
    assert_same_epochs(alone, machines)


@slow
@on_both
@pytest.mark.parametrize("name", LEFT_OUT)
def test_machines_that_are_left_out_end_with_the_model(left_out, place, name):
    alone, machines = left_out(place, name)
    assert [(machine["way"], bool(machine["norms"])) for machine in machines] == [("alone", k == 1) for k in range(3)]
    assert_same_model(alone, machines)
    assert_same_epochs(alone, machines if place == "ranks" else machines[1:2])
    if place == "ranks":
        assert [rank["validated"] // len(rank["epochs"]) for rank in machines] == [7, 7, 3]


@slow
@pytest.mark.parametrize("step", [9, 10])
def test_the_others_repeat_the_step_of_a_killed_site_and_validate_as_one_machine(story, step):
    alone, (a, b, c) = story("sites", f"killed at {step}")
    assert b["step"] == step
    assert_same_model(alone, [a, c])
    assert_same_epochs(alone, [a, c])
    assert a["validated"] == alone["validated"]


@slow
def test_a_site_that_joins_has_the_plateau_scheduler_of_the_run(story):
    alone, sites = story("sites", "joins")
    assert 0 < sites[2]["passes"][0][0] < 20
    assert_same_model(alone, sites)


@slow
def test_waiting_sites_take_over_in_a_later_epoch(left_out):
    alone, sites = left_out("sites", "takes over")
    assert [site["passes"][0][0] for site in sites] == [0, 13, 13]
    assert_same_model(alone, sites)
    assert column(sites[1], "rate") == column(alone, "rate")[2:]


@slow
@on_both
def test_manual_optimization_gives_the_model_of_one_machine(story, place):
    assert_same_model(*story(place, "manual"))


@slow
@pytest.mark.parametrize("script", [Script(saves_at=7), Script((1, 2, 6), saves_at=10, options=LOCAL)])
def test_fixed_ranks_resume(tmp_path, script):
    script = replace(script, monitor=None)  # Lightning does not step a plateau scheduler in the epoch that it resumes
    results = run(tmp_path, {}, {"whole": script, "resumed": replace(script, resumes=script.saves_at)})
    _, whole = results("ranks", "whole")
    _, resumed = results("ranks", "resumed")
    assert min(step for rank in resumed for step, _ in rank["passes"]) == script.saves_at
    assert_same_model(whole[0], resumed)


@slow
@on_both
def test_with_local_steps_the_run_makes_each_decision_once(story, place):
    _, machines = story(place, "local")
    assert [(machine["way"], machine["step"]) for machine in machines] == [("local", 15)] * 3
    assert_same_model(machines[0], machines)
    assert_same_epochs(machines[0], machines, ("step", "rate", "held out"))


@slow
def test_with_local_steps_ranks_share_a_monitored_training_loss_and_sites_warn(story):
    alone, ranks = story("ranks", "local, monitors training")
    assert_same_model(ranks[0], ranks)
    assert_same_epochs(ranks[0], ranks)
    assert column(ranks[0], "train_epoch")[0] == pytest.approx(column(alone, "train_epoch")[0], rel=0.3)
    for site in story("sites", "local, monitors training")[1]:
        assert sum("'train' is monitored" in warning for warning in site["warnings"]) == 1


@slow
@on_both
def test_lbfgs_takes_local_steps(story, place):
    alone, machines = story(place, "LBFGS")
    for machine in machines:
        assert (machine["error"], machine["way"], machine["step"]) == ("", "local", alone["step"])


@slow
def test_a_site_with_ddp_gives_the_result_of_one_machine(tmp_path):
    (a, alone), (b, _), (b_too, _) = in_ranks("with_ddp_in_a_site", tmp_path, Script(monitor="train_epoch"))
    assert_same_model(alone, [a, b, b_too])
    assert_same_epochs(alone, [a, b, b_too])


@slow
@pytest.mark.gpu
@pytest.mark.parametrize(("costs", "latency"), [(None, 0), (ONE_FAST, 100)])
def test_gpus_with_a_gradient_scaler_follow_one_gpu(tmp_path, costs, latency):
    # The emulated NCCL cannot complete Lightning's barrier in inference mode.
    arguments = {"accelerator": "cuda", "precision": "16-mixed", "inference_mode": False, "max_epochs": 2}
    script = Script(costs, latency, optimizer="SGD", arguments=arguments)
    found = in_ranks("run_all", tmp_path, {}, {"fp16": script}, gpus=3)
    alone = found[0]["alone"]["fp16"]
    for each in found:
        rank = each["ranks"]["fp16"]
        assert (rank["error"], rank["warnings"], rank["step"]) == ("", [], 10)
        np.testing.assert_allclose(rank["weights"], alone["weights"], atol=0.001)
