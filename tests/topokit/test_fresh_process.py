"""What only a fresh process can tell; one answers it all, as each takes seconds to load."""

import hashlib
import inspect
import os
import subprocess
import sys

import pytest

from topokit import design
from topokit.registry import TOPOLOGIES

pytestmark = pytest.mark.integration

LOADING_AND_DRAWING = """
import sys, topokit.pictures, topokit.weights.optimal.sdp
assert not {"matplotlib", "cvxpy"} & set(sys.modules)
import matplotlib
def settings():  # as they are stored: reading the backend the usual way would choose one
    return {key: dict.__getitem__(matplotlib.rcParams, key) for key in dict.__iter__(matplotlib.rcParams)}
before = settings()
from topokit import design
topokit.pictures.plot_graph(design("ring", 4))
assert "matplotlib.pyplot" not in sys.modules
assert settings() == before
"""


def drawn_rounds():
    """Digests of the first rounds of every random family, for two seeds each."""
    digests = {}
    for entry in TOPOLOGIES.values():
        if entry.kind == "random":
            parameters = {"active": (3,)} if entry.name == "teleportation" else {}
            schedules = [design(entry.name, 9, seed=seed, **parameters) for seed in (0, 2**64 - 1)]
            texts = [
                str([(W.source.tolist(), W.fractions() or W.weight.tolist()) for W in map(schedule.round, range(5))])
                for schedule in schedules
            ]
            digests[entry.name] = [hashlib.sha256(text.encode()).hexdigest() for text in texts]
    return digests


def test_a_fresh_process_imports_little_keeps_global_state_and_draws_the_same_rounds():
    here = drawn_rounds()
    names = "import hashlib\nfrom topokit.registry import TOPOLOGIES\n"
    there = subprocess.run(
        [sys.executable, "-c", f"{LOADING_AND_DRAWING}{names}{inspect.getsource(drawn_rounds)}print(drawn_rounds())"],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=60,
        env={**os.environ, "PYTHONPATH": ":".join(sys.path), "PYTHONHASHSEED": "7"},
    ).stdout
    assert there == f"{here}\n"
    assert here
    assert all(one != other for one, other in here.values()), "seeds differ"
