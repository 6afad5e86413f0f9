"""Links as people and their tools have measured them: tables of clouds, matrices of ping, and output of iperf3."""

import json
import random

import numpy as np
import pytest

from topokit import recommend
from topokit.errors import InputError
from topokit.network import Network

pytestmark = pytest.mark.integration


def table(network):
    """Return Mbit/s and milliseconds by the names of the two hosts, for the pairs that have a link."""
    names = [host.name for host in network.hosts]
    bandwidth, latency = network.bare_links
    return {
        (names[u], names[v]): (round(bandwidth[u, v] * 8 / 1e6, 6), round(latency[u, v] * 1e3, 6))
        for u, v in np.argwhere(~np.isnan(bandwidth))
    }


def said(network):
    return "\n".join(network.notes)


def test_further_columns_are_skipped_with_a_note():
    network = Network.loads("from,to,bandwidth,latency,remarks\n*,*,1Gbit/s,1ms,office\n", nodes=3)
    assert network == Network.uniform(3, "1Gbit/s", "1ms")
    assert network.notes == ("columns used: from as source, to as target, bandwidth, latency; ignored: remarks",)
    hosts = Network.loads("host,rack,nodes,send\na,r1,0-1,1Mbit/s\n\nfrom,to,bandwidth,latency\n*,*,1Gbit/s,1ms\n")
    assert hosts.hosts[0].send == 125_000


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("from,to,bandwidth [Mb/s],latency [ms]", "1000,1"),
        ("FROM,TO,BANDWIDTH [MBIT/S],LATENCY [MS]", "1000,1"),
        ("from,to,bandwidth,latency", "1 GBIT/S,1000 usec"),
        ("from,to,bandwidth,latency", "1000Mb/s,1MS"),
        ("src,dst,bandwidth_mbps,latency_ms", "1000,1"),
        ("Source Region,Destination Region,Throughput (Gbits/sec),Avg RTT (ms)", "1,2"),
        ("src_ip,dst_ip,Gbps,round trip time [us]", "1,2000"),
        ("sender,receiver,bits_per_second,one-way delay in ms", "1e9,1"),
        ("from,to,bandwidth (MB/s),latency_stddev_ms,rtt_ms,latency_ms", "125,7,9,1"),
    ],
)
def test_names_and_units_of_columns(header, row):
    assert Network.loads(f"{header}\n*,*,{row}\n", nodes=3) == Network.uniform(3, "1Gbit/s", "1ms")


ONCE = "from,to,bandwidth,latency\noslo,bonn,1.5Gbit/s,12ms\noslo,lyon,500Mbit/s,20ms\nbonn,lyon,2Gbit/s,8ms\n"


def test_pairs_that_are_listed_once_apply_to_both_directions():
    network = Network.loads(ONCE)
    listed = {("oslo", "bonn"): (1500, 12), ("oslo", "lyon"): (500, 20), ("bonn", "lyon"): (2000, 8)}
    assert table(network) == listed | {pair[::-1]: values for pair, values in listed.items()}
    assert network.notes == ()
    triangle = (
        "Mbit/s,oslo,bonn,lyon\noslo,-,1500,500\nbonn,,-,2000\nlyon,,,-\nms,oslo,bonn,lyon\noslo\nbonn,12\nlyon,20,8"
    )
    assert table(Network.loads(triangle)) == table(network)


def test_a_listed_or_failed_reverse_link_is_not_replaced():
    header = "client,server,Mbit/s\noslo,bonn,940\n"
    assert table(Network.loads(header + "bonn,OSLO,20")) == {("oslo", "bonn"): (940, 0), ("bonn", "oslo"): (20, 0)}
    assert table(Network.loads(header + "bonn,oslo,N/A")) == {("oslo", "bonn"): (940, 0)}


def test_the_order_within_a_row_does_not_change_the_links():
    assert table(Network.loads(ONCE.replace("oslo,lyon", "lyon,oslo"))) == table(Network.loads(ONCE))


def test_an_empty_latency_needs_a_value():
    text = ONCE.replace("20ms", "")
    with pytest.raises(InputError, match=r"line 3: the link from oslo to lyon has no latency.*pass --latency"):
        Network.loads(text)
    assert Network.loads(text, latency="20ms") == Network.loads(ONCE)


