"""The update in docs/export.md, with a thread for each node, gives the product of the schedule's matrices."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from queue import SimpleQueue

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, design, recommend
from topokit_cli.main import main

pytestmark = pytest.mark.integration

PAGE = (Path(__file__).parents[2] / "docs" / "export.md").read_text(encoding="utf-8")
LINKS = ["fb", "bd", "da", "ag", "gc", "ce", "ef", "ba"]
STEPS = 14  # more than two periods


def exported(schedule, folder, *options):
    schedule.save(folder / "rounds.json")
    command = ["export", str(folder / "rounds.json"), "--to", "sendrecv", "-o", str(folder / "lists.json"), *options]
    assert main(command) == 0
    return json.loads((folder / "lists.json").read_text())


def run_nodes(lists, start, updates):
    """Return each node's parameters after it has added `updates[t]` and mixed in every step t."""
    names = {}
    exec(re.search(r"^def mix\(.*?(?=^```)", PAGE, re.DOTALL | re.MULTILINE)[0], names)
    queues = {pair: SimpleQueue() for pair in product(range(lists["nodes"]), repeat=2)}

    def node(i):
        x = start[i]
        send, receive = lambda peer, x: queues[i, peer].put(x), lambda peer: queues[peer, i].get(timeout=30)
        for t, update in enumerate(updates):
            x = names["mix"](lists, i, t, x + update[i], send, receive)
        return x

    with ThreadPoolExecutor(lists["nodes"]) as pool:
        result = np.array(list(pool.map(node, range(lists["nodes"]))))
    assert all(queue.empty() for queue in queues.values())
    return result


def check_update(schedule: Schedule, lists):
    start, *updates = np.random.default_rng(0).normal(size=(STEPS + 1, schedule.nodes, 3))
    expected = start
    for t, update in enumerate(updates):
        expected = schedule.round(t).to_dense() @ (expected + update)
    np.testing.assert_allclose(run_nodes(lists, start, updates), expected, atol=1e-12)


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
