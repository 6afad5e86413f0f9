"""Plans of training: the disagreement of nodes against linear algebra, and what is taken on which cluster."""

import re
from dataclasses import replace

import numpy as np
import pytest
from scipy.linalg import solve_discrete_lyapunov

from topokit import design
from topokit.convergence.disagreement import simulate_disagreement
from topokit.errors import InputError
from topokit.network import Host, Link, Network, Site
from topokit.network.names import match_nodes_to_network, node_names
from topokit.planner import candidates, plan
from topokit.planner.devices import DEVICES
from topokit.planner.exchanges import Exchanges
from topokit.planner.methods import ALL_REDUCE, METHODS, POWER_SGD, TREE_HOOK, PlanMethod
from topokit.planner.steps import PESSIMISTIC, PUBLISHED
from topokit.planner.timing import bucketed_step, waiting_factor
from topokit.trees import even_trees, tree_seconds

from support.cases.grids import grid

pytestmark = pytest.mark.integration

TASK = {"message_bytes": "100MB", "step_seconds": "200ms"}
H15 = {"local_steps": 15}


def with_options(found, team=1, **options):
    return next(one for one in found.plans if (one.algorithm, one.options, one.team) == ("outer-auto", options, team))


def labels(found):
    return [(one.label, one.machines) for one in found.plans]


@pytest.mark.parametrize("nodes", [4, 7, 8])
def test_disagreement_is_that_of_the_stationary_state(nodes):
    W = design("ring", nodes).round(0).to_dense()
    away = np.eye(nodes) - 1 / nodes  # takes the mean out
    # After a round, C = W (C + I) W' and x = W (x + p), both without the mean.
    covariance = solve_discrete_lyapunov(away @ W, away @ W @ W.T @ away)
    response = np.linalg.solve(np.eye(nodes) - away @ W, away @ W)
    found = simulate_disagreement(design("ring", nodes).rule, nodes)
    assert found.noise == pytest.approx(np.trace(covariance) / nodes, rel=0.1)
    # Of pulls with a random direction, unit mean square and sum zero.
    assert found.pull == pytest.approx(np.trace(response.T @ response) / (nodes - 1), rel=0.25)
    assert found.along == pytest.approx(np.trace(response) / (nodes - 1), rel=0.25)


@pytest.mark.parametrize(("local_steps", "late"), [(1, False), (3, False), (1, True)])
def test_local_steps_and_late_rounds_are_those_of_the_plain_recursion(local_steps, late):
    nodes, directions, rounds = 8, 400, 200
    W, random = design("ring", nodes).round(0).to_dense(), np.random.default_rng(5)
    pull = random.standard_normal((nodes, directions))
    pull -= pull.mean(axis=0)
    pull /= np.sqrt((pull**2).mean())
    x, squares = np.zeros((2, nodes, directions)), []
    for _ in range(rounds):
        before = x
        for _ in range(local_steps):
            squares.append(((x - x.mean(axis=1, keepdims=True)) ** 2).mean(axis=(1, 2)))
            x = x + np.stack((random.standard_normal((nodes, directions)), pull))
        x = W @ before + (x - before) if late else W @ x
    expected = np.mean(squares, axis=0)
    assert simulate_disagreement(design("ring", nodes).rule, nodes).at_gradients(
        local_steps, late=late
    ) == pytest.approx(expected, rel=0.2)


def test_an_all_reduce_where_gossip_does_not_pay():
    found = plan(8, network=Network.uniform(8, "100Gbit/s"), **TASK)
    assert found.best is found.all_reduce
    assert found.sentence() == "8 machines train 7.3 times as fast as one."


@pytest.mark.parametrize(("bandwidth", "heterogeneity"), grid(["20Gbit/s", "1Gbit/s", "50Mbit/s"], [1, 0.5, 0]))
def test_the_first_plan_is_never_predicted_to_be_slower_than_an_all_reduce(bandwidth, heterogeneity):
    found = plan(16, network=Network.uniform(16, bandwidth, "1ms"), heterogeneity=heterogeneity, **TASK)
    assert found.speedup(found.best) >= 1
    assert len(set(labels(found))) == len(found.plans)


