"""Sweeps and compressed runs continue after a release has stored them. The release's code comes from git's history."""

import json
import os
import subprocess
import sys
from functools import cache

import pytest

from support.released.commits import LAST_RELEASE, ROOT, code_of, import_paths

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(900)]

OLDER_WITH_SWEEPS = ("09cd827", "bda09d5e", "2c6eb0be", "368d2d37", "1281826d", "3d2b8e54")


def releases(*older):
    """Return the last release, which CI tests, and older ones for the slow tests."""
    return [LAST_RELEASE, *(pytest.param(commit, marks=pytest.mark.slow) for commit in older)]


def results(code, **folders):
    """Run functions of `behaviour.py` with the packages in `code`. Each keyword is a function and its folder."""
    paths = os.pathsep.join(map(str, [*import_paths(code), ROOT / "tests"]))
    # glibc then overwrites freed memory, so that its use does not go unnoticed.
    variables = {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1", "FORK_SERVER_FILE": "", "MALLOC_PERTURB_": "165"}
    command = [sys.executable, "-m", "support.released.behaviour", code]
    for task, folder in folders.items():
        folder.mkdir(exist_ok=True)
        command += [task, folder]
    done = subprocess.run(command, cwd=code, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    return {task: json.loads((folder / f"{task}.json").read_text()) for task, folder in folders.items()}


@pytest.fixture(scope="module")
def old_and_new(tmp_path_factory):
    """Return a function that gives a commit's results and today's. Each side starts once, which takes seconds."""

    @cache
    def run_both(commit):
        top = tmp_path_factory.mktemp(commit)
        old = {"store": top / "runs"}
        new = {"resume": top / "runs"}
        if commit in (LAST_RELEASE, *OLDER_WITH_SWEEPS):
            old["store_sweep"] = new["extend_sweep"] = top / "sweep"
        return results(code_of(commit, top), **old), results(ROOT, **new)

    return run_both


# The first of them corrected the drift by another rule, and a further seed gets today's.
@pytest.mark.parametrize("commit", releases(*OLDER_WITH_SWEEPS[1:]))
def test_further_seeds_of_a_stored_sweep_train_like_its_others(commit, old_and_new):
    old, new = old_and_new(commit)
    assert new["extend_sweep"] == pytest.approx(old["store_sweep"], rel=1e-6)


@pytest.mark.parametrize("commit", releases(*OLDER_WITH_SWEEPS[1:]))
def test_compressed_diloco_on_a_graph_resumes_as_it_began(commit, old_and_new):
    old, new = old_and_new(commit)
    resumed, whole = new["resume"], old["store"]
    assert resumed.pop("mixer")["mean"] == pytest.approx(whole["mixer"]["mean"], rel=1e-6, abs=1e-9)
    for name, losses in resumed.items():
        assert losses == pytest.approx(whole[name], rel=1e-6), name


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["6e8b859", OLDER_WITH_SWEEPS[0]])
def test_compressed_diloco_of_the_first_releases_continues_on_todays_trees(commit, old_and_new):
    old, new = old_and_new(commit)
    for name in ("simulated", "ranks", "two nodes per rank"):
        in_one_process, on_ranks = new["resume"][name]
        assert in_one_process == pytest.approx(on_ranks, rel=1e-6), name
        assert in_one_process == pytest.approx(old["store"][name][0], rel=0.01), name
