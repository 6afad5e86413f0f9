"""Hosts that take no incoming connections: who can connect, and training against that of one process."""

from dataclasses import replace
from datetime import timedelta
from importlib.util import find_spec

import numpy as np
import pytest
import torch
from torch.distributed import HashStore

from topokit import design, plan
from topokit.errors import InputError, TopokitError
from topokit.network import Network
from topokit_trainer import TrainConfig, train
from topokit_trainer.common.ranks.firewalls import Reachability
from topokit_trainer.common.ranks.routed_group import FAILURE_KEY, ConnectionHandshakes
from topokit_trainer.gossip import init_process_group

from support.gossip.network_workers import TASK, connections_after, measure_plan_train
from support.processes.blocked_pairs import connected_pairs, exact_means, in_sites, on_a_path, under_both_trainers
from support.processes.hosts import namespaces_allowed, network_hosts
from support.processes.ranks import error_of, run_ranks

pytestmark = pytest.mark.integration

SHORT = TrainConfig(**TASK | {"steps": 4})
lazy_gloo = pytest.mark.skipif(torch.__version__ < "2.8", reason="needs gloo's lazy connections")


def on_hosts(test):
    possible = namespaces_allowed() and torch.__version__ >= "2.8"
    skip = pytest.mark.skipif(not possible, reason="needs network namespaces, and gloo's lazy connections")
    return pytest.mark.slow(pytest.mark.dist(skip(test)))


def connections(prefix, accepting):
    reaches = np.eye(3, dtype=bool)
    reaches[:, accepting] = True
    return Reachability([f"{prefix}.{k}" for k in (1, 9, 10)], reaches)


def test_reachability_depends_on_the_order_of_addresses():
    assert connections("10.77.0", 2).linked.tolist() == [[1, 0, 1], [0, 1, 1], [1, 1, 1]]
    assert connections("192.0.2", 0).linked.tolist() == [[1, 1, 1], [1, 1, 0], [1, 0, 1]]
    with pytest.raises(InputError, match="let the host with the lowest address accept"):
        connections("192.0.2", 2)


def test_the_wait_for_a_first_connection_ends_on_a_time_out_or_failure():
    store = HashStore()
    handshakes = ConnectionHandshakes(connections("10.77.0", 0), 0, HashStore(), store, timedelta(0))
    with pytest.raises(TopokitError, match="rank 1 did not connect to rank 0 within the time-out"):
        handshakes.wait_for_connection(1)
    store.set(FAILURE_KEY, "rank 1: out of memory")
    with pytest.raises(TopokitError, match="rank 1: out of memory"):
        handshakes.wait_for_connection(1)


def test_a_group_without_connections_is_refused():
    with pytest.raises(InputError, match=r"split the process group of ranks \[0, 1\]"):
        connections("10.77.0", 2).among([0, 1])


def test_bad_arguments_of_the_process_group(monkeypatch):
    assert "'auto', 'gloo' or 'nccl'" in error_of(init_process_group, "mpi")
    with pytest.raises(InputError, match="seconds above 0"):
        init_process_group(timeout=timedelta(minutes=1))
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert "start the script with torchrun" in error_of(init_process_group)


@pytest.fixture(scope="module")
def path_of_four():
    return run_ranks(on_a_path, 4)


@lazy_gloo
@pytest.mark.dist
def test_the_collectives_of_a_script_keep_to_the_links(path_of_four):
    assert connected_pairs([found["ends"] for found in path_of_four]) == {(0, 1), (1, 2), (2, 3)}
    for found in path_of_four:
        assert not found["again"]  # a second call leaves the group as it is
        assert found["kept receives"] <= 2
        results = dict(found["collectives"])
        assert "is not supported in a process group with pairs" in results.pop("refused")
        assert results == {
            "SUM": [10, 10],
            "AVG": [2.5, 2.5],
            "MIN": [1, 1],
            "MAX": [4, 4],
            "PRODUCT": [24, 24],
            "broadcast": ["from 0", "from 1", "from 2", "from 3"],
            "objects": ["", "x", "xx", "xxx"],
            "tensor": [0, -0.5, -1, -1.5],
        }


