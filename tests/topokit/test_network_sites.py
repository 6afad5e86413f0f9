"""Uplinks that hosts share, and the pipelined tree, against seconds worked out by hand."""

import pytest

from topokit.errors import InputError
from topokit.network import Network, message_seconds, without_hosts
from topokit.network.allreduce import linked_allreduce_seconds
from topokit.network.sites import find_sites

LINKS = "from,to,bandwidth,latency\n*,*,1000B/s,0s\n"
SITES = "site,nodes,send,receive,both,latency\nhome,0-1,10B/s,40B/s,40B/s,100ms\nlab,2 3\n"


@pytest.mark.parametrize(
    ("source", "target", "size", "seconds"),
    [([0], [1], 100, 0.1), ([0, 1], [2, 3], 100, 20.1), ([2, 3], [0, 1], 100, 5), ([0, 3], [2, 1], [40, 400], 11.1)],
)
def test_an_uplink_is_shared(source, target, size, seconds):
    assert message_seconds(Network.loads(SITES + LINKS), source, target, size).seconds == pytest.approx(seconds)


def test_sites_are_written_renumbered_and_found():
    network = Network.loads(SITES + LINKS)
    assert Network.loads(network.dumps()) == network
    assert [site.nodes for site in without_hosts(network, ["host0"]).sites] == [(0,), (1, 2)]
    assert find_sites(network, 100) == [(0, 1), (2, 3)]
    assert find_sites(Network.uniform(3, 1e6), 100) == [(0, 1, 2)]


def test_a_host_may_be_called_site():
    assert Network.loads("from,to,bandwidth,latency\nsite,b,1B/s,0s\n").hosts[0].name == "site"


def test_a_node_is_in_one_site():
    with pytest.raises(InputError, match="site third has node 1; expected 0 to 3, each in one site"):
        Network.loads(SITES + "third,1\n" + LINKS)


def test_the_tree_is_compared_pipelined_where_that_pays():
    # A parent's card passes two models up and two down; short messages pay the latency of three levels twice.
    assert linked_allreduce_seconds(Network.uniform(15, "1Gbit/s"), "100MB", "tree") == pytest.approx(3.2, rel=0.01)
    assert linked_allreduce_seconds(Network.uniform(15, "1Gbit/s", "1s"), "8B", "tree") == pytest.approx(6)
