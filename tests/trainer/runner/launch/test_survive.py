"""A launcher whose ranks may die: they are started again, told to end, or given up, and never left behind."""

import os
import signal
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from topokit import design
from topokit.errors import InputError, TopokitError
from topokit_cli.main import main
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.launch import forked, launcher
from topokit_trainer.runner.launch.forked import start_program
from topokit_trainer.runner.launch.launcher import Launcher, SurvivalPolicy, survival_policy

from support.processes import dummy_rank
from support.processes.launched import rank_pids
from support.processes.ranks import start_server
from support.runner.async_workers import eventually, summary_of, whole_lines

LINUX = pytest.mark.skipif(sys.platform != "linux", reason="the states of processes are read from /proc")
pytestmark = [pytest.mark.integration, pytest.mark.dist]


@pytest.fixture(autouse=True)
def quick_restarts(monkeypatch):
    start_server()
    monkeypatch.setattr(launcher, "FIRST_BACKOFF_SECONDS", 0.05)


def lines(folder, rank):
    path = folder / f"rank-{rank}"
    return path.read_text().splitlines() if path.exists() else []


class Run:
    """A launcher of dummy ranks in a thread, which have all started; with a time-out, one without --survive."""

    def __init__(self, folder, size, timeout=None, **survival):
        self.folder, self.size, self.said, self.outcome = folder, size, [], None
        words = [dummy_rank.__file__, str(folder)]
        config = TrainConfig(out=folder, timeout=timeout or 60)
        self.launcher = Launcher(words, size, config, None if timeout else SurvivalPolicy(**survival), self.said.append)
        self.thread = threading.Thread(target=self.run)

    def run(self):
        try:
            self.outcome = self.launcher.run()
        except TopokitError as error:
            self.outcome = error

    def __enter__(self):
        self.thread.start()
        for rank in range(self.size):
            self.until_started(rank)
        return self

    def __exit__(self, *_):
        (self.folder / "finish").touch()
        self.thread.join(timeout=30)
        assert not self.thread.is_alive()

    def of(self, rank, what="kind"):
        return [event[what] for event in self.launcher.events if event.get("rank") == rank and what in event]

    def until_started(self, rank, times=1):
        eventually(lambda: lines(self.folder, rank).count("started") == len(self.of(rank, "pid")) == times)

    def send(self, rank, number):
        os.kill(self.of(rank, "pid")[-1], number)


def test_a_dead_rank_is_restarted_up_to_the_limit(tmp_path):
    with Run(tmp_path, 3, restarts=1) as run:
        run.send(0, signal.SIGKILL)
        run.until_started(0, times=2)
        run.send(0, signal.SIGTERM)
        eventually(lambda: run.of(0).count("lost") == 2)
    assert run.outcome == 0
    assert run.of(0) == ["started", "lost", "restarted", "lost"]
    assert run.of(1) == run.of(2) == ["started"]
    assert run.of(0, "signal") == ["SIGKILL", "SIGTERM"]
    assert run.said == [
        "rank 0 was killed by SIGKILL; restarting it in 0 s (1 of 1)",
        "rank 0 was killed by SIGTERM and has used all its restarts (1); the others continue without it",
    ]
    assert whole_lines(tmp_path / "launcher.jsonl") == run.launcher.events
    summary = summary_of(tmp_path)
    assert summary["step"] == 10
    assert [event["kind"] for event in summary["launcher"]] == ["lost", "restarted", "lost"]


def test_a_run_without_surviving_ranks_fails_despite_an_old_summary(tmp_path):
    (tmp_path / "summary.json").write_text('{"finished": true}')
    with Run(tmp_path, 2) as run:
        for rank in range(2):
            run.send(rank, signal.SIGKILL)
        run.thread.join(timeout=30)
    assert "all ranks have exited" in str(run.outcome)


def test_refused_input_is_reported_once_without_a_restart(tmp_path):
    with Run(tmp_path, 2, restarts=3) as run:
        (tmp_path / "refuse").touch()
        run.thread.join(timeout=30)
        assert not (tmp_path / "finish").exists()
    assert isinstance(run.outcome, InputError)
    assert str(run.outcome) == "--lr must be modest"
    assert [lines(tmp_path, rank) for rank in range(2)] == [["started"]] * 2


@LINUX
def test_a_stopped_rank_is_killed_and_a_busy_one_is_not(tmp_path):
    (tmp_path / "burn-1").touch()
    with Run(tmp_path, 3, kill_stopped_after=0.5) as run:
        run.send(2, signal.SIGSTOP)
        eventually(lambda: "lost" in run.of(2))
    assert run.of(2) == ["started", "hung", "lost"]
    assert run.of(1) == ["started"]
    assert run.outcome == 0


