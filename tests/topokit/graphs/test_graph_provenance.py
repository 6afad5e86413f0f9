"""The names, positions and links that a schedule keeps of the user's graph."""

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

from topokit import Schedule, design
from topokit.graphs import provenance

POINTS = {30: (0.0, 1.5), 10: (2.0, -1.0), 20: (4.0, 0.25)}
POSITIONS = {"x": [2.0, 4.0, 0.0], "y": [-1.0, 0.25, 1.5]}
LINKS = {"source": [0, 0], "target": [1, 2]}


def placed(attributes):
    graph = nx.path_graph(POINTS)
    nx.set_node_attributes(graph, {node: attributes(*point) for node, point in POINTS.items()})
    return graph


@pytest.mark.parametrize(
    ("attributes", "suffix"),
    [
        (lambda x, y: {"pos": np.array([x, y, 7])}, None),
        (lambda x, y: {"pos": [x, y]}, "gml"),
        (lambda x, y: {"graphics": {"x": x, "y": y}}, "gml"),
        (lambda x, y: {"Longitude": x, "Latitude": y}, "gml"),
        (lambda x, y: {"x": str(x), "y": y}, "graphml"),
        (lambda x, y: {"pos": f"{x},{y}!"}, "graphml"),
    ],
)
def test_schedules_on_a_graph_keep_its_positions(attributes, suffix, tmp_path):
    graph = placed(attributes)
    if suffix:
        getattr(nx, f"write_{suffix}")(graph, graph := tmp_path / f"graph.{suffix}")
    for schedule in (design(graph), design("matcha", 3, graph=graph), design("pairwise", 3, graph=graph)):
        stored = Schedule.loads(schedule.dumps()).provenance
        assert (stored["labels"], stored["positions"], stored["graph_links"]) == ([10, 20, 30], POSITIONS, LINKS)


@pytest.mark.parametrize(
    "attributes",
    [
        lambda x, y: {},
        lambda x, y: {"pos": "left"},
        lambda x, y: {"pos": (0, 0)},
        lambda x, y: {"x": x or None, "y": y},
    ],
)
def test_without_all_positions_only_the_labels_are_kept(attributes):
    assert provenance.graph_provenance(placed(attributes)) == {"labels": [10, 20, 30]}


def test_links_are_kept_on_request_unless_there_are_too_many(monkeypatch):
    adjacency = sparse.csr_array([[1, 1, 0], [1, 0, 0], [1, 0, 0]])
    assert provenance.graph_provenance(adjacency, with_links=True) == {"graph_links": LINKS}
    monkeypatch.setattr(provenance, "MAX_STORED_LINKS", 1)
    assert provenance.graph_provenance(adjacency, with_links=True) == {}
