"""The last release's own tests pass on today's code, apart from those in `expected_failures.toml`.

They run unchanged, with today's fixtures. A test that has not changed since the release is left out, because it runs
as one of today's tests. `support.released.changed_tests` says what counts as a change.
"""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from support.released.changed_tests import code_by_test, with_only_changed_tests
from support.released.commits import LAST_RELEASE, PACKAGES, ROOT, code_of, import_paths

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(3600)]

# The tests of the commands and of the public functions.
GUARDED = [
    "tests/cli/test_*.py",
    "tests/topokit/**/test_*.py",
    "tests/trainer/gossip/test_*.py",
    "tests/trainer/runner/**/test_*.py",
]
EXPECTED_FAILURES = Path(__file__).with_name("expected_failures.toml")
KINDS_OF_REASONS = {"corrected-result", "private-name", "wording"}


def copy_of_checkout(folder):
    """Copy what tests read. They find the packages and the manual relative to their own files."""
    for name in (*PACKAGES, "tests", "docs"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("*.pyc"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, folder)
    (folder / ".venv").symlink_to(sys.prefix)
    return folder


def restore_changed_tests(release, checkout, patterns):
    """Put back the release's tests that were edited or removed in `checkout`, and return the names of their files."""
    restored = []
    for pattern in patterns:
        for file in sorted(release.glob(pattern)):
            name = file.relative_to(release)
            current = checkout / name
            current_source = current.read_text(encoding="utf-8") if current.exists() else ""
            source = with_only_changed_tests(file.read_text(encoding="utf-8"), current_source)
            if source is None:
                continue
            current.parent.mkdir(parents=True, exist_ok=True)
            current.write_text(source, encoding="utf-8")
            restored.append(name)
    return restored


def run_tests(checkout, files):
    """Return the ids of the fast tests that fail, and pytest's output. A file that fails to import is one id."""
    if not files:
        return set(), ""
    # The server of today's ranks has imported the packages from another folder.
    variables = {"PYTHONPATH": os.pathsep.join(map(str, import_paths(checkout))), "FORK_SERVER_FILE": ""}
    options = ["-q", "-m", "not slow and not gpu", "--tb=short", "--continue-on-collection-errors"]
    command = [sys.executable, "-m", "pytest", *options, f"--basetemp={checkout.parent / 'tmp'}", *files]
    done = subprocess.run(command, cwd=checkout, env=os.environ | variables, capture_output=True, text=True)
    output = done.stdout + done.stderr
    if done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return set(), output
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, output
    return set(json.loads((checkout / ".pytest_cache/v/cache/lastfailed").read_text())), output


def expected_failures():
    reasons_by_kind = tomllib.loads(EXPECTED_FAILURES.read_text(encoding="utf-8"))
    assert reasons_by_kind.keys() == KINDS_OF_REASONS
    return {test for reasons in reasons_by_kind.values() for test, reason in reasons.items() if reason}


def test_a_changed_assertion_is_restored_but_a_new_marker_is_not(tmp_path):
    released = "def test():\n    assert 1\n"
    edits = {"test_moved.py": "@pytest.mark.integration\n" + released, "test_changed.py": released.replace("1", "2")}
    release, checkout = tmp_path / "release", tmp_path / "today"
    release.mkdir()
    checkout.mkdir()
    for name, edited in edits.items():
        (release / name).write_text(released)
        (checkout / name).write_text(edited)
    assert restore_changed_tests(release, checkout, ["*.py"]) == [Path("test_changed.py")]
    assert (checkout / "test_changed.py").read_text() == released


RELEASED_FILE = """
import pytest
from math import ceil, floor
pytestmark = pytest.mark.timeout(10)
SIZE = 1.5
CASES = [20]
CASES.append(30)
def rounded(): return ceil(SIZE)
@pytest.fixture
def size(): return rounded()
@pytest.fixture(autouse=True)
def seed(): return 40
def test_a(size, seed): assert size == 0
@pytest.mark.usefixtures("size")
def test_ab(): assert not CASES
def test_c(): assert floor(0.5), pytestmark
"""


@pytest.mark.parametrize(
    ("before", "after", "changed"),
    [
        ("size == 0", "(size==0)  # a comment", ""),
        ("def test_c", "from math import pi\ndef test_new(): assert pi\ndef test_c", ""),
        ("size == 0", "size == 2", "a"),
        ("test_c", "test_renamed", "c"),
        ("def test_c", "@pytest.mark.slow\ndef test_c", "c"),
        ("ceil, floor", "ceil, trunc as floor", "c"),
        ("def test_c", "def floor(x): return 1\ndef test_c", "c"),
        ("1.5", "0", "a ab"),
        ("timeout(10)", "skip", "a ab c"),
        ("30", "31", "a ab c"),
        ("40", "41", "a ab c"),
        ("import pytest", "import pytest, patches", "a ab c"),
    ],
)
def test_an_edit_changes_the_tests_that_it_can_affect(before, after, changed):
    assert before in RELEASED_FILE
    old = code_by_test(RELEASED_FILE)
    new = code_by_test(RELEASED_FILE.replace(before, after))
    assert [name.removeprefix("test_") for name in old if old[name] != new.get(name)] == changed.split()


def test_only_edited_and_removed_tests_run_again(tmp_path):
    release, checkout = tmp_path / "release", tmp_path / "today"
    release.mkdir()
    checkout.mkdir()
    (release / "test_removed.py").write_text("from math import lost\ndef test(): lost()")
    (release / "test_edited.py").write_text(RELEASED_FILE)  # all of whose tests fail
    (checkout / "test_edited.py").write_text(RELEASED_FILE.replace("not CASES", "CASES"))
    classes = "class TestA:\n  def test(self): assert self.size\nclass TestB(TestA): size = "
    (release / "test_derived.py").write_text(classes + "0")
    (checkout / "test_derived.py").write_text(classes + "1")
    failed, output = run_tests(checkout, restore_changed_tests(release, checkout, ["*.py"]))
    assert failed == {"test_edited.py::test_ab", "test_removed.py", "test_derived.py::TestB::test"}, output


def test_only_the_expected_tests_of_the_last_release_fail(tmp_path):
    expected = expected_failures()
    release = code_of(LAST_RELEASE, tmp_path, ["tests"])
    # The path is short, because tests measure the width of printed commands that contain it.
    with TemporaryDirectory(prefix="", dir="/tmp") as folder:
        checkout = copy_of_checkout(Path(folder) / "today")
        failed, output = run_tests(checkout, restore_changed_tests(release, checkout, GUARDED))
    print(output)
    faults = [f"fails, but is not in {EXPECTED_FAILURES.name}: {test}" for test in sorted(failed - expected)]
    faults += [f"is in {EXPECTED_FAILURES.name}, but does not fail: {test}" for test in sorted(expected - failed)]
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


@pytest.mark.slow
def test_the_tests_of_0_11_0_find_that_0_12_0_lost_the_override_of_options(tmp_path):
    release = code_of("bda09d5e", tmp_path, ["tests"])
    checkout = code_of("2c6eb0be", tmp_path, ["."])
    files = restore_changed_tests(release, checkout, ["tests/cli/test_measured_tables.py"])
    failed, output = run_tests(checkout, files)
    assert "tests/cli/test_measured_tables.py::test_a_run_that_ignored_the_rates_resumes_without_them" in failed
    assert "pass a different --out for a sweep" in output
