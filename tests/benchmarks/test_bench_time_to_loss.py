"""The time to DDP's loss: the networks, the counts of steps, and what the manual and the planner make of them."""

import json
from functools import partial
from math import inf, log

import bench_time_to_loss as bench
import loss_hosts
import numpy as np
import pytest
from loss_hosts import NETWORKS, STEP_SECONDS, Setting
from reproduce_ways import GPT, RESULTS, Runs, perform
from steps_to_loss import TASKS, interpolated_steps, steps_to_ddp_loss
from training_runs import Results

from topokit.errors import InputError

from support.pages import marked_rows
from support.processes.hosts import namespaces_allowed

pytestmark = pytest.mark.integration

TIMES = json.loads(bench.TIMES.read_text())
RECOMMENDED_AS = {"hook-int4": "hook", "overlap-int8": "gossip", "outer-15": "outer steps"}
SETTINGS = [Setting(task, network) for task in TASKS for network in NETWORKS]
each_setting = pytest.mark.parametrize("setting", SETTINGS, ids=lambda one: f"{one.task}-{one.network}")


@pytest.fixture(scope="module")
def steps():
    runs = Runs(Results(RESULTS), partial(perform, text=""))  # without data, a missing run raises an error
    return {task: bench.counted(runs, task) for task in TASKS}


def seconds_on(setting, steps):
    return bench.seconds_to_loss(steps[setting.task], TIMES[setting.task][setting.network])


def test_distant_hosts_are_20_to_100_ms_apart():
    seconds = [pair.latency for pair in Setting("gpt", "distant").pairs()]
    assert len(seconds) == 8 * 7
    assert (min(seconds), max(seconds)) == pytest.approx((0.02, 0.1))
    assert np.array_equal(loss_hosts.latencies(), loss_hosts.latencies().T)
    assert Setting("gpt", "slow").pairs() == []


@each_setting
def test_the_model_takes_as_many_steps_to_send_as_the_network_says(setting):
    seconds = 8 * setting.model_bytes / (1e6 * setting.mbit)
    assert seconds / STEP_SECONDS[setting.task] == pytest.approx(NETWORKS[setting.network].transfer, rel=0.02)


@pytest.mark.parametrize(("needed", "found"), [(300, 300), (610, 610), (1900, 1900), (2100, inf)])
def test_steps_are_interpolated_between_runs(needed, found):
    first = GPT.virtual("AdamW", 8)
    assert interpolated_steps(first, lambda run: log(needed / run.steps)) == pytest.approx(found)


def test_a_missing_count_asks_for_the_data(tmp_path):
    runs = Runs(Results(tmp_path / "none.jsonl"), partial(perform, text=""))
    with pytest.raises(InputError, match="TEXT"):
        steps_to_ddp_loss(runs, TASKS["gpt"], "ddp")


def test_the_table_multiplies_steps_and_seconds_and_marks_the_fastest_method():
    counts = {"local": 600, "ddp": 600, "hook-int4": 700, "outer": inf}
    times = {"gpt": {"slow": {"local": 1, "ddp": 3, "hook-int4": 2, "outer": 1}}}
    rows = bench.table("gpt", counts, times).rows
    assert [row[1:] for row in rows] == [("600", "600"), ("600", "1,800"), ("700", "**1,400**"), ("over 2,040",) * 2]


def test_power_sgd_has_its_best_rank_and_start_on_each_network():
    counts = {"ddp": 600, "powersgd": 900, "powersgd-16": 700, "powersgd-16-late": 660}
    fast = {"ddp": 1, "powersgd": 1, "powersgd-16": 1.1}
    slow = {"ddp": 20, "powersgd": 2, "powersgd-16": 4}
    rows = bench.table("gpt", counts, {"gpt": {"fast": fast, "slow": slow}}).rows
    assert rows[1][1:] == ("660 to 900", "720 (rank 16, late)", "**1,800 (rank 4)**")


def test_a_late_start_costs_the_all_reduce_in_its_own_precision():
    counts = {"fp16-powersgd-late": 660, "post-local-8-late": 1060, "post-local-16": 1500}
    seconds = {"ddp": 20, "fp16": 10, "fp16-powersgd": 2, "post-local-8": 3, "post-local-16": 2.9}
    assert bench.table("gpt", counts, {"gpt": {"slow": seconds}}).rows == [
        ("PowerSGD in fp16", "660", "**1,800 (rank 4, late)**"),
        ("post-local SGD", "1,060 to 1,500", "4,200 (every 8, late)"),
    ]


def test_the_speed_ups_are_over_ddp_and_over_the_fastest_method_of_pytorch():
    counts = {"local": 100, "ddp": 100, "powersgd": 150, "post-local-8": 200, "hook-int4": 100}
    seconds = {"local": 1, "ddp": 24, "powersgd": 2, "post-local-8": 2, "hook-int4": 2}
    assert bench.speed_ups(counts, {"slow": seconds}).rows == [("slow", "topokit's hook", "12", "1.5 (PowerSGD)")]


def test_the_manual_shows_the_stored_results(steps):
    for task in TASKS:
        for page, text in bench.pages(task, steps[task], TIMES).items():
            assert page.read_text() == text


@each_setting
def test_the_manual_recommends_the_fastest_method(steps, setting):
    cells = {name.partition(":")[0]: cells for name, *cells in marked_rows("planner.md", "fastest-methods")}
    recommended = dict(zip(TASKS, cells[setting.network], strict=True))[setting.task]
    assert RECOMMENDED_AS[bench.fastest(seconds_on(setting, steps))] == recommended


@each_setting
def test_the_planner_is_as_close_to_the_fastest_method_as_the_manual_says(steps, setting):
    seconds = seconds_on(setting, steps)
    chosen = bench.way_of(bench.planned(setting).best)
    slower = {Setting("gpt", "slow"): 1.19, Setting("gpt", "distant"): 1.14}.get(setting, 1)
    assert seconds[chosen] / seconds[bench.fastest(seconds)] == pytest.approx(slower, abs=0.005)


@pytest.mark.slow
@pytest.mark.namespaces
def test_a_step_takes_at_least_its_computation_and_its_bytes():
    if not namespaces_allowed():
        pytest.skip("needs network namespaces")
    ways = ["local", "ddp", "fp16-powersgd", "post-local-4", "momentum-int8"]
    seconds = loss_hosts.measure(Setting("cnn", "limited"), ways)
    assert min(seconds.values()) >= STEP_SECONDS["cnn"]
    assert seconds["ddp"] >= 1.7 * STEP_SECONDS["cnn"]  # a ring of eight sends 1.75 models per host
