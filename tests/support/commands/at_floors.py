"""Run topokit with the oldest versions that `pyproject.toml` allows: `make floors`.

``core`` runs the commands that need no PyTorch, and ``trainer`` trains. With ``--pins``, it prints the versions of
that part for pip, or those of the development packages that follow. It needs no pytest.
"""

import io
import json
import re
import shlex
import subprocess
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
    (f"plan -n 4 --step-time 100ms {NETWORK}", "as fast as one"),
    (f"compare ring hypercube matcha pairwise -n 8 {NETWORK} --csv", "all-reduce (ring)"),
    ("compare ring torus -n 9,16 --plot gaps.pdf", "wrote gaps.pdf"),
    ("export best.json --to graphml -o best.graphml", "wrote best.2.graphml"),
    ("export ring.npz --to npz -o matrices.npz", "wrote matrices"),
    ("plot best.json -o rounds.png", "wrote rounds.png"),
    ("analyze ring.npz --html ring.html", "wrote ring.html"),
]

TRAIN = "train ring -n 4 --checkpoint-every 2"
# Together, they use every package of the extra `train`.
TRAINING_COMMANDS = [
    (f"{TRAIN} --steps 2 --out run", "accuracy"),
    (f"{TRAIN} --steps 4 --out run", "resuming after step 2"),
    (f"{TRAIN} --steps 2 --out ranks --processes 2", "accuracy"),
    (f"{TRAIN} --steps 4 --out ranks --processes 2", "resuming after step 2"),
    (f"{TRAIN} --steps 2 --message-dtype int8", "accuracy"),
    (f"{TRAIN} --steps 2 --algorithm diloco --local-steps 2 --outer-compressor int:4", "accuracy"),
    (f"{TRAIN} --steps 2 --problem logistic --data-path samples.svm", "loss"),
]


def floors(part):
    """Return the lowest allowed version of each package that a part needs. `make oldest-torch` tests PyTorch's."""
    core = floors_of(PROJECT["dependencies"])
    if part == "core":
        return core | floors_of_extra("plot") | floors_of_extra("sdp")
    trainer = core | floors_of_extra("train") | {"cryptography": floors_of_extra("elastic")["cryptography"]}
    del trainer["torch"]
    return trainer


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


def run_in_new_process(command):
    """Like `run`. A run with several processes must be the first that its process starts."""
    arguments = [sys.executable, "-m", "topokit_cli", *shlex.split(command)]
    done = subprocess.run(arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600)
    return done.returncode, done.stdout


def run_all(commands, run_command):
    """Exit with the output of the commands that fail."""
    failed = []
    for command, expected in commands:
        status, output = run_command(command)
        if status or expected not in output:
            failed.append(f"topokit {command}: status {status}, expected {expected!r} in\n{output}")
    if failed:
        sys.exit("\n".join(failed))


def check_trainer():
    from safetensors.numpy import load_file

    from topokit_trainer.elastic.connections.invitation import Invitation, tls_of

    Path("samples.svm").write_text("".join(f"{(-1) ** k} 1:{k % 3} 2:{k % 5}\n" for k in range(40)))
    run_all(TRAINING_COMMANDS, run_in_new_process)
    alone, on_ranks = (load_file(next(Path(out).rglob("model.safetensors"))) for out in ("run", "ranks"))
    assert alone.keys() == on_ranks.keys()
    assert tls_of(Invitation(("127.0.0.1", 29510))).client.get_ciphers()


def check(part):
    for package, floor in floors(part).items():
        assert version(package) in (floor, f"{floor}.0", f"{floor}.0.0"), (
            f"{package} is {version(package)}, not {floor}"
        )
    with TemporaryDirectory() as folder, chdir(folder):
        if part == "core":
            run_all(COMMANDS, run)
        else:
            check_trainer()
    print(f"the {part} works with {json.dumps(floors(part))}")


def pins(names):
    if names in (["core"], ["trainer"]):
        return floors(names[0])
    return {package: floors_of_extra("dev")[package] for package in names}


if __name__ == "__main__":
    if sys.argv[1] == "--pins":
        print(*(f"{package}=={floor}" for package, floor in pins(sys.argv[2:]).items()))
    else:
        check(sys.argv[1])