def test_a_host_needs_no_latency_to_itself():
    text = "source,target,bandwidth,latency\na,a,100Gbit/s,\na,b,1Gbit/s,1ms\n"
    assert Network.loads(text) == Network.loads(text.replace("100Gbit/s,", "100Gbit/s,0s"))


def test_a_matrix_of_times_has_one_meaning():
    times = "ms,a,b\na,,100\nb,100,\n"
    assert table(Network.loads(times + "Mbit/s,a,b\na,,8\nb,8,"))["a", "b"] == (8, 100)
    with pytest.raises(InputError, match="line 1: these times may be round trips or one way; write 'RTT ms'"):
        Network.loads(times, bandwidth="8Mbit/s")


def test_with_a_table_of_hosts_a_missing_reverse_link_is_reported():
    network = Network.loads("host,nodes\noslo,0\nbonn,1\nlyon,2\n" + ONCE)
    assert len(table(network)) == 3
    sentence = recommend(3, network=network, message_bytes="50MB").sentence()
    assert "no link from" in sentence
    assert "each row of a links file describes one direction only" in sentence


CLOUDS = """\
src_region,src_instance_class,dst_region,dst_instance_class,iperf3_connections,throughput_sent,success
cloudA:north-1,big,cloudA:west-2,big,64,4711000000.5,True
cloudA:west-2,big,cloudA:north-1,big,64,4650200000.0,True
cloudA:north-1,big,cloudB:south-a,large,64,2210000000.0,True
cloudB:south-a,large,cloudA:north-1,big,64,3105000000.25,True
cloudA:west-2,big,cloudB:south-a,large,64,,False
cloudB:south-a,large,cloudA:west-2,big,64,2890000000.0,True
"""


@pytest.mark.parametrize("text", [CLOUDS, CLOUDS.replace(",,False", ",12,False")])
def test_the_measurements_of_a_cloud(text):
    network = Network.loads(text, latency="30ms")
    north, west, south = "cloudA:north-1", "cloudA:west-2", "cloudB:south-a"
    rates = {
        (north, west): 4711,
        (west, north): 4650.2,
        (north, south): 2210,
        (south, north): 3105,
        (south, west): 2890,
    }
    assert table(network) == {pair: pytest.approx((rate, 30)) for pair, rate in rates.items()}
    assert f"1 pair without a measurement skipped, the first from {west} to {south} in line 6" in network.notes
    assert "latencies are assumed to be 0; to set them, pass --latency" in said(Network.loads(text))


def test_repeated_measurements_give_their_median():
    rows = "".join(f"{day},a,b,{rate}\n{day},b,a,5\n" for day, rate in (("mo", 900), ("tu", 10), ("we", 940)))
    network = Network.loads("day,from,to,Mbit/s\n" + rows)
    assert table(network) == {("a", "b"): (900, 0), ("b", "a"): (5, 0)}
    assert "replaced by their median" in said(network)


PINGED = """\
RTT To \\ From\tnorth-1\twest-2\tsouth-3\teast-4
north-1\t2.91ms\t71.40ms\t181.02ms\t224.75ms
west-2\t70.88ms\t3.35ms\t120.60ms\t151.13ms
south-3\t180.47ms\t121.94ms\t4.02ms\tN/A
east-4\t226.01ms\t150.29ms\t301.66ms\t1.87ms
"""


@pytest.mark.parametrize(
    ("corner", "there", "missing"),
    [
        ("RTT To \\ From", 70.88 / 2, ("east-4", "south-3")),
        ("RTT From \\ To", 71.40 / 2, ("south-3", "east-4")),
        ("ping", 71.40 / 2, ("south-3", "east-4")),
        ("min RTT (ms)", 71.40 / 2, ("south-3", "east-4")),
        ("latency", 71.40, ("south-3", "east-4")),
    ],
)
def test_a_matrix_of_round_trips_beside_a_bandwidth(corner, there, missing):
    links = table(Network.loads(PINGED.replace("RTT To \\ From", corner), bandwidth="1Gbit/s"))
    assert links["north-1", "west-2"] == (1000, there)
    assert len(links) == 11
    assert missing not in links


