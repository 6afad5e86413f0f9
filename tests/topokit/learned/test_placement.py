"""Placements: against all permutations, known optima, and the cost model applied to the renumbered schedule."""

import itertools
import math
from fractions import Fraction

import networkx as nx
import numpy as np
import pytest

from topokit import design, design_graph
from topokit.errors import InputError
from topokit.kinds import Sampled
from topokit.learned.placement.assignment import climb_by_random_swaps
from topokit.learned.placement.placement import place
from topokit.learned.placement.renumbering import renumbered
from topokit.matrix import MixingMatrix
from topokit.network import Host, Link, Network, round_seconds
from topokit.schedule import Place, Schedule
from topokit.weights.optimal.recheck import check_optimality

from support.cases.grids import fast_only

pytestmark = pytest.mark.integration

NAMES = ("ring", "one-peer-exponential", "ceca-2p", "matcha", "star", "path")


def random_network(rng, nodes):
    """Hosts of different sizes, cards and latencies, a fabric, and links of their own between some nodes."""
    names = rng.integers(0, max(1, nodes // 2), nodes)
    rate = lambda: float(rng.choice([1.0, 2.0, 5.0, math.inf]))  # noqa: E731
    hosts = tuple(
        Host(f"h{k}", tuple(np.flatnonzero(names == k).tolist()), rate(), rate(), rate(), rate())
        for k in np.unique(names)
    )
    links = [Link(None, None, 7.0, 0.25)]
    for _ in range(4 * nodes):
        ends = [rng.choice([*range(nodes)]).item() if rng.random() < 0.7 else str(rng.choice(hosts).name) for _ in "ab"]
        links.append(Link(*ends, float(rng.integers(1, 9)), float(rng.integers(0, 4)) / 4))
    return Network(hosts, tuple(links), fabric=rate(), overhead=float(rng.choice([0.0, 0.5])))


def shuffled(schedule, seed=0):
    return renumbered(schedule, np.random.default_rng(seed).permutation(schedule.nodes))


@pytest.mark.parametrize(
    "case",
    fast_only([(1, 4, 0), (2, 4, 0), (5, 5, 0), (0, 6, 2), (4, 6, 2), (3, 6, 6)], (1, 4, 0), (4, 6, 2), (3, 6, 6)),
)
def test_pinned_nodes_stay_and_no_permutation_of_the_others_is_better(case):
    seed, nodes, pins = case
    rng = np.random.default_rng(100 + seed)
    network, schedule = random_network(rng, nodes), shuffled(design(NAMES[seed], nodes), seed)
    pinned = rng.permutation(nodes)[:pins].tolist()
    every = (order for order in itertools.permutations(range(nodes)) if all(order[node] == node for node in pinned))
    least = min(round_seconds(renumbered(schedule, order), network, 3.0).seconds for order in every)
    found = place(schedule, network, 3.0, pinned=pinned, restarts=6)
    assert found.permutation[pinned].tolist() == pinned
    assert found.lower <= found.seconds == pytest.approx(least, rel=1e-9)
    assert found.before == pytest.approx(round_seconds(schedule, network, 3.0).seconds, rel=1e-12)


@pytest.mark.slow
def test_placement_of_one_peer_exponential_matches_grouping_by_residue():
    """Of distances 1, 2, 4, 8, 16, those of 4 and more stay on hosts that hold the nodes of one residue modulo 4."""
    network = Network.uniform(32, 1.0, nodes_per_host=8)
    schedule = design("one-peer-exponential", 32)
    residues = renumbered(schedule, 8 * (np.arange(32) % 4) + np.arange(32) // 4)
    found = place(schedule, network, 1.0, restarts=1)
    assert found.before == pytest.approx((1 + 2 + 4 + 8 + 8) / 5)
    assert found.seconds == pytest.approx((8 + 8 + 0 + 0 + 0) / 5)
    assert round_seconds(residues, network, 1.0).seconds == pytest.approx(found.seconds)


def test_placements_give_hosts_ranks_and_devices_and_are_saved(tmp_path):
    network = Network.uniform(8, 1.0, nodes_per_host=4)
    ring = shuffled(design("ring", 8))
    found = place(ring, network, 1.0, restarts=2)
    there = found.relabelled(ring, device="cuda")
    assert there.placement == tuple(Place(i, f"host{i // 4}", i, f"cuda:{i % 4}") for i in range(8))
    assert found.relabelled(ring, nodes_per_rank=2).placement[5] == Place(5, "host1", 2, None)
    own = found.places()
    assert [place.node for place in own] == list(range(8))
    assert [place.rank for place in own] == found.permutation.tolist()
    for path in (tmp_path / "a.json", tmp_path / "a.npz"):
        there.save(path)
        loaded = Schedule.load(path)
        assert (loaded.placement, loaded.content_hash) == (there.placement, there.content_hash)
    with pytest.raises(InputError, match="8 nodes cannot be split into ranks of 3"):
        found.places(nodes_per_rank=3)
    assert found.sentence() == "placed: 2 s per round (before: 6 s; lower bound: 1.17 s)"


def test_placement_avoids_missing_links_or_raises():
    names = tuple(Host(f"h{k}", (k,)) for k in range(6))
    order = [0, 3, 1, 5, 2, 4]
    links = [Link(a, b, 1.0) for k, a in enumerate(order) for b in (order[k - 1], order[(k + 1) % 6])]
    network = Network(names, tuple(links))
    found = place(design("ring", 6), network, 2.0)
    assert (found.before, found.seconds) == (math.inf, 2.0)
    assert round_seconds(found.relabelled(design("ring", 6)), network, 2.0).seconds == 2.0
    assert "before: a link was missing" in found.sentence()
    with pytest.raises(InputError, match="no placement was found in which every message of star-6 has a link"):
        place(design("star", 6), network, 2.0)


def test_invalid_placements_are_refused():
    network = Network.uniform(8, 1.0)
    for name, match in (("random-matching", "by node number"), ("pairwise", "pairwise"), ("ring", "same number")):
        nodes = 7 if name == "ring" else 8
        with pytest.raises(InputError, match=match):
            place(design(name, nodes), network, 1.0)
    with pytest.raises(InputError, match="each of the nodes 0 to 2 once"):
        renumbered(design("path", 3), [0, 1, 1])


@pytest.mark.parametrize(
    "name", ["metropolis", "fdla", "one-peer-exponential", "ceca-2p", "matcha", "pairwise", "null-cascade"]
)
def test_renumbering_moves_rows_and_columns(name):
    if name in ("metropolis", "fdla"):
        schedule = design("grid", 10, weights="fdla" if name == "fdla" else "metropolis-hastings")
    else:
        schedule = design(name, 10)
    new = np.random.default_rng(2).permutation(10)
    there = renumbered(schedule, new)
    rows = np.concatenate([new + 10 * copy for copy in range(schedule.copies)])
    for t in range(5):
        before, after = schedule.round(t), there.round(t)
        assert np.array_equal(after.to_dense()[np.ix_(rows, rows)], before.to_dense())
        assert after.is_exact == before.is_exact
    assert there.provenance["order"] == np.argsort(new).tolist()
    assert there.provenance["topology"] == schedule.provenance["topology"]
    assert np.array_equal(renumbered(there, np.argsort(new)).round(0).to_dense(), schedule.round(0).to_dense())
    if name != "null-cascade":
        assert there.claims == schedule.claims


@pytest.mark.filterwarnings("ignore:.*but balanced weights only")
def test_renumbering_keeps_certificates():
    one_way = nx.DiGraph([(i, (i + j) % 8) for i in range(8) for j in (1, 3)])
    shortcuts = nx.DiGraph([*nx.cycle_graph(6, nx.DiGraph).edges, (0, 3), (4, 1), (2, 0)])  # not circulant
    for schedule in (design("torus", 12, weights="fmmc"), *(design_graph(g, "fdla") for g in (one_way, shortcuts))):
        before, after = check_optimality(schedule), check_optimality(shuffled(schedule))
        assert after.lower == pytest.approx(before.lower, abs=1e-12)
        assert after.width < 1e-5


def test_renumbering_keeps_fractions_draws_and_names():
    half, one = Fraction(1, 2), Fraction(1)
    rounds = [
        MixingMatrix.from_fractions(3, [0, 0, 1, 1, 2], [0, 1, 0, 1, 2], [half] * 4 + [one]),
        MixingMatrix.from_fractions(3, [0, 1, 1, 2, 2], [0, 1, 2, 1, 2], [one] + [half] * 4),
    ]
    named = Schedule.cyclic(rounds, provenance={"labels": ["a", "b", "c"]}, placement=[Place(1, "host", 4)])
    there = renumbered(named, [2, 0, 1])
    assert there.provenance["labels"] == ["b", "c", "a"]
    assert there.provenance["of"] == named.content_hash
    assert there.placement == (Place(0, "host", 4),)
    assert there.round(1).fractions() == [half] * 4 + [one]
    drawn = Schedule.of(Sampled(rounds, ["1/3", "2/3"], seed=5))
    there = renumbered(drawn, [2, 0, 1])
    assert there.rule.probabilities == drawn.rule.probabilities
    for t in range(6):
        assert np.array_equal(there.round(t).to_dense()[np.ix_([2, 0, 1], [2, 0, 1])], drawn.round(t).to_dense())


def test_renumbering_null_filters_drops_the_claim_of_exact_averaging():
    schedule = design("null-cascade", 10)
    assert renumbered(schedule, np.arange(10)).claims.exact_averaging
    elsewhere = shuffled(schedule)
    assert elsewhere.claims.exact_averaging is None
    assert elsewhere.claims.period_contraction < 1e-15


def test_random_swaps_cross_plateaus_and_never_raise_the_cost():
    def cost(place):
        return float(place[0] != 0), 0.0

    start = np.arange(5)
    steps = list(climb_by_random_swaps(start, start, cost, np.random.default_rng(0), 50, np.inf))
    assert len(steps) == 51
    assert all(place[0] == 0 for place, _ in steps)
    assert len({tuple(place) for place, _ in steps}) > 1
