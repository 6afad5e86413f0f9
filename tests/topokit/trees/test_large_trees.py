"""Reports of trees that are too large for dense matrices, against closed forms."""

import networkx as nx
import numpy as np
import pytest

from topokit import analyze, design
from topokit.convergence.acid import effective_resistances
from topokit.convergence.neighbours import effective_neighbours
from topokit.errors import InputError


@pytest.mark.integration
def test_the_report_of_a_long_path_is_complete():
    n = 5000
    report = analyze(design("path", n))
    squares = (1 - 2 / 3 * (1 - np.cos(np.pi * np.arange(n) / n))) ** 2
    exact = n / (0.01 * (squares / (1 - 0.99 * squares)).sum())
    low, high = report.effective_neighbours.interval
    assert 0.9 * exact < low < exact < high < 1.1 * exact
    assert round(report.effective_neighbours.value, 1) == 17.7
    assert report.to_dict()["spectrum"]["failure"] == 0.0
    assert (report.resistance.method, report.acid.method) == ("tree", "tree")
    assert report.resistance.kirchhoff == pytest.approx((n**3 - n) / 6)


def test_resistances_of_a_weighted_tree_against_the_pseudo_inverse():
    tree = nx.random_labeled_tree(30, seed=0)
    nx.set_edge_attributes(tree, {edge: 1 + k / 7 for k, edge in enumerate(tree.edges)}, "weight")
    found = effective_resistances(nx.to_scipy_sparse_array(tree))
    assert found.largest == (1.0, 1.0)
    assert found.kirchhoff == pytest.approx(30 * np.trace(np.linalg.pinv(nx.laplacian_matrix(tree).toarray())))


@pytest.mark.parametrize(
    ("given", "said"), [({"probes": 1}, "at least 2 probes"), ({"confidence": 1}, "between 0 and")]
)
def test_invalid_arguments_of_size_estimates_are_refused(given, said):
    with pytest.raises(InputError, match=said):
        effective_neighbours(design("path", 4), **given)
