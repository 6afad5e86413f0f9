"""The benchmark of the planner: its cases are held out, and it runs."""

import random

import pytest
from bench_plans import CASES, CHECKS, STEP, Case, compare, kind, summarized, timed, verdict
from tuned_steps import FITTED, Counts

from topokit.network import Network
from topokit.planner import plan

from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration


def test_thirty_networks_are_held_out():
    others = [case.varied(random.Random(0)) for case in CASES]
    assert len(set(map(str, CASES))) == len(set(map(str, others)) - set(map(str, CASES))) == 30
    assert not {case.task for case in CASES + others} & set(FITTED)


def test_every_kind_of_plan_that_can_be_recommended_is_timed():
    network = Network.uniform(4, "1Gbit/s", nodes_per_host=2)
    found = plan(4, network=network, message_bytes=1e6, step_seconds=1, speeds=[1] * 4, memory=4e6)
    assert {kind(one) for one in found.considered if one.checked} == set(CHECKS)


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(400)
def test_the_plan_one_machine_and_others_are_timed(tmp_path):
    counts = Counts()
    counts.path = tmp_path / "more.jsonl"
    rows = compare(Case("digits-sgd", [70] * 2), counts, ["choco-sgd"])
    assert "choco-sgd" in {kind(row["plan"]) for row in rows}
    assert " of 1, worst " in verdict([{"number": 1} | summarized(rows)])
    assert {len(row["plan"].machines) for row in rows} == {1, 2}
    assert all(row["step"] >= STEP for row in rows)


@pytest.mark.slow
@pytest.mark.dist
def test_a_split_batch_is_timed_with_the_lines_that_its_plan_prints():
    task = {"message_bytes": 5e5, "step_seconds": STEP, "iterations": 20, "speeds": [1, 0.5], "batch_size": 6}
    split = next(one for one in plan(2, network=Network.uniform(2, "10Gbit/s"), **task).plans if one.shares)
    ((step, _),) = run_ranks(timed, 2, [split], task["speeds"], task["batch_size"])[0]
    assert step >= STEP / 1.5
