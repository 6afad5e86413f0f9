"""Benchmarks on emulated hosts: learned schedules, the cost model, and plans."""

from math import inf

import bench_hosts
import bench_network
import bench_network_training
import pytest
from bench_hosts import ANY_SIGN, NAMED, NONNEGATIVE
from bench_network_training import PLANNED, SUBJECTS, on_hosts, steps_to_loss
from torch import nn

from topokit.network import consensus_seconds

from support.processes.ranks import run_ranks

TRIES = range(3)  # other programs may get in the way


def test_learned_schedules_are_predicted_to_be_the_fastest():
    network = bench_hosts.network_of((200.0, 100.0, 25.0), ranks=2)
    schedules = bench_hosts.schedules_for(network, 1_000_000)
    seconds = {name: consensus_seconds(each, network, 1_000_000).worst_seconds for name, each in schedules.items()}
    assert seconds[ANY_SIGN] < seconds[NONNEGATIVE] < min(seconds[name] for name in NAMED)


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(1800)
@pytest.mark.timed
def test_they_are_as_fast_as_predicted():
    for _ in TRIES:
        found = bench_hosts.compare()
        predicted, measured = found[ANY_SIGN]["predicted s"], found[ANY_SIGN]["measured s"]
        if min(found[name]["measured s"] for name in NAMED) > 3 * measured and abs(1 - measured / predicted) < 0.4:
            return
    pytest.fail(f"three times: not 3 times as fast as named ones, or not as fast as predicted: {found}")


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("rate", [100.0, 1000.0])
@pytest.mark.timed
def test_links_are_found_and_rounds_take_as_long_as_predicted(rate):
    case = bench_network.Case((rate,) * 8)
    for _ in TRIES:
        found = bench_network.compare(case)
        links = bench_network.link_errors(case, found["network"])
        if all(abs(link - 1) < 0.1 for link in links) and all(abs(ratio - 1) < 0.2 for *_, ratio in found["rows"]):
            return
    pytest.fail(f"three times: links {min(links)} to {max(links)} of their rate, {found['rows']}")


def test_steps_are_counted_until_the_loss(monkeypatch):
    monkeypatch.setattr(bench_network_training, "STEPS", 10)
    monkeypatch.setattr(bench_network_training, "made", lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10)))
    assert steps_to_loss(SUBJECTS["DDP"], 2, 0.0) == inf
    assert steps_to_loss(SUBJECTS["DDP"], 2, inf) == 0


@pytest.mark.slow
@pytest.mark.dist
def test_ranks_measure_plan_and_take_turns():
    found, _ = run_ranks(on_hosts, 2, None, 1, 20.0, timeout=100)
    assert found["seconds"].keys() == {*SUBJECTS, PLANNED}
    assert all(seconds > 0 for seconds in found["seconds"].values())
    assert found["predicted"] > 0
