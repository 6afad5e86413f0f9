"""Only one run at a time writes to a folder."""

import errno
import fcntl
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from filelock import FileLock

from topokit import design
from topokit.errors import InputError
from topokit_cli.main import main
from topokit_trainer import TrainConfig, Trainer, train
from topokit_trainer.runner.folder.lock import LOCK_FILE
from topokit_trainer.runner.folder.stored_run import StoredRun

from support.processes.ranks import error_of, mortal_ranks, run_ranks
from support.runner.async_workers import eventually, whole_lines
from support.runner.stopping import fork_and_die, second_run_after_a_child_has_left, send, train_with

RING = design("ring", 4)
REFUSAL = "another run is writing to"


def settings(out, **changes):
    return TrainConfig(**{"out": out, "steps": 4, "problem": "quadratic", "device": "cpu"} | changes)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != LOCK_FILE}


@contextmanager
def in_use(folder):
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(folder / LOCK_FILE):
        yield


@pytest.mark.parametrize("overwrite", [False, True])
def test_a_second_run_is_refused_before_it_writes(tmp_path, overwrite):
    errors = []

    def start_second_run(step):
        before = contents(tmp_path)
        with ThreadPoolExecutor(1) as thread:
            errors.append(
                thread.submit(error_of, train, RING, settings(tmp_path, seed=1, overwrite=overwrite)).result()
            )
        assert contents(tmp_path) == before

    train(RING, settings(tmp_path), on_step=start_second_run)
    assert [error.startswith(f"{REFUSAL} {tmp_path};") for error in errors] == [True] * 4
    assert not (tmp_path / LOCK_FILE).exists()


def test_a_trainer_locks_its_folder_only_while_it_runs(tmp_path):
    trainer = Trainer(RING, settings(tmp_path))
    with in_use(tmp_path), pytest.raises(InputError, match=REFUSAL):
        trainer.run()
    assert contents(tmp_path) == {}


def test_a_program_can_guard_the_folder_with_a_lock_of_its_own(tmp_path):
    with FileLock(tmp_path / ".lock"):
        assert train(RING, settings(tmp_path)).final["step"] == 4


def test_a_refused_run_leaves_no_folder(tmp_path):
    with pytest.raises(InputError):
        train(RING, settings(tmp_path / "runs" / "first", algorithm="teleportation"))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_without_locks_a_run_continues_with_a_note(tmp_path, monkeypatch, capsys, code):
    def refuse(*_):
        raise OSError(code, "no locks here")

    monkeypatch.setattr(fcntl, "flock", refuse)
    train(RING, settings(tmp_path))
    assert StoredRun(tmp_path).is_finished
    assert capsys.readouterr().err.count(f"note: cannot lock {tmp_path}") == 1


def test_a_run_without_locks_leaves_the_lock_of_a_live_run(tmp_path):
    with in_use(tmp_path):
        with mock.patch("fcntl.flock", side_effect=OSError(errno.ENOLCK, "no locks here")):
            train(RING, settings(tmp_path))
        assert REFUSAL in error_of(train, RING, settings(tmp_path))


def test_a_run_does_not_lock_a_file_that_was_just_removed(tmp_path):
    """After this run has opened the file, its holder ends, and a third run locks a new one."""
    flock = fcntl.flock
    with ExitStack() as third_run:

        def late_flock(file, operation):
            with mock.patch("fcntl.flock", flock):
                (tmp_path / LOCK_FILE).unlink()
                flock(third_run.enter_context((tmp_path / LOCK_FILE).open("ab")), fcntl.LOCK_EX)
                flock(file, operation)

        with mock.patch("fcntl.flock", late_flock):
            assert REFUSAL in error_of(train, RING, settings(tmp_path))


def test_readers_and_other_runs_of_a_sweep_are_not_refused(tmp_path, capsys):
    sweep = ["train", "ring", "-n", "4", "--problem", "quadratic", "--steps", "2", "--out", str(tmp_path), "--seed"]
    assert main([*sweep, "0,1"]) == 0
    with in_use(tmp_path / "ring-seed0"):
        assert main(["compare-runs", str(tmp_path)]) == 0
        assert main([*sweep, "2,3"]) == 0
    with in_use(tmp_path / "ring-seed4"):
        assert main([*sweep, "4,5"]) == 0
    assert "ring-seed4 is skipped, because another process is training it" in capsys.readouterr().err
    assert [run.folder.name[-1] for run in StoredRun(tmp_path).runs_in_subfolders()] == list("01235")