def test_hosts_may_be_called_like_units():
    links = table(Network.loads("from,to,Mbit/s,latency [ms]\nus,eu,100,40\neu,us,90,41\n"))
    assert links == {("us", "eu"): (100, 40), ("eu", "us"): (90, 41)}


def report(local, remote, mbit, *, reverse=0, min_rtt=0, protocol="TCP", server=False, back=None):
    """Write the parts of `iperf3 --json` (3.12) that say something about the link."""
    start = {
        "connected": [{"socket": 5, "local_host": local, "remote_host": remote}],
        "accepted_connection" if server else "connecting_to": {"host": remote},
        "test_start": {"protocol": protocol, "reverse": reverse},
    }
    end = {
        "streams": [{"sender": {"min_rtt": min_rtt}}],
        "sum_sent": {"bits_per_second": 1.1e6 * mbit},
        "sum_received": {"bits_per_second": 1e6 * mbit},
    }
    if back is not None:
        end["sum_received_bidir_reverse"] = {"bits_per_second": 1e6 * back}
    return json.dumps({"start": start, "intervals": [], "end": end}, indent="\t")


A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"
REPORTS = [
    report(A, B, 940, min_rtt=300),
    report(A, B, 800, reverse=1),
    json.dumps({"start": {"connected": []}, "end": {}, "error": "unable to connect to server"}),
    report(C, A, 95, server=True),
    report(B, C, 50, back=60, min_rtt=2000),
]


@pytest.mark.parametrize("text", ["\n".join(REPORTS), "".join(REPORTS), "[\n" + ",".join(REPORTS) + "]"])
def test_reports_of_iperf3(text):
    network = Network.loads(text, latency="3ms")
    assert table(network) == {
        (A, B): (940, 0.15),
        (B, A): (800, 0.15),
        (A, C): (95, 3),
        (B, C): (50, 1),
        (C, B): (60, 1),
    }
    assert "a failed run was skipped: 'unable to connect to server'" in said(network)


IPERF_TEXT = f"""\
Connecting to host {B}, port 5201
[  5] local {A} port 54189 connected to {B} port 5201
[  7] local {A} port 48311 connected to {B} port 5201
[SUM]   0.00-1.00   sec  12.0 MBytes   111 Mbits/sec    0
[  5]   0.00-1.00   sec  6.00 MBytes  50.3 Mbits/sec                  receiver
[  7]   0.00-1.00   sec  6.00 MBytes  50.3 Mbits/sec                  receiver
[SUM]   0.00-1.00   sec  12.0 MBytes   105 Mbits/sec    0             sender
[SUM]   0.00-1.00   sec  12.0 MBytes   101 Mbits/sec                  receiver

iperf Done.
Connecting to host {B}, port 5201
Reverse mode, remote host {B} is sending
[  5] local {A} port 35353 connected to {B} port 5201
[  5]   0.00-1.00   sec  3.62 MBytes  1.00 MBytes/sec                  receiver
Connecting to host {C}, port 5201
[  5] local {A} port 44599 connected to {C} port 5201
[  5][TX-C]   0.00-1.00   sec  3.62 MBytes  30.4 Mbits/sec                  receiver
[  7][RX-C]   0.00-1.00   sec  3.62 MBytes  1.20 Gbits/sec                  receiver
PING {B} ({B}) from {A} : 56(84) bytes of data.
64 bytes from {B}: icmp_seq=1 ttl=64 time=0.164 ms
rtt min/avg/max/mdev = 0.042/0.103/0.164/0.061 ms
"""


def test_the_text_of_iperf3_and_ping():
    expected = {(A, B): (101, 0.021), (B, A): (8 * 2**20 / 1e6, 0.021), (A, C): (30.4, 3), (C, A): (1200, 3)}
    assert table(Network.loads(IPERF_TEXT, latency="3ms")) == expected


PDSH = """\
oslo: PING bonn (10.0.0.2) 56(84) bytes of data.
bonn: PING oslo (10.0.0.1): 56 data bytes
bonn: round-trip min/avg/max/stddev = 26.0/27.0/28.0/1.0 ms
oslo: rtt min/avg/max/mdev = 24.0/25.0/26.0/1.0 ms
oslo: PING lyon (10.0.0.3) 56(84) bytes of data.
oslo: 3 packets transmitted, 0 received, 100% packet loss, time 2040ms
lyon: bonn : xmt/rcv/%loss = 2/2/0%, min/avg/max = 16.0/16.5/17.0
lyon: oslo : xmt/rcv/%loss = 2/0/100%
"""


