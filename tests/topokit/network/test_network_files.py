"""Links files and quantities: what is written is read again, and what is wrong is said with its line."""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit.errors import InputError
from topokit.network import (
    Host,
    Link,
    Network,
    format_rate,
    format_seconds,
    format_size,
    parse_rate,
    parse_seconds,
    parse_size,
)

CLUSTER = """\
# two machines, one of them slow
host,nodes,send,both
fast, 0-3 6, 10Gbit/s, 12Gbit/s
slow, 4 5, ,

fabric,overhead
20Gbit/s,5us

from,to,bandwidth,latency
*,*,10Gbit/s,50us
*,slow,1Gbit/s,50us
slow,slow,8GB/s,1us
0,5,100Mbit/s,1ms
"""


def test_a_file_written_by_hand():
    network = Network.loads(CLUSTER)
    assert network.hosts == (
        Host("fast", (0, 1, 2, 3, 6), send=1.25e9, receive=1.25e9, both=1.5e9),
        Host("slow", (4, 5), send=1.25e9, receive=125e6),  # as fast as its fastest links
    )
    assert (network.fabric, network.overhead) == (2.5e9, 5e-6)
    bandwidth, latency = network.link([0, 1, 4, 0, 5], [1, 4, 5, 5, 0])
    assert bandwidth.tolist() == [1.25e9, 125e6, 8e9, 12.5e6, 1.25e9]
    assert latency.tolist() == [5e-5, 5e-5, 1e-6, 1e-3, 5e-5]
    assert Network.loads(network.dumps()) == network


positive = st.floats(1e-9, 1e15)
unlimited = st.one_of(positive, st.just(math.inf))


@settings(max_examples=6, deadline=None)
@given(st.data())
def test_links_files_round_trip(data):
    n = data.draw(st.integers(1, 6))
    cut = data.draw(st.integers(0, n - 1))
    groups = [tuple(range(cut)), tuple(range(cut, n))][cut == 0 :]
    hosts = tuple(Host(f"gpu-{k}.rack", g, *(data.draw(unlimited) for _ in range(4))) for k, g in enumerate(groups))
    ends = st.one_of(st.none(), st.integers(0, n - 1), st.sampled_from([host.name for host in hosts]))
    pairs = data.draw(st.lists(st.tuples(ends, ends), min_size=1, unique=True))
    links = tuple(Link(a, b, data.draw(unlimited), data.draw(st.floats(0, 1e3))) for a, b in pairs)
    network = Network(hosts, links, data.draw(unlimited), data.draw(st.floats(0, 1)))
    assert Network.loads(network.dumps()) == network


def test_a_saved_file_is_loaded(tmp_path):
    network = Network.uniform(4, "1Gbit/s", "1ms", nodes_per_host=2, inside_bandwidth="20GB/s")
    network.save(tmp_path / "links.csv")
    assert Network.load(tmp_path / "links.csv", nodes=4) == network


def test_without_a_table_of_hosts_every_node_has_its_own():
    network = Network.loads("from,to,bandwidth,latency\n*,*,1Gbit,1ms\n2,0,10Gbit,1ms\n")
    assert [host.nodes for host in network.hosts] == [(0,), (1,), (2,)]
    assert [host.send for host in network.hosts] == [125e6, 125e6, 1.25e9]
    assert [host.receive for host in network.hosts] == [1.25e9, 125e6, 125e6]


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
def test_equivalent_links_files_give_the_same_network(text):
    for encoding in ("utf-8", "utf-16"):
        assert Network.loads(text.encode(encoding)) == Network.loads(HOSTS)


