"""``topokit train`` with --jobs, --shard, --dry-run and --lr tune."""

import json
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest
from filelock import FileLock

from support.commands.quick_commands import leave_unpainted

SWEEP = "train ring star -n 4 --problem quadratic:dimension=2 --steps 4 --seed 0,1 --out runs"
TUNED = f"{SWEEP} --lr tune"


@pytest.fixture
def succeed(run, monkeypatch):
    leave_unpainted(monkeypatch)

    def run_line(line):
        outcome = run(*line.split())
        assert outcome.status == 0, outcome.stderr
        return outcome

    return run_line


def files():
    return {path: path.stat().st_mtime_ns for path in Path().rglob("*") if path.name != ".topokit.lock"}


def without_seconds(outcome):
    return [{**row, "seconds": 0} for row in json.loads(outcome.stdout)]


@contextmanager
def in_use(folder):
    Path(folder).mkdir(parents=True, exist_ok=True)
    with FileLock(Path(folder, ".topokit.lock")):
        yield


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--jobs 0", "at least 1, or 'all'"),
        ("--shard /", "must be I/N"),  # as outside a job array
        ("--jobs 2 --processes 2", "pass only one of them"),
        ("--jobs 2 --processes 4 --algorithm async-gossip --clock real", "needs the machine for itself"),
        ("--lr tune,0.1", "either tune or numbers"),
    ],
)
def test_invalid_options_are_refused(run, options, reason):
    outcome = run(*f"train ring -n 4 --seed 0,1 --out runs {options}".split())
    assert outcome.status == 1
    assert reason in outcome.stderr
    assert not files()


@pytest.mark.integration
def test_a_dry_run_lists_the_states_and_writes_nothing(succeed):
    assert {row["state"] for row in json.loads(succeed(f"{SWEEP} --dry-run --json").stdout)} == {"missing"}
    assert not files()
    succeed(f"{SWEEP} --shard 0/2")
    Path("runs/star-seed0/summary.json").unlink()
    with in_use("runs/ring-seed1"):
        before = files()
        outcome = succeed(f"{SWEEP} --dry-run")
        assert files() == before
    states = dict(line.split(maxsplit=1) for line in outcome.stdout.splitlines()[1:])
    assert states == {"ring-seed0": "finished", "ring-seed1": "in use", "star-seed0": "begun", "star-seed1": "missing"}


@pytest.mark.integration
@pytest.mark.parametrize("option", ["", "--search-active"])
def test_a_single_run_belongs_to_one_shard_and_has_a_dry_run(succeed, option):
    line = f"train ring -n 4 --problem quadratic --steps 2 --out run {option}"
    assert "nothing to train" in succeed(f"{line} --shard 1/2").stderr
    assert "missing" in succeed(f"{line} --dry-run").stdout
    assert not files()
    succeed(f"{line} --shard 2/2")
    listed = succeed(f"{line} --dry-run")
    assert "finished" in listed.stdout
    assert "had already finished" not in listed.stderr  # its count of all runs would lack the missing ones


@pytest.mark.integration
def test_a_run_that_another_process_holds_is_skipped(succeed):
    with in_use("runs/ring-seed1"):
        outcome = succeed(SWEEP)
    assert outcome.stderr.count("ring-seed1 is skipped") == 1
    assert "No row is called the best" in outcome.stderr
    again = succeed(SWEEP).stderr
    assert "3 runs had already finished" in again
    assert "has the lowest" in again


@pytest.mark.integration
def test_tuned_shards_add_up_to_the_sweep_and_compare_runs_shows_their_rates(succeed):
    whole = succeed(f"{TUNED.replace('runs', 'whole')} --json")
    first = succeed(f"{TUNED} --shard 1/2")
    assert "No row is called the best" in first.stderr
    assert "ring-lr?-seed1" in succeed(f"{TUNED} --dry-run").stdout
    succeed(f"{TUNED} --shard 2/2")
    assert not Path("runs/plot.png").exists()
    before = files()
    assert without_seconds(succeed(f"{TUNED} --json")) == without_seconds(whole)
    assert {path for path, _ in files().items() - before.items()} <= {Path("runs"), Path("runs/plot.png")}
    table, rates = succeed(f"{TUNED} --all").stdout.split("\n\n")
    assert len(rates.splitlines()) == 2 + len(without_seconds(whole))
    assert succeed("compare-runs runs --all").stdout == f"{table}\n\n{rates}"
    shutil.rmtree(sorted(Path("runs").glob("ring-*-seed0"))[1])
    assert without_seconds(succeed(f"{TUNED} --json")) == without_seconds(whole)