def test_slow_links_ask_for_fewer_messages():
    fast, slow = (plan(16, network=Network.uniform(16, rate), **TASK) for rate in ("10Gbit/s", "100Mbit/s"))
    assert slow.best.method.local_steps >= 30 > fast.best.method.local_steps
    assert slow.speedup(slow.best) > 5 > fast.speedup(fast.best)


def of_algorithm(found, algorithm):
    return next(one for one in found.plans if one.algorithm == algorithm)


def test_asynchronous_gossip_is_listed_as_unchecked_and_not_recommended():
    given = {"network": Network.uniform(4, "25Gbit/s"), "heterogeneity": 0.1, "batch_size": 1, **TASK}
    found = plan(4, speeds=[0.5, 1, 1, 1], **given)
    pairs = of_algorithm(found, "async-gossip")
    assert pairs.step_seconds == pytest.approx(4 / (3 / 0.2 + 1 / 0.4))  # 4 steps, at 17.5 per second
    assert pairs.time < found.best.time
    assert (found.best.checked, pairs.checked) == (True, False)
    assert found.rows()[0][0] == found.best.label
    assert found.rows()[-1][0] == f"{pairs.label} (unchecked)"
    assert f"{pairs.label} (unchecked)" in found._repr_html_()
    values = found.to_dict()
    assert values["caveats"][0].startswith("unchecked: async-gossip might be faster")
    marks = [entry["checked"] for entry in values["plans"]]
    assert marks == sorted(marks, reverse=True)
    assert set(marks) == {True, False}


def test_asynchronous_gossip_waits_for_the_links_between_hosts():
    # In a step, each edge of the ring is used half a time, and two of the edges go through each card.
    network = Network.uniform(8, "10Gbit/s", nodes_per_host=4)
    assert Exchanges(network, 1.4e9).pairs(design("pairwise", 8)) == pytest.approx(1.4 * 8 / 10)


@pytest.mark.slow
def test_asynchronous_gossip_on_a_large_ring_needs_the_steps_of_a_trial():
    """The task "digits-adamw" of `tuned_steps` takes 216 steps alone, and 67 with A2CiD2 on a ring of 32 nodes."""
    given = {"network": Network.uniform(32, "10Gbit/s"), "noise_scale": 5.7, "schedules": [], **TASK}
    short, endless = (of_algorithm(plan(32, iterations=steps, **given), "async-gossip") for steps in (216, None))
    assert short.total_steps == pytest.approx(67, rel=0.1)
    assert endless.steps > 0.9 * short.steps


def test_adamw_needs_more_steps_only_if_replicas_differ():
    def steps(optimizer):
        sites = (Site("a", (0, 1, 2, 3), 1e7, 1e7), Site("b", (4, 5, 6, 7), 1e7, 1e7))
        found = plan(8, network=replace(Network.uniform(8, "10Gbit/s"), sites=sites), optimizer=optimizer, **TASK)
        of_all = replace(found, considered=tuple(one for one in found.considered if len(one.machines) == 8))
        outer = [with_options(of_all, team, **H15) for team in (1, 4)]
        return np.array([one.steps for one in (found.all_reduce, of_algorithm(of_all, TREE_HOOK), *outer)])

    assert steps("adamw") / steps("sgd") == pytest.approx([1, 1, 1.165, 1.055])


def test_auto_needs_about_the_steps_of_frequent_averaging_if_the_data_differs():
    """On a Dirichlet split of MNIST over 16 nodes, an MLP needed 246 steps with `auto`, and 231 with `average`."""
    found = plan(16, network=Network.uniform(16, "1Gbit/s"), heterogeneity=0.5, **TASK)
    assert with_options(found, **H15).steps / of_algorithm(found, "average").steps == pytest.approx(246 / 231, rel=0.1)


