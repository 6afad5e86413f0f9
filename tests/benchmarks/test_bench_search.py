"""The baselines of learned graphs against enumeration and known graphs."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from bench_search import anneal, best_named, circulant_offsets, main, random_regular, slem

pytestmark = pytest.mark.integration


def value_of(graph):
    return slem(len(graph), np.array(graph.edges))


@pytest.mark.parametrize(("nodes", "degree"), [(12, 4), (12, 5), (15, 6)])
def test_offsets_are_the_best_of_all(nodes, degree):
    opposite = (nodes // 2,) * (degree % 2)
    every = combinations(range(1, (nodes - 1) // 2 + 1), degree // 2)
    least = min(value_of(nx.circulant_graph(nodes, offsets + opposite)) for offsets in every)
    assert value_of(nx.circulant_graph(nodes, circulant_offsets(nodes, degree))) == pytest.approx(least)


def test_named_and_random_graphs_keep_the_degree():
    assert best_named(10, 3) == pytest.approx(3 / 7)  # Petersen
    assert best_named(7, 2) == pytest.approx(value_of(nx.cycle_graph(7)))
    assert random_regular(12, 3, 5) == min(value_of(nx.random_regular_graph(3, 12, seed=seed)) for seed in range(5))


@pytest.mark.slow
def test_the_table(capsys):
    start = value_of(nx.random_regular_graph(3, 10, seed=0))
    assert 3 / 7 - 1e-9 <= anneal(10, 3, 0.05) <= start + 1e-9
    main(["--sizes", "6,4", "--count", "2", "--annealing", "0.01", "--search", "60"])  # ends at the bound
    *_, line = capsys.readouterr().out.splitlines()
    assert line.startswith("| 6 | 4 | ")
    assert line.endswith(" | 0.2000 | 0.2000 |")  # the octahedron
