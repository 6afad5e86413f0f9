"""The routes of a gather against networkx, and its seconds against closed forms."""

from fractions import Fraction
from itertools import permutations

import networkx as nx
import numpy as np
import pytest

from topokit.errors import InputError, LinkError
from topokit.network import Host, Link, Network, Site
from topokit.trees import Tree, even_trees, gather_seconds, pack_trees, sparse_message_bytes
from topokit.trees.gather import gather_routes

from support.oracles.trees import gather_uploads

pytestmark = pytest.mark.integration

MESSAGE = 1e8  # bytes: so many blocks that filling the pipeline does not count


def assert_shortest_paths(flood, graph):
    for origin, node in permutations(graph, 2):
        sender = flood.senders[origin, node]
        assert graph.has_edge(sender, node)
        assert flood.hops[origin, node] == nx.shortest_path_length(graph, origin, node)
        assert flood.hops[origin, sender] == flood.hops[origin, node] - 1


@pytest.mark.parametrize("seed", range(5))
def test_messages_follow_the_tree_or_shortest_paths(seed):
    graph = nx.connected_watts_strogatz_graph(9, 4, 0.5, seed=seed)
    (flood,) = gather_routes(9, None, nx.to_numpy_array(graph, range(9), dtype=bool))
    assert_shortest_paths(flood, graph)
    parents = nx.dfs_predecessors(graph, seed)
    (flood,) = gather_routes(9, [Tree(Fraction(1), tuple(parents.get(node, -1) for node in range(9)))])
    assert_shortest_paths(flood, nx.Graph(list(parents.items())))
    assert gather_uploads([flood]).sum() == 9 * 8


def test_equal_stars_are_replaced_by_direct_messages():
    (flood,) = gather_routes(5, even_trees(5))
    assert_shortest_paths(flood, nx.complete_graph(5))


def test_on_equal_hosts_the_download_of_all_other_messages_decides():
    assert gather_seconds(None, Network.uniform(8, "8Mbit/s", "1s"), MESSAGE) == pytest.approx(7 * 100 + 1)
    assert gather_seconds(None, Network.uniform(1, "8Mbit/s"), MESSAGE) == 0


def test_along_designed_trees_a_slow_upload_carries_its_message_once():
    hosts = (Host("home", (0,), send=1e6), *(Host(f"fast{k}", (k,)) for k in range(1, 6)))
    network = Network(hosts, (Link(None, None, 1e9),))
    assert gather_seconds(None, network, MESSAGE) == pytest.approx(5 * 100)
    assert gather_seconds(pack_trees(network, MESSAGE).trees, network, MESSAGE) == pytest.approx(100, rel=0.01)


def test_along_designed_trees_each_message_leaves_its_site_once():
    hosts = tuple(Host(f"h{k}", (k,)) for k in range(8))
    sites = tuple(Site(f"s{k}", tuple(range(4 * k, 4 * k + 4)), send=1e6) for k in range(2))
    network = Network(hosts, (Link(None, None, 1e9),), sites=sites)
    assert gather_seconds(None, network, MESSAGE) == pytest.approx(16 * 100)
    assert gather_seconds(pack_trees(network, MESSAGE).trees, network, MESSAGE) == pytest.approx(4 * 100, rel=0.01)


def test_bad_input_is_refused():
    with pytest.raises(InputError, match="the trees have 3 nodes and the network 4"):
        gather_seconds(even_trees(3), Network.uniform(4, "1Gbit/s"), MESSAGE)
    with pytest.raises(LinkError, match="no path leads from node 0 to node 1"):
        gather_routes(2, None, np.zeros((2, 2), dtype=bool))
    with pytest.raises(InputError, match=r"density must be in \(0, 1\]"):
        sparse_message_bytes(100, density=0)
