"""The baselines of learned graphs against enumeration and known graphs."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from bench_search import (
    CORPUS,
    anneal,
    best_named,
    circulant_offsets,
    known_optimum,
    losses_of_quality,
    main,
    random_regular,
    slem,
)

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


def test_known_optima_are_those_of_famous_graphs():
    assert known_optimum(CORPUS["5 nodes, degree 2"]) == pytest.approx(1 - value_of(nx.cycle_graph(5)))
    assert known_optimum(CORPUS["6 nodes, degree 4"]) == pytest.approx(1 - value_of(nx.octahedral_graph()))
    assert known_optimum(CORPUS["14 nodes, degree 3"]) == pytest.approx(1 - value_of(nx.heawood_graph()))
    assert known_optimum(CORPUS["8 nodes, 9 edges"]) is None


@pytest.mark.parametrize(
    ("gaps", "losses"),
    [
        ((4 / 7, 0.3, 0.5), []),
        ((4 / 7, 0.299, 0.5), ["the mean gap falls"]),
        ((4 / 7, 0.29, 0.6), ["8 nodes, 9 edges: the gap falls by more than 1 %"]),
        ((0.57, 0.3, 0.6), ["10 nodes, degree 3: the optimum is lost"]),
    ],
)
def test_each_loss_of_quality_is_reported(gaps, losses):
    def results(gaps):
        names = ("10 nodes, degree 3", "8 nodes, 9 edges", "9 nodes, 14 edges")
        return {name: {"gap": gap} for name, gap in zip(names, gaps, strict=True)}

    assert losses_of_quality(results((4 / 7, 0.3, 0.5)), results(gaps)) == losses
