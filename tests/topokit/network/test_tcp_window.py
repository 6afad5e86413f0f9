"""One TCP connection carries at most its window per round trip."""

from dataclasses import replace
from math import inf

import pytest

from topokit import design
from topokit.errors import InputError
from topokit.network import Link, Network, Site, allreduce_seconds, round_seconds
from topokit.trees import pack_trees, prove_trees

pytestmark = pytest.mark.integration

FAR = Network.uniform(2, "5Gbit/s", "100ms")
ONE_CONNECTION = 4 * 2**20 / 0.2


def test_rounds_all_reduces_and_trees_are_limited():
    cost = round_seconds(design("complete", 2), FAR, 1e9)
    assert cost.seconds == pytest.approx(1e9 / ONE_CONNECTION + 0.1)
    assert cost.bottleneck.startswith("the TCP window from node")
    assert allreduce_seconds(FAR, 1e9) == pytest.approx(1e9 / ONE_CONNECTION + 0.2)
    assert pack_trees(FAR, 1e9).bound == pytest.approx(1e9 / ONE_CONNECTION)
    assert allreduce_seconds(replace(FAR, window=inf), 1e9) == pytest.approx(1.6 + 0.2)


def test_the_round_trip_has_both_directions_and_the_uplinks():
    sites = (Site("a", (0,), latency=0.03), Site("b", (1,), latency=0.05))
    network = replace(FAR, links=(Link(0, 1, inf, 0.1), Link(1, 0, inf, 0.02)), sites=sites)
    assert network.link([0, 1], [1, 0])[0] == pytest.approx([ONE_CONNECTION] * 2)
    assert pack_trees(network, 1e9).seconds == pytest.approx(1e9 / ONE_CONNECTION, rel=0.02)


def test_nodes_of_one_host_have_no_window():
    network = Network.uniform(2, 1.0, nodes_per_host=2, inside_bandwidth=1e12, inside_latency=1.0)
    assert network.link([0], [1])[0].tolist() == [1e12]


def test_trees_use_more_connections_where_the_window_is_the_limit():
    sites = (Site("a", (0, 1, 2), latency=0.1), Site("b", (3, 4, 5), latency=0.1))
    network = replace(Network.uniform(6, "100Gbit/s"), sites=sites)
    # Nine connections cross between the sites, and every tree needs one of them.
    assert pack_trees(network, 1e10).seconds < 1e10 / ONE_CONNECTION / 6


def test_the_window_is_named_as_the_bottleneck_of_trees():
    bottleneck = prove_trees(design("tree-packing", 2, network=FAR, message_bytes="10GB")).bounds.bottleneck
    assert bottleneck.sentence() == "the TCP window between node 0 and node 1: doubling its bandwidth would save 50%"


@pytest.mark.parametrize("window", [2.0**22, 64e6, inf])
def test_a_links_file_keeps_the_window(window):
    network = replace(FAR, window=window)
    assert Network.loads(network.dumps()) == network
    assert ("window" in network.dumps()) == (window != 2**22)


@pytest.mark.parametrize("cell", ["0B", "4Mb", "4", "wide"])
def test_a_bad_window_is_refused(cell):
    with pytest.raises(InputError, match="line 2: the column window is"):
        Network.loads(f"fabric,window\ninf,{cell}\n\nfrom,to,bandwidth\n*,*,1Gbit/s", nodes=2)
