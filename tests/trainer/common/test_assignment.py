"""Which rank plays which node, and which pairs of ranks may exchange models."""

from dataclasses import replace
from itertools import permutations

import networkx as nx
import numpy as np
import pytest

from topokit import as_schedule, design, with_failures
from topokit.errors import InputError
from topokit.matrix.trace import Trace
from topokit.schedule import Place, Schedule
from topokit_trainer.common.assignment import Claim, assign_nodes_to_ranks, node_of_single_rank
from topokit_trainer.common.ranks.firewalls import Routes
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.broadcast_trees import communicating_pairs

CITIES = ["oslo", "bonn", "rome", "lima"]


def path(names):
    return as_schedule(nx.path_graph(names))


def assigned(schedule, hosts, nodes=None, routes=None):
    """Return the world of each rank, and the note."""
    claims = [
        Claim.of(schedule, node)._replace(host=host)
        for host, node in zip(hosts, nodes or [None] * len(hosts), strict=True)
    ]
    found = [
        assign_nodes_to_ranks(World(rank, len(hosts), routes=routes), schedule, claims) for rank in range(len(hosts))
    ]
    return [world for world, _ in found], found[0][1]


def played(schedule, hosts, nodes=None):
    return [world.rank for world in assigned(schedule, hosts, nodes)[0]]


def links(world):
    return sorted(nx.from_numpy_array(np.triu(world.routes.linked, 1)).edges)


def test_hosts_play_their_own_nodes_in_every_order():
    schedule = path(CITIES)
    for hosts in permutations(CITIES):
        worlds, note = assigned(schedule, hosts)
        assert [CITIES[world.rank] for world in worlds] == list(hosts)
        assert (
            [world.process for world in worlds] == [world.in_process_order().rank for world in worlds] == [0, 1, 2, 3]
        )
        assert links(worlds[0]) == [(0, 1), (1, 2), (2, 3)]
        assert all(f"rank {k} on {host} plays {host}" in note for k, host in enumerate(hosts))
        assert "TOPOKIT_NODE" not in note


@pytest.mark.parametrize(
    ("labels", "hosts", "expected"),
    [
        (["oslo", "bonn"], ["bonn.example.org", "oslo.example.org"], [1, 0]),
        (["oslo.example.org", "bonn.example.org"], ["bonn", "oslo"], [1, 0]),
        (["Oslo", "Bonn"], ["bonn", "oslo"], [1, 0]),
        (["gpu.oslo.org", "gpu.bonn.org"], ["gpu.bonn.org", "gpu.oslo.org"], [1, 0]),
        (["node1", "node10"], ["node10", "node1"], [1, 0]),
        (["a:0", "a:1", "b:0", "b:1"], ["b", "b", "a.org", "a.org"], [2, 3, 0, 1]),
        (["a:0", "a:1", "b"], ["b", "a", "a"], [2, 0, 1]),
        (["a:0", "a:1", "b:0", "b:1"], ["b", "a"], [1, 0]),  # two virtual nodes on each rank
        (["a:0", "a:1", "b"], ["b", "a"], [1, 0]),
        (["a:0", "a:1", "a:2", "a:3", "b:0", "b:1", "b:2"], ["b", "a", "b", "a"], [2, 0, 3, 1]),
    ],
)
def test_spellings_of_hosts(labels, hosts, expected):
    assert played(path(labels), hosts) == expected


@pytest.mark.parametrize(
    ("labels", "hosts"),
    [
        (["oslo.com", "bonn.com"], ["bonn.org", "oslo.org"]),
        (["oslo", "bonn"], ["bonn", "bonn"]),
        ([10, 11], ["11.0.0.1", "10.0.0.1"]),
    ],
)
def test_hosts_without_node_names_keep_their_order_with_a_note(labels, hosts):
    worlds, note = assigned(path(labels), hosts)
    assert [world.rank for world in worlds] == [0, 1]
    assert f"rank 0 on {hosts[0]} plays {labels[0]}" in note