@LINUX
def test_a_stopped_rank_may_come_back_but_does_not_hold_up_the_end(tmp_path):
    with Run(tmp_path, 2) as run:
        run.send(1, signal.SIGSTOP)
        time.sleep(0.5)
        assert run.of(1) == ["started"]
    assert run.outcome == 0
    assert run.said == ["rank 1 was killed by SIGKILL after the run had finished"]


@LINUX
def test_without_survival_a_stopped_rank_ends_the_run_after_the_time_out(tmp_path):
    with Run(tmp_path, 2, timeout=0.3) as run:
        run.send(1, signal.SIGSTOP)
    assert str(run.outcome).startswith("rank 1 was stopped by a signal, which ended the run; ")


@LINUX
@pytest.mark.parametrize("linux", [True, False])
def test_a_script_that_starts_ranks_is_not_run_by_them(tmp_path, monkeypatch, linux):
    monkeypatch.setattr(forked, "LINUX", linux)
    main, program = tmp_path / "main.py", tmp_path / "program.py"
    for script in (main, program):
        script.write_text(f"open({str(script.with_suffix('.ran'))!r}, 'w').close()")
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=str(main), __spec__=None))
    start_program([str(program)], os.environ).join(30)
    assert [path.name for path in tmp_path.glob("*.ran")] == ["program.ran"]


@pytest.mark.slow
@LINUX
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_ranks_end_with_their_launcher(tmp_path, number):
    """One is deaf to SIGINT, one to SIGTERM, too, and one is stopped."""
    for name in ("hard-of-hearing-1", "deaf-2"):
        (tmp_path / name).touch()
    parent = start_program([dummy_rank.__file__, str(tmp_path), "4"], os.environ)
    eventually(lambda: all("started" in lines(tmp_path, rank) for rank in range(4)))
    ranks = rank_pids(parent.pid)
    assert set(ranks) == {0, 1, 2, 3}
    os.kill(ranks[3], signal.SIGSTOP)
    os.kill(parent.pid, number)
    parent.join(20)
    eventually(lambda: not any(lives(pid) for pid in ranks.values()))
    if number == signal.SIGINT:
        assert parent.exitcode == 130
        heard = [["started", "SIGINT"], ["started", "SIGINT"], ["started", "SIGINT", "SIGTERM"]]
        assert [lines(tmp_path, rank) for rank in range(3)] == heard


@pytest.mark.slow
@LINUX
def test_after_ctrl_c_a_slow_rank_may_save_long_after_the_first(tmp_path):
    for rank, seconds in enumerate(["0", "3"]):
        (tmp_path / f"saves-{rank}").write_text(seconds)
    parent = start_program([dummy_rank.__file__, str(tmp_path), "2"], os.environ)
    eventually(lambda: all("started" in lines(tmp_path, rank) for rank in range(2)))
    os.kill(parent.pid, signal.SIGINT)
    parent.join(60)
    assert [lines(tmp_path, rank) for rank in range(2)] == [["started", "SIGINT", "saved"]] * 2


def lives(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_the_survival_policy_depends_on_the_algorithm():
    assert survival_policy("async-gossip", TrainConfig(), 4) == SurvivalPolicy(3, None)
    config = TrainConfig(on_failure="reweight", lost_after=2)
    assert survival_policy("dsgd", config, 4) == SurvivalPolicy(0, 3)


@pytest.mark.parametrize(
    ("algorithm", "options", "processes", "restarts", "message"),
    [
        ("async-gossip", {}, 1, None, "needs several ranks"),
        ("async-gossip", {"clock": "simulated"}, 4, None, "this one is async-gossip with a simulated clock"),
        ("push-sum", {}, 4, None, "this one is push-sum$"),
        ("dsgd", {"on_failure": "reweight"}, 4, 2, "--restarts only applies to asynchronous runs"),
        ("ad-psgd", {}, 4, -1, "--restarts must be at least 0"),
    ],
)
def test_runs_that_cannot_survive_a_rank_are_refused(algorithm, options, processes, restarts, message):
    with pytest.raises(InputError, match=message):
        survival_policy(algorithm, TrainConfig(**options), processes, restarts)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--survive", "--on-failure", "reweight", "--processes", "5"], "each of the 5 ranks needs one"),
        (["--restarts", "2"], "--restarts requires --survive"),
        (["--survive", "--search-active", "--algorithm", "teleportation"], "not to --search-active"),
    ],
)
def test_the_command_line_refuses_in_one_sentence(tmp_path, capsys, options, message):
    design("ring", 4).save(tmp_path / "ring.json")
    assert main(["train", str(tmp_path / "ring.json"), *options]) == 1
    (error,) = capsys.readouterr().err.splitlines()
    assert error.startswith("error: ")
    assert message in error
