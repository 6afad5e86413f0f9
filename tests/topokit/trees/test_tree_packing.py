"""Trees designed for a network, against all spanning trees, closed forms and a simulation of their pieces."""

import math
from dataclasses import replace
from fractions import Fraction

import networkx as nx
import numpy as np
import pytest

from topokit import GraphError, InputError
from topokit.errors import LinkError
from topokit.network import Host, Link, Network, Site
from topokit.network.capacities import Capacities
from topokit.trees import Tree, balanced_stars, even_trees, pack_trees, piece_count, tree_seconds
from topokit.trees.growth import reroot_at_centres
from topokit.trees.time_bounds import latency_bound, narrowest_cut

from support.oracles.trees import Simulation, hosts_in_a_plane, optimum_over_all_trees, transfer_seconds

pytestmark = pytest.mark.integration

HUGE = 1e11  # bytes, beside which latency and pieces do not count


def cards(send, receive=None, latency=0.0, sites=()):
    """Hosts with cards of these rates in MB/s, and no other limit than the sites' uplinks."""
    rates = enumerate(zip(send, receive or send, strict=True))
    hosts = tuple(Host(f"h{k}", (k,), out * 1e6, into * 1e6) for k, (out, into) in rates)
    return Network(hosts, (Link(None, None, math.inf, latency),), sites=tuple(sites))


def two_sites():
    return cards([50] * 8, sites=[Site("oslo", (0, 1, 2, 3), 1e6, 1e6), Site("bern", (4, 5, 6, 7), 2e6, 2e6)])


