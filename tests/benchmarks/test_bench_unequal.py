"""A split batch on a virtual clock: the targets of the grid, the fixed costs of GPUs, and the line that it prints."""

import bench_unequal
import pytest
from bench_unequal import CELLS, LINKS, Cell

from topokit.planner import split_batch_seconds

from support.cases.grids import fast_only
from support.mixer.virtual_sites import VALUES, Links, VirtualRun, Work

pytestmark = pytest.mark.integration

FAST = (Cell("5 s", "LAN", "1:1:1"), *(Cell("5 s", "home", speeds) for speeds in ("1:1:1", "1:0.3", "1:0.02")))
ONE_BOX = Links((1e11,) * 3, 1e11, 0.0)


@pytest.mark.parametrize("cell", fast_only(CELLS, *FAST), ids=" ".join)
def test_a_run_of_ten_minutes_is_hardly_slower_than_one_site_and_long_steps_gain(cell):
    run = cell.virtual()
    # The slowest site needs 19 s, or 3 % of the run, for its one timed pass of two samples.
    assert 1 / run.speed_up <= (1.04 if (cell.step, cell.speeds) == ("5 s", "1:0.02") else 1.03)
    assert run.speed_up <= cell.best_speed_up() or run.way == "local"
    if cell.step == "5 s":
        assert run.speed_up >= 0.85 * cell.best_speed_up()


@pytest.mark.parametrize(
    ("cell", "reason", "is_exact"),
    [
        (FAST[0], "a, b and c average their gradients in every step, which adds 35ms to a step of 1.", True),
        (FAST[1], "a, b and c average after every 2 local steps, because even compressed gradients would add", False),
        (FAST[2], "a and b average gradients that are compressed with int:4, because exact ones would add 7", False),
        (FAST[3], "a trains alone, because b would not clearly shorten a step of ", True),
    ],
)
def test_one_line_says_what_was_chosen_and_why(cell, reason, is_exact):
    (line,) = cell.virtual().lines
    assert line.startswith(f"split batch: {reason}")
    assert line.endswith("; the result is not exactly that of one machine") != is_exact


def test_a_run_that_is_too_short_for_a_remedy_says_so():
    (line,) = Cell("50 ms", "fibre", "1:1:1").virtual(seconds=1).lines
    assert "because no other strategy would shorten the whole run by 5 s and 8%; " in line
    assert "alone would need only" in line


@pytest.mark.parametrize(
    ("work", "speeds"),
    [
        (Work(16, 2, 0.5, 0.5 / 16), (1, 1)),
        (Work(4, 3, 0.3, 0.01), (1, 0.91, 0.83)),
        (Work(32, 1, 0.5, 0.5 / 32), (1, 0.35)),
        (Work(32, 1, 1.0, 0.0), (1, 1)),
        (Work(1, 16, 0.25, 0.05), (1, 1, 1)),
    ],
    ids=["half of a pass is fixed", "similar GPUs", "a slow GPU", "all of a pass is fixed", "passes of one sample"],
)
def test_shares_settle_near_the_best_division_despite_fixed_costs(work, speeds):
    run = VirtualRun(work, ONE_BOX, speeds, steps=150)
    assert len({tuple(plan.counts.values()) for plan in run.plans if plan.first >= 45}) == 1
    assert run.spent["steps"] <= 1.05 * 150 * work.seconds(work.batch) / work.best_speed_up(speeds)


def test_a_cpu_gets_no_samples_beside_a_gpu():
    run = VirtualRun(Work(4, 3, 0.015, 0.0005), ONE_BOX, (0.05, 1), steps=600)
    assert not any(plan.counts.get("a") for plan in run.plans)


@pytest.mark.parametrize("links", ["LAN", "home"])
@pytest.mark.parametrize("speeds", [(1, 1, 1), (1, 0.3)])
def test_the_planner_predicts_the_seconds_of_a_run_without_fixed_costs(links, speeds):
    uploads, download, latency = LINKS[links]
    rates = {"upload": [rate / 8 for rate in uploads[: len(speeds)]], "download": download / 8, "latency": latency}
    given = {"step_seconds": 3, "steps": 120, "batch_size": 24, "message_bytes": 4 * VALUES}
    run = VirtualRun(Work(4, 6, 0.0, 3 / 24), LINKS[links], speeds, steps=120)
    from_first_step = run.seconds - sum(run.spent[what] for what in ("start", "profiling", "probe"))
    assert split_batch_seconds(speeds, every=None, **given, **rates) == pytest.approx(from_first_step, rel=0.05)


def test_the_options_of_the_timed_fine_tuning_name_their_replacement(capsys):
    with pytest.raises(SystemExit):
        bench_unequal.main(["--text", "plays", "--runs", "1:1:1", "faults"])
    assert "--only or --seconds" in capsys.readouterr().err
