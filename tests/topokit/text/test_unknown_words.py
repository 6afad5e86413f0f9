"""A heading with an unknown word gives no role. If its last word suggests one that is free, the file is ambiguous."""

import re

import networkx as nx
import pandas as pd
import pytest

import topokit
from topokit import InputError
from topokit.network import Network
from topokit.network.files import parse_network

RING = ["a,b", "b,c", "c,d", "d,a"]


@pytest.fixture
def file(tmp_path):
    def write(header, cells, pairs=RING):
        rows = [f"{pair},{cell}" for pair, cell in zip(pairs, cells.split(), strict=True)]
        (tmp_path / "table.csv").write_text("\n".join([header, *rows]))
        return tmp_path / "table.csv"

    return write


def offered_headers(read, path):
    with pytest.raises(InputError) as refusal:
        read(path)
    return re.findall(r"--header[ =]([a-z,-]*[a-z-])", str(refusal.value))


def graph_of(path):
    return nx.from_pandas_edgelist(pd.read_csv(path), edge_attr=True)


def first_link(network):
    return network.links[0].bandwidth, network.links[0].latency


@pytest.mark.parametrize("heading", ["build_step", "funding_round", "simRoundNum", "solver iteration"])
def test_a_column_that_may_number_the_rounds_gets_both_readings(file, heading):
    path = file(f"source,target,{heading}", "1 2 1 2")
    headers = offered_headers(topokit.as_schedule, path)
    assert [topokit.as_schedule(path, header=header).period for header in headers] == [2, 1]


def test_an_attribute_that_may_number_the_rounds_is_refused_with_names_that_work(file):
    with pytest.raises(InputError, match="'build_step' may number the rounds") as refusal:
        topokit.as_schedule(graph_of(file("source,target,build_step", "1 2 1 2")))
    names = re.findall(r"rename it to '(\w+)'", str(refusal.value))
    periods = [topokit.as_schedule(graph_of(file(f"source,target,{name}", "1 2 1 2"))).period for name in names]
    assert periods == [2, 1]


@pytest.mark.parametrize(
    ("headings", "cells", "period"),
    [
        ("build_step", "compile link compile test", 1),
        ("funding_round", "A B A B", 1),
        ("build_step", "3 3 3 3", 1),
        ("build_step,round", "1,0 2,1 3,0 4,1", 2),
        ("build_step,comm_round", "1,0 2,1 3,0 4,1", 2),
        ("gossip_step", "0 1 0 1", 2),
    ],
)
def test_rounds_are_clear_if_the_cells_are_none_or_a_known_heading_has_them(file, headings, cells, period):
    path = file(f"source,target,{headings}", cells)
    assert topokit.as_schedule(path).period == topokit.as_schedule(graph_of(path)).period == period


def test_an_unknown_word_leaves_the_nodes_their_columns(file):
    assert topokit.as_schedule(file("build_step,needs", "b c d a", pairs="abcd")).nodes == 4


def test_a_column_that_may_hold_weights_removes_no_link_unasked(file):
    path = file("source,target,cargo_weight", "0 2 5 2")
    headers = offered_headers(topokit.as_schedule, path)
    assert [topokit.read_graph(path, header=header).size() for header in headers] == [3, 4]
    assert topokit.read_graph(file("source,target,edge_weight", "0 2 5 2")).size() == 3
    assert topokit.as_schedule(file("source,target,cargo_weight", "7 2 5 2")).nodes == 4


@pytest.mark.parametrize(("cells", "pairs"), [("0.5 0.25 0.5 0.25", RING), ("2 2 2", ["a,a", "a,b", "b,b"])])
def test_a_column_that_may_be_a_mixing_matrix_is_offered_as_the_weights(file, cells, pairs):
    path = file("source,target,my_weight", cells, pairs)
    assert offered_headers(topokit.as_schedule, path) == ["source,target,weight", "source,target,-"]


