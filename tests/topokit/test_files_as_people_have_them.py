"""Links files as programs and people save them, and hosts that graphs call by name."""

import networkx as nx
import pytest

from topokit.designer import design_graph
from topokit.errors import InputError
from topokit.network import Host, Link, Network, predict
from topokit.network.names import graph_by_name

HOSTS = "host,nodes,send\na,0,1Gbit/s\nb,1,2Gbit/s\n\nfrom,to,bandwidth,latency\n*,*,10Gbit/s,50us\na,b,1Gbit/s,1ms\n"


@pytest.mark.parametrize(
    "text",
    [
        HOSTS.replace(",", ";"),
        HOSTS.replace(",", "\t"),
        HOSTS.replace("\n", ",,\n"),
        HOSTS.replace("host,nodes,send", "Host,Nodes,Send").replace("10Gbit/s", "10 Gbits/sec").replace("1G", "1000M"),
        HOSTS.replace("from,to,bandwidth,latency", "To,From,Latency,Bandwidth")
        .replace("*,*,10Gbit/s,50us", "*,*,50us,10Gbps")
        .replace("a,b,1Gbit/s,1ms", "b,a,1ms,1Gbps"),
    ],
)
def test_links_files_read_alike(text):
    for encoding in ("utf-8", "utf-16"):
        assert Network.loads(text.encode(encoding)) == Network.loads(HOSTS)


def test_links_files_take_what_files_of_graphs_take():
    titled = "Our cluster\n" + HOSTS.replace("from,to,", "Links\nSource,Target,")
    in_header = titled.replace("bandwidth,latency", "bandwidth [Gbit/s],latency (us)").replace("10Gbit/s,50us", "10,50")
    for text in (titled, in_header, in_header.replace("a,b,", "A,b,")):
        assert Network.loads(text) == Network.loads(HOSTS)
    assert Network.loads(text).notes == (
        "what stands above the header in line 2 was left out",
        "what stands above the header in line 7 was left out",
        "A was taken for the host a",
    )
    alone = Network.loads(HOSTS[HOSTS.index("from") :])
    assert [(host.name, host.nodes) for host in alone.hosts] == [("a", (0,)), ("b", (1,))]


def test_numbers_of_a_german_spreadsheet():
    german = HOSTS.replace(",", ";").replace("50us", "0,125ms").replace("10Gbit/s", "1,5Gbit/s")
    for text in (german, german.replace(";", "\t")):
        assert Network.loads(text).links[0] == Link(None, None, 1.5e9 / 8, 0.125e-3)
        with pytest.raises(InputError, match=r"line 6: .* '1\.500Gbit/s', which may mean 1500Gbit/s or 1\.5Gbit/s"):
            Network.loads(text.replace("1,5Gbit", "1.500Gbit"))
    assert Network.loads(HOSTS.replace("10Gbit", "1.500Gbit")).links[0].bandwidth == 1.5e9 / 8


PATH = ["gpu-a", "gpu-c", "gpu-d", "gpu-b"]  # the slow link, between a and b, is not on it


def cluster(names=("gpu-a", "gpu-b", "gpu-c", "gpu-d")):
    slow = [Link("gpu-a", "gpu-b", 1e6), Link(1, 0, 1e6)]
    return Network(tuple(Host(name, (k,)) for k, name in enumerate(names)), (Link(None, None, 1e9), *slow))


def path_of_hosts(labels):
    graph = nx.path_graph(len(labels))
    nx.set_node_attributes(graph, dict(enumerate(labels)), "label")
    return graph


def test_hosts_are_matched_by_name():
    by_name = predict(design_graph(path_of_hosts(PATH)), cluster(), 1e8)
    numbered = design_graph(graph_by_name(path_of_hosts(PATH), cluster()))
    assert numbered.provenance["labels"] == ["gpu-a", "gpu-b", "gpu-c", "gpu-d"]
    assert by_name.round.seconds == predict(numbered, cluster(), 1e8).round.seconds == pytest.approx(0.1)
    assert predict(design_graph(nx.path_graph(4)), cluster(), 1e8).round.seconds == pytest.approx(100)


def test_names_that_match_no_host_are_refused():
    with pytest.raises(InputError, match=r"the node gpu-x is none of the network's hosts \(gpu-a, gpu-b, "):
        predict(design_graph(path_of_hosts(["gpu-a", "gpu-b", "gpu-c", "gpu-x"])), cluster(), 1e8)
    shared = Network((Host("a", (0, 1)), Host("b", (2,))), (Link(None, None, 1e9),))
    with pytest.raises(InputError, match="a is a node of the graph, and a host with several nodes"):
        predict(design_graph(path_of_hosts(["a", "b", "c"])), shared, 1e8)
    assert predict(design_graph(path_of_hosts(["x", "y", "z"])), shared, 1e8).round.seconds == pytest.approx(0.1)
