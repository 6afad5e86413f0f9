"""The best known graphs and bounds, which the searches must keep reaching. No case has a time limit.

Sources of the optima:

- H. Nozaki, "Linear programming bounds for regular graphs" (arXiv 1407.4562): Moore graphs, incidence graphs of
  generalized polygons and triangle-free strongly regular graphs have the least second eigenvalue of all regular graphs
  of their size and degree.
- E. W. Weisstein, "Gewirtz Graph", MathWorld: 56 nodes, degree 10, triangle-free and strongly regular.

The other values are records of earlier versions of topokit, with the default arguments of `learn` or in
`make bench NAME=search`.
"""

import random
from math import sqrt

import networkx as nx
import numpy as np
import pytest

from topokit import design
from topokit.learned import Limits, learn
from topokit.learned.symmetry import HillClimb, SymmetryGroup, candidate_symmetry_groups
from topokit.system.search import Search
from topokit.weights.optimal import weight_problem
from topokit.weights.optimal.methods import solver_iterates

slow = pytest.mark.slow

# Nodes, degree, and the second largest and the smallest eigenvalue of the adjacency matrix.
OPTIMA = [
    pytest.param(10, 3, 1, -2, id="Petersen"),
    pytest.param(14, 3, sqrt(2), -3, id="Heawood", marks=slow),
    pytest.param(16, 5, 1, -3, id="Clebsch", marks=slow),
    pytest.param(30, 3, 2, -3, id="Tutte-Coxeter", marks=slow),
    pytest.param(50, 7, 2, -3, id="Hoffman-Singleton"),
    pytest.param(56, 10, 2, -4, id="Gewirtz", marks=slow),
]
# Nodes, degree, SLEM with the best constant weights to four digits, and searches (by default as `learn` chooses).
RECORDS = [
    pytest.param(64, 8, 0.4202, 1, marks=slow),
    pytest.param(64, 4, 0.6818, None, marks=slow),
    pytest.param(256, 4, 0.7701, None, marks=slow),
    pytest.param(1024, 4, 0.8052, None, marks=slow),
]


def slem_of(found, nodes, degree):
    graph = nx.Graph(found.edges.tolist())
    assert [own for _, own in graph.degree] == [degree] * nodes
    mu = np.linalg.eigvalsh(nx.laplacian_matrix(graph).toarray().astype(float))
    return (mu[-1] - mu[1]) / (mu[-1] + mu[1])


@pytest.mark.parametrize(("nodes", "degree", "second", "smallest"), OPTIMA)
def test_known_optima_are_found(nodes, degree, second, smallest):
    found = learn(Limits(nodes, max_degree=degree), searches=1 if nodes <= 50 else None)
    assert slem_of(found, nodes, degree) == pytest.approx((second - smallest) / (2 * degree - second - smallest))
    if nodes >= 50:  # the report says where the search started
        assert "Z_" in found.method


@pytest.mark.slow
def test_the_gewirtz_graph_is_found_in_a_group_that_the_search_tries():
    group = SymmetryGroup(7, 6, 3, (6, 2))
    assert group in candidate_symmetry_groups(56)
    climb = HillClimb(group, 10, lambda low, high: (high - low) / (high + low), random.Random(0))
    for _ in range(20_000):
        climb.step()
        if climb.best.cost < 0.28:
            break
    assert nx.intersection_array(nx.Graph(climb.best.edges().tolist())) == ([10, 9], [1, 2])


@pytest.mark.timeout(600)  # the largest searches take a minute on an idle machine
@pytest.mark.parametrize(("nodes", "degree", "record", "searches"), RECORDS)
def test_the_best_known_slems_are_reached(nodes, degree, record, searches):
    found = learn(Limits(nodes, max_degree=degree), searches=searches)
    assert round(slem_of(found, nodes, degree), 4) <= record


@slow
def test_the_bound_of_a_large_graph_without_self_loops():
    W = design("random-regular", 2000).round(0)
    graph = nx.Graph((u, v) for u, v in zip(W.source.tolist(), W.target.tolist(), strict=True) if u < v)
    steps = solver_iterates(weight_problem(graph, "fmmc", self_loops=False), "auto", Search())
    for _ in range(30):
        method, found = next(steps)
    assert method == "first-order"
    assert 0.822 <= found.lower <= found.upper
