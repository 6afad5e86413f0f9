"""Channels and ends of links, against lists of rounds and products with whole matrices."""

from collections import Counter

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import settings as effort
from hypothesis import strategies as st

from topokit import design, design_matrix
from topokit.errors import InputError
from topokit.kinds import Cyclic, Matchings, Sampled, Teleport
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.channels import ChannelPlans, Channels, LinkEnds, require_fixed_symmetric_graphs
from topokit_trainer.common.ranks.world import World

ROUNDS = 100  # in which edges of random schedules that are not always open together are seen apart


def metropolis(edges, nodes):
    """Metropolis-Hastings weights of a graph."""
    graph = nx.Graph(edges)
    W = np.zeros((nodes, nodes))
    for i, j in graph.edges:
        W[i, j] = W[j, i] = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    return MixingMatrix.from_matrix(W + np.diag(1 - W.sum(axis=1)))


STAR, PATH = [(0, k) for k in range(1, 8)], [(k, k + 1) for k in range(7)]
IRREGULAR = [STAR[:4], PATH, [*STAR, (3, 5)], [(6, 7)], PATH, []]  # the path comes twice in a period
SQUARE = [[(0, 1), (2, 3), (4, 5), (6, 7)], [(1, 2), (5, 6)], [(3, 4)], [(0, 7)]]
SCHEDULES = {
    "ring": design("ring", 8),
    "star": design("star", 8),
    "complete": design("complete", 8, weights="uniform"),
    "one-peer-hypercube": design("one-peer-hypercube", 8),
    "base-2": design("base-2", 8),
    "base of six": design("base", 6, peers=1),
    "irregular": Schedule.cyclic([metropolis(edges, 8) for edges in IRREGULAR]),
    "sampled": Schedule.of(
        Sampled([metropolis(edges, 8) for edges in IRREGULAR], [0.2, 0.2, 0.3, 0.1, 0.2, 0], seed=5)
    ),
    "matchings": Schedule.of(Matchings(8, SQUARE, [0.5, "1/3", 0.8, 0.25], 0.4, seed=1)),
    "matchings that are always there": Schedule.of(Matchings(8, SQUARE, [1, 1, 0.5, 1], 0.4, seed=1)),
    "matcha": design("matcha", 8, graph="torus", budget=0.5, seed=3),
}


def listed_rounds(schedule):
    return range(schedule.period or ROUNDS)


def open_rounds(schedule):
    """Give, for (receiver, sender), the rounds in which the edge is open."""
    rounds = {}
    for t in listed_rounds(schedule):
        for i, j in np.argwhere(schedule.round(t).to_dense()).tolist():
            if i != j:
                rounds.setdefault((i, j), []).append(t)
    return {edge: tuple(when) for edge, when in rounds.items()}


def channel_of(channels, i, j):
    return int(channels.channel_index(np.array([i]), np.array([j]))[0])


@pytest.mark.parametrize("name", SCHEDULES)
def test_neighbours_that_receive_in_the_same_rounds_share_a_channel(name):
    schedule = SCHEDULES[name]
    channels, heard, most = Channels(schedule), open_rounds(schedule), 0
    for sender in range(schedule.nodes):
        listens = {i: when for (i, j), when in heard.items() if j == sender}
        found = {(channel_of(channels, i, sender), when) for i, when in listens.items()}
        assert sorted(channel for channel, _ in found) == list(range(len(set(listens.values()))))
        if schedule.kind == "cyclic":  # numbered as they first open
            first = [when[0] for _, when in sorted(found)]
            assert first == sorted(first)
        most = max(most, len(found))
    assert channels.count == most
    assert (most == 1) == (name in ("ring", "star", "complete"))


