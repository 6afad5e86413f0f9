"""Receives that are posted early: they change no result, and every way out of a loop leaves the group usable.

The ranks compare each round with the product of its matrix and their values, so a wrong message fails there.
"""

import json
import signal
import subprocess
import sys
from functools import cache
from itertools import permutations

import pytest
import torch

from topokit.network.steps import EARLY_REQUEST_ROUNDS

from support.gossip import early_receives as workers
from support.gossip.early_receives import RANKS, TIMEOUT, WIDTH, both_ways, through_sockets
from support.processes.hosts import Pair, namespaces_allowed, network_hosts
from support.processes.launched import ROOT, environment
from support.processes.ranks import mortal_ranks, run_ranks

pytestmark = pytest.mark.integration

SIZE = 4 * WIDTH
NAMES = ["directed-ring", "one-peer-exponential", "star", "od-equidyn", "failures"]
METHODS = [{}, {"message_dtype": "int8"}, {"momentum_mixing": "mixed"}, {"correct_drift": True}]
RUNS = [
    ("ring", 4, {}),
    ("one-peer-exponential", 12, {"order": "awc", "message_dtype": "bfloat16"}),
    ("base-2", 8, {"momentum": 0.9, "momentum_mixing": "mixed", "order": "cta"}),
    ("ring", 8, {"correct_drift": True}),
    ("complete", 8, {"link_failures": 0.6}),
]
CORE = {
    "schedules": (
        workers.new_schedules,
        [("directed-ring", 80), ("one-peer-exponential", 20), ("ring", 20), ("ring", WIDTH)],
    ),
    **{("loading", overlaps): (workers.loading, overlaps) for overlaps in (False, True)},
    **{("two mixers", width): (workers.two_mixers, width) for width in (WIDTH, 9)},
    "two orders": (workers.two_orders,),
    "freezing": (workers.freezing,),
    **{("exception", way): (workers.exception, way) for way in ("load", "new mixer")},
    "ctrl-c": (workers.ctrl_c_while_waiting,),
    "continued": (workers.continued_after_interruption,),
    "continued after a wait": (workers.continued_after_interrupted_wait,),
    "fixed": (workers.with_round_times, "directed-ring", [5.9, 6.1, 1]),
    "changing": (workers.with_round_times, "base-2", [1.4, 1.6, 1]),
    "unequal": (workers.unequal_budgets,),
    **{("budget", budget): (workers.with_budget, budget) for budget in (SIZE - 1, 5 * SIZE)},
}
FURTHER = {
    **{(name, overlaps): (workers.plain, name, overlaps) for name in NAMES for overlaps in (False, True)},
    **{("mixer", k, o): (both_ways, workers.trained, o, one) for k, one in enumerate(METHODS) for o in (False, True)},
    **{("run", k): (both_ways, workers.run_of, *run) for k, run in enumerate(RUNS)},
    **{("round trip", seconds): (workers.with_round_trip, seconds) for seconds in (0.009, 0.011)},
    "two per host": (workers.two_per_host,),
    "failed run": (workers.failed_run,),
    "everywhere": (workers.interrupted_everywhere,),
}


@cache
def launch(is_core):
    calls = CORE if is_core else FURTHER
    ranks = run_ranks(through_sockets, RANKS, list(calls.values()), timeout=6 * TIMEOUT)
    return dict(zip(calls, zip(*ranks, strict=True), strict=True))


def found(name):
    return list(launch(name in CORE)[name])


def test_a_new_schedule_or_size_frees_the_early_buffers_of_the_old_mixer():
    assert found("schedules") == [{SIZE: 2 * EARLY_REQUEST_ROUNDS}] * RANKS


@pytest.mark.parametrize("overlaps", [False, True])
def test_a_loaded_state_may_continue_with_other_peers(overlaps):
    assert found(("loading", overlaps)) == [3 + 7] * RANKS


@pytest.mark.parametrize("width", [WIDTH, 9])
def test_two_mixers_take_turns(width):
    assert found(("two mixers", width)) == [(10, 8)] * RANKS


def test_two_mixers_may_order_their_nodes_differently():
    assert max(found("two orders")) < 1e-3


def test_layers_can_be_unfrozen_and_frozen():
    for early, unfrozen in found("freezing"):
        assert early == {SIZE + 4 * 16: 2 * EARLY_REQUEST_ROUNDS}
        assert unfrozen == pytest.approx(1.5, abs=1e-4)


@pytest.mark.parametrize(("way", "rounds"), [("load", 10), ("new mixer", 7)])
def test_ranks_continue_after_a_round_that_one_of_them_has_not_begun(way, rounds):
    assert found(("exception", way)) == [rounds] * RANKS


def test_ranks_continue_after_ctrl_c_in_a_wait():
    assert found("ctrl-c") == [7] * RANKS