def test_links_files_accept_the_same_dialects_as_graph_files():
    titled = "Our cluster\n" + HOSTS.replace("from,to,", "Links\nSource,Target,")
    in_header = titled.replace("bandwidth,latency", "bandwidth [Gbit/s],latency (us)").replace("10Gbit/s,50us", "10,50")
    for text in (titled, in_header, in_header.replace("a,b,", "A,b,")):
        assert Network.loads(text) == Network.loads(HOSTS)
    assert Network.loads(text).notes == (
        "line 1 was skipped as a title",
        "line 6 was skipped as a title",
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


MATRIX = "Mbit/s,oslo,bonn,lima\noslo,,940,45\nbonn,800,,50\nlima,40,0.5Gbit/s,\n"


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_measured_matrices(separator):
    """From the host beside to the host above; each way is a link of its own."""
    alone = Network.loads(MATRIX.replace(",", separator))
    bandwidth, latency = alone.link_matrices
    assert [host.name for host in alone.hosts] == ["oslo", "bonn", "lima"]
    assert (bandwidth[[0, 1, 0, 2, 1, 2], [1, 0, 2, 0, 2, 1]] * 8 / 1e6).tolist() == [940, 800, 45, 40, 50, 500]
    assert latency[0, 1] == 0
    assert alone.notes == ("latencies are assumed to be 0; to set them, add a second matrix with ms in its first cell",)
    times = "latency [ms],oslo,bonn,lima\noslo,0,3,9\nbonn,4,0,8\nlima,9,8,0\n"
    both = Network.loads(f"Our sites\n{MATRIX}\n{times}".replace(",", separator))
    assert both.link_matrices[0].tolist()[0][1:] == bandwidth.tolist()[0][1:]
    assert both.link_matrices[1][[0, 1], [1, 0]].tolist() == [0.003, 0.004]
    with pytest.raises(InputError, match="a matrix of latencies needs a matrix of bandwidths"):
        Network.loads(times)
    with pytest.raises(InputError, match=r"line 1: a matrix needs the same names .* each once; see 'bon'"):
        Network.loads(MATRIX.replace("bonn", "bon", 1))
    with pytest.raises(InputError, match=r"line 1: .* see 'lima'"):
        Network.loads("Mbit/s,oslo,lima,lima\noslo,,1,1\nlima,1,,1\nlima,1,1,\n")


def test_a_pair_that_was_not_measured_leaves_the_hosts_in_order():
    shuffled = "Mbit/s,oslo,bonn,lima\nlima,40,50,\nBonn,800,,50\noslo,,,45\n"
    network = Network.loads(shuffled)
    assert [host.name for host in network.hosts] == ["oslo", "bonn", "lima"]
    assert math.isnan(network.link_matrices[0][0, 1])
    assert network.link_matrices[0][1, 0] == 100e6
    numbered = Network.loads(
        shuffled.replace("oslo", "2").replace("bonn", "1").replace("Bonn", "1").replace("lima", "0")
    )
    assert numbered.link_matrices[0][1, 2] == 100e6


LINKS = "from,to,bandwidth,latency\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the file has no table of links"),
        (LINKS, "line 1: the table of links is empty"),
        ("0,1,1Gbit,1ms\n", "line 1: no column is named as a bandwidth or a latency"),
        ("run,a,b,rtt_ms\n1,x,y,5\n", "line 1: it is unclear which columns hold a link's two ends"),
        (LINKS + "*,*,1Gbit,1ms\n", "the file does not state the number of nodes"),
        (LINKS + "0,1,1G,1ms\n", "line 2: the column bandwidth is '1G'; expected a number with bit/s or B/s"),
        (LINKS + "0,1,0Gbit,1ms\n", "line 2: the column bandwidth is '0Gbit'; expected a rate above 0"),
        (LINKS + "0,1,1Gbit,1\n", "line 2: the column latency is '1'; expected a number with s, ms, us or ns"),
        (LINKS + "0,1,1Gbit,1ms,7\n", "line 2: there are 5 cells under 4 columns"),
        (LINKS + "0,1,1Gbit,1ms\n\n0,1,1Gbit,1ms\n", "line 4: the link 0,1 already appears in line 2"),
        (LINKS + "0,b,1Gbit,1ms\n", "line 2: there is no table of hosts that says which nodes b has"),
        ("host,nodes\na,0\n" + LINKS + "0,b,1Gbit,1ms\n", "line 4: there is no host b in the table of hosts"),
        (LINKS + LINKS, "line 2: the table with the column from already appears in line 1"),
        (LINKS + "0,1234567,1Gbit,1ms\n", "line 2: node 1234567 is beyond the 1000000 nodes"),
        ("from,to,speed,latency\n", "line 1: there is no column 'speed' in this table"),
        ("from,to,to,latency\n", "line 1: the column to is named twice"),
        ("host,nodes\na,0-1\nb,1\n" + LINKS, "line 3: node 1 already appears in line 2"),
        ("host,nodes\na,0\na,1\n" + LINKS, "line 3: the host a already appears in line 2"),
        ("host,nodes\na,1-0\n" + LINKS, "line 2: the range of nodes 1-0 is empty"),
        ("host,nodes\na,0-99999999999\n", "line 2: nodes are '0-99999999999'; expected numbers and ranges"),
        ("host,nodes,send\na,0,fast\n", "line 2: the column send is 'fast'"),
        ("host,nodes\na,0 2\n" + LINKS + "*,*,1Gbit,1ms\n", "node 1 is on no host"),
        ("host,nodes\na,0-1\n" + LINKS + "0,2,1Gbit,1ms\n", "line 4: there is no node 2; nodes are numbered 0 to 1"),
        ("host,nodes\n12,0-1\n" + LINKS + "*,*,1Gbit,1ms\n", "a host is called '12'"),
        (
            "site,nodes\na,0-1\nb,1\n" + LINKS + "*,*,1Gbit,0s\n",
            "site b has node 1, which does not exist or is already in another site; "
            "nodes are numbered 0 to 1, and a node can be in only one site",
        ),
        ("fabric\n1Gbit\n2Gbit\n", "line 3: the fabric already has a row in line 2"),
        (LINKS + '"0,1,1Gbit,1ms\n', "line 2: the file is not CSV"),
        (b"PK\x03\x04\0", "the file is not text; if it is a spreadsheet, save it as CSV"),
    ],
)
def test_mistakes_in_a_file(text, message):
    with pytest.raises(InputError) as error:
        Network.loads(text, "cluster.csv")
    assert str(error.value).startswith("cluster.csv: ")
    assert message in str(error.value)
    assert "\n" not in str(error.value)


