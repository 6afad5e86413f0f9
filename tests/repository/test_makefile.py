"""The Makefile finds scripts by name and passes variables on. Most commands are printed (``make -n``), not run."""

import shutil
import subprocess
import sys
from os import environ
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.skipif(shutil.which("make") is None, reason="needs make")


def make(*arguments):
    # The environment stays out: it holds the flags and variables of the make that runs the tests.
    command = ["make", "--old-file=.venv/test", "--old-file=.venv/ready", *arguments]
    return subprocess.run(command, cwd=ROOT, env={"PATH": environ["PATH"]}, capture_output=True, text=True, timeout=30)


def commands(*arguments):
    done = make("-n", *arguments)
    assert done.returncode == 0, done.stderr
    return " ".join(done.stdout.split())


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["bench", "NAME=real-size", "OPTIONS=--layers 2"], "tests/benchmarks/bench_real_size.py --layers 2"),
        (["reproduce", "NAME=plans", "MNIST=a b", "TEXT=c"], 'reproduce_plans.py --mnist "a b" --text "c"'),
        (["bench"], "bench_proofs.py"),
        (["types"], "mypy"),
        (["integrations"], "--junitxml build/durations/integrations.xml"),
        (["rounding"], "test_released_files.py"),
    ],
)
def test_variables_reach_the_command(arguments, expected):
    assert expected in commands(*arguments)


def test_a_platform_without_the_pinned_pytorch_keeps_the_other_pins(tmp_path):
    for name in ("Makefile", "constraints.txt", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path / name)
    python = tmp_path / ".venv" / "bin" / "python"
    python.parent.mkdir(parents=True)
    # It stands for pip, whose sixth argument is the file of constraints.
    python.write_text('#!/bin/sh\n! grep -q ^torch== "$6" && cp "$6" used.txt')
    python.chmod(0o755)
    done = make("-C", tmp_path, ".venv/demo", f"PYTHON={sys.executable}")
    assert done.returncode == 0, done.stderr
    assert "pip will choose another version" in done.stdout
    assert "transformers==" in (tmp_path / "used.txt").read_text()


def test_all_parts_run_and_are_reported_even_if_one_fails(tmp_path):
    parts = tmp_path / "parts.sh"
    parts.write_text('test "$1" != floors')
    done = make("test-all", f"MAKE=sh {parts}")
    assert done.returncode != 0
    results = [line.partition(" in ")[0] for line in done.stdout.strip().splitlines()]
    assert results == [
        "test: passed",
        "test-integrations: passed",
        "rounding: passed",
        "hashes: passed",
        "floors: FAILED",
        "oldest: passed",
        "oldest-torch: passed",
        "newest: passed",
        "slow: passed",
        "timed: passed",
    ]


def test_the_hashes_of_code_are_tested_on_the_installed_pythons():
    done = make("hashes", f"PYTHONS={sys.executable} absent-python")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"Python {sys.version.split()[0]}: passed" in done.stdout
    assert "skipped absent-python" in done.stdout


@pytest.mark.parametrize(("target", "folder"), [("bench", "benchmarks"), ("reproduce", "reproductions")])
def test_an_unknown_name_lists_the_scripts(target, folder):
    done = make(target, "NAME=unknown")
    assert done.returncode != 0
    listed = dict(line.split(maxsplit=1) for line in done.stdout.splitlines()[1:])
    expected = {}
    for script in (ROOT / "tests" / folder).glob(f"{target}_*.py"):
        name = script.stem.removeprefix(f"{target}_").replace("_", "-")
        expected[name] = script.read_text(encoding="utf-8").splitlines()[0].strip('"')
    assert listed == expected
