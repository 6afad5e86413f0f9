"""The corpus of `support.released.behaviour` gives the results of the last release, apart from intended differences.

After a release, empty `INTENDED`. To list the differences between any two commits, run
``PYTHONPATH=tests python tests/repository/test_released_behaviour.py OLD NEW``.
"""

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from support.released.commits import LAST_RELEASE, ROOT, code_of, import_paths

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(900)]

# A failure lists places, as "case/key/index". Copy each here with its right value, below a comment with the reason.
# The bottleneck counts delivery rates. They sum to 2.1 for this cut's four pairs, and to 1.7 for bonn's three.
LOSSY_CUT = {
    "links": 3,
    "nodes": 2,
    "other_nodes": 2,
    "pairs": [["oslo", "rome"], ["oslo", "lima"], ["bonn", "rome"]],
    "relative_density": 0.9,
}
LOSSY_REPORTS = (
    "analyze loss.csv/printed",
    "analyze named.csv --link-failures loss.csv/printed",
    "compare loss.csv --weights metropolis,laplacian/printed/0",
    "compare loss.csv --weights metropolis,laplacian/printed/1",
)
INTENDED = {f"{report}/bottleneck/{key}": value for report in LOSSY_REPORTS for key, value in LOSSY_CUT.items()}
UNSTABLE = {"topokit", "error"}  # keys whose values are the version, or the wording of an error
OLDER_WITH_SWEEPS = ("09cd827", "bda09d5e", "2c6eb0be")


def releases(*older):
    """Return the last release, which CI tests, and older ones for the slow tests."""
    return [LAST_RELEASE, *(pytest.param(commit, marks=pytest.mark.slow) for commit in older)]


def results(code, **folders):
    """Run functions of the corpus with the packages in `code`. Each keyword names a function, and gives its folder."""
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
        if commit == LAST_RELEASE:
            old["corpus"] = top / "old"
            new["corpus"] = top / "new"
        return results(code_of(commit, top), **old), results(ROOT, **new)

    return run_both


def has_failed(result):
    return isinstance(result, dict) and list(result) == ["error"]


def differences(old, new, *place):
    """Yield each place at which two results differ, with both values. New keys break no program, and do not count."""
    if isinstance(old, dict) and isinstance(new, dict) and has_failed(old) == has_failed(new):
        for key in sorted(old.keys() - UNSTABLE):
            yield from differences(old[key], new.get(key, "(missing)"), *place, key)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, *place, str(index))
    elif new != (pytest.approx(old, rel=1e-6, abs=1e-9, nan_ok=True) if isinstance(old, float) else old):
        yield "/".join(place), (old, new)


def unintended_changes(old, new, intended):
    """Describe each difference that is not listed with its new value, and each listed one that does not exist."""
    found = dict(differences(old, new))
    faults = [f"{place}: listed as intended, but has not changed" for place in intended if place not in found]
    for place, (old_value, new_value) in found.items():
        if place not in intended or any(differences(intended[place], new_value)):
            faults.append(f"{place}: {old_value!r:.300} -> {new_value!r:.300}")
    return faults


def test_an_intended_change_allows_only_its_value():
    old = {"ring": {"gaps": [0.1, 0.2]}}
    intended = {"ring/gaps/1": 0.3}
    assert unintended_changes(old, {"ring": {"gaps": [0.1, 0.3]}}, intended) == []
    assert unintended_changes(old, {"ring": {"gaps": [0.1, 0.4]}}, intended) == ["ring/gaps/1: 0.2 -> 0.4"]
    assert unintended_changes(old, {"ring": {"gaps": [0.3, 0.3]}}, intended) == ["ring/gaps/0: 0.1 -> 0.3"]
    assert unintended_changes(old, old, intended) == ["ring/gaps/1: listed as intended, but has not changed"]


def test_only_the_intended_results_have_changed(old_and_new):
    old, new = (side["corpus"] for side in old_and_new(LAST_RELEASE))
    faults = unintended_changes(old, new, INTENDED)
    faults += [f"{name}: fails with {result['error']}" for name, result in new.items() if has_failed(result)]
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)
    for name in (name for name in new if name.startswith("ranks")):
        assert new[name] == pytest.approx(new[name.replace("ranks", "simulated")], rel=1e-7), name


@pytest.mark.slow
def test_what_0_11_0_broke_gives_the_results_of_0_10_0(tmp_path):
    old = results(code_of("09cd827", tmp_path), regressions=tmp_path / "old")
    assert not any(map(has_failed, old["regressions"].values()))
    assert not dict(differences(old, results(ROOT, regressions=tmp_path / "new")))


@pytest.mark.parametrize("commit", releases(*OLDER_WITH_SWEEPS))
def test_further_seeds_of_a_stored_sweep_train_like_its_others(commit, old_and_new):
    old, new = old_and_new(commit)
    assert not dict(differences(old["store_sweep"], new["extend_sweep"]))


@pytest.mark.parametrize("commit", releases("6e8b859", *OLDER_WITH_SWEEPS))
def test_compressed_diloco_on_a_graph_resumes_as_it_began(commit, old_and_new):
    old, new = old_and_new(commit)
    assert not dict(differences(old["store"], new["resume"]))


if __name__ == "__main__":
    with TemporaryDirectory() as top:
        both = [results(code_of(commit, Path(top)), corpus=Path(top, f"run-{commit}")) for commit in sys.argv[1:]]
    print(*unintended_changes(*(side["corpus"] for side in both), {}), sep="\n")
