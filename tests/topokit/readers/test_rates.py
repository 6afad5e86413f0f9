"""A measured table gives the links and their failures."""

from functools import partial

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import topokit
from topokit.errors import InputError, InputWarning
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
def test_the_directions_multiply_and_dead_ones_leave_no_link(tmp_path, header, cell):
    path = table(tmp_path, header, HEARD, cell)
    with pytest.warns(InputWarning, match=LEFT_OUT):
        assert losses_of(path) == LOSSES
    with pytest.warns(InputWarning):
        schedule, failing = topokit.as_schedule(path), topokit.with_failures(path)
    assert [note for note in schedule.notes if "left out" in note or "one-way" in note] == [LEFT_OUT]
    assert topokit.with_failures(schedule, link_failures=path) == failing
    assert failing.rule.link_failures.content()["loss"] == list(LOSSES.values())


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
    with pytest.warns(InputWarning, match="left out"):
        links = read_input(table(tmp_path, "src,dst,pdr", HEARD), directed=True)
    assert {(u, v) for u, v, _ in links.losses} == {(ord(u) - 97, ord(v) - 97) for u, v, p in HEARD if p}
    assert read_input(nx.DiGraph((k, (k + 1) % 3, {"loss": 0.1}) for k in range(3))).directed


def test_other_measurements_beside_the_rates_raise_no_doubt(tmp_path):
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
def test_bad_rates_are_named(tmp_path, rows, message):
    with pytest.raises(InputError, match=message):
        read_input(table(tmp_path, "src,dst,pdr", rows))


def test_an_edge_without_a_rate_is_named():
    with pytest.raises(InputError, match="the edge 1 - 2 has no delivery or loss rate"):
        read_input(nx.Graph([(0, 1, {"loss": 0.1}), (1, 2)]))


def test_directions_without_rates_are_counted(tmp_path):
    (path := tmp_path / "heard.csv").write_text("src,dst\n" + "".join(f"{u},{v}\n" for u, v, p in HEARD if p))
    with pytest.warns(InputWarning, match="2 rows without a reverse, the first in line 6"):
        read_input(path)


@pytest.mark.parametrize("name", ["rates.csv", "rates.npy", "named.csv"])
def test_a_matrix_of_losses_may_be_a_file(tmp_path, name):
    rates = np.add.outer(range(6), range(6)) / 20 * (1 - np.eye(6))
    np.savetxt(tmp_path / "rates.csv", rates, delimiter=",", fmt="%.2f")
    np.save(tmp_path / "rates.npy", rates)
    pd.DataFrame(rates).iloc[::-1, ::-1].to_csv(tmp_path / "named.csv")
    right = topokit.with_failures("ring", 6, link_failures=rates)
    assert topokit.with_failures("ring", 6, link_failures=tmp_path / name) == right


def test_recommend_takes_the_links_of_a_weighted_array(short_searches):
    matrix = np.roll(np.diag(np.linspace(0.6, 0.95, 6)), 1, axis=1)
    with pytest.warns(topokit.errors.EdgeWeightsWarning):
        found = topokit.recommend(matrix + matrix.T, goal="training", max_degree=1)
    assert found.best.schedule == topokit.recommend(matrix + matrix.T > 0, goal="training", max_degree=1).best.schedule


@pytest.mark.filterwarnings("ignore::topokit.errors.InputWarning")
@settings(max_examples=40)
@given(st.lists(st.sampled_from([0, 0.25, 0.5, 1]), min_size=25, max_size=25), st.booleans(), st.randoms())
def test_the_losses_are_those_of_the_matrix_times_its_transpose(cells, lists_zeros, random):
    heard = np.reshape(cells, (5, 5)) * (1 - np.eye(5))
    heard[0, 1] = heard[1, 0] = 0.5
    rows = [(u, v, heard[u, v]) for u in range(5) for v in range(5) if u != v and (lists_zeros or heard[u, v])]
    random.shuffle(rows)
    both = np.triu(heard * heard.T)
    right = {f"{u}{v}": 1 - both[u, v] for u, v in np.argwhere(both)}
    assert losses_of(pd.DataFrame(rows, columns=["src", "dst", "pdr"])) == right


def test_a_loss_that_repeats_in_both_directions_is_the_links_rate_in_every_argument(tmp_path):
    rows = [row for u, v, p in (("a", "b", 0.5), ("b", "c", 0.1)) for row in ((u, v, p), (v, u, p))]
    path = table(tmp_path, "source,target,loss", rows)
    assert losses_of(path) == {"ab": 0.5, "bc": 0.1}
    assert topokit.with_failures(path, link_failures=path) == topokit.with_failures(path)
    assert "same loss in both directions" in " ".join(topokit.as_schedule(path).notes)


def test_no_design_on_a_graph_uses_a_dead_link():
    graph = nx.Graph((u, v, {"delivery": float(u + v > 1)}) for u, v in nx.complete_graph(4).edges)
    for design in (topokit.design_graph, *(partial(topokit.design, name, 4) for name in ("matcha", "pairwise"))):
        with pytest.warns(InputWarning, match="left out 1 pair"):
            schedule = design(graph=graph)
        assert not any(W.to_dense()[0, 1] for W in schedule.rule.connections())


def test_a_time_that_differs_by_direction_is_not_suggested_as_a_weight(tmp_path):
    rows = [(u, v, f"{9 - u}.{v}") for u in range(5) for v in range(5) if u != v]
    notes = " ".join(read_input(table(tmp_path, "src,dst,rtt_ms", rows), as_graph=True).notes)
    assert "--header source,target,-" in notes
    assert "source,target,weight" not in notes