def test_a_round_that_hides_costs_no_time():
    found = plan(8, network=Network.uniform(8, "5Gbit/s"), **TASK)
    hidden = next(one for one in found.plans if one.options.get("order") == "awc")
    assert (hidden.step_seconds, found.compute_seconds) == pytest.approx((0.2, 0.2))


def test_gossip_in_8_bits_sends_a_quarter_and_waits_for_its_codec():
    found = plan(2, network=Network.uniform(2, "100Mbit/s"), pass_seconds=0.1, **TASK)
    rounded = next(one for one in found.plans if "message_dtype" in one.options)
    assert rounded.step_seconds == pytest.approx(8 / 4 * (1 + 8 / 256) + 0.1 * DEVICES["cpu"].int8_passes)
    assert rounded.script_lines("ring")[1] == 'mixer = GossipMixer(model, "ring", message_dtype="int8")'


@pytest.mark.parametrize("messages", [0.1, 0.8, 5.0])
@pytest.mark.parametrize("buckets", [1, 7])
def test_the_step_of_buckets_is_that_of_a_queue(messages, buckets):
    ready, arrived = 0.3, 0.0
    for _ in range(buckets):
        ready += (0.6 + 0.1) / buckets
        arrived = max(arrived, ready) + messages / buckets
    assert bucketed_step(0.9, messages, 0.1, buckets) == pytest.approx(arrived)


def test_a_long_latency_asks_for_fewer_buckets():
    given = {"message_bytes": "16MB", "step_seconds": 1}
    found = [plan(2, network=Network.uniform(2, "50Mbit/s", latency), **given) for latency in (0, "200ms")]
    assert [of_algorithm(each, TREE_HOOK).bucket_bytes for each in found] == [1e6, 16e6]


def test_power_sgd_sends_the_factors_of_gpt_2():
    matrices = [(768, 2304), (768, 768), (768, 3072), (3072, 768)]
    sent = sum(4 * (rows + columns) + columns for rows, columns in matrices) + 4 * 768  # with biases and norms
    fraction = sent / sum(rows * columns for rows, columns in matrices)
    found = plan(2, network=Network.uniform(2, 1e6), message_bytes=496e6, step_seconds=1, pass_seconds=0)
    assert of_algorithm(found, POWER_SGD).step_seconds == pytest.approx(1 + 496 * fraction)


@pytest.mark.parametrize(
    ("rate", "baseline", "verdict"),
    [
        ("100Gbit/s", "allreduce", "Use plain DDP: "),
        ("2Gbit/s", "DDP with small buckets", "Use DDP with small buckets: "),
        ("300Mbit/s", "DDP with the fp16 hook", "This plan is 1."),
        ("100Mbit/s", "DDP with PowerSGD", "This plan is 1."),
    ],
)
def test_the_baseline_is_the_best_of_ddp_and_its_hooks(rate, baseline, verdict):
    found = plan(2, network=Network.uniform(2, rate), message_bytes="50MB", step_seconds=1)
    values = found.to_dict()
    assert values["baseline"] == baseline
    assert found.comparison().startswith(verdict)
    assert sum(row[0].startswith(baseline) for row in found.rows(1)) == 1
    assert values["plans"][0]["speedup"] == found.all_reduce.time / found.best.time
    assert values["plans"][0]["speedup_over_baseline"] == found.baseline.time / found.best.time


@pytest.mark.parametrize(("rate", "rank"), [("1Mbit/s", 4), ("100Mbit/s", 8), ("10Gbit/s", 32)])
def test_power_sgd_gets_a_higher_rank_on_a_faster_network(rate, rank):
    found = plan(2, network=Network.uniform(2, rate), message_bytes="50MB", step_seconds=1)
    assert [one.options for one in found.plans if one.algorithm == POWER_SGD] == [{"rank": rank}]