@lazy_gloo
@pytest.mark.dist
def test_a_mixer_keeps_to_the_links(path_of_four):
    mixed = design("path", 4).round(0).to_dense() @ np.arange(4)
    for rank, everything in enumerate(path_of_four):
        found = everything["mixers"]
        assert found["start"] == (1, 7)
        assert found["distance"] == pytest.approx(2 * np.std(np.arange(4)))
        assert found["mixed"] == pytest.approx(mixed[rank])
        assert found["average"] == pytest.approx({"weight": 1.5, "table": 0})
        assert found["tree-packing"] == pytest.approx(1.5)
        assert found["ring"] == pytest.approx(0.7 * 1.9 * 1.5, rel=0.01)  # DiLoCo's first step
        assert found["refused"][0].startswith("ring-4 needs a connection between ranks 0 and 3, which a firewall")
        assert found["refused"][1].startswith("tree-packing-4 needs a connection between ranks 0 and 2")


@pytest.mark.slow
@lazy_gloo
@pytest.mark.dist
@pytest.mark.skipif(not namespaces_allowed(), reason="needs network namespaces")
def test_sites_of_which_two_accept_no_connections():
    with network_hosts([1e9] * 3, closed=(1, 2)) as hosts:
        weights = hosts.run(in_sites, ranks_per_host=2)
    np.testing.assert_allclose(weights, np.full((6, 2, 2), -2.5))


@on_hosts
@pytest.mark.skipif(not (find_spec("lightning") and find_spec("transformers")), reason="needs both libraries")
def test_the_trainers_own_collectives_keep_to_the_links(tmp_path):
    with network_hosts([1e9] * 3, closed=(1, 2)) as hosts:
        losses = hosts.run(under_both_trainers, tmp_path, timeout=110, loaded=["transformers.trainer"])
    # One step takes each rank halfway to its label, so that the averaged weight is 0.5.
    np.testing.assert_allclose(losses, np.full((3, 2), np.mean((0.5 - np.arange(3)) ** 2)), rtol=1e-6)


@on_hosts
def test_pipelined_means_between_hosts_of_which_three_accept_no_connections():
    with network_hosts([1e10] * 5, closed=(1, 2, 4)) as hosts:
        np.testing.assert_allclose(hosts.run(exact_means), np.full((5, 4), 2.0), rtol=0.02)


@on_hosts
def test_eight_hosts_of_which_five_take_no_connections():
    closed = (1, 2, 4, 5, 7)
    with network_hosts([1e9] * 8, closed=closed) as hosts:
        found, best, loss = hosts.run(measure_plan_train, timeout=110)[0]
    assert found.network.linked.tolist() == [[a != b and not {a, b} <= {*closed} for a in range(8)] for b in range(8)]
    assert found.notes[0].startswith("10 pairs of ranks cannot connect")
    unblocked = plan(8, network=Network.uniform(8, "1Gbit/s"), message_bytes="104kB", step_seconds="100s").best
    for one, tolerance in ((best, 1e-3), (unblocked, 0.01)):
        expected = train(one.schedule, TrainConfig(algorithm=one.algorithm, **one.options, **TASK)).final["loss"]
        print(f"{one.label} in one process: {expected:.5f}; behind firewalls: {loss:.5f}")
        assert loss == pytest.approx(expected, rel=tolerance)


@on_hosts
@pytest.mark.parametrize(("algorithm", "each"), [("dsgd", 1), ("allreduce", 2)])
def test_only_the_connections_that_are_needed_are_opened(algorithm, each):
    ring, config = design("ring", 4 * each), replace(SHORT, algorithm=algorithm)
    with network_hosts([1e9] * 4, closed=(1, 3)) as hosts:
        loss, peers = hosts.run(connections_after, ring, config, ranks_per_host=each)[2 * each]
    assert peers - {"03"} == {"02", "04"}
    assert loss == pytest.approx(train(ring, config).final["loss"], rel=1e-4)


@on_hosts
def test_operations_that_need_a_blocked_pair_are_refused():
    with network_hosts([1e9] * 3, closed=(1, 2)) as hosts:
        assert "between ranks 1 and 2, which a firewall" in hosts.run(error_of, train, design("ring", 3), SHORT)[1]
        said = hosts.run(error_of, train, design("ring", 3), replace(SHORT, on_failure="reweight"))
    assert said[0].startswith("ranks 1 and 2 cannot connect, but --on-failure reweight needs all pairs")
