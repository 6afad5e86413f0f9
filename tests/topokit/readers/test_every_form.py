"""A graph means the same in every form: a weight of 0 is no link, and "3" is node 3."""

import json
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import topokit
from topokit import InputError, as_schedule
from topokit.registry import WEIGHTS
from topokit.skew import as_label_counts
from topokit.weights.optimal import optimal_weights

pytestmark = pytest.mark.filterwarnings("ignore::topokit.errors.EdgeWeightsWarning")


def values_of(graph, values=(1,)):
    A = np.zeros((len(graph), len(graph)), dtype=type(values[0]))
    for k, (u, v) in enumerate(graph.edges):
        A[u, v] = A[v, u] = values[k % len(values)]
    return A


GRAPHS = {
    "ring": values_of(nx.cycle_graph(8)),
    "lollipop of 12": values_of(nx.lollipop_graph(4, 8), (0.5, 2.0, 1.25)),  # as text, node 10 precedes node 2
    "star": values_of(nx.star_graph(4), (7, 3)),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def triples(A):
    """List the links, and some of the other pairs with the weight 0."""
    return [(u, v, A[u, v].item()) for u in range(len(A)) for v in range(u + 1, len(A)) if A[u, v] or (u + v) % 2]


def with_zeros(A, kind=nx.Graph):
    graph = kind()
    graph.add_weighted_edges_from(triples(A))
    return graph


def table(A):
    return pd.DataFrame(triples(A), columns=["source", "target", "weight"])


def neighbours(A):
    return {u: np.flatnonzero(row).tolist() for u, row in enumerate(A)}


def saved(name, write, what):
    write(what, name)
    return name


def as_json(what):
    Path("graph.json").write_text(json.dumps(what))
    return "graph.json"


FORMS = {
    "array": lambda A: A,
    "sparse array with stored zeros": lambda A: sparse.coo_array((A.ravel(), np.indices(A.shape).reshape(2, -1))),
    "frame": pd.DataFrame,
    "frame.to_dict": lambda A: pd.DataFrame(A).to_dict(),
    "dictionary of booleans": lambda A: pd.DataFrame(A > 0).to_dict(),
    "dictionary with empty cells": lambda A: pd.DataFrame(A).replace(0, np.nan).to_dict(),
    "frame.to_json": lambda A: saved("frame.json", pd.DataFrame.to_json, pd.DataFrame(A).replace(0, np.nan)),
    "neighbours": neighbours,
    "neighbours as NumPy integers": lambda A: {np.int32(u): np.flatnonzero(row) for u, row in enumerate(A)},
    "neighbours after JSON": lambda A: json.loads(json.dumps(neighbours(A))),
    "neighbours in a file": lambda A: as_json(neighbours(A)),
    "neighbours with attributes": lambda A: nx.to_dict_of_dicts(with_zeros(A)),
    "triples": triples,
    "triples with text": lambda A: [(str(u), v, weight) for u, v, weight in triples(A)],
    "attributes with text": lambda A: [(str(u), v, {"weight": weight}) for u, v, weight in triples(A)],
    "records": lambda A: table(A).to_dict("records"),
    "records in a file": lambda A: as_json(table(A).to_dict("records")),
    "table": table,
    "CSV": lambda A: saved("graph.csv", pd.DataFrame.to_csv, table(A).set_index("source")),
    "graph": with_zeros,
    "graph with text": lambda A: nx.relabel_nodes(with_zeros(A), str),
    "multigraph": lambda A: with_zeros(A, nx.MultiGraph),
    "view of edges": lambda A: with_zeros(A).edges(data=True),
    "list of graphs": lambda A: [with_zeros(A)],
    "function": lambda A: lambda nodes: with_zeros(A),
    "edge list with attributes": lambda A: saved("graph.edgelist", nx.write_edgelist, with_zeros(A)),
    "weighted edge list": lambda A: saved("graph.txt", nx.write_weighted_edgelist, with_zeros(A)),
    "adjacency list": lambda A: saved("graph.adjlist", nx.write_adjlist, nx.Graph(neighbours(A))),
    "GraphML": lambda A: saved("graph.graphml", nx.write_graphml, with_zeros(A)),
    "GML": lambda A: saved("graph.gml", nx.write_gml, with_zeros(A)),
    "Pajek": lambda A: saved("graph.net", nx.write_pajek, with_zeros(A)),
    "node-link": lambda A: as_json(nx.node_link_data(with_zeros(A), edges="edges")),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_has_the_links_of_its_matrix(form):
    for name, A in GRAPHS.items():
        degrees = (A != 0).sum(axis=1)
        W = (A != 0) / (1 + np.maximum.outer(degrees, degrees))
        W += np.diag(1 - W.sum(axis=1))
        schedule = as_schedule(FORMS[form](A), len(A), weights="metropolis")
        np.testing.assert_allclose(schedule.round(0).to_dense(), W, atol=1e-12, err_msg=name)
        assert schedule.labels is None


def test_other_readers_of_a_graph_leave_out_its_zeros_too():
    graph = with_zeros(GRAPHS["ring"])
    assert topokit.fiedler_value(graph) == pytest.approx(2 - np.sqrt(2))
    assert topokit.design_graph(graph).round(0).messages == 16
    assert WEIGHTS["laplacian"].build(graph).messages == optimal_weights(graph).matrix.messages == 16
    assert topokit.design("pairwise", 8, graph=graph) == topokit.design("pairwise", 8, graph=nx.cycle_graph(8))
    assert "a weight of 0 was read as no link" in as_schedule(graph).notes


PATH = nx.path_graph(5)
MEANS = {u: dict.fromkeys([u, *PATH[u]], 1 / (1 + len(PATH[u]))) for u in PATH}
SETS = list(map(set, PATH.edges))
TWICE = nx.Graph({str(u): list(PATH[u]) for u in PATH})
MULTI = nx.to_dict_of_dicts(nx.MultiGraph(PATH))


@pytest.mark.parametrize(
    ("what", "advice", "followed"),
    [
        (MEANS, "from_dict(W, orient='index')", pd.DataFrame.from_dict(MEANS, orient="index")),
        (SETS, "list(map(tuple, sets))", list(map(tuple, SETS))),
        ([set(PATH[u]) for u in PATH], "dict(enumerate(sets))", {u: set(PATH[u]) for u in PATH}),
        (TWICE, "relabel_nodes(graph, str)", nx.relabel_nodes(TWICE, str)),
        (MULTI, "networkx.MultiGraph(dictionary)", nx.MultiGraph(MULTI)),
    ],
)
def test_the_advice_for_an_unclear_form_leads_to_the_graph(what, advice, followed):
    with pytest.raises(InputError) as refusal:
        as_schedule(what)
    assert advice in str(refusal.value)
    assert np.array_equal(as_schedule(followed).round(0).to_dense() != 0, values_of(PATH) + np.eye(5))


def test_files_that_networkx_cannot_read_back_are_refused():
    cities = nx.cycle_graph(["New York", "Boston", "San Diego", "Austin"])
    for write, name in ((nx.write_adjlist, "cities.adjlist"), (nx.write_edgelist, "cities.edgelist")):
        with pytest.raises(InputError, match="names of the nodes contain spaces"):
            as_schedule(saved(name, write, cities))
    for text in ("0:1\n1:2\n2\n", "0:1 2\n1:0 2\n2:0 1\n"):
        Path("colons.adjlist").write_text(text)
        with pytest.raises(InputError, match="with spaces between them; see '0:1'"):
            as_schedule("colons.adjlist")
    assert as_schedule(saved("ports.adjlist", nx.write_adjlist, nx.path_graph(["a:80", "b:80", "c:80"]))).nodes == 3


def test_timedeltas_are_times():
    trace = pd.DataFrame({"time": [0, 0, 86_400, 90_000], "source": list("acba"), "target": list("bdcd")})
    expected = as_schedule(trace, round_length="1h")
    deltas = trace.assign(time=pd.to_timedelta(trace["time"], "s"))
    dated = trace.assign(date=["2024-01-01"] * 2 + ["2024-01-02"] * 2, time=pd.to_timedelta([0, 0, 0, 1], "h"))
    assert expected.period == 26
    assert as_schedule(deltas, round_length="1h") == as_schedule(dated, round_length="1h") == expected


def test_label_counts_in_another_layout_get_advice():
    samples = pd.DataFrame({"hospital": np.arange(1200) % 4 + 1, "label": np.arange(1200) % 3 + 1})
    for table in (samples, samples[:60], saved("few.csv", pd.DataFrame.to_csv, samples[:60]), samples["label"]):
        with pytest.raises(InputError, match=r"pandas\.crosstab"):
            as_label_counts(table)
    assert as_label_counts(pd.crosstab(samples["hospital"], samples["label"])).counts.tolist() == [[100] * 3] * 4
    clients = pd.DataFrame({"client_0": [9, 1], "client_1": [2, 7]})
    with pytest.raises(InputError, match="transpose"):
        as_label_counts(clients)
    assert as_label_counts(clients.T).counts.tolist() == [[9, 1], [2, 7]]
    assert as_label_counts([{0: 9, 1: 1}, {"0": 2, "1": 7}]).counts.tolist() == [[9, 1], [2, 7]]


def test_the_columns_of_an_edge_list_are_not_nodes():
    columns = {"source": ["a", "b", "c"], "target": ["b", "c", "a"]}
    with pytest.raises(topokit.GraphError, match=r"pass pandas\.DataFrame"):
        topokit.as_schedule(columns, directed=False)
    assert topokit.as_schedule(pd.DataFrame(columns)).nodes == 3
    assert topokit.as_schedule({"source": ["target"], "target": ["source"]}).nodes == 2
