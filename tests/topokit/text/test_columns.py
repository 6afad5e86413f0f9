"""Every column has one role: tables are read rightly, or refused with a value of --header that reads them rightly."""

import re
from datetime import timedelta
from itertools import combinations, product
from random import Random

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import InputError
from topokit.building.find_weighting import choose_weighting
from topokit.graphs.strays import node_labels_or_numbers
from topokit.network import Network
from topokit.network.losses import read_losses
from topokit.schedule.given import read_input
from topokit.skew import as_label_counts

PAIRS = list(combinations(range(6), 2))
RING = {pair for pair in PAIRS if pair[1] - pair[0] in (1, 5)}


@pytest.fixture
def file(tmp_path):
    def write(*lines, name="table.csv"):
        (tmp_path / name).write_text("\n".join(lines))
        return tmp_path / name

    return write


def rounds(links):
    return [{tuple(sorted(edge[:2])) for edge in edges} for edges in links.rounds]


def suggested(read, path, option="--header", **options):
    with pytest.raises(InputError, match=option) as refusal:
        read(path, **options)
    return re.search(rf"{option}[ =](\S+)", str(refusal.value))[1]


@pytest.mark.parametrize(
    ("header", "on", "off", "asks"),
    [
        ("source,target,weight", "1", "0", False),
        ("source,target,value", "0.{}1", "0.0", False),
        ("source,target,connected", "True", "False", False),
        ("", "1", "0", False),
        ("", "TRUE", "FALSE", True),
        ("source,target,weight", "0.5", "", True),
        ("source,target,link", "x", "", True),
        ("source,target,status", "up", "down", False),
        ("source,target,packets", "1{}", "0", True),
        ("source,target,distance", "1{}", "inf", True),
        ("left,right,connected", "yes", "no", False),
    ],
)
@pytest.mark.parametrize("weights", [None, "metropolis"])
def test_a_table_of_all_pairs_is_the_ring(file, header, on, off, asks, weights):
    path = file(header, *(f"{u},{v},{on.format(u) if (u, v) in RING else off}" for u, v in PAIRS))
    roles = suggested(read_input, path, weighting=choose_weighting(weights)) if asks else None
    assert set(read_input(path, header=roles, weighting=choose_weighting(weights)).graph.edges) == RING


@pytest.mark.parametrize(
    ("header", "row", "roles"),
    [
        ("date,time,source,target", "2024-03-01,09:{k:02}:00,{u},{v}", None),
        ("day,time,source,target", "3,9:{k:02} PM,{u},{v}", None),
        ("start_time,source,target", "2024-03-01 09:{k:02}:00,{u},{v}", None),
        ("Source,Target,Time", "{u},{v},3/13/2024 9:{k:02}", None),
        ("time;src_id;dst_id", "01.03.2024 09:{k:02};{u};{v}", None),
        (",time_ms,i,j,room", "{k},{s}000,{u},{v},hall", None),
        ("when,source,target", "2024-03-01T09:{k:02}Z,{u},{v}", "time,source,target"),
        ("Datum,time,source,target", "2024-03-01,09:{k:02},{u},{v}", "date,time,source,target"),
        ("source,target,sec", "{u},{v},{s}", "source,target,time"),
        ("Zeit,von,nach", "{s},{u},{v}", "time,source,target"),
        ("", "{s} {u} {v}", "time,source,target"),
        ("", "{s}\t{u}\t{v}\tMED\tADM", "time,source,target,-,-"),
        ("", "{u}\t{v}\t{s}\t{s}.5\t1\t0", "source,target,time,end,-,-"),
        ("", "{s} CONN {u} {v} up\n{s} C M1 0 1 5\n{s}.5 CONN {v} {u} down", None),
    ],
)
def test_consecutive_contacts_fall_into_separate_rounds(file, header, row, roles):
    lines = (row.format(k=k, s=100 + 60 * k, u=u, v=v) for k, (u, v) in enumerate(PAIRS))
    path = file(header, *lines, name="contacts.dat")
    if roles:
        with pytest.raises(InputError, match="--header"):
            topokit.as_schedule(path, round_length="1min")
    assert rounds(read_input(path, header=roles, round_length="1min")) == [{pair} for pair in PAIRS]


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("role", ["end", "duration", "state"])
def test_a_round_has_the_links_that_exist_at_any_moment(file, role, seed):
    random = Random(seed)
    contacts = []  # in tenths of a second, which floats do not divide exactly
    for pair in PAIRS:
        ticks = sorted(random.sample(range(3, 60), 4))
        contacts += [(pair, *ticks[:2]), (pair, *ticks[2:])]
    row = {"end": "{0},{1},{2},{3}", "duration": "{0},{1},{2},{4}", "state": "{0},{1},{2},up {1},{0},{3},down"}[role]
    lines = [line for pair, a, b in contacts for line in row.format(*pair, a / 10, b / 10, (b - a) / 10).split()]
    random.shuffle(lines)
    length = random.randint(1, 7)
    starts = range(min(a for _, a, _ in contacts), max(b for *_, b in contacts), length)
    expected = [{pair for pair, a, b in contacts if set(range(a, b)) & set(range(t, t + length))} for t in starts]
    assert rounds(read_input(file(f"source,target,time,{role}", *lines), round_length=length / 10)) == expected