@pytest.mark.parametrize("hosts", [["bonn", "bonn", "oslo", "oslo"], ["rome", "oslo"]])
def test_a_host_with_the_name_of_one_node_cannot_play_several(hosts):
    with pytest.raises(InputError, match=r"no node is called \w+:0.*by-rank"):
        assigned(path(CITIES), hosts)


def test_an_uneven_split_respects_hosts_and_links():
    worlds, note = assigned(path(["a:0", "a:1", "b:0", "b:1", "c"]), ["c", "a", "b"])
    assert "rank 0 on c plays c, rank 1 on a plays a:0 and a:1" in note
    assert links(worlds[0]) == [(0, 1), (1, 2)]
    with pytest.raises(InputError, match="by-rank"):  # the first rank would hold two nodes, but its host has one
        assigned(path(["a", "b:0", "b:1"]), ["a", "b"])


def test_one_of_the_machines_can_try_the_whole_schedule():
    placed = replace(design("ring", 4), placement=tuple(Place(k, "ab"[k // 2]) for k in range(4)))
    for schedule, host in ((placed, "a"), (path(CITIES), "rome")):
        worlds, note = assigned(schedule, [host] * 4)
        assert [world.rank for world in worlds] == [0, 1, 2, 3]
        assert note.startswith("all ranks share one host, so rank 0")
    assert played(placed, "wxyz", ["b:0", "b:1", "a:1", "a:0"]) == [2, 3, 1, 0]


def test_a_numbered_graph_says_which_host_plays_which_node():
    hosts = sorted(f"host{k}" for k in range(12))  # as torchrun orders them
    note = assigned(path(12), hosts)[1]
    assert all(part in note for part in ("host10 plays 2,", "host9 plays 11;", "set TOPOKIT_NODE"))
    assert "host10 plays 10," in assigned(path(12), hosts, [host.removeprefix("host") for host in hosts])[1]
    assert not assigned(path(2), ["laptop"] * 2)[1]


def test_a_schedule_without_names_has_no_note():
    assert assigned(design("ring", 3), ["node2", "node0", "node1"]) == ([World(k, 3) for k in range(3)], "")


def test_an_explicit_node_overrides_the_host_name(monkeypatch):
    schedule = path(CITIES)
    assert played(schedule, CITIES, CITIES[::-1]) == [3, 2, 1, 0]
    assert played(schedule, ["lima", "laptop", "oslo", "bonn"], [None, "rome", None, None]) == [3, 2, 0, 1]
    assert played(design("ring", 3), "abc", [2, "0", 1]) == [2, 0, 1]
    assert played(path([1, 2, 3]), "abc", [3, 1, 2]) == [2, 0, 1]
    monkeypatch.setenv("TOPOKIT_NODE", "by-rank")
    assert played(schedule, CITIES[::-1]) == [0, 1, 2, 3]
    assert played(schedule, CITIES, CITIES[::-1]) == [3, 2, 1, 0]


@pytest.mark.parametrize(
    ("hosts", "nodes", "message"),
    [
        (["oslo", "bonn", "rome", "laptop"], None, "no node is called laptop.*TOPOKIT_NODE.*by-rank"),
        (["oslo", "oslo", "bonn", "rome"], None, "no node is called oslo:0 and oslo:1"),
        ("abcd", ["oslo", "bonn", "rome", "lim"], "no node is called lim.*lima"),
        ("abcd", ["oslo", "bonn", "oslo", "lima"], "ranks 0, 2 are the same node, oslo"),
        (CITIES, [None, None, None, "bonn"], "ranks 1, 3 are the same node, bonn"),
        ("abcd", ["oslo", None, None, None], "no node is called b, c and d"),
        ("ab", ["oslo", "bonn"], "start 4 ranks"),
    ],
)
def test_invalid_hosts_and_nodes_are_refused(hosts, nodes, message):
    with pytest.raises(InputError, match=message):
        assigned(path(CITIES), hosts, nodes)


def test_the_virtual_nodes_of_a_host_must_be_consecutive():
    with pytest.raises(InputError, match="consecutive"):
        assigned(path(["a:0", "b:0", "a:1", "b:1"]), "ab")


def test_a_removed_node_has_no_rank():
    schedule = path(CITIES[:3])
    schedule = replace(schedule, provenance={**schedule.provenance, "removed": ["lima"]})
    with pytest.raises(InputError, match="rank 1 is a node that was removed"):
        assigned(schedule, ["oslo", "lima", "rome"])


def test_ranks_need_the_same_names():
    one, other = path(["a", "b"]), path(["b", "a"])
    assert one == other
    with pytest.raises(InputError, match="other names"):
        assign_nodes_to_ranks(World(0, 2), one, [Claim.of(one, None), Claim.of(other, None)])


def test_a_placement_names_the_hosts():
    def placed(hosts):
        return replace(path(CITIES), placement=tuple(Place(k, host) for k, host in enumerate(hosts)))

    assert played(placed("xxyy"), "yyxx") == [2, 3, 0, 1]
    assert played(placed("xxyy"), "yyxx", CITIES[::-1]) == [3, 2, 1, 0]
    assert played(placed(["host0", "host0", "host1", "host1"]), ["host1", "host1", "host2", "host2"]) == [0, 1, 2, 3]


def test_only_given_links_restrict_the_routes_of_models():
    assert assigned(design("path", 4), "abcd")[0][0].routes is None
    assert assigned(as_schedule(nx.complete_graph(4)), "abcd")[0][0].routes is None
    lossy = with_failures(path(CITIES), link_failures=0.5)
    assert played(lossy, CITIES[::-1]) == [3, 2, 1, 0]
    for schedule in (path(4), lossy, design("matcha", 4, graph=nx.path_graph(4))):
        assert links(assigned(schedule, "abcd")[0][0]) == [(0, 1), (1, 2), (2, 3)]
    assert links(assigned(path(6), "abc")[0][0]) == [(0, 1), (1, 2)]


def test_firewalls_follow_the_hosts():
    working = np.ones((4, 4), dtype=bool)
    working[0, 1] = working[1, 0] = False
    ring = as_schedule(nx.cycle_graph(CITIES))
    worlds, _ = assigned(ring, ["rome", "bonn", "oslo", "lima"], routes=Routes(working))
    assert links(worlds[0]) == [(0, 1), (0, 3), (2, 3)]


def test_survivors_keep_their_order_and_their_links():
    world = assigned(as_schedule(nx.cycle_graph(CITIES)), CITIES[::-1])[0][0].among([0, 2, 3])
    assert (world.rank, world.process, world.order) == (2, 0, (2, 1, 0))
    assert links(world) == [(0, 2), (1, 2)]


def test_the_linked_pairs_of_a_trace_are_its_contacts():
    contacts = [(k, (k + 7) % 200) for k in range(200)]
    schedule = as_schedule([nx.compose(nx.empty_graph(200), nx.Graph([pair])) for pair in contacts])
    assert isinstance(schedule, Schedule)
    assert isinstance(schedule.rule.rounds, Trace)
    assert set(map(frozenset, communicating_pairs(schedule))) == set(map(frozenset, contacts))


def test_a_single_rank_has_a_node_too(monkeypatch):
    assert [node_of_single_rank(path(CITIES), None), node_of_single_rank(None, None), node_of_single_rank(None, 3)] == [
        "oslo",
        0,
        3,
    ]
    monkeypatch.setattr("socket.gethostname", lambda: "rome")
    assert [node_of_single_rank(path(CITIES), None), node_of_single_rank(path(CITIES), "lima")] == ["rome", "lima"]
    with pytest.raises(InputError, match="no node is called pune"):
        node_of_single_rank(path(CITIES), "pune")