@pytest.mark.parametrize("case", ["continued", "continued after a wait"])
def test_a_loop_cannot_simply_continue_after_ctrl_c_has_hit_a_round(case):
    assert all("create a new mixer or call load_state_dict" in error for error in found(case))


def test_ranks_need_not_agree_on_how_far_ahead_they_post():
    assert found("unequal") == [0, 1, 2, EARLY_REQUEST_ROUNDS]


def test_receives_are_early_only_while_rounds_are_short():
    assert found("fixed") == found("changing") == [[EARLY_REQUEST_ROUNDS, 0, EARLY_REQUEST_ROUNDS]] * RANKS


def test_the_early_buffers_hold_whole_rounds_within_their_bytes():
    assert found(("budget", SIZE - 1)) == [{}] * RANKS
    assert found(("budget", 5 * SIZE)) == [{SIZE: 4}] * RANKS


@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_each_rank_asks_for_the_messages_of_the_next_rounds(name, overlaps):
    rounds = [workers.schedule_of(name).round(12 + t).to_dense() for t in range(EARLY_REQUEST_ROUNDS)]
    for rank, early in enumerate(found((name, overlaps))):
        assert early[SIZE] == sum(W[rank, peer] != 0 for W in rounds for peer in range(RANKS) if peer != rank)


@pytest.mark.parametrize("name", [name for name in FURTHER if name[0] in ("mixer", "run")], ids=str)
def test_early_receives_do_not_change_the_results(name):
    for with_early, without, posted in found(name):
        assert with_early == without
        assert posted


def test_ranks_of_one_host_still_share_memory():
    assert found("two per host") == [{SIZE: 2 * EARLY_REQUEST_ROUNDS}] * RANKS


def test_no_receive_is_early_on_short_links():
    assert found(("round trip", 0.009)) == [0] * RANKS
    assert found(("round trip", 0.011)) == [EARLY_REQUEST_ROUNDS] * RANKS


def test_a_failed_run_leaves_no_message_for_the_next():
    for before, after in found("failed run"):
        assert before == after


def test_ctrl_c_may_come_at_any_place_of_a_round():
    assert min(found("everywhere")) > 50


@pytest.mark.skipif(torch.__version__ < "2.8", reason="gloo connects all pairs at the start")
def test_an_early_receive_does_not_wait_for_a_connection_behind_a_firewall():
    calls = [(workers.plain, "base-2", False), (workers.plain, "path", True), (workers.plain, "base-2", True)]
    for first, _, last in run_ranks(through_sockets, RANKS, calls, [(0, 3)], timeout=TIMEOUT):
        assert first == last == {SIZE: EARLY_REQUEST_ROUNDS}


def test_a_mixer_between_hosts_begins_with_few_all_gathers():
    assert run_ranks(workers.all_gathers, 2, timeout=TIMEOUT) == [(5, 2)] * 2


@pytest.mark.parametrize("name", ["directed-ring", "complete"])
def test_a_lost_rank_is_reported(name):
    with mortal_ranks(through_sockets, RANKS, [(workers.with_lost_rank, name)], timeout=TIMEOUT) as ranks:
        errors = [error for (error,) in ranks.results(0, 2, 3)]
    assert all("has ended or does not answer" in error for error in errors)
    assert any("waited for rank 1" in error for error in errors)


@pytest.mark.slow
def test_all_processes_of_a_script_end():
    command = [sys.executable, "-m", "support.gossip.ending_script"]
    folder = ROOT / "tests" / "benchmarks"  # the ranks' helpers import from it
    ended = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=280)
    failed = {"exception": 1, "ctrl-c": -signal.SIGINT}
    for ending, statuses in json.loads(ended.stdout):
        assert statuses[2:] == ([failed[ending], 1] if ending in failed else [0, 0]), ended.stderr
        assert set(statuses[:2]) <= ({0, 1} if ending in failed else {0}), ended.stderr
    assert "rank 3 waited for rank 2, which has ended" in ended.stderr


@pytest.mark.slow
@pytest.mark.namespaces
def test_the_last_messages_of_a_rank_that_ends_still_cross_a_slow_link():
    if not namespaces_allowed():
        pytest.skip("network namespaces need root")
    pairs = [Pair(i, j, 1e8, 0.05 if {i, j} == {0, 1} else 0.001) for i, j in permutations(range(RANKS), 2)]
    with network_hosts([1e8] * RANKS, pairs=pairs) as hosts:
        hosts.limit_socket_buffers(1 << 21)
        # Rank 1's small window keeps the messages of rank 0 in that rank's socket.
        subprocess.run(hosts.command(1, "sysctl", "-qw", "net.ipv4.tcp_rmem=4096 32768 32768"), check=True)
        assert hosts.run(workers.ending_at_once, 25_000, timeout=2 * TIMEOUT) == [14] * RANKS