def test_open_ended_links_persist_and_empty_rounds_are_kept(file):
    plan = file("src,dst,start,end,delay", "0,1,30,-1,0.1", "1,2,0,10,0.2", "1,2,40,40,0.2")
    assert rounds(read_input(plan, round_length=10)) == [{(1, 2)}, set(), set(), {(0, 1)}, {(0, 1), (1, 2)}]
    assert set(topokit.read_graph(plan).edges) == {(0, 1), (1, 2)}
    events = file("round,source,target,state", "0,0,1,up", "1,1,2,up", "2,0,1,down", "3,0,2,up")
    assert rounds(read_input(events)) == [{(0, 1)}, {(0, 1), (1, 2)}, {(1, 2)}, {(1, 2), (0, 2)}]


@pytest.mark.parametrize(
    ("text", "header", "length", "contacts"),
    [
        ("1,2,3,4 2,3,4,6", "source,target,start,end", 1, [1, 1, 1]),
        ("day,time,source,target 1,100,a,b 2,500,b,c 3,300,c,a", "asks", "1d", [1, 1, 1]),
        ("day,time,source,target 1,100,a,b 2,86900,b,c", "-,time,source,target", "1d", [1, 1]),
        ("start,bis,source,target 1,4,a,b 2,3,b,c", "asks", 1, [1, 2, 1]),
        ("time,source,target,duration_minutes 0,a,b,3 60,b,c,1", None, 60, [1, 2, 1]),
        ("hour,source,target 1,a,b 3,b,c", "time,source,target", "1h", [1, 0, 1]),
        ("source,target,start_date,end_date b,c,20240201, a,b,20240131,20240202", None, "1d", [1, 2]),
        ("source,target,day,end a,b,0,1 b,c,0,2", None, "1d", [2, 1]),
        ("date,time,source,target 2024-01-01T09:00,09:00,a,b 2024-01-01T10:00,10:00,b,c", None, "1h", [1, 1]),
        ("date,time_ms,source,target 1,5,a,b 1,86405,b,c 2,5,c,a", "date,time,source,target", None, [1, 1, 1]),
    ],
)
def test_date_and_time_columns_are_not_counted_twice(file, text, header, length, contacts):
    path = file(*text.split())
    roles = suggested(read_input, path, round_length=length) if header == "asks" else header
    assert list(map(len, read_input(path, header=roles, round_length=length).rounds)) == contacts