def test_power_sgd_is_named_where_it_may_beat_every_plan():
    found = plan(4, network=Network.uniform(4, "200Mbit/s"), heterogeneity=1, pass_seconds=0, **TASK)
    assert found.comparison().startswith("Also try DDP with PowerSGD of rank 4 (unchecked): it may be ")
    assert [row[0] for row in found.rows()].count("DDP with PowerSGD (unchecked)") == 1


@pytest.mark.parametrize("nodes", [100, pytest.param(10_000, marks=pytest.mark.slow)])
def test_many_nodes(nodes, monkeypatch):
    monkeypatch.setattr(candidates, "MOST_PAIRS", 99)
    found = plan(nodes, network=Network.uniform(nodes, "10Gbit/s", "50us"), **TASK)
    assert max(one.schedule.nodes for one in found.plans) == nodes


def hosts(nodes):
    return tuple(Host(f"h{k}", (k,)) for k in range(nodes))


def test_missing_links_leave_what_goes_along_the_others():
    links = [Link(a, b, 1e8) for k in range(5) for a, b in ((k, k + 1), (k + 1, k))]
    found = plan(6, network=Network(hosts(6), tuple(links)), **TASK)
    assert found.all_reduce is None
    assert {one.schedule.name for one in found.considered if len(one.machines) == 6} == {
        "links-6",
        "one-peer-links-6",
        "tree-packing-6",
    }
    assert plan(6, network=found.network, memory="250MB", **TASK).best.label == "FSDP"  # of two neighbours


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"heterogeneity": 2}, "expected 0"),
        ({"optimizer": "lion"}, "expected sgd or adamw"),
        ({"speeds": [1, 2]}, "speeds must be 4 numbers above 0"),
        ({"noise_scale": float("nan")}, "the noise scale is nan"),
        ({"iterations": 0}, "expected at least 1"),
        ({"memory": "1MB"}, "no plan fits into 1MB of memory; the smallest needs 100MB"),
        ({"iterations": 10**400}, "at most 1e30"),
        ({"jitter": float("nan")}, "the jitter is nan"),
        ({"frozen_bytes": "7G"}, "the size of the frozen parameters is '7G'"),
        ({"device": "tpu"}, "expected cpu or cuda"),
        ({"pass_seconds": -1}, "the time of a pass is -1"),
        ({"message_bytes": 0}, "above 0"),
        ({"network": Network.uniform(5, 1e9)}, "expected 4"),
        ({"network": Network(hosts(4), (Link(0, 1, 1.0), Link(1, 0, 1.0)))}, "3 disconnected parts"),
    ],
)
def test_what_makes_no_sense_is_refused(changes, message):
    with pytest.raises(InputError, match=message):
        plan(4, **({"network": Network.uniform(4, 1e9)} | TASK | changes))


def test_limits_that_exclude_all_rounds_leave_an_all_reduce():
    found = plan(7, network=Network.uniform(7, "1Gbit/s"), max_degree=1, undirected=True, **TASK)
    assert {one.algorithm for one in found.plans} >= {"allreduce", "local-sgd"}


@pytest.mark.slow
def test_active_nodes_keep_to_the_limits_too():
    given = {"network": Network.uniform(16, "1Gbit/s"), **TASK}
    algorithms = [{one.algorithm for one in plan(16, **given, **limits).plans} for limits in ({}, {"max_degree": 1})]
    assert ["teleportation" in found for found in algorithms] == [True, False]


HOME = {"network": Network.uniform(2, "90Mbit/s", "2ms"), "message_bytes": "498MB", "step_seconds": "400ms"}


def test_two_computers_at_home():
    found = plan(2, pass_seconds=0, **HOME)
    assert with_options(found, local_steps=480).step_seconds == pytest.approx(0.4 + 498 * 8 / 90 / 480, rel=1e-3)
    assert re.fullmatch(r"2 machines train 1\.\d times as fast as one( \(extrapolated\))?\.", found.sentence())
    assert plan(2, iterations=100, **HOME).sentence().startswith("Train on one machine, in 40s: 2 would take")


