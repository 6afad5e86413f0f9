"""The benchmark of gossip against the exact mean under latency: its network, its stored counts and its table."""

from statistics import mean, stdev

import bench_latency as bench
import numpy as np
import pytest

from topokit.errors import InputError

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def schedules():
    return bench.schedules_by_route()


def test_hosts_are_20_to_100_ms_apart_and_steps_are_uneven():
    seconds = [pair.latency for pair in bench.pairs()]
    assert len(seconds) == 16 * 15
    assert (min(seconds), max(seconds)) == pytest.approx((0.02, 0.1))
    assert np.array_equal(bench.latencies(), bench.latencies().T)
    steps = bench.step_times(0, 10_000)
    assert (mean(steps), stdev(steps)) == pytest.approx((0.1, 0.03), rel=0.03)
    assert steps[:5] == bench.step_times(0, 5) != bench.step_times(1, 5)


def test_timed_steps_are_whole_periods_that_end_with_no_exchange_in_flight(schedules):
    for subject in bench.SUBJECTS:
        warm, timed = bench.window(subject, schedules[subject.route])
        assert timed % (subject.every * (4 if subject.gossips else 1)) == 0
        assert warm % subject.every == subject.overlap
    assert bench.window(bench.Subject(bench.EXPONENTIAL, 4), schedules[bench.EXPONENTIAL]) == (16, 32)


@pytest.mark.slow
def test_the_table_multiplies_stored_counts_and_finds_the_predictions(capsys):
    counts = bench.Counts()  # without data, so a missing count would raise an error
    plans = {"iid": bench.planned(counts.alone(), "iid")}
    timings = [{"s/step": 2.0, "ranks %": 10, "delays %": 90}] * len(bench.SUBJECTS)
    rows = bench.table(bench.SUBJECTS, timings, counts, plans)
    by_name = {row["subject"]: row for row in rows}
    assert by_name["DDP"]["dirichlet s"] == 2 * counts.rows["dirichlet: DDP"]["steps"]
    names = ("DDP", "average every 4, trees", "auto every 15, trees")
    ddp, frequent, rare = (by_name[name]["predicted s/step"] for name in names)
    assert ddp > frequent > rare > bench.STEP
    assert bench.measured_seconds(plans["iid"].all_reduce, rows, "iid").startswith("2.000 s/step")
    assert bench.measured_seconds(plans["iid"].alone, rows, "iid") == "not among the subjects"
    bench.conclude(rows, counts.alone(), plans)
    assert "warning: DDP was limited" in capsys.readouterr().out


def test_a_missing_count_asks_for_the_data(tmp_path, schedules):
    with pytest.raises(InputError, match="--mnist FOLDER"):
        bench.Counts(path=tmp_path / "none.jsonl").steps(bench.Subject("ddp"), schedules["ddp"], "iid")
