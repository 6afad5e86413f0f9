"""A measured table gives the links and their failures."""

from functools import partial

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import topokit
from topokit.errors import InputError
from topokit.network.losses import read_losses
from topokit.request import Request
from topokit.schedule.given import read_input

# a - b and b - c work both ways, a - c one way, and d never answers a or b.
HEARD = [("a", "b", 0.9), ("b", "a", 0.5), ("b", "c", 1), ("c", "b", 0.8), ("a", "c", 0.7), ("c", "a", 0)]
HEARD += [("c", "d", 0.5), ("d", "c", 0.5), ("a", "d", 0.3), ("b", "d", 0), ("d", "b", 0)]
LOSSES = {"ab": 0.55, "bc": 0.2, "cd": 0.75}
LEFT_OUT = "left out 1 pair with no delivery and 2 pairs with delivery in one direction only, such as a to c"


def losses_of(what, **reading):
    links = read_input(what, **reading)
    names = [links.graph.nodes[k].get("label", k) for k in range(links.nodes)]
    return {"".join(sorted(f"{names[u]}{names[v]}")): loss for u, v, loss in links.losses}


def table(tmp_path, header, rows, cell=str):
    (path := tmp_path / "survey.csv").write_text(f"{header}\n" + "".join(f"{u},{v},{cell(p)}\n" for u, v, p in rows))
    return path


@pytest.mark.parametrize(
    ("header", "cell"),
    [
        *((f"src,dst,{word}", str) for word in ("delivery", "pdr", "PRR", "Packet Delivery Ratio")),
        ("sender,receiver,delivery_rate", str),
        ("from,to,pdr (%)", lambda p: round(100 * p)),
        ("source,target,loss", lambda p: f"{1 - p:.0%}"),
    ],
)
def test_delivery_rates_multiply_and_zero_delivery_removes_the_link(tmp_path, header, cell):
    path = table(tmp_path, header, HEARD, cell)
    assert losses_of(path) == LOSSES
    schedule, failing = topokit.as_schedule(path), topokit.with_failures(path)
    assert [note for note in schedule.notes if "left out" in note or "one-way" in note] == [LEFT_OUT]
    assert topokit.with_failures(schedule, link_failures=path) == failing
    assert failing.rule.link_failures.content()["loss"] == list(LOSSES.values())


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::topokit.errors.InputWarning")
def test_all_forms_and_functions_read_the_rates_alike(tmp_path):
    path = table(tmp_path, "src,dst,pdr", HEARD)
    directed = nx.DiGraph((u, v, {"prr": p}) for u, v, p in HEARD)
    nx.write_graphml(directed, tmp_path / "survey.graphml")
    nx.write_edgelist(directed, tmp_path / "survey.edgelist")
    links = nx.Graph((*pair, {"loss": loss}) for pair, loss in LOSSES.items())
    right = topokit.with_failures(nx.path_graph("abcd"), link_failures=nx.to_pandas_edgelist(links))
    for form in (path, pd.read_csv(path), directed, links, tmp_path / "survey.graphml", tmp_path / "survey.edgelist"):
        assert topokit.with_failures(form) == right
        assert Request.of(form).link_failures == right.rule.link_failures
    rounds = topokit.analyze(right).failures.rounds
    assert topokit.analyze(path).failures.rounds == rounds
    assert topokit.compare([links]).compared[0].report.failures.rounds == rounds
    assert topokit.compare([links], node_failures=[0]).compared[0].report.failures.rounds == rounds
    assert topokit.compare([links], link_failures=[0]).compared[0].report.failures.rounds < rounds
    assert topokit.with_failures(links, link_failures=0) == topokit.design(links) == topokit.design(nx.path_graph(4))


def test_one_row_for_a_link_may_have_one_rate_or_two(tmp_path):
    path = table(tmp_path, "source,target,loss", [("a", "b", 0.07), ("c", "b", 0)])
    assert losses_of(path) == {"ab": 0.07, "bc": 0}
    path = table(tmp_path, "source,target,there,back", [("a", "b", "0.9,0.5"), ("c", "b", "1,0.8")])
    assert losses_of(path, header="source,target,delivery,delivery") == {"ab": 0.55, "bc": 0.2}


