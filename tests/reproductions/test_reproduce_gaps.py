"""The controls of the learned graph, and the manual's table of gaps."""

import runpy

import networkx as nx
import numpy as np
import pytest
from reproduce_gaps import FACTOR, SIZES, row
from training_runs import DOCS

from topokit import design

from support.pages import marked_rows

pytestmark = pytest.mark.integration


def test_a_shuffled_lattice_is_the_lattice_with_other_neighbours():
    shuffled_lattice = runpy.run_path(str(DOCS / "examples" / "papers" / "controls.py"))["shuffled_lattice"]
    lattice = nx.circulant_graph(32, [1, 2])
    shuffled = shuffled_lattice(32)
    assert nx.is_isomorphic(shuffled, lattice)
    common_edges = np.sum(nx.to_numpy_array(shuffled) * nx.to_numpy_array(lattice)) / 2
    assert common_edges < lattice.size() / 4


def test_the_control_for_the_weight_has_the_learned_graph_with_other_neighbours():
    controls = runpy.run_path(str(DOCS / "examples" / "papers" / "controls.py"))
    first, second = (controls["shuffled_learned"](10, seed) for seed in (0, 1))
    assert first.size() == 20
    assert nx.is_isomorphic(first, second)
    assert set(first.edges) != set(second.edges)
    matrix = np.asarray(design(first, weights=controls["quarter_weights"]))
    assert matrix == pytest.approx(np.eye(10) - nx.laplacian_matrix(first).toarray() / 4)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "degree"), SIZES)
def test_the_manual_shows_the_gaps_and_their_rounds(nodes, degree):
    [cells] = [cells for cells in marked_rows("learned.md", "gaps") if cells[:2] == [str(nodes), str(degree)]]
    shown = np.array(cells, dtype=float)
    # With another CPU's rounding, the search can end at a slightly different graph.
    assert shown == pytest.approx(np.array(row(nodes, degree), dtype=float), rel=0.1)
    gaps, rounds = shown[2:4], shown[4:]
    assert rounds == pytest.approx(np.log(FACTOR) / -np.log(1 - gaps), abs=1)