def test_4_bits_send_a_seventh_and_cost_the_measured_passes():
    options = {"local_steps": 60, "outer_compressor": "int:4"}
    free, timed = (with_options(plan(2, pass_seconds=seconds, **HOME), **options) for seconds in (0, 0.05))
    assert free.exchange_seconds == pytest.approx(498 * 8 / 90 * 4.5 / 32, rel=0.01)
    assert timed.exchange_seconds - free.exchange_seconds == pytest.approx(166 * 0.05, rel=0.01)  # docs/outer-steps.md
    assert free.in_a_loop("a.json") == 'GossipMixer(model, "a.json", every=60, outer="auto", compressor="int:4")'


def test_overlapped_fragments_hide_their_messages_and_cost_steps():
    found = plan(4, network=Network.uniform(4, "100Mbit/s"), pass_seconds=0, **TASK)
    options = {"local_steps": 30, "outer_compressor": "int:4"}
    blocking, streamed = with_options(found, **options), with_options(found, **options, fragments=3, outer_overlap=3)
    assert streamed.step_seconds == pytest.approx(0.2, rel=0.01)
    assert blocking.step_seconds == pytest.approx(0.2 + 1.5 * 4.5 / 32 * 8 / 30, rel=0.01)
    assert streamed.steps > blocking.steps


@pytest.mark.slow
def test_an_extrapolated_plan_comes_with_its_range():
    found = plan(16, network=Network.uniform(16, "10Mbit/s"), **TASK)
    _, first, second, *_ = found.caveats()
    assert "2.4 % to 9.4 %" in first
    assert float(second.split()[-1]) < found.gain(found.best) / 2
    assert plan(8, network=Network.uniform(8, "100Gbit/s"), **TASK).caveats() == []


@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
def test_an_endless_run_is_the_limit_of_long_runs(optimizer):
    given = {"network": Network.uniform(8, "1Gbit/s"), "message_bytes": "10MB", "step_seconds": "100ms"}
    endless, long = (plan(8, optimizer=optimizer, iterations=steps, **given) for steps in (None, 10**9))
    assert labels(endless) == labels(long)
    assert [one.time for one in endless.plans] == pytest.approx([one.time for one in long.plans], rel=1e-3)


def test_a_frozen_base_needs_memory_and_is_not_sent():
    given = {"network": Network.uniform(3, "10Mbit/s", "50ms"), "message_bytes": "2MB", "step_seconds": "600ms"}
    bare, tuned = plan(3, **given), plan(3, frozen_bytes="14GB", **given)
    assert [one.time for one in tuned.plans] == [one.time for one in bare.plans]
    assert [one.memory - 14e9 for one in tuned.plans] == pytest.approx([one.memory for one in bare.plans])
    sharded = plan(3, frozen_bytes="14GB", memory="8GB", **given).best
    assert sharded.label == "FSDP"
    assert sharded.step_seconds > 14e9 * 8 / 10e6  # which has to gather the base in every step


@pytest.mark.parametrize("iterations", [10, 200, 3000])
def test_a_short_run_still_has_some_rounds(iterations):
    found = plan(3, network=Network.uniform(3, "1Mbit/s"), iterations=iterations, **TASK)
    local = [one for one in found.plans if one.method.local_steps > 1]
    rounds = [one.planned_steps / one.method.local_steps for one in local]
    assert min(rounds, default=4) >= 4
    assert bool(local) == (iterations > 10)


def test_sparse_steps_need_many_rounds_and_each_node_receives_all_messages():
    given = {"network": Network.uniform(4, "20Mbit/s"), "pass_seconds": 0, **TASK}
    found = plan(4, **given)
    sparse = of_algorithm(found, "sparse-isoloco")
    assert sparse.time < found.best.time
    assert not sparse.checked
    bits = 25e6 / 32 * (2 + 7)  # every 32nd parameter: its value and its position
    assert sparse.exchange_seconds == pytest.approx(3 * bits / 20e6, rel=0.02)
    assert of_algorithm(plan(4, iterations=1000, **given), "sparse-isoloco").planned_steps == 40 * 15


