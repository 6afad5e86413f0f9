"""The update in docs/export.md, with a thread for each node, gives the product of the schedule's matrices."""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from queue import SimpleQueue

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, design, recommend
from topokit_cli.main import main
from topokit_trainer import Problem, train

pytestmark = pytest.mark.integration

PAGE = (Path(__file__).parents[2] / "docs" / "export.md").read_text(encoding="utf-8")
LINKS = ["fb", "bd", "da", "ag", "gc", "ce", "ef", "ba"]
STEPS = 14  # more than two periods


def exported(schedule, folder, *options):
    schedule.save(folder / "rounds.json")
    command = ["export", str(folder / "rounds.json"), "--to", "sendrecv", "-o", str(folder / "lists.json"), *options]
    assert main(command) == 0
    return json.loads((folder / "lists.json").read_text())


def run_nodes(lists, train_node):
    """Return the results of ``train_node(i, send, receive)``, which runs in a thread for each node."""
    queues = {pair: SimpleQueue() for pair in product(range(lists["nodes"]), repeat=2)}

    def node(i):
        return train_node(i, lambda peer, x: queues[i, peer].put(x), lambda peer: queues[peer, i].get(timeout=30))

    with ThreadPoolExecutor(lists["nodes"]) as pool:
        result = np.array(list(pool.map(node, range(lists["nodes"]))))
    assert all(queue.empty() for queue in queues.values())
    return result


def defined_by_page(blocks):
    """Run the first blocks of Python on the page, and return their names."""
    names = {}
    exec("\n".join(re.findall(r"^```python\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)[:blocks]), names)
    return names


def check_update(schedule: Schedule, lists):
    start, *updates = np.random.default_rng(0).normal(size=(STEPS + 1, schedule.nodes, 3))
    expected = start
    for t, update in enumerate(updates):
        expected = schedule.round(t).to_dense() @ (expected + update)
    mix = defined_by_page(1)["mix"]

    def train_node(i, send, receive):
        x = start[i]
        for t, update in enumerate(updates):
            x = mix(lists, i, t, x + update[i], send, receive)
        return x

    np.testing.assert_allclose(run_nodes(lists, train_node), expected, atol=1e-12)


def keys_of(value):
    if isinstance(value, dict):
        return set(value) | keys_of(list(value.values()))
    return set().union(*map(keys_of, value)) if isinstance(value, list) else set()


@pytest.mark.usefixtures("short_searches")
def test_a_design_for_a_graph_with_names(tmp_path):
    schedule = recommend(nx.Graph(map(tuple, LINKS)), goal="training", max_degree=1).best.schedule
    lists = exported(schedule, tmp_path)
    check_update(schedule, lists)
    names = lists["labels"]
    sent = [(i, j) for each in lists["rounds"] for i, node in enumerate(each["nodes"]) for j in node["sends"]]
    assert {frozenset((names[i], names[j])) for i, j in sent} <= set(map(frozenset, LINKS))
    assert "mixing" not in lists


@pytest.mark.parametrize(("topology", "is_scaled"), [("one-peer-exponential", False), ("hypercube", True)])
def test_the_corrected_update_is_that_of_the_trainer(topology, is_scaled, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    schedule, points = design(topology, 16), np.random.default_rng(0).normal(size=(16, 3))
    lists, page = exported(schedule, tmp_path), defined_by_page(2)
    assert (page["scale"] < 1) == is_scaled
    rates = [0.1] * 8 + [0.01] * 4 + [0.001] * 4  # the schedule "step"

    def train_node(i, send, receive):
        x = d = np.zeros(3)
        for t, rate in enumerate(rates):
            d = d * rate / rates[max(t - 1, 0)]
            x, d = page["corrected"](lists, i, t, x - rate * (x - points[i]), d, send, receive)
        return x

    problem = Problem(lambda x, index: x - points[index], 3)
    final = train(schedule, problem=problem, correct_drift=True, steps=16, lr=0.1, lr_schedule="step").final
    distance = np.sqrt(run_nodes(lists, train_node).var(axis=0).sum())
    assert distance == pytest.approx(final["consensus_distance"], rel=1e-9)


def test_a_directed_sequence(tmp_path):
    schedule = design("one-peer-exponential", 6)
    check_update(schedule, exported(schedule, tmp_path))


def test_a_range_of_random_rounds(tmp_path):
    schedule = design("epidemic", 6)
    lists = exported(schedule, tmp_path, "--rounds", f"0:{STEPS}")
    check_update(schedule, lists)
    assert lists["period"] is None


def test_one_way_links_have_every_key_of_the_page(tmp_path):
    schedule = design(nx.DiGraph(map(tuple, LINKS)), weights="push-sum")
    lists = exported(schedule, tmp_path)
    check_update(schedule, lists)
    assert lists["mixing"] == "column-stochastic"
    assert keys_of(lists) <= set(re.findall(r"`(\w+)`", PAGE))


RUN_WITH_JAX = """
import json, sys
import numpy as np
from jax.sharding import PartitionSpec

rounds = json.load(open("rounds.json"))["rounds"]
x = np.load("start.npy")
rows = PartitionSpec("nodes")
mesh = jax.sharding.Mesh(np.array(jax.devices()), ("nodes",))

def all_rounds(x):
    for round in rounds:
        x = gossip(round, x)
    return x

by_shard_map = jax.jit(jax.shard_map(all_rounds, mesh=mesh, in_specs=rows, out_specs=rows))(x)
np.save("mixed.npy", np.stack([by_shard_map, jax.pmap(all_rounds, "nodes")(x)]))
"""


@pytest.mark.slow
@pytest.mark.skipif(find_spec("jax") is None, reason="needs JAX, from the extra dev")
@pytest.mark.parametrize("topology", ["star", "one-peer-exponential", "euclid", "epidemic", "matcha:budget=0.2"])
def test_the_round_in_jax_is_the_matrix_on_emulated_devices(topology, tmp_path):
    nodes = 7
    command = ["export", topology, "-n", str(nodes), "--to", "permutations", "--rounds", "0:2"]
    assert main([*command, "-o", str(tmp_path / "rounds.json")]) == 0
    start = np.random.default_rng(0).normal(size=(nodes, 2, 3)).astype(np.float32)
    np.save(tmp_path / "start.npy", start)
    (block,) = re.findall(r"^```python\n(import jax\n.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
    # JAX reads the number of devices once, and its threads would endanger the forks of other tests.
    devices = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(nodes)}
    subprocess.run(
        [sys.executable, "-c", block + RUN_WITH_JAX], cwd=tmp_path, env=os.environ | devices, check=True, timeout=120
    )
    schedule = design(topology, nodes)
    expected = np.einsum("ij,jk,kab->iab", schedule.round(1).to_dense(), schedule.round(0).to_dense(), start)
    for mixed in np.load(tmp_path / "mixed.npy"):
        assert mixed.dtype == np.float32
        np.testing.assert_allclose(mixed, expected, atol=1e-5)
