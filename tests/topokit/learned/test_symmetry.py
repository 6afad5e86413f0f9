"""Graphs with symmetry: their blocks against dense matrices, and what the search finds."""

import random
import time

import networkx as nx
import numpy as np
import pytest

from topokit.learned.symmetry import HillClimb, SymmetryGroup, search_symmetric_graphs

GROUPS = [(7, 1, 1), (12, 1, 1), (4, 2, 3), (7, 3, 2), (9, 6, 4), (6, 2, 1)]
SHORT = [
    SymmetryGroup(7, 6, 2, (6, 1, 1)),
    SymmetryGroup(7, 6, 3, (6, 2)),
    SymmetryGroup(5, 4, 4, (4, 4, 1, 1)),
    SymmetryGroup(8, 2, 3, (2, 2, 1)),
]


def slem(low, high):
    return (high - low) / (high + low) if low > 1e-9 else np.inf


def assert_regular_with_cost(edges, nodes, degree, cost):
    graph = nx.Graph(edges.tolist())
    assert sorted(graph) == list(range(nodes))
    assert {own for _, own in graph.degree} == {degree}
    assert edges.tolist() == sorted([min(edge), max(edge)] for edge in graph.edges)
    values = np.linalg.eigvalsh(nx.laplacian_matrix(graph).toarray().astype(float))
    assert cost == pytest.approx(slem(values[1], values[-1]), abs=1e-9)


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.parametrize(("base", "degree"), [(1, 4), (2, 3), (3, 4), (3, 3)])
def test_fourier_blocks_have_the_eigenvalues_of_the_whole_graph(group, base, degree):
    if base * degree % 2 and group[0] % 2:
        return  # there is no element that is its own inverse
    best = best_after_climbing(SymmetryGroup(*group, (group[1],) * base), degree)
    assert_regular_with_cost(best.edges(), base * group[0] * group[1], degree, best.cost)


def best_after_climbing(group, degree):
    climb = HillClimb(group, degree, slem, random.Random(0))
    for _ in range(60):
        climb.step()
    return climb.best


@pytest.mark.parametrize("group", SHORT)
def test_graphs_on_short_cycles_have_the_symmetry(group):
    best = best_after_climbing(group, 7 if group.m == 5 else 10)
    assert_regular_with_cost(best.edges(), group.nodes, 7 if group.m == 5 else 10, best.cost)
    following = np.concatenate([np.roll(rows, -1) for rows in np.split(range(group.rows), np.cumsum(group.cycles))])
    row, a = np.divmod(best.edges(), group.m)
    for image in (row * group.m + (a + 1) % group.m, following[row] * group.m + a * group.r % group.m):
        assert sorted(np.sort(image).tolist()) == best.edges().tolist()


@pytest.mark.parametrize("group", SHORT[:2])
def test_screening_agrees_with_eigenvalues(group):
    symmetry, arcs, _ = best_after_climbing(group, 10)
    for block, values in zip(symmetry.blocks, symmetry.eigenvalues(arcs), strict=True):
        assert symmetry.has_eigenvalues_between(arcs, block, values[0] - 1e-6, values[-1] + 1e-6)
        assert not symmetry.has_eigenvalues_between(arcs, block, values[0] + 1e-6, np.inf)
        assert not symmetry.has_eigenvalues_between(arcs, block, -np.inf, values[-1] - 1e-6)


@pytest.mark.parametrize("nodes", [3, 8, 13])
def test_the_search_finds_complete_graphs(nodes):
    assert search_results(nodes, nodes - 1, at_most=1e-9)[-1][0] == pytest.approx(0, abs=1e-9)


def search_results(nodes, degree, **options):
    lifts = search_symmetric_graphs(nodes, degree, slem, np.random.default_rng(0), **options)
    return [(lift.cost, lift.edges()) for lift in lifts]


@pytest.mark.parametrize(
    ("nodes", "degree", "most"),
    [(5, 2, 5**-0.5), (10, 3, 3 / 7), (13, 6, 13**-0.5), (16, 3, 0.651086), (64, 4, 0.71), (18, 5, 0.6), (15, 4, 0.6)],
    ids=["ring", "Petersen", "Paley", "Moebius-Kantor", "64", "odd degree", "odd nodes"],
)
def test_graphs_are_regular_and_get_better_until_a_known_one_is_found(nodes, degree, most):
    told, again = (search_results(nodes, degree, at_most=most + 1e-9) for _ in range(2))
    for cost, edges in told:
        assert_regular_with_cost(edges, nodes, degree, cost)
    assert [cost for cost, _ in told] == sorted((cost for cost, _ in again), reverse=True)
    assert told[-1][0] <= most + 1e-9


def test_a_deadline_ends_the_search():
    for _, edges in search_results(5000, 4, deadline=time.monotonic() + 0.2):
        assert np.bincount(edges.ravel()).tolist() == [4] * 5000