@pytest.mark.integration
@pytest.mark.parametrize("line", [SWEEP, f"{TUNED} --seed 0"])
def test_compare_runs_names_no_winner_until_all_shards_have_run(succeed, line):
    succeed(f"{line} --shard 0/2")
    part = succeed("compare-runs runs").stderr
    assert "No row is called the best" in part
    assert "star-" in part.partition("the table lacks")[2]
    succeed(f"{line} --shard 1/2")
    assert "has the lowest" in succeed("compare-runs runs").stderr
    succeed(line)
    assert [file.name for file in Path("runs").glob(".*")] == [".topokit-sweep.json"]


@pytest.mark.integration
def test_every_format_warns_of_missing_runs_despite_quiet(succeed):
    for line in (f"{SWEEP} --shard 0/2 --json", "compare-runs runs --csv", "compare-runs runs --latex"):
        outcome = succeed(f"--quiet {line}")
        assert outcome.stderr == "warning: the table lacks 2 runs: ring-seed1 and star-seed1\n"
    assert outcome.stdout.startswith("% This table is incomplete, because 2 runs are missing.\n")


@pytest.mark.integration
def test_a_shard_that_runs_again_misses_only_unfinished_tuned_rows(succeed):
    succeed(TUNED)
    succeed(f"{TUNED} --shard 0/2")
    assert "has the lowest" in succeed("compare-runs runs").stderr
    (second_seed,) = Path("runs").glob("star-*seed*1")
    shutil.rmtree(second_seed)
    succeed(f"{TUNED} --shard 0/2")
    assert "star-" in succeed("compare-runs runs").stderr.partition("the table lacks")[2]


@pytest.mark.integration
def test_a_row_that_diverges_gets_the_advice_to_tune(succeed):
    Path("two.toml").write_text(
        'schedule = "ring"\nnodes = 4\nproblem = "quadratic"\nsteps = 9\n[methods.low]\n[methods.high]\nlr = 9.0\n'
    )
    assert "pass --lr tune" in succeed("train two.toml").stderr
    assert "pass --lr tune" not in succeed("train two.toml --lr tune").stderr


@pytest.mark.integration
def test_a_single_run_in_the_folder_of_a_sweep_lacks_nothing(succeed):
    succeed(f"{SWEEP} --shard 4/5")
    succeed("train ring -n 4 --problem quadratic --steps 2 --out runs")
    assert "lacks" not in succeed("compare-runs runs").stderr


@pytest.mark.integration
def test_a_smaller_sweep_replaces_one_that_was_given_up(succeed):
    succeed(f"{SWEEP} --shard 0/2")
    succeed(f"{SWEEP} --seed 0")
    assert "has the lowest" in succeed("compare-runs runs").stderr


@pytest.mark.integration
def test_a_single_topology_is_tuned_also_from_a_file_and_in_a_search(succeed):
    Path("one.toml").write_text(
        'schedule = "ring"\nnodes = 4\nproblem = "quadratic"\nsteps = 4\nlr = "tune"\njobs = 1\n'
    )
    assert "chosen by distance to optimum" in succeed("train one.toml").stderr
    assert "active chosen by" in succeed("train one.toml --search-active --seed 0,1").stderr


@pytest.mark.integration
def test_a_run_without_checkpoints_starts_again(succeed):
    line = f"{SWEEP} --checkpoint-every 0 --json"
    unbroken = succeed(line)
    Path("runs/ring-seed1/summary.json").unlink()
    assert without_seconds(succeed(line)) == without_seconds(unbroken)


@pytest.mark.integration
def test_a_sweep_draws_one_plot_and_keeps_a_file_of_the_user(run):
    plot = Path("runs/plot.png")
    run(*SWEEP.replace("ring star", "ring").split())
    first = plot.read_bytes()
    run(*SWEEP.split())
    assert list(Path().rglob("*.png")) == [plot]
    assert plot.read_bytes() != first
    plot.write_bytes(b"mine")
    assert "is not the plot of a sweep" in run(*SWEEP.split()).stderr
    assert plot.read_bytes() == b"mine"


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize(
    "line",
    [
        "train ring -n 6 --problem quadratic --steps 5 --search-active --json",
        "active-nodes ring -n 6 -T 5 --problem quadratic --search --seed 0,1 --json",
    ],
)
def test_searches_give_the_same_with_jobs(succeed, line):
    assert succeed(f"{line} --jobs 2").stdout == succeed(line).stdout