@pytest.mark.parametrize("header", ["node,neighbor", "parent,child", "site_a,site_b", "My lab\nrouter1,router2"])
@pytest.mark.parametrize("names", ["abcd", "0123"])
def test_a_first_line_of_words_that_occur_nowhere_else_is_the_header(file, header, names):
    path = file(header, *(f"{names[k - 1]},{names[k]}" for k in range(4)))
    assert topokit.spectral_gap(path) == pytest.approx(2 / 3)


@pytest.mark.parametrize("header", ["Office A,Office B,km", "parent,child,km", "site_a,site_b,km"])
def test_unknown_headings_begin_with_the_nodes_unless_another_column_may_hold_them(file, header):
    graph = topokit.read_graph(file(header, "a,b,120", "b,c,45", "c,d,300", "d,a,80"))
    assert sorted(graph.edges) == [(0, 1), (0, 3), (1, 2), (2, 3)]
    assert any("km" in note for note in graph.graph["notes"])
    for rows in (["1,a,b", "2,b,c", "3,c,a"], ["0,1,2", "1,2,3", "2,3,1"]):
        with pytest.raises(InputError, match=r"does not name the two node columns.* --header"):
            read_input(file(header, *rows))


def test_only_one_line_of_new_words_is_a_header(file):
    assert read_input(file("parent,child", "a,b", "c,d", "d,e")).graph.size() == 3


def test_the_hint_gives_the_role_to_the_column_that_it_names(file):
    path = file("from,to,km,alive", "a,b,5,yes", "b,c,7,yes", "c,a,9,no")
    with pytest.raises(InputError, match=r"'alive' may say .*--header source,target,-,connected to use it"):
        read_input(path)


TABLES = {
    "edges": (lambda path: topokit.as_schedule(path, weights="given"), "source,target,weight a,b,0.25 b,c,0.5"),
    "new words": (topokit.as_schedule, "parent,child a,b b,c c,d"),
    "no header": (topokit.as_schedule, "0,1 1,2 2,3 3,0"),
    "rounds": (topokit.as_schedule, "round,source,target 0,a,b 0,c,d 1,b,c 1,a,d"),
    "links": (Network.load, "from,to,bandwidth,latency a,b,1Gbit/s,5ms b,c,2Gbit/s,7ms"),
    "losses": (lambda path: read_losses(path).rows, "source,target,loss a,b,0.1 b,c,0.25"),
    "label counts": (lambda path: as_label_counts(path).counts.tolist(), "node,cat,dog a,5,1 b,2,7 c,0,3"),
}


@pytest.mark.parametrize("kind", TABLES)
@pytest.mark.parametrize("separator", ",;\t| ")
def test_separators_letter_case_empty_rows_and_titles_make_no_difference(file, kind, separator):
    read, text = TABLES[kind]
    expected = read(file(*text.split()))
    first, *rows = (line.replace(",", separator) for line in text.split())
    for title, case, empty in product(["", "Survey", "Our lab in Oslo"], [str, str.upper], ["", separator * 2]):
        assert read(file(title, empty, case(first), rows[0], empty, *rows[1:], empty)) == expected


def test_all_pairs_of_a_one_way_ring_need_a_direction(file):
    path = file("source,target,weight", *(f"{u},{v},{int(v == (u + 1) % 6)}" for u in range(6) for v in range(6)))
    with pytest.raises(InputError, match="reverse link is listed as absent"):
        read_input(path)
    assert set(read_input(path, directed=True).graph.edges) == {(u, (u + 1) % 6) for u in range(6)}
    assert set(read_input(path, directed=False).graph.edges) == RING


def test_measured_links_are_neither_lost_nor_invented():
    with pytest.raises(InputError, match="rtt"):  # the unit is missing, and is not minutes
        Network.loads("a,b,rtt_min\nx,y,12", header="source,target,rtt", bandwidth="1Gbit/s")
    assert Network.loads("x,y,1Gbit/s\nz,w,2Gbit/s\nw,z,3Gbit/s", header="source,target,bandwidth").nodes == 4
    assert len(Network.loads("from,to,Mbit/s,connected\na,b,8,1\nb,a,8,0").links) == 1


