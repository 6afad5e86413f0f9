"""The corpus of `support.released.behaviour` gives the results of the last release, apart from intended differences.

After a release, update `LAST_RELEASE`, and empty `INTENDED`. To list the differences between any two commits, run
``python tests/repository/test_released_behaviour.py OLD NEW``.
"""

import json
import os
import shutil
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.dist, pytest.mark.timeout(900)]

ROOT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "bda09d5e"  # 0.11.0
# A failure lists places, as "case/key/key". Copy them here, each with its reason; * matches any text.
INTENDED = {
    "periodic average/*": "loading only the weights keeps the drift correction",
    "other weights after clamping/*": "weights that are swapped back are no rollback",
    "torchscript": "TorchScript models correct their drift again",
    "arrays in the order of a graph": "the order of a graph object decides for rows without names",
    "names of curves": "only the label of a row says that it has its own loss rates",
    "quiet *": "right results do not warn",
    "saved batch size": "the default batch size is a plain int",
}
UNSTABLE = {"topokit", "error"}  # keys whose values are the version, or the wording of an error


def code_of(commit, folder):
    """Extract the packages of a commit into a new folder."""
    archive = ["git", "-C", ROOT, "archive", "-o", folder / "code.zip", commit, "topokit", "trainer", "cli"]
    if not shutil.which("git") or subprocess.run(archive, check=False).returncode:
        pytest.skip(f"needs the commit {commit}; use a git clone with its history (git fetch --unshallow)")
    shutil.unpack_archive(folder / "code.zip", folder / commit)
    return folder / commit


def results(code, task, folder):
    """Run a function of the corpus in `folder`, with the packages in `code`."""
    folder.mkdir(exist_ok=True)
    paths = os.pathsep.join(map(str, [code, code / "trainer", code / "cli", ROOT / "tests"]))
    # glibc then overwrites freed memory, so that its use does not go unnoticed.
    variables = {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1", "FORK_SERVER_FILE": "", "MALLOC_PERTURB_": "165"}
    command = [sys.executable, "-m", "support.released.behaviour", code, task]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    return json.loads((folder / f"{task}.json").read_text())


def has_failed(result):
    return isinstance(result, dict) and list(result) == ["error"]


def differences(old, new, *place):
    """Yield each place at which two results differ, with both values. New keys break no program, and do not count."""
    if isinstance(old, dict) and isinstance(new, dict) and has_failed(old) == has_failed(new):
        for key in sorted(old.keys() - UNSTABLE):
            yield from differences(old[key], new.get(key, "(missing)"), *place, key)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for pair in zip(old, new, strict=True):
            yield from differences(*pair, *place)
    elif new != (pytest.approx(old, rel=1e-6, abs=1e-9, nan_ok=True) if isinstance(old, float) else old):
        yield "/".join(place), f"{old!r:.150} -> {new!r:.150}"


def test_only_the_intended_results_have_changed(tmp_path):
    old = results(code_of(LAST_RELEASE, tmp_path), "corpus", tmp_path / "old")
    new = results(ROOT, "corpus", tmp_path / "new")
    found = dict(differences(old, new))
    matches = {pattern: {place for place in found if fnmatchcase(place, pattern)} for pattern in INTENDED}
    faults = [f"{place}: {found[place]}" for place in sorted(set(found).difference(*matches.values()))]
    faults += [f"{pattern}: listed as intended, but has not changed" for pattern in INTENDED if not matches[pattern]]
    faults += [f"{name}: fails with {result['error']}" for name, result in new.items() if has_failed(result)]
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)
    for name in (name for name in new if name.startswith("ranks")):
        assert new[name] == pytest.approx(new[name.replace("ranks", "simulated")], rel=1e-7), name


def test_what_0_11_0_broke_gives_the_results_of_0_10_0(tmp_path):
    old = results(code_of("09cd827", tmp_path), "regressions", tmp_path / "old")
    assert not any(map(has_failed, old.values()))
    assert not dict(differences(old, results(ROOT, "regressions", tmp_path / "new")))


@pytest.mark.parametrize("commit", ["09cd827", "bda09d5e"], ids=["0.10.0", "0.11.0"])
def test_further_seeds_of_a_stored_sweep_train_like_its_others(commit, tmp_path):
    whole = results(code_of(commit, tmp_path), "store_sweep", tmp_path / "runs")
    assert not dict(differences(whole, results(ROOT, "extend_sweep", tmp_path / "runs")))


@pytest.mark.parametrize("commit", ["6e8b859", "09cd827", "bda09d5e"], ids=["0.9.0", "0.10.0", "0.11.0"])
def test_compressed_diloco_on_a_graph_resumes_as_it_began(commit, tmp_path):
    whole = results(code_of(commit, tmp_path), "store", tmp_path / "runs")
    assert not dict(differences(whole, results(ROOT, "resume", tmp_path / "runs")))


if __name__ == "__main__":
    with TemporaryDirectory() as top:
        both = [results(code_of(commit, Path(top)), "corpus", Path(top, f"run-{commit}")) for commit in sys.argv[1:]]
    print(*map(": ".join, dict(differences(*both)).items()), sep="\n")