def test_ping_and_fping_of_several_hosts_at_once():
    network = Network.loads(PDSH, bandwidth="1Mbit/s")
    assert table(network) == {("oslo", "bonn"): (1, 12), ("bonn", "oslo"): (1, 13), ("lyon", "bonn"): (1, 8)}
    assert "2 pairs without a measurement" in said(network)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("from,to,bandwidth [mb/s]\n", {}, "line 1: the unit 'mb/s' may mean bits or bytes; write Mbit/s or MB/s"),
        ("from,to,bandwidth\na,b,1GB/S", {}, "line 2: the unit 'GB/S' may mean bits or bytes"),
        ("from,to,bandwidth [baud]\n", {}, "line 1: the unit 'baud' of the column bandwidth is unknown"),
        ("from,to,bandwith,latency\n", {}, "no column 'bandwith' in this table; did you mean bandwidth?"),
        ("host,nodes,recieve\n", {}, "no column 'recieve' in this table; did you mean receive?"),
        ("from,to,throughput\na,b,940", {}, "line 2: the column bandwidth is '940'; expected a number with bit/s"),
        (
            "src,dst,throughput_sent\na,b,940",
            {},
            "line 2: the values in the column throughput_sent are too small to be in bit/s",
        ),
        (",a,b\na,,5\nb,5,", {}, "line 2: the column b is '5', without a unit; write the unit into the first cell"),
        ("from,to,bandwidth\na,b,n/a", {}, "no link has a measurement"),
        (PINGED, {}, "the file has only latencies: pass --bandwidth"),
        (ONCE, {"bandwidth": "1Gbit/s"}, "the file already has bandwidths: remove --bandwidth"),
        (ONCE, {"latency": "1ms"}, "the file already has latencies: remove --latency"),
        (report(A, B, 1, protocol="UDP"), {}, "line 1: iperf3 sent UDP at a fixed rate"),
        (REPORTS[2], {}, "the file has no successful run"),
        (REPORTS[0][:-5], {}, "invalid JSON"),
        ('{"oslo": {"bonn": 12}}', {}, "this JSON is not a report of `iperf3 --json`"),
        ("PING b (10.0.0.2) 56(84) bytes of data.", {}, "line 1: the host that ran ping is not named"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_unreadable_measurements_are_refused_with_the_cause(text, options, message):
    with pytest.raises(InputError) as error:
        Network.loads(text, **options)
    assert message in str(error.value)


PIECES = [
    *',;\t\n"*-[](){}:. 09',
    "",
    "N/A",
    "ms",
    "us",
    "Mb/s",
    "inf",
    "NaN",
    "1e999",
    "null",
    "host",
    "from",
    "é",
    "²",
]


@pytest.mark.parametrize("trials", [60, pytest.param(500, marks=pytest.mark.slow)])
@pytest.mark.parametrize("text", [ONCE, CLOUDS, PINGED, "\n".join(REPORTS), IPERF_TEXT, PDSH], ids=range(6))
def test_damaged_files_give_a_network_or_an_input_error(text, trials):
    rng = random.Random(0)
    options = {"bandwidth": "1Gbit/s"} if text in (PINGED, PDSH) else {}
    if text in ("\n".join(REPORTS), IPERF_TEXT):
        options = {"latency": "3ms"}
    refusals = []
    for _ in range(trials):
        damaged = text
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(damaged))
            damaged = damaged[:at] + rng.choice(PIECES) + damaged[at + rng.choice([0, 1, 4, 12]) :]
        try:
            network = Network.loads(damaged, **options)
        except InputError as error:
            refusals.append(str(error))
        else:
            assert Network.loads(network.dumps()) == network, damaged
    assert 0 < len(refusals) < trials
    assert not any("\n" in message for message in refusals)


@pytest.mark.parametrize("general", ["*,*", "0,*", "*,1"])
@pytest.mark.parametrize("cells", ["unreachable,", ",80ms"])
def test_a_wildcard_row_does_not_hide_a_failed_measurement(general, cells):
    with pytest.raises(InputError, match="line 3: the link from 0 to 1 has no bandwidth, but line 2 gives it one"):
        Network.loads(f"from,to,bandwidth,latency\n{general},1Gbit/s,1ms\n0,1,{cells}\n", nodes=3)