def test_label_counts_are_neither_swapped_nor_invented(file):
    path = file("hospital,count,label", "a,30,0", "a,10,1", "b,5,0", "b,7,1")
    assert as_label_counts(path).counts.tolist() == [[30, 10], [5, 7]]
    with pytest.raises(InputError, match="line 2 has 3 cells"):
        as_label_counts(file("a 3 4 5", "b 4 9"), header="node,count,count,count")


def test_whole_weights_that_resemble_nodes_stay_weights(file):
    assert read_input(file("0 2 3", "0 1 2", "0 3 4", "0 4 1")).graph.edges[0, 3]["weight"] == 4


def test_the_clock_and_the_columns_survive_saving(file):
    path = file("a,b,c,d", "1970-01-02 00:00,x,y,7", "1970-01-02 02:30,y,z,0")
    reading = {"header": "time,source,target,-", "round_length": timedelta(hours=1)}
    saved = topokit.Schedule.loads(topokit.as_schedule(path, **reading).dumps())
    assert saved.provenance["trace"].items() >= {"round_seconds": 3600, "start": 86400, "dated": True}.items()
    assert "columns used: a as time, b as source, c as target; ignored: d" in saved.notes
    assert topokit.analyze(path, **reading).period == 3


@pytest.mark.parametrize("limit", ["TRACE_ROUNDS_LIMIT", "TRACE_NODE_ROUNDS_LIMIT", "TRACE_CONTACTS_LIMIT"])
def test_a_trace_over_a_limit_gets_a_suggested_round_length(file, monkeypatch, limit):
    monkeypatch.setattr(f"topokit.readers.traces.{limit}", topokit.system.sizes.TRACE_ROUNDS_LIMIT._replace(most=100))
    path = file("start,end,source,target", "0,7200,a,b", "0,7200,b,c")
    assert suggested(read_input, path, "--round-length", round_length=1) == "5min"
    assert len(read_input(path, round_length="5min").rounds) == 24


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("time,target 0,a 1,b", {}, "does not name the two node columns"),
        (",source,target 2024-01-01,a,b 2024-01-02,b,c", {}, "--header time,source,target"),
        ("time,source,target 9,a,b 9,5,b,c", {}, "line 3 has 4 cells"),
        ("time;source;target 900;a;b 1.050;b;c", {}, "may mark thousands"),
        ("time,source,target 45363.4,a,b 45363.5,b,c", {"round_length": "1h"}, "if they count days"),
        ("time,source,target,Art 1,a,b,up 2,a,b,down 3,a,c,slow", {}, "'Art' may say which links exist"),
        ("source,target,status a,b,active b,c,inactive", {}, "'status' has 'active', and not up or down"),
        ("sender,receiver", {}, "no edges"),
        ("time,source,target,state 0,a,b,up 1,a,b,down", {}, "up and down events need the length"),
        ("epoch,step,source,target 0,0,a,b 0,1,b,c 1,0,a,c 1,1,c,d", {}, "either rounds or times"),
        ("source,target,frame a,b,7 b,c,3 a,b,5", {"weights": "metropolis"}, "'frame' has different values"),
        ("source,target 1,a,b 2,b,c 3,c,d 4,d,a", {}, "line 2 has 3 cells, but the header has 2"),
        ("time,source,target 23:59,a,b 00:01,b,c", {}, "line 3: the times seem to pass midnight"),
        ("start,end,source,target 5,3,a,b", {"round_length": 1}, "line 2: the link ends before it starts"),
        ("0,a,b", {"header": "source,target"}, "names 2 columns, but the table has 3"),
        ("0,a,b", {"header": "tmie,source,target"}, "did you mean 'time'"),
        ("0,a,b", {"header": "time,source,source"}, "role source to several columns"),
        ("0,a,b", {"header": "time,source,-"}, "needs the roles source and target"),
        ("time,source,target 0,a,b", {"round_length": 0}, "must be a positive time"),
        ("source,target a,b", {"round_length": 1}, "needs an edge list with times"),
    ],
)
def test_an_unclear_table_is_refused_with_its_cause(file, text, options, message):
    with pytest.raises(InputError, match=message):
        topokit.as_schedule(file(*text.split()), **options)