def test_one_way_links_remain_if_they_are_asked_for(tmp_path):
    links = read_input(table(tmp_path, "src,dst,pdr", HEARD), directed=True)
    assert {(u, v) for u, v, _ in links.losses} == {(ord(u) - 97, ord(v) - 97) for u, v, p in HEARD if p}
    assert read_input(nx.DiGraph((k, (k + 1) % 3, {"loss": 0.1}) for k in range(3))).directed


def test_other_measurements_beside_the_rates_are_not_ambiguous(tmp_path):
    rows = [(u, v, f"0.{u + v + 1},{-u * v},{1 - (u + v + 1) / 10:.1f}") for u in range(5) for v in range(u)]
    assert losses_of(table(tmp_path, "src,dst,pdr,rssi,loss", rows))["01"] == 0.8


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([("a", "b", 90), ("b", "c", 1)], r"line 2: the delivery is '90'; expected 0 to 1, or a percentage"),
        ([("a", "b", 0.5), ("b", "c", "")], "line 3: the delivery is ''"),
        ([("a", "b", 0.5), ("b", "c", "nan")], "line 3: the delivery is 'nan'"),
        ([("a", "b", 0.5), ("a", "b", 0.6)], "line 3: a - b has another rate than in line 2"),
        ([("a", "b", 0), ("b", "c", 0)], "no link works"),
    ],
)
@pytest.mark.filterwarnings("ignore::topokit.errors.InputWarning")
def test_errors_name_the_invalid_rate(tmp_path, rows, message):
    with pytest.raises(InputError, match=message):
        read_input(table(tmp_path, "src,dst,pdr", rows), header="source,target,delivery")


RING = ["ab", "bc", "cd", "da", "ba"]


@pytest.mark.parametrize(
    ("name", "values", "reason"),
    [
        ("loss", [80, 71, 66, 90], "the loss is '80'"),
        ("loss", [0.1, -0.2, 0.3, 0.1], "the loss is '-0.2'"),
        ("loss", [0.1, None, 0.3, 0.2], "b - c has no delivery or loss rate|line 3: the loss is ''"),
        ("delivery", ["air", "sea", "air", "rail"], "the delivery is 'air'"),
        ("loss", [0.1, 0.2, 0.1, 0.3, 0.1], "a - b is listed in both directions"),
        ("pdr", [0.1, 0.2, 0.1, 0.3, 0.4], "a - b is listed in both directions"),
    ],
)
def test_unclear_rates_are_refused(tmp_path, name, values, reason):
    graph = nx.DiGraph((*pair, {} if p is None else {name: p}) for pair, p in zip(RING, values, strict=False))
    nx.write_graphml(graph, tmp_path / "g.graphml")
    (frame := nx.to_pandas_edgelist(graph)).to_csv(tmp_path / "g.csv", index=False)
    for form in (graph, tmp_path / "g.graphml", frame, tmp_path / "g.csv"):
        with pytest.raises(InputError, match=reason):
            topokit.with_failures(form)
    if len(values) == 4:
        with pytest.raises(InputError, match=reason):
            read_losses(tmp_path / "g.csv")


@pytest.mark.parametrize("heading", ["delivery_ms", "loss (dB)"])
def test_a_heading_with_another_unit_names_no_rate(tmp_path, heading):
    assert losses_of(table(tmp_path, f"source,target,{heading}", [("a", "b", 3), ("b", "c", 0.5)])) == {}


def test_directions_with_their_own_weights_and_rates_need_a_direction():
    graph = nx.DiGraph((k, 1 - k, {"loss": 0.1, "weight": k + 1}) for k in range(2))
    with pytest.raises(InputError, match="another weight"):
        read_input(graph)
    assert read_input(graph, directed=True).directed


@pytest.mark.parametrize(("heading", "cell"), [("reliability", str), ("quality (%)", lambda p: round(100 * p))])
def test_shares_under_an_unknown_heading_need_a_role(tmp_path, heading, cell):
    path = table(tmp_path, f"source,target,{heading}", [("a", "b", 0.9), ("b", "c", 0.5)], cell)
    with pytest.raises(InputError, match="--header source,target,delivery to use it"):
        topokit.spectral_gap(path)
    assert losses_of(path, header="source,target,delivery") == {"ab": 0.1, "bc": 0.5}
    assert topokit.read_graph(path).edges[0, 1][heading] == float(cell(0.9))


