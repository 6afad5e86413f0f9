"""Run the commands that need no PyTorch with the oldest versions that `pyproject.toml` allows: `make floors`.

With ``--pins`` it prints those versions for pip, or those of the development packages that follow.
It needs no pytest, so that the environment stays small.
"""

import io
import json
import re
import shlex
import sys
import tomllib
from contextlib import chdir, redirect_stderr, redirect_stdout
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

PROJECT = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
NETWORK = "--bandwidth 1Gbit/s --latency 1ms --model-size 10MB"

# A command, and a part of what it prints. Later commands read the files of earlier ones.
COMMANDS = [
    ("list topologies", "one-peer-exponential"),
    ("design --nodes 12 -o best.json", "wrote best.json"),
    ("analyze best.json --require exact", "proved"),
    ("design -t ring -n 12 -o ring.npz", "wrote ring.npz"),
    ("analyze ring.npz", "0.08932"),  # the gap, 2 (1 - cos(2 pi / 12)) / 3
    ("design -t random-regular -n 16 --weights fdla -o optimal.json.gz", "wrote optimal.json.gz"),
    ("analyze optimal.json.gz", "proved: no symmetric weights"),
    ("analyze path -n 60 --weights sdp", "0.00137"),  # by Clarabel; the gap is 1 - cos(pi / 60)
    ("analyze hypercube -n 64 --weights sdp", "0.2857"),  # by SCS; the gap is 2/7
    ("compare random-regular -n 1100 --columns gap", "random-regular-1100"),  # too large for dense matrices
    ("analyze random-matching -n 6", "0.4"),  # the expected contraction, 1/2 - 1/10
    ("analyze de-bruijn -n 8", "exact after 3 rounds"),
    ("design --learn -n 6 --max-degree 3 --time-limit 1 -o learned.json", "wrote learned.json"),
    (f"design -t complete -n 5 --weights fdla {NETWORK} -o fast.json", "wrote fast.json"),
    (f"design -n 4 --step-time 100ms {NETWORK}", "as fast as one"),
    (f"compare ring hypercube matcha pairwise -n 8 {NETWORK} --csv", "all-reduce (ring)"),
    ("compare ring torus -n 9,16 --plot gaps.pdf", "wrote gaps.pdf"),
    ("export best.json --to graphml -o best.graphml", "wrote best.2.graphml"),
    ("export ring.npz --to npz -o matrices.npz", "wrote matrices"),
    ("plot best.json -o rounds.png", "wrote rounds.png"),
    ("analyze ring.npz --html ring.html", "wrote ring.html"),
]


def floors():
    """Return the lowest allowed version of each package that the core, its plots and its SDP need."""
    return floors_of(PROJECT["dependencies"]) | floors_of_extra("plot") | floors_of_extra("sdp")


def floors_of_extra(name):
    return floors_of(PROJECT["optional-dependencies"][name])


def floors_of(requirements):
    return dict(re.findall(r"([\w-]+)>=([\d.]+)", " ".join(requirements)))


def run(command):
    """Return the exit status and the output of a command."""
    from topokit_cli.main import main

    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    with redirect_stdout(output), redirect_stderr(output):
        status = main(shlex.split(command))
    output.seek(0)
    return status, output.read()


def check():
    for package, floor in floors().items():
        assert version(package) in (floor, f"{floor}.0"), f"{package} is {version(package)}, not {floor}"
    failed = []
    with TemporaryDirectory() as folder, chdir(folder):
        for command, expected in COMMANDS:
            status, output = run(command)
            if status or expected not in output:
                failed.append(f"topokit {command}: status {status}, expected {expected!r} in\n{output}")
    if failed:
        sys.exit("\n".join(failed))
    print(f"{len(COMMANDS)} commands work with {json.dumps(floors())}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--pins"]:
        pins = {package: floors_of_extra("dev")[package] for package in sys.argv[2:]} or floors()
        print(*(f"{package}=={floor}" for package, floor in pins.items()))
    else:
        check()