def test_in_a_finite_run_sparse_steps_lag_behind_auto():
    found = plan(4, network=Network.uniform(4, "20Mbit/s"), iterations=10_000, **TASK)
    steps = {one.algorithm: one.total_steps for one in found.plans if (one.options, len(one.machines)) == (H15, 4)}
    assert steps["sparse-isoloco"] - steps["outer-auto"] == pytest.approx(12 * 15)


def test_trees_are_designed_for_a_slow_host():
    cards = tuple(Host(f"h{k}", (k,), rate, rate) for k, rate in enumerate([1e6, 1e8, 1e8, 1e8]))
    found = plan(4, network=Network(cards, (Link(None, None, 1e8),)), heterogeneity=0.01, pass_seconds=0, **TASK)
    chosen = with_options(found, local_steps=240, outer_compressor="int:4")
    assert chosen.exchange_seconds == pytest.approx(100 * 4.5 / 32, rel=0.05)  # one message; an all-to-all has 1.5


def test_the_estimate_of_a_large_all_to_all_is_close_to_the_cost_of_its_trees():
    network = Network.uniform(100, "100Mbit/s", "5ms")
    exact = tree_seconds(even_trees(100), network, 1e8 * 4.5 / 32)
    assert Exchanges(network, 1e8).all_to_all() == pytest.approx(exact, rel=0.03)


def test_the_tcp_window_limits_plans_and_is_named():
    network = Network.uniform(2, "5Gbit/s", "100ms")
    found = plan(2, network=network, message_bytes="2GB", step_seconds=1)
    assert found.all_reduce.exchange_seconds == pytest.approx(2e9 / 2**22 * 0.2 + 0.4)
    assert "only 168Mbit/s" in found.caveats()[0]
    assert "invitation" in found.caveats()[1]
    wide = plan(2, network=replace(network, window=float("inf")), message_bytes="2GB", step_seconds=1)
    assert wide.all_reduce.exchange_seconds == pytest.approx(2 * 8 / 5 + 0.4)
    assert not any("TCP" in line for line in wide.caveats())


@pytest.mark.parametrize("local_steps", [1, 4])
def test_waiting_for_random_step_times_agrees_with_a_simulation(local_steps):
    nodes, rounds, jitter = 16, 2000, 0.2
    work = (1 + jitter * np.random.default_rng(0).standard_normal((rounds, local_steps, nodes))).sum(axis=1)
    clock = np.zeros(nodes)
    for number, seconds in enumerate(work):
        clock = np.maximum(clock + seconds, np.roll(clock + seconds, 2 ** (number % 4)))
    options = {"local_steps": local_steps}
    exact = waiting_factor(ALL_REDUCE._replace(options=options), jitter, nodes, 1)
    gossip = waiting_factor(PlanMethod("dsgd", options, "round"), jitter, nodes, 1)
    assert exact == pytest.approx(work.max(axis=1).mean() / local_steps, rel=0.01)
    assert gossip == pytest.approx(clock.max() / rounds / local_steps, rel=0.05)


def test_gossip_does_not_win_with_latency_small_messages_and_uneven_steps():
    given = {"network": Network.uniform(16, "1Gbit/s", "50ms"), "message_bytes": "2MB", "step_seconds": "200ms"}
    assert plan(16, jitter=0.2, iterations=2000, noise_scale=20, **given).best.algorithm == "outer-auto"


def test_asynchronous_gossip_pays_as_much_for_a_message_as_synchronous_gossip():
    found = plan(2, network=Network.uniform(2, "1Gbit/s", "100ms"), message_bytes="2MB", step_seconds=1)
    seconds = {one.algorithm: one.exchange_seconds for one in found.considered if one.method.local_steps == 1}
    assert seconds["async-gossip"] == pytest.approx(seconds["dsgd"])


