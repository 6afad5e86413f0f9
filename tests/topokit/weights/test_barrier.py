"""Local search: the barrier against dense eigenvalues, and what is found against all small graphs."""

import math
import time

import networkx as nx
import numpy as np
import pytest

from topokit.learned import Limits, learn
from topokit.learned.barrier import LocalSearch, SpectralBarrier, barrier_search
from topokit.learned.moves import EdgeListGraph, GraphBatch, candidate_moves
from topokit.learned.objectives import SPECTRAL_OBJECTIVES
from topokit.learned.starts import random_connected_graph
from topokit.weights.optimal import optimal_weights

from support.oracles.small_graphs import OPTIMAL, laplacian, least_cost, small_graphs

ALL = 10**6


def potential(matrix, low, high):
    """-log det(L - low I) - log det(high I - L) off the constant vector; infinite beyond the levels."""
    values = np.linalg.eigvalsh(matrix + np.full_like(matrix, 1e3 / len(matrix)))[:-1]  # the constant is last
    total = 0.0
    for level, side in ((low, 1), (high, -1)):
        if level is not None:
            off = side * (values - level)
            total += -np.log(off).sum() if off.min() > 0 else math.inf
    return total


KINDS = {"swaps": (2, 2), "exchanges": (1, 1), "additions": (0, 1), "deletions": (1, 0)}


def all_moves(batch, rng):
    return candidate_moves(batch, [Limits(batch.nodes)] * len(batch), [rng] * len(batch), ALL)


def moves_of(kind, batch, rng):
    """Up to 80 random moves of one kind."""
    moves = all_moves(batch, rng)
    counts = (moves.edges()[:, :, 0] >= 0).reshape(-1, 2, 2).sum(axis=2)
    indices = rng.permutation(np.flatnonzero((counts == KINDS[kind]).all(axis=1)))
    return moves.select(np.sort(indices[:80]))


def gains_of(barrier, moves):
    allowed, gains = barrier.score_moves(moves)
    every = np.full(len(moves), -math.inf)
    every[allowed] = gains
    return every


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("sides", ["both", "low", "high"])
def test_gains_are_those_of_all_eigenvalues(kind, sides):
    rng = np.random.default_rng(list(KINDS).index(kind))
    batch = GraphBatch.of(*(random_connected_graph(Limits(9, edges=edges), rng) for edges in (17, 14)))
    moves = moves_of(kind, batch, rng)
    assert len(moves) >= 15
    levels = [
        (0.98 * low if sides != "high" else None, 1.02 * high if sides != "low" else None)
        for low, high in batch.extreme_eigenvalues
    ]
    expected = []
    for index, graph in enumerate(moves.graph.tolist()):
        after = batch.after_moves(moves.select(np.array([index])))
        old, new = (potential(laplacian(9, each[graph].edges), *levels[graph]) for each in (batch, after))
        expected.append(old - new)
    barrier = SpectralBarrier(
        batch.laplacians, [tuple(level for level in pair if level is not None) for pair in levels]
    )
    np.testing.assert_allclose(gains_of(barrier, moves), expected, atol=1e-6)


def test_resolvents_follow_many_moves():
    rng = np.random.default_rng(5)
    batch = GraphBatch.of(*(random_connected_graph(Limits(12, edges=30), rng) for _ in range(2)))
    levels = [(1e-3, 40.0), (1e-2, 30.0)]
    barrier = SpectralBarrier(batch.laplacians, levels)
    for kind in [*KINDS] * 15:
        moves = moves_of(kind, batch, rng)
        move = moves.select(rng.choice(np.flatnonzero(gains_of(barrier, moves) > -10), size=1))
        barrier.apply_moves(move)
        batch = batch.after_moves(move)
    moves = all_moves(batch, rng)
    np.testing.assert_allclose(
        gains_of(barrier, moves), gains_of(SpectralBarrier(batch.laplacians, levels), moves), atol=1e-6
    )


@pytest.mark.parametrize("name", SPECTRAL_OBJECTIVES)
def test_costs_are_those_of_dense_matrices(name):
    objective = SPECTRAL_OBJECTIVES[name]
    batch = GraphBatch.of(*(EdgeListGraph(5, np.array(graph.edges)) for graph, _ in small_graphs(5)))
    assert objective.costs(batch) == pytest.approx([costs[name] for _, costs in small_graphs(5)], abs=1e-9)
    for low, high in batch.extreme_eigenvalues:
        below, *above = objective.barrier_levels(low, high, 0.2)
        assert below < low
        assert not above if name == "fiedler" else above[0] > high
    assert objective.cost(EdgeListGraph(4, np.array([[0, 1], [2, 3]]))) == math.inf


