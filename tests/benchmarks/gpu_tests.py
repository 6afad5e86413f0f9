"""Run the tests that are marked `gpu`, as parts of `bench_gpu`."""

import os
import signal
import subprocess
import sys
from argparse import Namespace
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

from gpu_report import ROOT, anonymous, last_lines

# On a real GPU, each rank takes seconds to start. Slow tests without ranks are slow only on the emulated device.
USUAL = "gpu and not (slow and dist)"
SLOW = "gpu and slow and dist"
# `make test-all` runs all tests on the emulated device, so a few suffice here.
SAMPLE = "test_emulated_cuda"


def files_with_gpu_tests() -> list[str]:
    """Return the files to collect. Each worker would need half a minute to import all files."""
    paths = sorted((ROOT / "tests").rglob("test_*.py"))
    return [str(path) for path in paths if "pytest.mark.gpu" in path.read_text(encoding="utf-8")]


def print_results(results: ElementTree.Element) -> None:
    """Print the numbers of tests, the reasons for skipping, and each distinct failure with the tests that it ends."""
    passed = 0
    skipped: Counter[str] = Counter()
    failed: dict[str, list[str]] = {}
    for test in results.iterfind(".//testcase[@name]"):  # an interrupted test has no name
        outcome = test.find("*[@message]")
        if outcome is None:
            passed += 1
        elif outcome.tag == "skipped":
            skipped[outcome.attrib["message"]] += 1
        else:
            failed.setdefault(last_lines(outcome.attrib["message"]), []).append(test.attrib["name"])
    print(f"{passed} passed, {sum(map(len, failed.values()))} failed, {skipped.total()} skipped\n")
    for reason, count in skipped.items():
        print(f"- {count} skipped: {anonymous(reason)}")
    for message, names in failed.items():
        print(f"\n`{'`, `'.join(names)}`\n{message}")


def run_tests(markers: str, options: Namespace) -> bool:
    """Print the results of some tests. pytest's own output goes to stderr, and so to the log."""
    command = [sys.executable, "-m", "pytest", *files_with_gpu_tests(), "-m", markers]
    command += ["-v", "--tb=short", "--durations=15", "--continue-on-collection-errors"]
    if options.tests:
        command += ["-k", options.tests]
    elif options.device == "emulated":
        command += ["-k", SAMPLE]
    workers = os.cpu_count() // 2  # most tests start two to four ranks
    if workers > 1:
        command += ["-n", str(workers), "--dist", "loadscope"]  # the tests of a module or class share their ranks

    # At the time limit, pytest is interrupted too, and still writes its results. Stay to print them.
    signal.signal(signal.SIGINT, lambda *_: None)
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with TemporaryDirectory() as folder:
        results = Path(folder, "results.xml")
        process = subprocess.run([*command, f"--junitxml={results}"], cwd=ROOT, env=environment, stdout=sys.stderr)
        if results.exists():
            print_results(ElementTree.parse(results).getroot())
    return process.returncode == 0


def run_usual(options: Namespace) -> bool:
    return run_tests(USUAL, options)


def run_slow(options: Namespace) -> bool:
    return run_tests(SLOW, options)