def test_percentages_with_zeros_do_not_link_dead_pairs(tmp_path):
    with pytest.raises(InputError, match="the delivery is '90'"):
        read_input(table(tmp_path, "src,dst,pdr", HEARD, lambda p: round(100 * p)))


@pytest.mark.parametrize("headings", ["delivery_ms,loss", "loss (dB),loss_rate", "x,loss (0-1)", "x,loss [fraction]"])
def test_a_rate_column_is_preferred_to_one_with_another_unit(tmp_path, headings):
    path = table(tmp_path, f"source,target,{headings}", [("a", "b", "0.5,0.1")])
    assert losses_of(path) == losses_of(nx.from_pandas_edgelist(pd.read_csv(path), edge_attr=True)) == {"ab": 0.1}
    assert read_losses(path).rows == (("a", "b", 0.1),)


def test_a_column_of_floats_names_the_same_nodes(tmp_path):
    rows = [(ord(u) - 97, ord(v) - 97.0, p) for u, v, p in [*HEARD, ("a", "a", 1)]]
    assert losses_of(table(tmp_path, "src,dst,pdr", rows)) == {"01": 0.55, "12": 0.2, "23": 0.75}


@pytest.mark.parametrize("as_graph", [False, True])
@pytest.mark.parametrize("heading", ["latency", "rtt", "bandwidth"])
def test_a_table_with_latencies_is_an_edge_list(tmp_path, heading, as_graph):
    path = table(tmp_path, f"source,target,{heading},loss", [(k, k + 1, f"{9 - k},0.{k}") for k in range(4)])
    assert losses_of(path, as_graph=as_graph) == {"01": 0, "12": 0.1, "23": 0.2, "34": 0.3}
    assert f"the {heading} of its edges was ignored" in " ".join(read_input(path, as_graph=as_graph).notes)


def test_a_network_with_wildcards_is_no_edge_list(tmp_path):
    with pytest.raises(InputError, match="--links FILE"):
        read_input(table(tmp_path, "from,to,bandwidth", [("*", "a", "1Gbit/s"), ("a", "b", "1Mbit/s")]))


@pytest.mark.parametrize("heading", ["time", "channel"])
def test_a_repeated_survey_names_the_option_and_then_takes_the_mean(tmp_path, heading):
    rows = [(u, v, f"{11 + k},{p + (0 < p < 1) * (k - 0.5) / 5:.1f}") for k in range(2) for u, v, p in HEARD]
    path = table(tmp_path, f"src,dst,{heading},pdr", rows)
    with pytest.raises(InputError, match="--header source,target,-,delivery "):
        read_input(path)
    assert losses_of(path, header="source,target,-,delivery") == LOSSES
    assert ("a", "b", 0.55) in read_losses(path, "source,target,-,delivery").rows
    with pytest.raises(InputError, match="another rate"):
        read_losses(path)


@pytest.mark.filterwarnings("ignore::topokit.errors.InputWarning")
def test_a_matrix_of_delivery_rates_is_read_like_its_list(tmp_path):
    right = topokit.with_failures(table(tmp_path, "src,dst,pdr", HEARD))
    frame = pd.DataFrame(HEARD, columns=["src", "dst", "pdr"]).pivot_table("pdr", "src", "dst")
    frame.iloc[::-1].to_csv(tmp_path / "m.csv")
    (100 * frame).round().to_csv(tmp_path / "m.tsv", sep="\t", na_rep="-", index_label="pdr %")
    np.save(tmp_path / "m.npy", array := frame.to_numpy())
    np.savetxt(tmp_path / "m.txt", array)
    for form in (frame, array, array.tolist(), pd.DataFrame(array), *tmp_path.glob("m.*")):
        assert topokit.with_failures(read_input(form, header="delivery")) == right
        assert topokit.with_failures(nx.path_graph("abcd"), link_failures=read_losses(form, "delivery")) == right
    assert losses_of((1 - frame).round(1), header="loss") == LOSSES
    for found in (read_input(tmp_path / "m.csv", as_graph=True), read_losses(tmp_path / "m.csv")):
        assert "--header delivery" in " ".join(found.notes)
    for form, message in ((100 * frame, "row a, column b: the delivery is '90"), (tmp_path / "survey.csv", "square")):
        with pytest.raises(InputError, match=message):
            read_input(form, header="delivery")


