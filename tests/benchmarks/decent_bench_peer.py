"""decent-bench's DGD on a ring, in a process of its own, because it needs Python 3.13."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

PACKAGE = "decent-bench==0.3.0"
FOLDER = Path(__file__).parents[2] / ".venv-peers" / "decent-bench"


def peer_python() -> str | None:
    """Return the Python of an environment with decent-bench, which is created if possible."""
    python, ready = str(FOLDER / "bin" / "python"), FOLDER / "ready"
    if ready.exists():
        return python
    if sys.version_info >= (3, 13):
        create = [sys.executable, "-m", "venv", FOLDER]
    elif shutil.which("micromamba"):
        create = ["micromamba", "create", "-qy", "-p", FOLDER, "--override-channels", "-c", "conda-forge"]
        create += ["python=3.13", "pip"]
    else:
        print("decent-bench is skipped: it needs Python 3.13, micromamba or --peers", file=sys.stderr)
        return None
    for command in (create, [python, "-m", "pip", "install", "--quiet", "--no-compile", PACKAGE]):
        subprocess.run(command, check=True, stdout=sys.stderr)
    ready.touch()
    return python


@contextmanager
def dgd(python: str, curvature: np.ndarray, shifts: np.ndarray, lr: float) -> Iterator[Callable[[], list[float]]]:
    """Yield a function that takes a step with the gradients ``curvature * x + shifts``, and returns node 0's x."""
    with subprocess.Popen([python, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def step() -> list[float]:
            print(file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        print(json.dumps([curvature.tolist(), shifts.tolist(), lr]), file=process.stdin)
        yield step


def serve() -> None:
    """Read the problem, and then take one step for each line."""
    import networkx as nx
    from decent_array import interoperability as arrays
    from decent_array.types import Devices, Frameworks
    from decent_bench.agents import Agent
    from decent_bench.algorithms.p2p import DGD
    from decent_bench.costs import QuadraticCost
    from decent_bench.networks import P2PNetwork

    arrays.set_backend(Frameworks.NUMPY, Devices.CPU)
    curvature, shifts, lr = json.loads(input())
    pairs = zip(curvature, shifts, strict=True)
    costs = [QuadraticCost(arrays.from_numpy(np.diag(h)), arrays.from_numpy(np.array(c))) for h, c in pairs]
    agents = [Agent(cost, state_snapshot_period=10**9) for cost in costs]  # topokit's steps store no curve either

    def answer(step: int) -> None:
        print(json.dumps(arrays.to_numpy(agents[0].x).tolist()), flush=True)
        if not sys.stdin.readline():
            sys.exit()

    input()
    DGD(step_size=lr).run(P2PNetwork(nx.cycle_graph(len(agents)), agents), 10**9, progress_callback=answer)


if __name__ == "__main__":
    serve()
