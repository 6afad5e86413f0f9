"""Plans with a split batch and plans for sites, against their times worked out by hand."""

import re

import pytest

from topokit.errors import InputError
from topokit.network import Host, Link, Network
from topokit.planner import plan, split_batch_seconds

pytestmark = pytest.mark.integration

RUN = {"message_bytes": "10MB", "step_seconds": 1.0, "iterations": 300, "noise_scale": 5, "pass_seconds": 0}
FAST = {"network": Network.uniform(3, "100Gbit/s"), **RUN}
HOMES = {"step_seconds": 1.0, "message_bytes": "8MB", "upload": "10Mbit/s", "latency": "30ms"}


def split_of(found, machines):
    return next(one for one in found.plans if one.shares and len(one.machines) == machines)


def test_unequal_machines_take_the_steps_of_one_at_their_summed_speed():
    best = plan(3, speeds=[1, 0.5, 0.25], **FAST).for_own_script().best
    assert best.shares == pytest.approx((4 / 7, 2 / 7, 1 / 7), rel=1e-4)
    assert (best.way, best.planned_steps, best.command()) == ("exact", 300, None)
    assert best.in_a_loop("tree-packing") == 'GossipMixer(model, "tree-packing", split_batch=True)'
    first_step = (1 / 3) / 0.25  # equal shares
    exchange = 4 / 3 * 10e6 * 8 / 100e9
    assert best.seconds == pytest.approx(first_step + 299 / 1.75 + 300 * exchange, rel=5e-3)


@pytest.mark.parametrize(
    ("megabits", "label", "exchange"),
    [
        (1000, "exact gradients", 0.08 / 5),  # the backward pass hides the rest
        (125, "compressed gradients", 0.64 * 4.5 / 32),
        (20, "5 local steps", 4 * 4.5 / 32 / 5),
        (1, "15 local steps", 80 * 4.5 / 32 / 15),  # which leave 20 rounds
    ],
)
def test_the_plan_has_the_way_that_the_run_chooses_and_does_not_print_it(megabits, label, exchange):
    split = split_of(plan(2, speeds=[1, 0.5], network=Network.uniform(2, f"{megabits}Mbit/s"), **RUN), 2)
    assert (split.label, split.total_steps) == (f"split batch, {label}", 300)
    assert split.step_seconds == pytest.approx(1 / 1.5 + exchange, rel=0.01)
    assert split.trainer_lines("trees.json")[-1].endswith('(trainer, "trees.json", split_batch=True))')


def test_a_rank_that_is_too_slow_for_one_sample_holds_the_others_up():
    found = plan(3, speeds=[1, 0.5, 0.1], batch_size=4, **FAST).for_own_script()
    assert split_of(found, 3).step_seconds == pytest.approx(1 / 4 / 0.1, rel=1e-3)
    assert found.best.machines == (0, 1)


def test_local_steps_are_split_among_no_more_machines_than_keep_the_loss_and_gradients_among_all():
    slow, fast = (
        plan(8, speeds=[1, *[0.5] * 7], **RUN, network=Network.uniform(8, rate)) for rate in ("100Mbit/s", "100Gbit/s")
    )
    assert len(slow.best.shares) == 4  # 3.6 effective sites
    assert split_of(slow, 8).steps == pytest.approx(4.5**2 / 2.75 / 4, rel=1e-4)
    assert (len(fast.best.shares), fast.best.steps) == (8, 1)


def test_the_split_batch_is_named_when_a_larger_batch_is_faster():
    found = plan(3, speeds=[1, 1, 0.05], **FAST | {"noise_scale": 1000}).for_own_script()
    assert not found.best.shares
    assert "split_batch=True" in found.caveats()[-1]


def test_own_data_warns_that_fast_machines_count_more():
    found = plan(3, speeds=[1, 1, 0.25], heterogeneity=0.1, elastic=True, **FAST)
    assert len(found.best.shares) == 3
    assert "weight=" in found.caveats()[0]
    assert "every=2" in found.best.trainer_lines()[-1], "with own data, a run does not average gradients"


def test_each_host_is_one_site_whatever_its_nodes():
    hosts = Host("big", (0, 1, 2), 1e9, 1e9), Host("laptop", (3,), 1e9, 1e9)
    found = plan(4, network=Network(hosts, (Link(None, None, 1e11),)), elastic=True, **RUN)
    assert found.best.shares == pytest.approx((0.75, 0.25), rel=1e-3)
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
    found = plan(2, network=network, message_bytes=8e5, step_seconds=1, iterations=100, speeds=[1, 0.3], elastic=True)
    seconds = split_batch_seconds(
        [1, 0.3], steps=100, every=None, download="10Mbit/s", **HOMES | {"message_bytes": 8e5}
    )
    assert seconds == pytest.approx(split_of(found, 2).seconds)


def test_a_site_that_cannot_help_is_not_planned_and_costs_only_its_start():
    network = Network.uniform(2, "10Mbit/s", "30ms")
    found = plan(2, network=network, speeds=[1, 0.05], batch_size=8, elastic=True, **RUN)
    assert not any(one.shares for one in found.considered)
    assert 1000 < split_batch_seconds([1, 0.05], steps=1000, every=None, batch_size=8, **HOMES) < 1020


@pytest.mark.parametrize(
    ("speeds", "changes", "message"),
    [
        ([1], {}, "at least 2 speeds"),
        ([1, 0], {}, "speeds must be 2 numbers above 0"),
        ([1, 1], {"every": 0}, "positive steps and every"),
        ([1, 1], {"upload": ["1Mbit/s"] * 3}, "upload has 3 rates"),
        ([1, 1], {"every": None, "batch_size": 1}, "a batch with a sample for each"),
    ],
)
def test_a_run_that_makes_no_sense_is_refused(speeds, changes, message):
    with pytest.raises(InputError, match=re.escape(message)):
        split_batch_seconds(speeds, steps=10, **HOMES | changes)


def test_one_host_is_no_elastic_run():
    with pytest.raises(InputError, match="at least 2 hosts"):
        plan(2, network=Network.uniform(2, 1e9, nodes_per_host=2), elastic=True, **RUN)