@pytest.mark.parametrize(("column", "meant"), [("tx_mbps", "send"), ("upload", "send"), ("Down [Mbit/s]", "receive")])
def test_a_misnamed_column_of_host_rates_is_refused(column, meant):
    with pytest.raises(InputError, match=f"did you mean {meant}"):
        Network.loads(f"host,nodes,{column}\na,0,10\nb,1,10\n\nfrom,to,bandwidth\n*,*,1Gbit/s\n")


def test_ping_over_ipv6():
    summary = "rtt min/avg/max/mdev = 8.0/9.0/10.0/1.0 ms\n"
    named = f"a: PING b(b.example (2001:db8::2)) 56 data bytes\na: {summary}"
    assert table(Network.loads(named, bandwidth="1Mbit/s")) == {("a", "b"): (1, 4), ("b", "a"): (1, 4)}
    numbered = f"PING 2001:db8::2(2001:db8::2) from 2001:db8:: : 56 data bytes\n{summary}"
    assert ("2001:db8::", "2001:db8::2") in table(Network.loads(numbered, bandwidth="1Mbit/s"))
    with pytest.raises(InputError, match="line 3: this output format of ping is not supported"):
        Network.loads(f"{named}a: PING6(56=40+8+8 bytes) ::1 --> ::3\na: {summary}", bandwidth="1Mbit/s")


def iperf_text(own, peer, rate, title=""):
    lines = [
        f"Connecting to host {peer}, port 5201",
        f"[  5] local {own} port 50412 connected to {peer} port 5201",
        f"[  5]   0.00-8.00   sec   {rate} MBytes   {rate} Mbits/sec                  receiver",
    ]
    return "".join(f"{title and title + ':  '}{line}\n" for line in lines)


def test_machines_behind_nat_do_not_count_twice():
    def log(titled):
        pairs = [(k, peer) for k in (1, 2, 3) for peer in (1, 2, 3) if k != peer]
        return "".join(
            iperf_text(f"172.31.0.{k}", f"203.0.113.{peer}", 100 * k, titled * f"203.0.113.{k}") for k, peer in pairs
        )

    with pytest.raises(InputError, match=r"each machine would count twice; .*iperf3 --title NAME"):
        Network.loads(log(titled=False))
    network = Network.loads(log(titled=True))
    assert (network.nodes, table(network)["203.0.113.2", "203.0.113.1"]) == (3, (200, 0))
    assert "NAT" not in said(network)


def test_containers_with_the_same_address_are_pointed_out_and_can_be_named():
    homes = {"a": 300, "b": 250, "c": 5}
    unnamed = Network.loads("".join(iperf_text("172.17.0.2", "203.0.113.1", rate) for rate in homes.values()))
    assert "machines with the same address count as one" in said(unnamed)
    named = Network.loads("".join(iperf_text("172.17.0.2", "203.0.113.1", homes[name], name) for name in homes))
    assert (named.nodes, table(named)["c", "203.0.113.1"]) == (4, (5, 0))


def test_published_latency_tables_are_read_or_refused_with_advice():
    def load(text):
        return Network.loads(text, bandwidth="1Mbit/s")

    markdown = (
        "| Average RTT (ms) | Lima | Oslo |\n| --- | :---: | :---: |\n| **Lima** |  | 210 |\n| **Oslo** | 212 |  |\n"
    )
    assert table(load(markdown)) == {("Lima", "Oslo"): (1, 105), ("Oslo", "Lima"): (1, 106)}
    assert table(load(markdown.replace("RTT", "latency")))["Lima", "Oslo"] == (1, 210)
    with pytest.raises(InputError, match="a matrix needs names: add a first row"):
        load("0\t0.21\n0.21\t0\n")
    with pytest.raises(InputError, match="see 'Bonn'; give a host that only sends or only receives an empty column"):
        load("RTT ms,Bonn,Lima\nLima,190,\nRiga,35,230\n")
    assert len(table(load("RTT ms,Bonn,Lima,Riga\nBonn\nLima,190,\nRiga,35,230\n"))) >= 3