def check_ranks(schedule, size, rounds):
    """Let ranks without a network hand over rows by their plans, and compare what they compute with the round."""
    channels = Channels(schedule)
    plans = [ChannelPlans(schedule, World(rank=rank, size=size)) for rank in range(size)]
    values = np.random.default_rng(1).standard_normal((channels.count, schedule.nodes, 2))
    ever = [set() for _ in plans]
    rank_of = [rank for rank, part in enumerate(np.array_split(range(schedule.nodes), size)) for _ in part]

    def rows_of(rank, rows, of=values):
        keys = [plans[rank].node_and_channel_of(row) for row in rows]
        return torch.from_numpy(np.array([of[channel, node] for node, channel in keys]).reshape(-1, 2))

    for t in rounds:
        W, expected, listeners, crossing = schedule.round(t).to_dense(), np.zeros_like(values), Counter(), set()
        for i, j in np.argwhere(W).tolist():
            if i != j:
                mine, theirs = channel_of(channels, j, i), channel_of(channels, i, j)
                expected[mine, i] += W[i, j] * (values[theirs, j] - values[mine, i])
                listeners[j, theirs] += 1
                rank = rank_of[i]
                if rank != rank_of[j]:
                    crossing.add((rank, j, theirs))
        turns = [plan(t) for plan in plans]
        for rank, (plan, turn) in enumerate(zip(plans, turns, strict=True)):
            heard = dict(zip(map(plan.node_and_channel_of, turn.rows), turn.fan_out.tolist(), strict=True))
            assert heard == {key: count for key, count in listeners.items() if key[0] in plan.local}
            assert [plan.node_and_channel_of(row)[0] for row in turn.rows] == [plan.local[k] for k in turn.owners]
            arrived = [(peer, row) for peer, rows in sorted(turn.route.receives.items()) for row in rows]
            assert arrived == [(p, row) for p in range(size) for row in turns[p].route.sends.get(rank, [])]
            keys = [plans[peer].node_and_channel_of(row) for peer, row in arrived]
            assert sorted((rank, *key) for key in keys) == sorted(each for each in crossing if each[0] == rank)
            assert [plan.arriving[k] for k in turn.remote_rows] == keys
            ever[rank].update(keys)
            received = torch.cat([rows_of(peer, [row]) for peer, row in arrived]) if arrived else None
            change = turn.operator.correction(rows_of(rank, turn.rows), received)
            assert (change - rows_of(rank, turn.rows, expected)).abs().sum() < 1e-13
    if rounds == listed_rounds(schedule):
        assert ever == [set(plan.arriving) for plan in plans]


@pytest.mark.parametrize("size", [1, 4, 5])
@pytest.mark.parametrize("name", [name for name, schedule in SCHEDULES.items() if schedule.nodes == 8])
def test_sent_rows_match_the_receivers_routes_and_senders(name, size):
    check_ranks(SCHEDULES[name], size, listed_rounds(SCHEDULES[name])[:8])


@pytest.mark.parametrize("size", [1, 2, 4, 5])
@pytest.mark.parametrize("name", [name for name, schedule in SCHEDULES.items() if schedule.nodes == 8])
def test_both_ends_of_a_link_find_the_row_of_the_other(name, size):
    schedule = SCHEDULES[name]
    heard = open_rounds(schedule)
    ranks = [LinkEnds(schedule, World(rank=rank, size=size)) for rank in range(size)]
    names = [list(zip(ends.owner.tolist(), ends.neighbour.tolist(), strict=True)) for ends in ranks]
    for ends, found in zip(ranks, names, strict=True):
        for node, own in zip(ends.local, ends.of_nodes, strict=True):
            expected = [(i, j) for i, j in sorted(heard) if i == node]
            if schedule.kind == "cyclic":  # numbered as they first open
                assert found[own] == sorted(expected, key=lambda link: heard[link][0])
            assert sorted(found[own]) == expected
    for some in (set(heard), {(i, j) for i, j in heard if (i + j) % 3}):
        chosen = [np.array([k for k, link in enumerate(found) if link in some], dtype=int) for found in names]
        rows = [[found[k] for k in ends] for found, ends in zip(names, chosen, strict=True)]
        met = [ends.route(of_rank) for ends, of_rank in zip(ranks, chosen, strict=True)]
        for rank, (route, places) in enumerate(met):
            sent = {peer: other.sends[rank] for peer, (other, _) in enumerate(met) if rank in other.sends}
            assert {peer: len(there) for peer, there in route.receives.items()} == {k: len(v) for k, v in sent.items()}
            seen = rows[rank] + [rows[peer][k] for peer, there in sorted(sent.items()) for k in there]
            assert [seen[place] for place in places] == [(j, i) for i, j in rows[rank]]