def test_a_short_run_pays_for_its_averaged_model_unless_it_ends_with_an_exact_mean():
    found = plan(4, network=Network.uniform(4, "100Mbit/s"), iterations=2000, pass_seconds=0, **TASK)
    options = {"local_steps": 30, "outer_compressor": "int:4"}
    blocking, streamed = with_options(found, **options), with_options(found, **options, fragments=3, outer_overlap=9)
    assert blocking.seconds == pytest.approx(blocking.total_steps * blocking.step_seconds)
    assert streamed.seconds == pytest.approx(streamed.total_steps * streamed.step_seconds + streamed.final_seconds)
    assert streamed.final_seconds == pytest.approx(2 * 1.5 * 4.5 / 32 * 8, rel=0.01)  # the bytes of two rounds
    sparse = next(one for one in found.considered if one.method.exchange == "sparse" and one.method.overlap)
    assert sparse.final_seconds == pytest.approx(1.5 * 4.5 / 32 * 8, rel=0.01)  # one mean in 4 bits
    gossip = next(one for one in found.considered if one.algorithm == "dsgd" and len(one.machines) == 4)
    assert gossip.final_seconds == pytest.approx(1.5 * 200 * 8 / 100)  # a ring in float64


def test_the_nodes_of_a_host_get_consecutive_ranks():
    cards = Host("slow", (0, 2), 1e6, 1e6), Host("hub", (1,), 1e9, 1e9)
    found = plan(3, network=Network(cards, (Link(None, None, 1e9),)), heterogeneity=0.01, **TASK)
    assert {one.machines for one in found.plans} == {(0, 2, 1)}


@pytest.mark.parametrize(("size", "round_trips"), [(14_000, 0), (40_000, 1), (74_000, 2), (200_000, 3)])
def test_a_gossip_message_pays_for_slow_start(size, round_trips):
    """TCP delivers 10, 30, 70 and 150 segments of 1,448 bytes in one to four flights."""
    found = plan(2, network=Network.uniform(2, "10Gbit/s", "50ms"), message_bytes=size, step_seconds=1.0)
    gossip = next(one for one in found.considered if one.algorithm == "dsgd" and not one.options)
    assert gossip.step_seconds == pytest.approx(1 + 0.05 + round_trips * 0.1, abs=0.01)


def test_the_answer_changes_at_the_noise_scale_that_is_named():
    named = float(re.fullmatch(r"at (\S+) or less, use one machine", plan(2, **HOME).sensitivity())[1])
    assert [len(plan(2, noise_scale=scale, **HOME).best.machines) for scale in (named, 1.3 * named)] == [1, 2]


@pytest.mark.parametrize(("local_steps", "loss"), [(125, 1.010), (500, 1.024)])
def test_many_local_steps_cost_the_published_loss(local_steps, loss):
    assert PUBLISHED(*simulate_disagreement(None, 4).at_gradients(local_steps)) ** 0.05 == pytest.approx(loss, abs=1e-4)


@pytest.mark.parametrize(("local_steps", "loss"), [(100, 1.063), (500, 1.094)])
def test_the_upper_end_of_the_range_is_the_other_published_loss(local_steps, loss):
    assert PESSIMISTIC(*simulate_disagreement(None, 2).at_gradients(local_steps)) ** 0.05 == pytest.approx(
        loss, abs=1e-3
    )


def test_slow_computers_and_slow_links_are_left_out():
    network = Network.uniform(6, "25Gbit/s")
    assert plan(6, network=network, speeds=[0.1, 1, 1, 0.1, 1, 1], **TASK).for_own_script().best.machines == (
        1,
        2,
        4,
        5,
    )
    slow = replace(network, links=(*network.links, Link(2, None, 1e4)))
    assert plan(6, network=slow, **TASK).best.machines == (0, 1, 3, 4, 5)


