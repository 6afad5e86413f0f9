"""Hosts that are named like the nodes play their own nodes, and send models only along the links."""

import json
import subprocess
import sys
from contextlib import ExitStack
from importlib.util import find_spec

import networkx as nx
import numpy as np
import pytest
import torch

from topokit import recommend
from topokit_trainer import train

from support.gossip import named_hosts as workers
from support.gossip.named_hosts import GRAPH, HOSTS, LINKS, METHODS, NODES, TASK, schedule_of
from support.gossip.workers import run_all
from support.processes.hosts import INTERFACE, PORT, network_hosts
from support.processes.launched import environment
from support.processes.ranks import error_of, mortal_ranks, run_ranks

pytestmark = [
    pytest.mark.integration,
    pytest.mark.dist,
    pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's TCP counters"),
]

BAD_NODES = {"duplicate": ["oslo", "bonn", "bonn", "lima"], "unknown": ["oslo", "bonn", "rome", "pune"]}
ALGORITHMS = {
    "dsgd": {},
    "allreduce": {"algorithm": "allreduce"},
    "choco": {"algorithm": "choco-sgd", "compressor": "identity"},
    "relay": {"algorithm": "relay-sgd"},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("hosts")


@pytest.fixture(scope="module")
def core(folder):
    calls = {"round": (workers.one_round, folder), "logged": (workers.logged,), "resumed": (workers.resumed,)}
    return run_all(4, calls | {name: (workers.refused, nodes) for name, nodes in BAD_NODES.items()})


def test_each_host_mixes_as_its_own_node(core, folder):
    mixed = schedule_of("path").round(0).to_dense() @ np.arange(4)
    for rank, found in enumerate(core["round"]):
        assert found["place"] == (HOSTS[rank], rank)
        assert found["start"], "all ranks begin with the model of the process group's rank 0"
        assert found["mixed"] == pytest.approx(mixed[NODES.index(HOSTS[rank])])
        assert found["distance"] == pytest.approx(workers.WIDTH * mixed.std())
    saved = torch.load(folder / "mean.pt")
    assert saved["weight"].unique().tolist() == pytest.approx([1.5])
    assert saved["table"].unique().tolist() == [0]


def test_the_broadcast_and_the_average_keep_to_the_links(core):
    assert core["round"][0]["pairs"] == LINKS


def test_rank_0_logs_the_node_of_each_rank_once(core):
    nodes, (first, *others) = zip(*core["logged"], strict=True)
    assert list(nodes) == NODES
    assert len(first) == 1
    assert "rank 0 on a plays oslo, rank 1 on b plays bonn" in first[0]
    assert others == [[]] * 3


@pytest.mark.parametrize(("case", "words"), [("duplicate", "ranks 1, 2 are the same"), ("unknown", "called pune")])
def test_all_ranks_refuse_bad_nodes(core, case, words):
    assert all(words in error for errors in core[case] for error in errors)


def test_states_resume_on_their_own_nodes_only(core):
    for rank, errors in enumerate(core["resumed"]):
        assert [name for name, error in errors.items() if error] == ["by rank", "released"]
        assert f"TOPOKIT_NODE={HOSTS[rank]}" in errors["by rank"]
        assert f"TOPOKIT_NODE={NODES[rank]}" in errors["released"]


@pytest.fixture(scope="module")
def more(folder):
    calls = {(name, hosts[0]): (workers.trained, name, hosts) for name in METHODS for hosts in (HOSTS, NODES)}
    calls |= {name: (workers.run, HOSTS, options) for name, options in ALGORITHMS.items()}
    stored = {"out": folder / "run", "checkpoint_every": 3}
    calls |= {
        "begun": (workers.run, HOSTS, stored | {"steps": 3, "node": "by-rank"}),
        "continued": (workers.run, HOSTS, stored),
        "moved": (workers.teleported, [2, 0, 3, 1]),
        "in order": (workers.teleported, [None] * 4),
        "split": (workers.split_batch,),
        "hook": (workers.hooked,),
        "acid": (workers.asynchronous,),
    }
    for sharded in (True, False):
        calls["mesh", sharded] = (workers.in_a_mesh, sharded)
        calls["crossed", sharded] = (error_of, workers.in_a_mesh, sharded, "abba")
    calls["one shard"] = (error_of, workers.in_a_mesh, True, "aaba")
    return run_all(4, calls)


@pytest.mark.parametrize("method", METHODS)
def test_no_method_depends_on_the_order_of_the_hosts(more, method):
    shuffled, in_order = ({node: values for node, values, _ in more[method, hosts[0]]} for hosts in (HOSTS, NODES))
    assert list(shuffled) == HOSTS
    assert shuffled == in_order
    assert more[method, HOSTS[0]][0][2] == LINKS


def test_teleportation_follows_the_nodes(more):
    assert [node for node, _ in more["moved"]] == [2, 0, 3, 1]
    for node, (active, mean) in more["moved"]:
        assert active == more["in order"][node][1][0]
        assert mean == pytest.approx(more["in order"][node][1][1], abs=1e-6)


def test_asynchronous_hosts_average_with_their_neighbours(more):
    for host, (node, neighbours, mean, pairs) in zip(HOSTS, more["acid"], strict=True):
        assert (node, neighbours) == (host, set(GRAPH[host]))
        assert mean == pytest.approx(1.5, abs=1e-4)
        assert pairs == LINKS


def test_a_split_batch_and_the_hook_keep_to_the_links(more):
    for error, (counted, reported), pairs in more["split"]:
        assert error < 1e-6
        assert counted == pytest.approx(reported)
        assert pairs == LINKS
    for mean, refusal, pairs in more["hook"]:
        assert mean == pytest.approx(1.5, rel=0.01)
        assert "TOPOKIT_NODE=by-rank" in refusal
        assert pairs == LINKS


@pytest.mark.parametrize("sharded", [True, False])
def test_the_ranks_of_a_host_are_one_node(more, sharded):
    assert more["mesh", sharded] == (("b", 0.75), ("b", 0.75), ("a", 0.25), ("a", 0.25))
    assert all("play different nodes" in error for error in more["crossed", sharded])
    assert all("are the same node, a" in error for error in more["one shard"])


@pytest.mark.parametrize("name", ALGORITHMS)
def test_train_equals_the_simulation(more, name):
    simulated = train(schedule_of("path"), **TASK | ALGORITHMS[name]).final
    for rank, (final, steps, pairs) in enumerate(more[name]):
        assert final["loss"] == pytest.approx(simulated["loss"], rel=1e-9)
        assert final["train_loss"] == pytest.approx(simulated["train_loss"], rel=1e-9)
        assert bool(steps) == (rank == 0)
        assert pairs == LINKS


def test_a_run_stores_nodes_so_that_any_host_can_continue_them(more, folder):
    final, steps, pairs = more["continued"][0]
    assert (steps, pairs) == ([4, 5, 6], LINKS)
    assert final["loss"] == more["dsgd"][0][0]["loss"]
    assert more["begun"][0][2].isdisjoint(LINKS)
    assert json.loads((folder / "run" / "config.json").read_text())["node"] is None


@pytest.mark.slow
def test_the_survivors_of_a_lost_host_keep_their_nodes(tmp_path):
    with mortal_ranks(workers.lose_a_host, 4, tmp_path / "run", timeout=100) as group:
        results = group.results(0, 1, 3)
    assert [steps for steps, _ in results] == [[1, 2, 3, 4, 5, 6], [], []]
    (lost,) = json.loads((tmp_path / "run" / "summary.json").read_text())["lost"]
    assert (lost["ranks"], lost["nodes"]) == ([2], [NODES.index(HOSTS[2])])
    assert [final["living"] for _, final in results] == [3] * 3


@pytest.mark.slow
def test_an_asynchronous_run_follows_the_hosts(tmp_path):
    assert run_ranks(workers.on_a_real_clock, 4, tmp_path) == [(host, set(GRAPH[host])) for host in HOSTS]


@pytest.mark.slow
@pytest.mark.gpu
def test_nccl_follows_the_hosts():
    mixed = schedule_of("path").round(0).to_dense() @ np.arange(4)
    for host, (backend, *values) in zip(HOSTS, run_ranks(workers.on_gpus, 4, gpus=4), strict=True):
        assert backend == "nccl"
        assert values == pytest.approx([1, mixed[NODES.index(host)], 1.5])


@pytest.mark.slow
@pytest.mark.skipif(not (find_spec("lightning") and find_spec("transformers")), reason="needs both libraries")
def test_the_callbacks_follow_the_hosts(tmp_path):
    results = run_ranks(workers.under_both_trainers, 4, tmp_path, loaded=["transformers.trainer"])
    for host, libraries in zip(HOSTS, results, strict=True):
        for node, pairs, refusal, warnings in libraries:
            assert (node, pairs) == (host, LINKS)
            assert "rank 2 plays node bonn, but has loaded the state of node lima" in refusal
            assert not any("resume exactly" in warning for warning in warnings)


@pytest.mark.slow
@pytest.mark.namespaces
def test_six_hosts_train_a_design_under_torchrun(tmp_path):
    graph = nx.Graph([("oslo", "bonn"), ("bonn", "rome"), ("rome", "lima"), ("lima", "pune"), ("pune", "kiel")])
    graph.add_edge("bonn", "lima")
    schedule = recommend(graph, goal="training", max_degree=1).best.schedule
    schedule.save(tmp_path / "rounds.json")
    names = ["pune", "oslo", "lima", "kiel", "bonn", "rome"]
    settings = TASK | {"steps": 30}
    options = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
    variables = environment() | {"GLOO_SOCKET_IFNAME": INTERFACE}
    with network_hosts([1e9] * 6) as hosts, ExitStack() as stack:
        launched = []
        for k, name in enumerate(names):
            named = ["unshare", "--uts", "sh", "-c", f'hostname {name} && exec "$@"', "sh"]
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=6", f"--node-rank={k}"]
            torchrun += [f"--master-addr={hosts.address(0)}", f"--master-port={PORT}"]
            script = ["-m", workers.__name__, "rounds.json", "run", *options]
            launched.append(subprocess.Popen(hosts.command(k, *named, *torchrun, *script), cwd=tmp_path, env=variables))
            stack.enter_context(launched[-1])
            stack.callback(launched[-1].terminate)
        assert [process.wait(280) for process in launched] == [0] * 6
    status, by_rank, traffic = torch.load(tmp_path / "run" / "traffic.pt")
    assert (status, by_rank) == (0, names)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    simulated = train(schedule, **settings).final
    for metric in ("loss", "train_loss", "consensus_distance"):
        assert summary[metric] == pytest.approx(simulated[metric], rel=1e-9)
    on_links = [size for pair, size in traffic.items() if graph.has_edge(*pair)]
    elsewhere = [size for pair, size in traffic.items() if not graph.has_edge(*pair)]
    print(f"loss {summary['loss']} and {simulated['loss']}; {summary['model_bytes']=}, {on_links=}, {elsewhere=}")
    assert len(elsewhere) == 18
    assert max(elsewhere) < summary["model_bytes"] / 2
    assert sum(on_links) > summary["bytes_on_the_wire"] > 60 * summary["model_bytes"]