def test_a_host_may_be_called_site():
    assert Network.loads(LINKS + "site,b,1B/s,0s\n").hosts[0].name == "site"


def test_a_file_for_another_number_of_nodes():
    with pytest.raises(InputError, match="the file describes 7 nodes; expected 8"):
        Network.loads(CLUSTER, nodes=8)


@pytest.mark.parametrize(
    ("parse", "text", "value"),
    [
        (parse_rate, "1Gbit/s", 125e6),
        (parse_rate, " 100 Mbit/s ", 12.5e6),
        (parse_rate, ".5e1kB/s", 5000.0),
        (parse_rate, "1GiB/s", 2.0**30),
        (parse_rate, "inf", math.inf),
        (parse_size, "64KiB", 65536.0),
        (parse_seconds, "100us", 1e-4),
        (parse_seconds, "50 µs", 5e-5),
    ],
)
def test_quantities(parse, text, value):
    assert parse(text) == value


@pytest.mark.parametrize(
    "text", ["1G", "10Mb/s", "1Gb", "1GB", "1gbit", "-1Gbit", "nan", "1 000Mbit", "", "Gbit", "1e99GB/s"]
)
def test_rates_that_can_be_read_two_ways_are_refused(text):
    with pytest.raises(InputError, match=r"^the bandwidth is .*; expected a number with bit/s or B/s, for instance"):
        parse_rate(text)


@pytest.mark.parametrize("text", ["100", "100mb", "100Mbit", "1MB/s", "inf", True, None, [1]])
def test_sizes_need_bytes(text):
    with pytest.raises(InputError, match=r"^the size is .*; expected a number with B, kB, MB"):
        parse_size(text)


@given(positive)
def test_formatted_quantities_are_exact(value):
    assert parse_rate(format_rate(value)) == value
    assert parse_size(format_size(value)) == value
    assert parse_seconds(format_seconds(value)) == value


@pytest.mark.parametrize(
    ("first", "later"), [("0,1", "*,*"), ("0,1", "*,1"), ("0,1", "a,b"), ("a,b", "a,*"), ("a,*", "*,*"), ("b,c", "1,2")]
)
def test_a_row_that_a_later_one_overrides_is_refused(first, later):
    tables = "host,nodes\na,0\nb,1\nc,2\n\nfrom,to,bandwidth\n"
    with pytest.raises(InputError, match=r"line 7 has no effect: line 8 overrides it.*put general lines first"):
        Network.loads(f"{tables}{first},1Mbit/s\n{later},1Gbit/s")


def test_general_rows_come_first():
    network = Network.loads("from,to,bandwidth,latency\n*,*,1Gbit/s,0s\n0,1,8Mbit/s,0s\n1,0,8Mbit/s,0s", nodes=2)
    assert (network.link([0], [1])[0].tolist(), network.notes) == ([1e6], ())


def test_a_saved_network_opens_although_it_has_an_overridden_link(tmp_path):
    hosts = (Host("=a", (0,), 1e8, 1e8), Host("b", (1,), 1e8, 1e8))
    network = Network(hosts, (Link(0, 1, 1e6), Link(None, None, 1e8)))
    network.save(tmp_path / "links.csv")
    for opened in (Network.load(tmp_path / "links.csv"), Network.loads(network.dumps())):
        assert opened == network
        assert "has no effect" in opened.notes[0]


def test_a_table_may_have_several_titles():
    table = "from,to,bandwidth\na,b,1Gbit/s\nb,a,1Gbit/s"
    assert Network.loads(f"Our sites\nMeasured in May\n{table}") == Network.loads(table)