def test_the_launcher_is_refused_before_it_starts_ranks(tmp_path):
    from topokit_trainer.runner.launch.launcher import start_ranks

    RING.save(tmp_path / "ring.json")
    config = TrainConfig(out=tmp_path / "run", on_failure="reweight")
    with in_use(config.out), pytest.raises(InputError, match=REFUSAL):
        start_ranks(str(tmp_path / "ring.json"), config, 2, survive=True)
    assert contents(config.out) == {}


@pytest.mark.integration
@pytest.mark.dist
@pytest.mark.parametrize(("topology", "algorithm"), [("complete", "dsgd"), ("pairwise", "async-gossip")])
def test_all_ranks_are_refused(tmp_path, topology, algorithm):
    config = settings(tmp_path, problem=TrainConfig.problem, algorithm=algorithm)
    with in_use(tmp_path):
        errors = run_ranks(error_of, 2, train, design(topology, 2), config)
    assert [REFUSAL in error for error in errors] == [True, True]
    assert contents(tmp_path) == {}


@pytest.mark.integration
@pytest.mark.dist
def test_a_killed_run_leaves_no_lock(tmp_path):
    config = settings(tmp_path, checkpoint_every=1)
    with mortal_ranks(train_with, 1, RING, config, {(0, 2): partial(send, signal.SIGKILL)}) as ranks:
        ranks.processes[0].join(120)
        assert ranks.processes[0].exitcode == -signal.SIGKILL
    assert train(RING, config).final["step"] == 4


@pytest.mark.integration
@pytest.mark.dist
def test_the_forked_child_of_a_killed_run_does_not_keep_its_lock(tmp_path):
    config = settings(tmp_path / "run", checkpoint_every=1)
    with mortal_ranks(train_with, 1, RING, config, {(0, 2): partial(fork_and_die, tmp_path / "child")}) as ranks:
        eventually(lambda: whole_lines(tmp_path / "child"), 120)
        (child,) = whole_lines(tmp_path / "child")
        try:
            # The child can be an orphan before the last thread of its parent has closed the files.
            eventually(lambda: not ranks.processes[0].is_alive(), 60)
            assert train(RING, config).final["step"] == 4
        finally:
            os.kill(child, signal.SIGKILL)


@pytest.mark.integration
@pytest.mark.dist
def test_a_forked_child_that_leaves_the_block_does_not_unlock_the_folder(tmp_path):
    assert REFUSAL in run_ranks(second_run_after_a_child_has_left, 1, RING, settings(tmp_path))[0]


@pytest.mark.integration
@pytest.mark.dist
def test_on_a_real_clock_the_folder_stays_locked_while_rank_0_dies_and_restarts(tmp_path):
    config = settings(tmp_path, problem=TrainConfig.problem, steps=10**6, eval_every=20, lost_after=60)

    def has_event(kind):
        return any(event["kind"] == kind for path in tmp_path.glob("ranks/*.jsonl") for event in whole_lines(path))

    with mortal_ranks(train, 2, design("pairwise", 2), config) as ranks:
        eventually(lambda: len(StoredRun(tmp_path).metrics()) >= 2, 120)
        ranks.signal(0, signal.SIGKILL)
        eventually(lambda: has_event("lost"), 120)
        assert REFUSAL in error_of(train, RING, settings(tmp_path))
        ranks.start(0)
        eventually(lambda: has_event("rejoined") or not ranks.processes[0].is_alive(), 120)
        assert has_event("rejoined")


@pytest.mark.slow
@pytest.mark.timed
@pytest.mark.dist
@pytest.mark.skipif(not Path("/proc/locks").exists(), reason="needs Linux's list of locks")
def test_on_a_real_clock_the_lock_is_taken_over_although_rank_0_was_lost_before_it_ended(tmp_path):
    config = settings(tmp_path, problem=TrainConfig.problem, steps=10**6, eval_every=20, lost_after=2)

    def times_lost():
        events = [event for path in tmp_path.glob("ranks/*.jsonl") for event in whole_lines(path)]
        return sum(event["kind"] == "lost" for event in events)

    with mortal_ranks(train, 2, design("pairwise", 2), config) as ranks:
        eventually(lambda: len(StoredRun(tmp_path).metrics()) >= 2, 120)
        ranks.signal(0, signal.SIGSTOP)
        eventually(times_lost, 120)
        ranks.signal(0, signal.SIGKILL)
        # Trying the lock here could keep rank 1 from taking it.
        eventually(lambda: str(ranks.processes[1].pid) in Path("/proc/locks").read_text().split(), 120)
        assert REFUSAL in error_of(train, RING, settings(tmp_path))
