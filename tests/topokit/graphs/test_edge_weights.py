"""A graph's edge weights are used, or the user is told that they are not."""

from math import cos, pi

import networkx as nx
import pytest

import topokit
from topokit.errors import EdgeWeightsWarning


def ring(nodes=8):
    return nx.Graph((i, (i + 1) % nodes, {"weight": 0.05}) for i in range(nodes))


CALLS = {
    "analyze": topokit.analyze,
    "as_schedule": topokit.as_schedule,
    "design": topokit.design,
    "compare": topokit.compare,
    "sparse": lambda graph: topokit.design_graph(nx.to_scipy_sparse_array(graph)),
    "matcha": lambda graph: topokit.design("matcha", 8, graph=graph),
    "pairwise": lambda graph: topokit.design("pairwise", 8, graph=graph),
    "function": lambda graph: topokit.design(f"{__name__}:ring", 8),
}


@pytest.mark.parametrize("call", CALLS)
def test_ignored_weights_give_one_warning_at_the_callers_line(call):
    with pytest.warns(EdgeWeightsWarning, match="edges were ignored") as caught:
        CALLS[call](ring())
    assert [warning.filename for warning in caught] == [__file__]


def test_a_chosen_rule_gives_only_a_note():
    assert 'weights="given"' in topokit.analyze(topokit.design(ring(), weights="laplacian")).notes[0]


def test_given_weights_are_used(tmp_path):
    nx.write_graphml(ring(), tmp_path / "ring.graphml")
    plain = nx.cycle_graph(8)
    plain.edges[0, 1]["weight"] = 0.05
    plain.graph["edge_default"] = {"weight": 0.05}
    nx.write_graphml(plain, tmp_path / "default.graphml")
    for source in (ring(), tmp_path / "ring.graphml", tmp_path / "default.graphml"):
        schedule = topokit.as_schedule(source, weights="given")
        reading = "read as an undirected graph of 8 nodes, with given weights"
        assert schedule.notes == (() if isinstance(source, nx.Graph) else (reading,))
        assert topokit.analyze(schedule).spectral_gap == pytest.approx(0.1 * (1 - cos(pi / 4)))


@pytest.mark.parametrize(
    ("text", "column"),
    [
        ("source,target,w\na,b,0.1", "w"),
        ("source,target,weight,weight\na,b,1,0.1", "column 4"),
        ("a b {'strength': 0.1}", "strength"),
    ],
)
def test_numbers_under_another_name_give_a_note(tmp_path, text, column):
    (tmp_path / "edges.csv").write_text(text)
    assert f"the numbers in '{column}' were ignored" in topokit.read_graph(tmp_path / "edges.csv").graph["notes"][0]


@pytest.mark.parametrize("call", [*(name for name in CALLS if name != "function"), "rounds"])
def test_values_that_cannot_be_mixing_weights_give_only_a_note(call, recwarn):
    counts = nx.Graph((i, (i + 1) % 8, {"weight": 1 + i}) for i in range(8))
    result = topokit.design([counts, counts]) if call == "rounds" else CALLS[call](counts)
    note = (result.left_out if call == "compare" else result.notes)[-1]
    assert "edges were ignored" in note
    assert "as mixing weights" not in note
    assert not recwarn
