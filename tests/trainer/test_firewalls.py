"""Hosts that take no incoming connections: who can connect, and training against that of one process."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hosts import namespaces_allowed, network_hosts
from network_workers import TASK, connections_after, measure_plan_train
from ranks import error_of
from torch.distributed import HashStore

from topokit import design, plan
from topokit.errors import InputError, TopokitError
from topokit.network import Network
from topokit_trainer import TrainConfig, train
from topokit_trainer.ranks.firewalls import FAILED, Connections

SHORT = TrainConfig(**TASK | {"steps": 4})


def on_hosts(test):
    possible = namespaces_allowed() and torch.__version__ >= "2.8"
    skip = pytest.mark.skipif(not possible, reason="needs network namespaces, and gloo's lazy connections")
    return pytest.mark.slow(pytest.mark.dist(skip(test)))


def connections(prefix, accepting, store=None):
    reaches = np.eye(3, dtype=bool)
    reaches[:, accepting] = True
    return Connections([f"{prefix}.{k}" for k in (1, 9, 10)], reaches, accepting, store, 0.0)


def test_who_can_connect_depends_on_the_order_of_addresses():
    assert connections("10.77.0", 2).linked.tolist() == [[1, 0, 1], [0, 1, 1], [1, 1, 1]]
    assert connections("192.0.2", 0).linked.tolist() == [[1, 1, 1], [1, 1, 0], [1, 0, 1]]
    with pytest.raises(InputError, match="let the host with the lowest address accept"):
        connections("192.0.2", 2)


def test_nobody_waits_for_ever_for_a_first_connection():
    store = HashStore()
    with pytest.raises(TopokitError, match="rank 1 did not connect to rank 0 within --timeout"):
        connections("10.77.0", 0, store).open(1)
    store.set(FAILED, "rank 1: out of memory")
    with pytest.raises(TopokitError, match="rank 1: out of memory"):
        connections("10.77.0", 0, store).open(1)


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
def test_what_needs_a_blocked_pair_is_refused():
    with network_hosts([1e9] * 3, closed=(1, 2)) as hosts:
        assert "between ranks 1 and 2, which a firewall" in hosts.run(error_of, train, design("ring", 3), SHORT)[1]
        said = hosts.run(error_of, train, design("ring", 3), replace(SHORT, on_failure="reweight"))
    assert said[0].startswith("ranks 1 and 2 cannot connect, and --on-failure reweight needs all pairs")