def test_directions_without_rates_need_their_reverse(tmp_path):
    (path := tmp_path / "heard.csv").write_text("src,dst\n" + "".join(f"{u},{v}\n" for u, v, p in HEARD if p))
    with pytest.raises(InputError, match=r"line 6: a - c is listed in one direction.*--directed.*--undirected"):
        read_input(path)
    assert [read_input(path, directed=directed).graph.size() for directed in (True, False)] == [8, 5]


@pytest.mark.parametrize("name", ["rates.csv", "rates.npy", "named.csv"])
def test_a_matrix_of_losses_may_be_a_file(tmp_path, name):
    rates = np.add.outer(range(6), range(6)) / 20 * (1 - np.eye(6))
    np.savetxt(tmp_path / "rates.csv", rates, delimiter=",", fmt="%.2f")
    np.save(tmp_path / "rates.npy", rates)
    pd.DataFrame(rates).iloc[::-1, ::-1].to_csv(tmp_path / "named.csv")
    right = topokit.with_failures("ring", 6, link_failures=rates)
    assert topokit.with_failures("ring", 6, link_failures=tmp_path / name) == right


@pytest.mark.integration
def test_recommend_takes_the_links_of_a_weighted_array(short_searches):
    matrix = np.roll(np.diag(np.linspace(0.6, 0.95, 6)), 1, axis=1)
    found = topokit.recommend(matrix + matrix.T, goal="training", max_degree=1)
    assert found.best.schedule == topokit.recommend(matrix + matrix.T > 0, goal="training", max_degree=1).best.schedule


@settings(max_examples=40)
@given(st.lists(st.sampled_from([0, 0.25, 0.5, 1]), min_size=25, max_size=25), st.booleans(), st.randoms())
def test_the_losses_are_those_of_the_matrix_times_its_transpose(cells, lists_zeros, random):
    heard = np.reshape(cells, (5, 5)) * (1 - np.eye(5))
    heard[0, 1] = heard[1, 0] = 0.5
    rows = [(u, v, heard[u, v]) for u in range(5) for v in range(5) if u != v and (lists_zeros or heard[u, v])]
    random.shuffle(rows)
    both = np.triu(heard * heard.T)
    right = {f"{u}{v}": 1 - both[u, v] for u, v in np.argwhere(both)}
    frame = pd.DataFrame(rows, columns=["src", "dst", "pdr"])
    assert losses_of(frame, header="source,target,delivery") == losses_of(heard, header="delivery") == right
    listed = nx.DiGraph(row[:2] for row in rows)
    twice = listed.to_undirected(reciprocal=True)
    if nx.is_connected(twice) or 2 * twice.size() > listed.to_undirected().size():  # otherwise, rows may be links
        assert losses_of(frame) == right


def test_a_loss_that_repeats_in_both_directions_is_the_links_rate_in_every_argument(tmp_path):
    rows = [row for u, v, p in (("a", "b", 0.5), ("b", "c", 0.1)) for row in ((u, v, p), (v, u, p))]
    path = table(tmp_path, "source,target,loss", rows)
    assert losses_of(path) == {"ab": 0.5, "bc": 0.1}
    assert topokit.with_failures(path, link_failures=path) == topokit.with_failures(path)
    assert "same loss in both directions" in " ".join(topokit.with_failures(path).notes)


def test_no_design_on_a_graph_uses_a_dead_link():
    graph = nx.Graph((u, v, {"delivery": float(u + v > 1)}) for u, v in nx.complete_graph(4).edges)
    for design in (topokit.design_graph, *(partial(topokit.design, name, 4) for name in ("matcha", "pairwise"))):
        schedule = design(graph=graph)
        assert not any(W.to_dense()[0, 1] for W in schedule.rule.connections())


@pytest.mark.parametrize("heading", ["rtt_ms", "Bandwidth (Gbps)"])
def test_a_table_of_measurements_points_to_the_option_for_links(tmp_path, heading):
    rows = [(u, v, f"{9 - u}.{v},rack {u}") for u in range(5) for v in range(5) if u != v]
    path = table(tmp_path, f"src,dst,{heading},Notes", rows)
    assert "with --links" in " ".join(read_input(path, as_graph=True).notes)
    with pytest.raises(InputError, match=r"pass the file with --links; .*--header source,target,-,- "):
        read_input(path)
