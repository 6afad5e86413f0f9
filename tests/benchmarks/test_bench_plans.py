"""The benchmark of the planner: its cases are held out, and it runs."""

import random

import pytest
from bench_plans import CASES, STEP, Case, compare
from tuned_steps import FITTED, Counts


def test_thirty_networks_are_held_out():
    others = [case.varied(random.Random(0)) for case in CASES]
    assert len(set(map(str, CASES))) == len(set(map(str, others)) - set(map(str, CASES))) == 30
    assert not {case.task for case in CASES + others} & set(FITTED)


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(400)
def test_the_plan_one_machine_and_others_are_timed(tmp_path):
    counts = Counts()
    counts.path = tmp_path / "more.jsonl"
    rows = compare(Case("digits-sgd", [7] * 2), counts)
    assert {len(row["plan"].machines) for row in rows} == {1, 2}
    assert all(row["step"] >= STEP for row in rows)