# One search


def run_barrier_search(objective, start, limits, rng, **options):
    """The best graph of a search, and its cost."""
    found = list(barrier_search(SPECTRAL_OBJECTIVES[objective], [LocalSearch(0, start, limits, rng)], **options))
    costs = [cost for _, _, cost in found]
    assert costs == sorted(costs, reverse=True)
    return found[-1][1:]


def test_a_search_ends_at_its_bound_and_at_its_deadline():
    limits = Limits(10, max_degree=3)
    for objective, bound in (("laplacian", 3 / 7), ("fiedler", -2.0), ("eigenratio", 2.5)):
        rng = np.random.default_rng(0)
        _, least = run_barrier_search(
            objective, random_connected_graph(limits, rng), limits, rng, cycles=1000, bound=bound
        )
        assert least == pytest.approx(bound)
    start = random_connected_graph(limits, rng)
    past = run_barrier_search("laplacian", start, limits, rng, cycles=5, deadline=time.monotonic() - 1)
    np.testing.assert_array_equal(past[0].edges, start.edges)


@pytest.mark.parametrize("limits", [Limits(2), Limits(3), Limits(3, edges=2), Limits(4)])
def test_a_search_ends_if_no_move_is_possible(limits):
    rng = np.random.default_rng(0)
    fixed = Limits(limits.nodes, edges=limits.most_edges, min_edges=limits.most_edges)
    assert math.isfinite(run_barrier_search("laplacian", random_connected_graph(fixed, rng), fixed, rng, cycles=1)[1])


# What is found, against all graphs


def learn_until(optimum, limits, objective, **options):
    """Learn with the usual number of searches, cut short once the optimum is reached: the rest can find no better."""

    def better(seconds, value):
        if abs(value - optimum) < 1.5e-5:  # certificates of optimal weights are so wide
            raise KeyboardInterrupt

    found = learn(limits, objective, on_better=better, **options)
    assert limits.broken(found.edges) is None
    return found


@pytest.mark.parametrize("objective", SPECTRAL_OBJECTIVES)
@pytest.mark.parametrize(
    "limits",
    [
        Limits(5, edges=6),
        Limits(6, edges=7, min_edges=7),
        Limits(6, max_degree=3, edges=8),
        pytest.param(Limits(6, max_degree=3), marks=pytest.mark.slow),
        *(pytest.param(Limits(7, edges=edges), marks=pytest.mark.slow) for edges in (8, 10, 13)),
    ],
    ids=str,
)
def test_the_best_of_all_graphs_is_found(objective, limits):
    optimum = SPECTRAL_OBJECTIVES[objective].value_from_cost(least_cost(objective, limits)[0])
    assert learn_until(optimum, limits, objective, structured=False).value == pytest.approx(optimum, abs=2e-5)


def test_fewer_edges_are_used_where_they_are_better():
    optimum, edges = least_cost("laplacian", Limits(7, edges=10))
    assert edges == 9
    assert len(learn_until(optimum, Limits(7, edges=10), "laplacian", seed=1).edges) == 9


@pytest.mark.parametrize("kind", ["fmmc", "fdla"])
@pytest.mark.parametrize(
    "size", [pytest.param(size, marks=[pytest.mark.slow] * (size > (5, 6))) for size in OPTIMAL], ids=str
)
def test_the_best_graph_with_optimal_weights_is_found(size, kind):
    optimum = OPTIMAL[size][kind == "fdla"]
    found = learn_until(optimum, Limits(size[0], edges=size[1], min_edges=size[1]), kind)
    assert optimal_weights(found.adjacency, kind).slem == pytest.approx(optimum, abs=2e-6)


@pytest.mark.parametrize("structured", [False, True])
def test_the_petersen_graph_is_found_and_known_to_be_the_best(structured):
    found = learn(Limits(10, max_degree=3), structured=structured)
    assert found.value == pytest.approx(3 / 7, abs=1e-9)
    assert found.stopped == "bound"
    assert nx.is_isomorphic(nx.from_edgelist(found.edges), nx.petersen_graph())
