"""Plans with a split batch and plans for sites, against their times worked out by hand."""

import re

import pytest

from topokit.errors import InputError
from topokit.network import Host, Link, Network
from topokit.planner import plan, split_batch_seconds

RUN = {"message_bytes": "10MB", "step_seconds": 1.0, "iterations": 300, "noise_scale": 5, "pass_seconds": 0}
FAST = {"network": Network.uniform(3, "100Gbit/s"), **RUN}
HOMES = {"step_seconds": 1.0, "message_bytes": "8MB", "upload": "10Mbit/s", "latency": "30ms"}


def split_of(found, machines):
    return next(one for one in found.plans if one.shares and len(one.machines) == machines)


def test_unequal_machines_take_the_steps_of_one_at_their_summed_speed():
    best = plan(3, speeds=[1, 0.5, 0.25], **FAST).for_own_script().best
    assert best.shares == pytest.approx((4 / 7, 2 / 7, 1 / 7))
    assert (best.planned_steps, best.command()) == (300, None)
    first_round = 15 * (1 / 3) / 0.25  # equal shares
    assert best.seconds == pytest.approx(first_round + 285 / 1.75, rel=1e-3)


def test_a_rank_that_is_too_slow_for_one_sample_holds_the_others_up():
    found = plan(3, speeds=[1, 0.5, 0.1], batch_size=4, **FAST).for_own_script()
    assert split_of(found, 3).step_seconds == pytest.approx(1 / 4 / 0.1, rel=1e-3)
    assert found.best.machines == (0, 1)


def test_a_batch_is_split_among_no_more_machines_than_keep_the_loss():
    found = plan(8, speeds=[1, *[0.5] * 7], **RUN, network=Network.uniform(8, "100Gbit/s"))
    assert len(found.best.shares) == 4  # 3.6 effective sites
    assert split_of(found, 8).steps == pytest.approx(4.5**2 / 2.75 / 4)


def test_the_split_batch_is_named_when_a_larger_batch_is_faster():
    found = plan(3, speeds=[1, 1, 0.05], **FAST | {"noise_scale": 1000}).for_own_script()
    assert not found.best.shares
    assert "split_batch=True" in found.caveats()[-1]


def test_own_data_warns_that_fast_machines_count_more():
    found = plan(3, speeds=[1, 1, 0.25], heterogeneity=0.1, elastic=True, **FAST)
    assert len(found.best.shares) == 3
    assert "weight=" in found.caveats()[0]


def test_each_host_is_one_site_whatever_its_nodes():
    hosts = Host("big", (0, 1, 2), 1e9, 1e9), Host("laptop", (3,), 1e9, 1e9)
    found = plan(4, network=Network(hosts, (Link(None, None, 1e11),)), elastic=True, **RUN)
    assert found.best.shares == pytest.approx((0.75, 0.25))
    assert "min_sites=2" in found.best.trainer_lines()[-1]
    assert "model = DistributedDataParallel(model)" in found.best.script_lines()
    assert all(one.elastic == (3 in one.machines and len(one.machines) > 1) for one in found.considered)


def test_sites_route_around_a_missing_link_without_a_process_group():
    links = tuple(Link(a, b, 1e8, 0.01) for a, b in ((0, 1), (1, 0), (1, 2), (2, 1)))
    hosts = tuple(Host(f"h{k}", (k,)) for k in range(3))
    found = plan(3, network=Network(hosts, links), elastic=True, **RUN)
    assert len(found.best.machines) == 3
    assert found.caveats() == []
    assert "init_process_group" not in "".join(found.best.trainer_lines())


def test_the_seconds_of_sites_are_their_steps_and_their_exchanges():
    one_message = 8e6 * 4.5 / 32 * 8 / 10e6
    exchange = 4 / 3 * one_message + 5 * 0.03  # two stages, a request, and a round trip for the quorum
    seconds = split_batch_seconds([1, 0.5, 0.15], steps=300, **HOMES)
    assert seconds == pytest.approx(300 / 1.65 + 22 * exchange, rel=0.02)  # two short rounds measure the speeds


def test_a_last_round_of_one_step_costs_a_whole_exchange():
    whole, more, next_whole = (split_batch_seconds([1, 1], steps=steps, **HOMES) for steps in (60, 61, 75))
    assert more - whole == pytest.approx(next_whole - whole - 14 * 0.5)


def test_one_call_gives_the_seconds_of_the_ranked_plan():
    network = Network.uniform(2, "10Mbit/s", "30ms")
    found = plan(2, network=network, message_bytes="8MB", step_seconds=1, iterations=100, speeds=[1, 0.3], elastic=True)
    ranked = next(one for one in found.plans if one.shares and one.method.local_steps == 15)
    assert split_batch_seconds([1, 0.3], steps=100, download="10Mbit/s", **HOMES) == pytest.approx(ranked.seconds)


@pytest.mark.parametrize(
    ("speeds", "changes", "message"),
    [
        ([1], {}, "at least 2 speeds"),
        ([1, 0], {}, "speeds must be 2 numbers above 0"),
        ([1, 1], {"every": 0}, "positive steps and every"),
        ([1, 1], {"upload": ["1Mbit/s"] * 3}, "upload has 3 rates"),
    ],
)
def test_a_run_that_makes_no_sense_is_refused(speeds, changes, message):
    with pytest.raises(InputError, match=re.escape(message)):
        split_batch_seconds(speeds, steps=10, **HOMES | changes)


def test_one_host_is_no_elastic_run():
    with pytest.raises(InputError, match="at least 2 hosts"):
        plan(2, network=Network.uniform(2, 1e9, nodes_per_host=2), elastic=True, **RUN)