@pytest.mark.parametrize("header", ["", "von,nach,Ort,Tempo"])
def test_links_and_label_counts_take_roles(file, header):
    network = Network.load(file(header, "a,b,x,8", "b,a,y,16"), header="source,target,-,bandwidth_mbps")
    assert network == Network.loads("from,to,bandwidth\na,b,1MB/s\nb,a,2MB/s")
    path = file(header, "a,eu,5,1", "b,eu,2,7")
    counts = as_label_counts(path, header=suggested(as_label_counts, path))
    assert (counts.names, counts.counts.tolist()) == (("a", "b"), [[5, 1], [2, 7]])


def test_a_measured_link_that_may_be_down_is_not_used_silently(file):
    path = file("from,to,Mbit/s,alive", "a,b,8,True", "b,a,8,False")
    assert len(Network.load(path, header=suggested(Network.load, path)).links) == 2
    assert len(Network.load(path, header="from,to,bandwidth,success").links) == 1


@pytest.mark.parametrize("text", ["source,target\na,b", "from,to,weight\na,b,1", "0,1\n1,2\n2,0", "a,b,1\nb,c,1"])
def test_an_edge_list_is_told_that_it_is_no_links_file(text):
    with pytest.raises(InputError, match="pass an edge list in place of the topology"):
        Network.loads(text)


@pytest.mark.parametrize("cases", [300, pytest.param(5000, marks=pytest.mark.slow)])
def test_any_cells_and_roles_are_read_or_refused_in_one_line(file, cases):
    random = Random(0)
    numbers = ["0", "1", "2", "7"]
    cells = dict.fromkeys(("round", "weight", "duration", "time", "-", "count", "rtt_ms", "node", "label"), numbers)
    cells |= {"end": ["9", "-1"], "date": ["2024-01-31", "1/13/2024"], "state": ["up", "down"], "connected": "01"}
    odd = ["", "9:30", "1e300", "1e-300", "-5", "nan", "9" * 400, "{", "²", '"a\nb"', "0001-01-01", "1/3", "CONN"]
    refusals = []
    for _ in range(cases):
        roles = random.choice([["source", "target"], ["time", "source", "target"], ["count"]])
        roles += random.sample(list(cells), random.randrange(3))
        rows = [[random.choice(cells.get(role, "abcd")) for role in roles] for _ in range(random.randrange(8))]
        rows = [roles] * random.randrange(2) + rows
        path = file(*(",".join(random.choice(odd) if random.random() < 0.05 else c for c in row) for row in rows))
        read = as_label_counts if "count" in roles else Network.load if "rtt_ms" in roles else read_input
        options = {"round_length": random.choice([None, "1d"])} if read is read_input else {}
        try:
            read(path, header=random.choice([None, ",".join(roles)]), **options)
        except InputError as error:
            refusals.append(str(error))
    assert 0 < len(refusals) < 0.9 * cases
    assert [message for message in refusals if "\n" in message] == []


def test_ascending_times_with_three_decimals_are_not_taken_for_thousands(file):
    links = read_input(file("time,source,target", "1,a,b", "1.125,b,c", "2,a,c"))
    assert rounds(links) == [{(0, 1)}, {(1, 2)}, {(0, 2)}]


def test_a_weighted_edge_list_needs_no_header_if_no_node_is_in_both_columns(file):
    graph = topokit.read_graph(file("c1 s1 0.5", "c1 s2 2", "c2 s2 1.5", "c3 s1 4"))
    assert (len(graph), graph.size("weight")) == (5, 8)