@st.composite
def lists_of_graphs(draw):
    nodes = draw(st.sampled_from([2, 4, 6]))
    pairs = [(i, j) for i in range(nodes) for j in range(i)]
    graphs = draw(st.lists(st.lists(st.sampled_from(pairs), unique=True), min_size=1, max_size=5))
    size = draw(st.sampled_from([size for size in (1, 2, 3, 6) if nodes % size == 0]))
    return Schedule(Cyclic([metropolis(edges, nodes) for edges in graphs])), size


@effort(max_examples=20, deadline=None)
@given(lists_of_graphs())
def test_channel_plans_are_consistent_for_any_list_of_graphs(case):
    schedule, size = case
    check_ranks(schedule, size, range(schedule.period))


def test_zero_weights_create_no_channels():
    # Files may hold them; nodes 0 and 2 have one in one round, and another weight in the other.
    def matrix(weight):
        W = {(0, 1): 0.25, (1, 2): 0.25, (2, 3): 0.25, (0, 2): weight, (0, 3): 0.0}
        both = W | {(j, i): w for (i, j), w in W.items()}
        own = {(i, i): 1 - sum(w for (k, _), w in both.items() if k == i) for i in range(4)}
        entries = both | own
        return MixingMatrix.from_entries(4, *zip(*entries, strict=True), list(entries.values()))

    for rounds in ([matrix(0.0)], [matrix(0.0), matrix(0.125)]):
        schedule = Schedule.cyclic(rounds)
        assert Channels(schedule).count == len(rounds)
        check_ranks(schedule, 4, range(len(rounds)))
        check_ranks(schedule, 2, range(len(rounds)))


def test_plans_of_repeating_rounds_are_cached():
    repeated, drawn = (ChannelPlans(schedule, World()) for schedule in (SCHEDULES["irregular"], SCHEDULES["sampled"]))
    assert repeated(1) is repeated(7)
    first = drawn(3)
    assert drawn(3) is first
    drawn(4)
    assert drawn(3) is not first


# What is refused

DIRECTED = design("one-peer-exponential", 8)


@pytest.mark.parametrize(
    ("schedule", "words"),
    [
        (Schedule.of(Sampled(DIRECTED.rounds, [0.5, 0.25, 0.25], seed=0)), "^gossip needs symmetric mixing matrices"),
        (design_matrix([[0.5, 0.3, 0.2], [0.2, 0.5, 0.3], [0.3, 0.2, 0.5]]), "^gossip needs symmetric mixing matrices"),
        (Schedule.of(Teleport(4, [design("ring", 2).rounds], seed=0)), "^gossip keeps state for every possible"),
    ],
)
def test_schedules_without_fixed_symmetric_graphs_are_refused(schedule, words):
    with pytest.raises(InputError, match=words):
        require_fixed_symmetric_graphs(schedule, "gossip")


def test_graphs_with_probability_zero_are_ignored():
    ring, directed = design("ring", 8).rounds[0], DIRECTED.rounds[0]
    require_fixed_symmetric_graphs(Schedule.of(Sampled([ring, directed], [1, 0], seed=0)), "gossip")
    assert Channels(Schedule.of(Sampled([ring, directed], [1, 0], seed=0))).count == 1


@pytest.mark.parametrize("rule", [Cyclic([MixingMatrix.from_matrix(np.eye(1))]), Matchings(1, [[]], [0], 0.5, seed=0)])
def test_a_single_node_has_no_links(rule):
    schedule = Schedule.of(rule)
    require_fixed_symmetric_graphs(schedule, "gossip")
    check_ranks(schedule, 1, range(2))
    assert Channels(schedule).count == 1
