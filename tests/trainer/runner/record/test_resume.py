"""A run that is interrupted, in whatever way, and started again ends where an uninterrupted one does."""

import csv
import json
import os
import random
import signal
import time
import tomllib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from topokit import design
from topokit_trainer.runner.folder.stored_run import read_metrics
from topokit_trainer.runner.launch.forked import start_program

from support.processes.ranks import start_server
from support.runner.breaking import without_time

OPTIONS = (
    *("--partition", "dirichlet", "--momentum", 0.9, "--lr-schedule", "cosine", "--batch-size", 8),
    *("--steps", 300, "--eval-every", 20, "--gradients", "loop"),
)


def check_files(folder):
    """Read whatever a run has left: nothing may be cut off."""
    checks = {
        ".json": lambda path: json.loads(path.read_bytes()),
        ".jsonl": lambda path: [json.loads(line) for line in path.read_text().splitlines()],
        ".csv": lambda path: [float(row["loss"]) for row in csv.DictReader(path.read_text().splitlines())],
        ".toml": lambda path: tomllib.loads(path.read_text()),
        ".pt": lambda path: torch.load(path, weights_only=True),
        ".safetensors": load_file,
    }
    for path in folder.rglob("*.*"):
        if not any(part.startswith(".") for part in path.relative_to(folder).parts):  # not yet in its place
            checks.get(path.suffix, Path.read_bytes)(path)


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_killed_and_interrupted_run_equals_an_uninterrupted_one(tmp_path):
    design("one-peer-exponential", 4).save(tmp_path / "schedule.json")
    start_server()
    killed, straight, moments = tmp_path / "killed", tmp_path / "straight", random.Random(0)

    def command(folder, *more):
        words = ["train", tmp_path / "schedule.json", "--out", folder, "--device", "cpu", *OPTIONS, *more]
        return start_program(["-m", "topokit_cli", "--quiet", *map(str, words)], os.environ)

    def saved_step():
        return max((int(path.name.removeprefix("step-")) for path in killed.glob("checkpoints/step-*")), default=0)

    for turn in range(12):
        before, process = time.time_ns(), command(killed, "--checkpoint-every", "1")
        while not (killed / "checkpoints").exists() or (killed / "checkpoints").stat().st_mtime_ns < before:
            assert process.is_alive()
            time.sleep(0.001)
        # At a random moment, but within ten steps: a fast machine would finish the run before the last turn.
        moment, last_step = time.monotonic() + 0.4 * moments.random() ** 2, saved_step() + 10
        while time.monotonic() < moment and saved_step() < last_step:
            time.sleep(0.001)
        assert process.is_alive(), "the run ended before it could be killed"
        os.kill(process.pid, signal.SIGKILL if turn % 4 else signal.SIGINT)
        process.join()
        assert process.exitcode == (-signal.SIGKILL if turn % 4 else 130)
        check_files(killed)
    for process in (command(killed, "--checkpoint-every", "1"), command(straight)):
        process.join()
        assert process.exitcode == 0
    assert without_time(read_metrics(killed)) == without_time(read_metrics(straight))
    assert (killed / "averaged-model.pt").read_bytes() == (straight / "averaged-model.pt").read_bytes()
    assert not list((killed / "checkpoints").glob(".*")), "what was half written is still there"