def any_network(seed):
    """Up to 6 nodes with everything that a network can have; a path keeps them connected."""
    random = np.random.default_rng(seed)
    nodes = 2 + seed % 5

    def rate(chance=0.7):
        return float(10 ** random.uniform(6, 7.3)) if random.random() < chance else math.inf

    host_of = np.unique(random.integers(2 * nodes, size=nodes), return_inverse=True)[1]
    groups = [tuple(np.flatnonzero(host_of == k).tolist()) for k in range(host_of.max() + 1)]
    hosts = tuple(Host(f"h{k}", group, rate(), rate(), rate(0.3), rate(0.5)) for k, group in enumerate(groups))
    pairs = [(u, v) for u in range(nodes) for v in range(nodes) if u != v]
    links = tuple(Link(u, v, rate(1), 1e-3) for u, v in pairs if abs(u - v) == 1 or random.random() < 0.85)
    members = tuple(random.permutation(nodes)[: nodes // 2].tolist())
    sites = (Site("site", members, rate(), rate(), rate(0.3)),) if random.random() < 0.5 else ()
    return Network(hosts, links, fabric=4 * rate(0.3), sites=sites)


@pytest.mark.parametrize("seed", [*range(15), *(pytest.param(k, marks=pytest.mark.slow) for k in range(15, 60))])
def test_bound_and_trees_against_the_program_over_all_spanning_trees(seed):
    network = any_network(seed)
    optimum = optimum_over_all_trees(network, HUGE)
    packing = pack_trees(network, HUGE)
    assert optimum * (1 - 2e-4) <= packing.bound <= optimum * (1 + 1e-7)
    assert optimum * (1 - 1e-7) <= transfer_seconds(packing.trees, network, HUGE) <= packing.seconds
    assert packing.seconds <= optimum * 1.011
    assert narrowest_cut(network).byte_seconds * HUGE <= optimum * (1 + 1e-7)
    assert sum(tree.share for tree in packing.trees) == 1
    assert sum(packing.prices.values()) == pytest.approx(1)


@pytest.mark.parametrize(
    ("network", "vectors", "rate", "trees"),
    [
        (Network.uniform(8, 1e6), 2 * 7 / 8, 1e6, 8),
        (Network.uniform(8, 1e6, duplex="half"), 4 * 7 / 8, 1e6, 8),
        (Network.uniform(8, 1e6, nodes_per_host=4, inside_bandwidth=1e9), 1, 1e6, 1),
        (replace(Network.uniform(5, 1e9), fabric=1e6), 2 * 4, 1e6, 1),
        (cards([1] + [50] * 7), 1, 1e6, 1),
        (cards([1, 2, 4, 50], [5, 10, 25, 50]), 1, 1e6, 1),
        (two_sites(), 1, 1e6, 1),
    ],
)
def test_packings_match_closed_form_optima(network, vectors, rate, trees):
    packing = pack_trees(network, HUGE)
    assert packing.bound == pytest.approx(vectors * HUGE / rate, rel=1e-4)
    assert packing.seconds == pytest.approx(packing.bound, rel=0.01)
    assert len(packing.trees) == trees


def test_equal_hosts_get_the_even_trees_and_small_messages_one_shallow_tree():
    network = Network.uniform(8, "1Gbit/s", "20ms")
    assert pack_trees(network, "1GB").trees == even_trees(8)
    (tree,) = pack_trees(network, "1kB").trees
    assert tree.depth == 1


def test_depth_is_traded_against_bandwidth_by_the_size_of_the_message():
    network = hosts_in_a_plane(7)
    small, large = (pack_trees(network, size) for size in (1e4, 1e9))
    assert max(tree.depth for tree in small.trees) < max(tree.depth for tree in large.trees)
    assert small.seconds < 0.8 * tree_seconds(large.trees, network, 1e4)
    assert large.seconds < 0.5 * tree_seconds(small.trees, network, 1e9)
    assert pack_trees(network, 1e9) == large


def test_a_ring_of_links_has_its_paths_as_trees():
    links = tuple(Link(u, (u + step) % 5, 1e6, 0.01) for u in range(5) for step in (1, 4))
    network = Network(tuple(Host(f"h{k}", (k,)) for k in range(5)), links)
    assert pack_trees(network, HUGE).bound == pytest.approx(4 / 5 * HUGE / 1e6)
    assert latency_bound(Capacities(network)) == pytest.approx(4 * 0.01)
    with pytest.raises(LinkError, match="stars need a node"):
        balanced_stars(network)
    with pytest.raises(LinkError, match="does not link h2 and h0 in both directions, which tree 0 needs"):
        tree_seconds(even_trees(5), network, 1e6)


def test_roots_move_to_the_node_with_the_least_delay_to_all_others():
    random = np.random.default_rng(0)
    delays = random.random((9, 9))
    delays += delays.T
    given = np.array([[-1, *(random.integers(node) for node in range(1, 9))] for _ in range(20)])
    for before, after in zip(given, reroot_at_centres(given, delays), strict=True):
        graph = nx.Graph((node, before[node], {"delay": delays[node, before[node]]}) for node in range(1, 9))
        (centre,) = nx.center(graph, weight="delay")
        assert dict(enumerate(after)) == {centre: -1, **dict(nx.bfs_predecessors(graph, centre))}


def test_balanced_stars_give_a_slow_host_no_share():
    network = cards([2, 3, 3, 3])
    # The host with the share x sends 1 + 2x vectors; all four take equally long at x = 1/22 and 7/22.
    shares = {star.root: float(star.share) for star in balanced_stars(network)}
    assert shares == pytest.approx({0: 1 / 22, 1: 7 / 22, 2: 7 / 22, 3: 7 / 22}, abs=2e-6)
    assert 0 not in {star.root for star in balanced_stars(cards([1, 3, 3, 3]))}


CHAIN = (Tree(Fraction(1), (-1, 0, 1, 2)),)


@pytest.mark.parametrize(
    ("network", "trees", "size"),
    [
        (cards([0.1] * 4, latency=0.01), even_trees(4), 1e5),
        (cards([0.1] * 4, latency=0.01), CHAIN, 1e5),
        (cards([0.01] * 4, latency=0.05), CHAIN, 3e3),
        (cards([0.01, 0.02, 0.05, 0.1], [0.1] * 4, latency=0.02), None, 3e4),
        (two_sites(), None, 5e5),
        (Network.uniform(4, 1e5, 0.01, duplex="half", nodes_per_host=2, inside_bandwidth=1e6), None, 1e5),
        (hosts_in_a_plane(4), None, 1e6),
    ],
)
def test_predicted_seconds_against_a_simulation_of_the_pieces(network, trees, size):
    trees = trees or pack_trees(network, size).trees
    assert tree_seconds(trees, network, size) == pytest.approx(Simulation(trees, network, size).seconds(), rel=0.1)


def test_pieces_stay_between_their_limits_and_shrink_with_depth():
    assert piece_count(0, 1, 0) == piece_count(1e4, 8, 1) == 1
    assert piece_count(2**40, 1, 5) == 2**20
    assert piece_count(1e6, 1, 1) < piece_count(1e6, 1, 2) > piece_count(1e6, 20, 2)


def test_packing_handles_unlimited_bandwidth_and_a_single_node():
    assert pack_trees(Network.uniform(1, 1e6), 1e6).trees == (Tree(Fraction(1), (-1,)),)
    free = pack_trees(replace(cards([math.inf] * 3, latency=0.5), window=math.inf), 1e3)
    assert (free.bound, free.prices) == (1.0, {})
    assert free.seconds == pytest.approx(1, abs=0.01)
    assert pack_trees(cards([1, 1, 1]), 0).bound == 0


def test_what_cannot_be_designed_is_refused():
    one_way = Network((Host("a", (0,)), Host("b", (1,))), (Link(0, 1, 1e6),))
    with pytest.raises(LinkError, match="no path leads from a to b over links that exist in both directions"):
        pack_trees(one_way, 1e6)
    with pytest.raises(GraphError, match="at most 512 nodes, and the network has 513"):
        pack_trees(Network.uniform(513, 1e6), 1e6)
    with pytest.raises(InputError, match="the trees have 3 nodes and the network 4"):
        tree_seconds(even_trees(3), cards([1] * 4), 1e6)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "card", "gap"), [(16, math.inf, 1.07), (63, 3e7, 1.02), (200, 3e7, 1.02)])
def test_larger_networks_stay_near_their_bound(nodes, card, gap):
    network = hosts_in_a_plane(nodes, card)
    packing = pack_trees(network, 1e10)
    assert transfer_seconds(packing.trees, network, 1e10) <= 1.02 * packing.bound
    assert packing.bound <= packing.seconds <= gap * packing.bound  # with the filling of the pipeline