@pytest.mark.parametrize("header", [None, "source,target,loss"])
def test_a_first_row_with_a_percentage_is_no_header(file, header):
    rates = {(u, v): loss for u, v, loss in read_losses(file("a,b,10%", "c,d,20%"), header).rows}
    assert (rates["a", "b"], rates["c", "d"]) == pytest.approx((0.1, 0.2))


@pytest.mark.parametrize(("on", "off", "links"), [("yes", "no", 2), ("active", "spare", 3)])
def test_the_advice_for_a_column_of_states_works(file, on, off, links):
    path = file("source,target,status", f"a,b,{on}", f"b,c,{on}", f"c,a,{off}")
    assert read_input(path, header=suggested(read_input, path)).graph.number_of_edges() == links


@pytest.mark.parametrize("heading", ["comm_round", "round_idx", "round_num", "iter", "Global Step No", "flRound"])
def test_a_heading_is_matched_by_its_words(file, heading):
    path = file(f"{heading},source,target", "0,0,1", "0,2,3", "1,1,2", "1,0,3")
    assert rounds(read_input(path)) == [{(0, 1), (2, 3)}, {(1, 2), (0, 3)}]


@pytest.mark.parametrize("heading", ["num_rounds", "bytes_per_round", "round_trip_ms", "travel_time", "path_loss"])
def test_a_figure_of_an_edge_gets_no_role_from_one_of_its_words(file, heading):
    links = read_input(file(f"source,target,{heading}", "a,b,5", "b,c,3", "c,d,9"))
    assert (links.rounds, links.graph.size()) == ([], 3)


@pytest.mark.parametrize("heading", ["round_counter", "last_round", "sim_time", "phase"])
def test_a_heading_that_only_mentions_rounds_is_unclear(file, heading):
    path = file(f"{heading},source,target", "0,0,1", "0,2,3", "1,1,2", "1,0,3")
    assert len(read_input(path, header=suggested(read_input, path)).rounds) == 2


def test_remarks_beside_unknown_headings_of_the_nodes_are_ignored(file):
    assert len(read_input(file("comm_round,node_a,node_b,remark", "0,a,b,new", "1,b,c,old")).rounds) == 2


def test_one_error_names_all_unclear_columns(file):
    with pytest.raises(InputError, match=r"'alive' may say which links exist.*also, 'quality' may hold delivery"):
        read_input(file("source,target,alive,quality", "a,b,1,0.5", "b,c,1,0.3", "c,a,0,0.2"))


@pytest.mark.parametrize(
    ("line", "one_way"),
    [("{} -> {}", True), ("{}->{};", True), ("{1} <- {0}", True), ("{} -> {}: 0.5", True), ("{} -- {},0.5", False)],
)
@pytest.mark.parametrize("names", ["abcd", ["us-east", "us-west", "eu-1", "eu-2"]])
def test_a_sign_between_the_nodes_gives_their_direction(file, line, one_way, names):
    pairs = {(names[k - 1], names[k]) for k in range(4)}
    graph = topokit.read_graph(file("Our ring", *(line.format(*pair) for pair in sorted(pairs))))
    named = nx.relabel_nodes(graph, dict(graph.nodes(data="label")))
    assert (named.is_directed(), named.size()) == (one_way, 4)
    assert all(named.has_edge(*pair) for pair in pairs)


@pytest.mark.parametrize(
    ("lines", "nodes"),
    [
        (["New York - Oslo", "Oslo - San Jose", "San Jose - New York"], 3),
        (["Lab - A,1", "Lab - B,1", "Lab - C,1"], 4),
        (["xn--a xn--b", "xn--b xn--c"], 3),
        (["Room 1,2", "Room 2,2", "Room 3,2"], 4),
        (["Lab, Oslo", "a b 1", "b c 1", "c a 0,5"], 3),
        (["0,1", "a,b", "b,c", "c,a"], 3),
        (["0 1 1", "1 2 1", "2 3 1", "3 0 1"], 4),
        (["0 1 5", "1 2 7", "2 3 9", "3 0 2"], 4),
    ],
)
def test_names_and_weights_that_resemble_signs_or_row_numbers_keep_their_meaning(file, lines, nodes):
    assert read_input(file(*lines)).nodes == nodes