@pytest.mark.parametrize("ends", ["source,target", "node_a,node_b"])
@pytest.mark.parametrize(("heading", "seconds"), [("disk_latency_ms", 4e-3), ("io_latency", 4e-3), ("icmp_rtt", 2e-3)])
def test_a_column_that_may_be_the_latency_gets_both_readings(file, ends, heading, seconds):
    path = file(f"{ends},bandwidth_mbps,{heading}", "8,4ms " * 4, ["0,1", "1,4", "4,2", "2,3"])
    (header,) = offered_headers(Network.load, path)
    assert first_link(Network.load(path, header=header)) == (1e6, seconds)
    with pytest.raises(InputError, match="otherwise, delete it, or pass --latency 0s"):
        Network.load(path)
    assert first_link(Network.load(path, latency="0s")) == (1e6, 0)


def test_a_column_that_may_be_the_bandwidth_gets_both_readings(file):
    path = file("source,target,disk_throughput_mbps,latency_ms", "8,4 " * 4)
    (header,) = offered_headers(Network.load, path)
    assert first_link(Network.load(path, header=header)) == (1e6, 4e-3)
    assert first_link(Network.load(path, bandwidth="16Mbit/s")) == (2e6, 4e-3)


@pytest.mark.parametrize("ends", ["source,target", "node_a,node_b"])
def test_one_header_resolves_all_unclear_measurements(file, ends):
    path = file(f"{ends},iperf_bandwidth_mbps,icmp_rtt_ms,disk_latency_ms", "8,4,9 " * 4)
    (header,) = offered_headers(Network.load, path)
    assert first_link(Network.load(path, header=header)) == (1e6, 2e-3)


@pytest.mark.parametrize(
    ("headings", "cells", "seconds"),
    [
        ("disk_latency_ms,link_latency_ms", "9,4", 4e-3),
        ("disk_latency_ms,rtt_ms", "9,4", 2e-3),
        ("network_round_trip_latency_ms", "4", 2e-3),
        ("disk_latency", "high", 0),
    ],
)
def test_the_latency_is_clear_if_the_cells_are_none_or_a_known_heading_has_it(file, headings, cells, seconds):
    path = file(f"source,target,bandwidth_mbps,{headings}", f"8,{cells} " * 4)
    assert first_link(Network.load(path)) == (1e6, seconds)


@pytest.mark.parametrize(
    "text",
    [
        "host,nodes\na,0\nb,1\nfrom,to,bandwidth,my_latency_ms\n*,*,8Mbit/s,4",
        "from,to,bandwidth,my_latency_ms\n*,*,8Mbit/s,4\nhost,nodes\na,0\nb,1",
        "site,nodes,my_latency_ms\na,0,4\nb,1,4\nfrom,to,bandwidth\n*,*,8Mbit/s",
    ],
)
def test_a_file_of_several_tables_gets_a_new_heading_as_advice(text):
    with pytest.raises(InputError, match=r"write 'latency \[ms\]' instead"):
        Network.loads(text)
    network = Network.loads(text.replace("my_latency_ms", "latency [ms]"))
    assert (network.sites or network.links)[0].latency == 4e-3


def test_no_header_is_offered_that_would_keep_a_dead_link(file):
    path = file("source,target,bandwidth_mbps,icmp_rtt_ms,alive", "8,4,1 8,4,1 8,4,1 8,4,0")
    assert offered_headers(Network.load, path) == []


def test_allowed_pairs_are_only_unclear_if_a_measurement_may_have_failed(file):
    def pairs(path, header=None):
        return len(parse_network(path.read_text(), None, header=header, only_pairs=True)["links"]) // 2

    assert pairs(file("source,target,bandwidth,disk_latency", "8,4 " * 4)) == 4
    path = file("source,target,icmp_rtt", "4 4 4 timeout")
    (header,) = offered_headers(pairs, path)
    assert pairs(path, header) == 3


@pytest.mark.parametrize("nodes", ["abcd", range(4)])
def test_the_default_header_of_a_frame_adds_no_link_to_names_or_to_a_graph_with_that_link(tmp_path, nodes):
    path = tmp_path / "edges.csv"
    for header in (True, False):
        pd.DataFrame(nx.cycle_graph(nodes).edges).to_csv(path, index=False, header=header)
        assert nx.is_isomorphic(topokit.read_graph(path), nx.cycle_graph(4))