def two_sites(uplink):
    sites = Site("even", (0, 2, 4, 6), uplink, uplink, latency=0.1), Site("odd", (1, 3, 5, 7))
    return replace(Network.uniform(8, 1e11), sites=sites)


@pytest.mark.slow
def test_between_sites_a_model_travels_once():
    found = plan(8, network=two_sites(1e8), pass_seconds=0, **TASK)
    best = found.best
    assert (best.machines, best.team, best.command()) == ((0, 2, 4, 6, 1, 3, 5, 7), 4, None)
    # Without the TCP window, the uplink is the limit: 100 MB, or 4.5 bits for every 32, at 100 MB/s.
    found = plan(8, network=replace(two_sites(1e8), window=float("inf")), pass_seconds=0, **TASK)
    assert with_options(found, 4, local_steps=30).exchange_seconds == pytest.approx(1 + 0.4 + 0.75e-3)
    compressed = with_options(found, 4, local_steps=30, outer_compressor="int:4")
    assert compressed.exchange_seconds == pytest.approx(4.5 / 32 + 0.15, rel=0.05)
    assert plan(8, network=two_sites(1e4), **TASK).best.machines == (0, 2, 4, 6)


def test_what_does_not_fit_is_named_and_sharded():
    found = plan(8, network=two_sites(1e8), memory="250MB", **TASK)
    assert all(one.sharded and one.memory <= 250e6 for one in found.plans)
    assert found.too_large()[0].startswith("does not fit: DDP inside 2 sites")
    assert found.too_large()[1] == "does not fit: alone needs 300MB"


def test_each_device_is_charged_its_own_costs():
    given = {"network": Network.uniform(2, "100Mbit/s"), "pass_seconds": 0.01, **TASK}
    cpu, gpu = (plan(2, device=device, **given) for device in ("cpu", "cuda:0"))

    def extra_seconds(**options):
        on_cpu, on_gpu = (next(one for one in each.considered if one.options == options) for each in (cpu, gpu))
        return on_gpu.exchange_seconds - on_cpu.exchange_seconds

    assert extra_seconds(compressor="int:4") == pytest.approx((6 - 9) * 0.01 + 16 * (160e-6 - 1.5e-3))
    assert extra_seconds(order="awc", message_dtype="int8") == pytest.approx((6 - 3) * 0.01)
    assert extra_seconds(local_steps=15, outer_compressor="int:4") == pytest.approx(2518 * 10e-6, rel=1e-3)
    assert ["never measured" in "".join(each.caveats()) for each in (cpu, gpu)] == [False, True]


def test_accelerated_gossip_keeps_three_more_copies_than_one_peer_gossip():
    """Both have a buffer for the incoming message, which is the fourth copy."""
    memory = {method.algorithm: method.models("sgd", 1) for method in METHODS if method.exchange in ("pairs", "round")}
    assert memory["async-gossip"] == memory["dsgd"] + 3


@pytest.mark.parametrize("given", [["oslo", "pune", "rome", "lima", "doha", "kyiv"], [f"host{k}" for k in range(6)]])
def test_a_plan_on_given_links_keeps_to_them_and_finds_its_hosts_by_name(given):
    pairs = [f"{given[u]},{given[v]}" for u, v in [(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (5, 0), (0, 3)]]
    network, reordered = (
        Network.loads("from,to,bandwidth,latency\n" + "".join(f"{pair},100Mbit/s,1ms\n" for pair in lines))
        for lines in (pairs, pairs[::-1])
    )
    plans = plan(6, network=network, message_bytes="100MB", step_seconds=1)
    schedules = {each.schedule.name: each.schedule for each in plans.considered}
    for name in ("links-6", "one-peer-links-6"):
        names = schedules[name].names
        assert names.is_given
        hosts = [node_names(reordered)[k] for k in match_nodes_to_network(reordered, names)]
        assert hosts == list(node_names(network))