@pytest.mark.parametrize(
    "text", ["0,hub,a 1,hub,b 2,hub,c", "1,0,1 2,0,2 3,0,3", ",0,1,2 0,0,1,0.5 1,1,2,0.5 2,2,3,0.5"]
)
def test_row_numbers_do_not_become_nodes(file, text):
    path = file(*text.split())
    with pytest.raises(InputError, match="--header=-,source,target") as refusal:
        read_input(path)
    header = re.search(r"--header=([-a-z,]*[a-z])", str(refusal.value))[1]
    assert nx.is_tree(read_input(path, header=header).graph)


@pytest.mark.parametrize("write", [nx.write_edgelist, nx.write_gml, nx.write_graphml, None])
def test_a_graph_keeps_its_numpy_weights_and_loses_what_is_not_connected(tmp_path, write):
    graph = nx.cycle_graph(4)
    nx.set_edge_attributes(graph, np.float64(0.25), "weight")
    graph.add_edge(0, 2, weight=0.25, connected=False)
    what = graph
    if write is not None:
        what = tmp_path / f"ring.{write.__name__.split('_')[1]}"
        write(graph, what)
    assert topokit.spectral_gap(topokit.as_schedule(what, weights="given")) == pytest.approx(0.5)
    assert rounds(read_input([graph, graph])) == [{(0, 1), (1, 2), (2, 3), (0, 3)}] * 2


def test_a_link_that_is_not_connected_in_one_direction_loses_everything(file):
    path = file("source,target,loss,status", "a,b,0.1,up", "b,a,0.1,up", "b,c,0.2,up", "c,b,,down")
    assert set(read_losses(path).rows) == {("a", "b", 0.1), ("b", "a", 0.1), ("b", "c", 1), ("c", "b", 1)}


@pytest.mark.parametrize("header", ["node_a,node_b", "host,peer", "site,neighbour", "to_city,from_city"])
def test_all_readers_find_the_nodes_by_one_rule(file, header):
    path = file("Our lab", f",{header},bandwidth_mbps,loss", "0,a,b,8,0.1", "1,b,c,8,0.2")
    first = ("b", "a") if header.startswith("to") else ("a", "b")
    link = Network.load(path).links[0]
    links = read_input(path, directed=True)
    assert (link.source, link.target) == read_losses(path).rows[0][:2] == first
    assert links.graph.has_edge(*(node_labels_or_numbers(links).index(name) for name in first))


@pytest.mark.parametrize("graph", [nx.path_graph(6), nx.cycle_graph(6, nx.DiGraph)])
@pytest.mark.parametrize("weight", [1, 10, 100])
def test_a_path_or_a_ring_with_equal_whole_weights_is_no_numbered_star(tmp_path, graph, weight):
    nx.set_edge_attributes(graph, weight, "weight")
    nx.write_weighted_edgelist(graph, tmp_path / "edges.txt")
    assert nx.is_isomorphic(topokit.read_graph(tmp_path / "edges.txt"), nx.Graph(graph))


@pytest.mark.parametrize(("line", "one_way"), [("{} -> {}, {}", True), ("{} <- {} {}", True), ("{} - {}, {}", False)])
def test_a_second_neighbour_after_a_sign_is_not_taken_for_a_weight(file, line, one_way):
    path = file(*(line.format(k + 1, (k + 1) % 5 + 1, (k + 2) % 5 + 1) for k in range(5)))
    graph = topokit.read_graph(path, header=suggested(read_input, path))
    assert (len(graph), graph.size(), graph.is_directed()) == (5, 5, one_way)


