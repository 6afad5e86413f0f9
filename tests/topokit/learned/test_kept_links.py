"""Numbering by the links of an old schedule, against all permutations; and networks without some of their hosts."""

import itertools
from dataclasses import replace

import numpy as np
import pytest

from topokit import design
from topokit.errors import InputError
from topokit.kinds import Pairwise
from topokit.learned import keep_links
from topokit.learned.placement.renumbering import renumbered
from topokit.network import Host, Link, Network, round_seconds, without_hosts
from topokit.network.names import node_names
from topokit.schedule import Place, Schedule

pytestmark = pytest.mark.integration

NEW = ("path", "star", "ring", "one-peer-exponential", "ceca-2p", "grid")


def links_of(schedule, names=None):
    """The pairs that exchange a message, from the matrices written out."""
    n, pairs = schedule.nodes, set()
    for t in range(schedule.period):
        for row, column in np.argwhere(schedule.round(t).to_dense()):
            if row % n != column % n:
                pairs.add(frozenset((names or range(n))[node % n] for node in (row, column)))
    return pairs


def labelled(schedule, names):
    return replace(schedule, provenance={**schedule.provenance, "labels": list(names)})


@pytest.mark.slow
@pytest.mark.parametrize("old_nodes", [4, 5, 6, 9])
@pytest.mark.parametrize("name", NEW)
def test_no_numbering_of_five_nodes_keeps_more(name, old_nodes):
    rng = np.random.default_rng(old_nodes)
    new = design(name, 5)
    old = renumbered(design("ring" if name == "path" else "path", old_nodes), rng.permutation(old_nodes))
    pinned = {int(rng.integers(5))} if old_nodes % 2 else set()
    before, own = links_of(old), links_of(new)
    most = max(
        len({frozenset(place[node] for node in pair) for pair in own} & before)
        for place in itertools.permutations(range(5))
        if all(place[node] == node for node in pinned)
    )
    found = keep_links(new, old, pinned=pinned)
    assert (found.kept, found.links) == (most, len(before))
    assert len(links_of(found.schedule) & before) == most
    order = found.schedule.provenance.get("order", range(5))
    assert all(order[node] == node for node in pinned)
    assert found.schedule.claims == new.claims


def test_machines_are_matched_by_name():
    old = labelled(design("path", 5), "edcba")
    new = labelled(design("path", 4), "badc")  # the links that are left are d-c, c-b and b-a
    found = keep_links(new, old)
    assert (found.kept, found.links) == (3, 4)
    assert found.schedule.labels == ("b", "a", "d", "c")
    assert links_of(found.schedule, "badc") == {frozenset(pair) for pair in ("dc", "cb", "ba")}
    placed = replace(design("path", 5), placement=tuple(Place(k, host) for k, host in enumerate("edcba")))
    assert keep_links(new, placed).kept == 3
    assert keep_links(labelled(design("path", 4), "wxyz"), old).kept == 0


def test_pairs_without_a_link_stay_apart():
    """An old star around node 0 would be used again, but node 0 now reaches node 1 alone."""
    pairs = [pair for pair in itertools.permutations(range(5), 2) if 0 not in pair or 1 in pair]
    network = Network(tuple(Host(f"h{k}", (k,)) for k in range(5)), tuple(Link(a, b, 1.0) for a, b in pairs))
    new, old = design("path", 5), renumbered(design("path", 5), [1, 2, 0, 3, 4])
    assert keep_links(new, old).kept == 4
    found = keep_links(new, old, network=network)
    assert round_seconds(found.schedule, network, 1.0).messages == 8
    assert found.kept == 2


def test_any_old_schedule_is_accepted_but_the_new_one_must_be_renumberable():
    ring = design("ring", 6)
    drawn = Schedule.of(Pairwise(6, [(k, (k + 2) % 6) for k in range(6)] + [(0, 1)], [1] * 7, seed=0))
    assert keep_links(ring, drawn)[1:] == (5, 7)  # two triangles and the pair that joins them
    assert keep_links(ring, design("random-matching", 6))[1:] == (6, 15)
    assert keep_links(ring, design("teleportation", 6, active=2))[1:] == (6, 15)
    with pytest.raises(InputError, match="draws its rounds by node number"):
        keep_links(design("random-matching", 6), ring)
    with pytest.raises(InputError, match="pinned nodes must be node numbers from 0 to 5"):
        keep_links(ring, ring, pinned=[6])
    with pytest.raises(
        InputError, match="513 nodes are too many to renumber so that they keep the old links; expected at most 512"
    ):
        keep_links(design("ring", 513), ring)


def test_removing_hosts_keeps_the_other_links():
    """What is left costs as much as before between the same machines."""
    hosts = (Host("a", (0, 3), 5.0, 5.0), Host("b", (1,), 2.0, 3.0), Host("c", (2, 4), 4.0, 4.0, 4.0, 9.0))
    links = (Link(None, None, 7.0, 0.5), Link("b", None, 1.0), Link("a", "c", 2.0), Link(3, 4, 0.5), Link(1, 4, 0.1))
    network = Network(hosts, links, 11.0, 0.25)
    left = without_hosts(network, ["b"])
    assert [(host.name, host.nodes, host.both) for host in left.hosts] == [("a", (0, 2), np.inf), ("c", (1, 3), 4.0)]
    assert (left.fabric, left.overhead, node_names(left)) == (11.0, 0.25, ["a:0", "c:0", "a:1", "c:1"])
    stay = [0, 2, 3, 4]
    for old, new in zip(network.link_matrices, left.link_matrices, strict=True):
        np.testing.assert_array_equal(old[np.ix_(stay, stay)], new)
    with pytest.raises(InputError, match="there is no host d in the network; its hosts are a, b, c"):
        without_hosts(network, ["d"])
    with pytest.raises(InputError, match="without a, c the network has 1 node; leave at least 2"):
        without_hosts(network, ["a", "c"])


def test_ctrl_c_is_not_mistaken_for_the_end_of_the_search(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr("topokit.learned.placement.assignment._descend_by_swaps", interrupt)
    with pytest.raises(KeyboardInterrupt):
        keep_links(design("ring", 6), design("path", 6))