def test_the_line_0_1_is_an_edge_above_numbered_nodes_and_a_header_above_named_ones(file):
    assert read_input(file("0,1", "0,2", "1,2")).graph.size() == 3
    assert read_input(file("0,1", "a,c", "b,c")).graph.size() == 2


@pytest.mark.parametrize("text", ["0,10,20 1,10,30 2,10,40", "0,10,5 1,20,5 2,30,5", "0,1,0 1,2,0 2,3,0"])
def test_a_numbered_star_is_refused_even_if_its_numbers_have_gaps(file, text):
    with pytest.raises(InputError, match="may only number the rows"):
        read_input(file(*text.split()))


def named_edges(path, **options):
    graph = topokit.read_graph(path, **options)
    names = [str(label or node) for node, label in graph.nodes(data="label")]
    ends = tuple if graph.is_directed() else frozenset
    return {ends((names[u], names[v])): weight for u, v, weight in graph.edges(data="weight")}


@pytest.mark.parametrize(
    ("sign", "ends"), [(" - ", frozenset), (" -> ", tuple), ("->", tuple), (" <- ", lambda pair: pair[::-1])]
)
@pytest.mark.parametrize("names", [("Room 1", "Room 2"), ("Room 1", "Lab 2"), ("New York", "Oslo", "Rio de Janeiro")])
def test_the_targets_of_a_star_keep_their_spaces(file, sign, ends, names):
    star = [ends(("hub", name)) for name in names]
    path = file(*(f"hub{sign}{name}" for name in names))
    assert named_edges(path, header=suggested(read_input, path)) == dict.fromkeys(star)
    assert named_edges(file(*(f'hub {sign} "{name}"' for name in names))) == dict.fromkeys(star)
    assert named_edges(file(*(f"hub{sign}{name}: 0.5" for name in names))) == dict.fromkeys(star, 0.5)
    path = file(*(f"hub{sign}{name} 0.5" for name in names))
    with pytest.raises(InputError, match=r"if 0\.5 is a weight") as refusal:
        read_input(path)
    assert named_edges(path, header=str(refusal.value).split()[-1]) == dict.fromkeys(star, 0.5)


def test_the_sources_of_a_star_keep_their_spaces_in_quotes(file):
    rooms = [f"Room {k}" for k in range(5)]
    with pytest.raises(InputError, match="put them in quotes"):
        read_input(file(*(f"{room} -> hub" for room in rooms)))
    assert set(named_edges(file(*(f'"{room}" -> hub' for room in rooms)))) == {(room, "hub") for room in rooms}


def test_a_header_in_the_file_says_where_the_targets_end(file):
    assert named_edges(file("from -> to", "hub -> Room 1", "hub -> Lab 2")).keys() == {
        ("hub", "Room 1"),
        ("hub", "Lab 2"),
    }
    assert list(named_edges(file("source link target weight", "hub - a 1", "hub - b 2")).values()) == [1, 2]


def test_a_comma_in_the_only_word_after_a_sign_separates_cells(file):
    assert set(named_edges(file("A - 1,2", "B - 1,2"))) == {frozenset(("A - 1", "2")), frozenset(("B - 1", "2"))}
    assert named_edges(file("0 -> 1,7", "1 -> 2,9")) == {("0", "1"): 7, ("1", "2"): 9}
    assert named_edges(file("a -> b 0,5", "b -> c 0,25")) == {("a", "b"): 0.5, ("b", "c"): 0.25}


def test_the_leaves_of_a_tree_are_not_taken_for_weights(file):
    with pytest.raises(InputError, match="may hold a second neighbour"):
        read_input(file("0 -> 1, 2", "1 -> 3, 4"))


def test_names_of_neighbours_are_not_offered_as_weights(file):
    with pytest.raises(InputError, match=r"write one line for each link$"):
        read_input(file("a -> b c", "b -> c a", "c -> a b"))
