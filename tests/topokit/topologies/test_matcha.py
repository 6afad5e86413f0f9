"""MATCHA: matchings of a graph, the best probabilities within a budget, and the best weight for them."""

from itertools import product
from math import cos, log, pi

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit import design
from topokit.errors import ConvergenceError, GraphError, InputError
from topokit.graphs.matchings import decompose_by_maximum_matchings, decompose_into_matchings
from topokit.topologies.matcha import activation_probabilities, matcha_rounds, mixing_weight

from support.oracles.small_graphs import atlas, laplacian

# The 8-node Erdos-Renyi graph of the paper's Figure 1a, as the authors' code decomposes it.
GRAPH_0 = [
    [(1, 5), (6, 7), (0, 4), (2, 3)],
    [(1, 7), (3, 6)],
    [(1, 0), (3, 7), (5, 6)],
    [(1, 2), (7, 0)],
    [(3, 1)],
]
# budget: probabilities (where the optimum is unique), mu_2, alpha, rho; solved as semidefinite programmes.
OPTIMA_0 = {
    0.1: ((0.19674, 0, 0.15163, 0.15163, 0), 0.112240, 0.562072, 0.936794),
    0.3: (None, 0.336721, 0.514798, 0.776525),
    0.5: ((0.98372, 0, 0.75814, 0.75814, 0), 0.561202, 0.396430, 0.643975),
    0.7: ((1, 0, 1, 1, 0.5), 0.663253, 0.340931, 0.600962),
    1.0: ((1, 1, 1, 1, 1), 0.670023, 2 / 7, 0.653777),
}


def max_matchings(graph):
    return max(dict(graph.degree).values()) + (not nx.is_bipartite(graph))


def assert_decomposition(graph, matchings):
    assert len(matchings) <= max_matchings(graph)
    assert all(len(np.unique(edges)) == edges.size > 0 for edges in matchings)
    found = sorted(tuple(edge) for edges in matchings for edge in edges.tolist())
    assert found == sorted((min(edge), max(edge)) for edge in graph.edges)


def test_every_small_graph_is_split_into_matchings():
    graphs = [graph for graph in atlas() if 1 < len(graph) < 7 and nx.is_connected(graph)]
    assert len(graphs) == 142
    for graph in graphs:
        assert_decomposition(graph, decompose_into_matchings(graph))


def test_largest_matchings_split_a_graph_whatever_the_order_of_edges():
    graph = nx.karate_club_graph()
    reverse = nx.Graph(list(graph.edges)[::-1])
    one, other = (decompose_by_maximum_matchings(each, lambda rest, node: len(rest[node])) for each in (graph, reverse))
    assert_decomposition(graph, one)
    assert len(one[0]) == 13
    assert [edges.tolist() for edges in one] == [edges.tolist() for edges in other]


def test_large_matchings_save_rounds_at_equal_time():
    """The edge colouring needs 19.2 rounds, and a known split into large matchings 13.2."""
    graph = nx.Graph({0: [1, 4, 6], 1: [3, 4, 6], 2: [3, 4, 6], 3: [5, 6], 4: [6, 7], 5: [6, 7], 6: [7]})
    schedule = design("matcha", 8, graph=graph)
    assert sum(schedule.rule.probabilities) <= 3.5 + 1e-5
    assert log(1e-6) / log(schedule.claims.expected_contraction) < 1.05 * 13.2


@pytest.mark.parametrize("graph", [nx.barbell_graph(5, 0), nx.complete_graph(6), nx.wheel_graph(7)], ids=str)
def test_the_chosen_split_is_never_slower_than_the_edge_colouring(graph):
    chosen = design("matcha", len(graph), graph=graph, budget=0.3)
    plain = matcha_rounds(decompose_into_matchings(graph), len(graph), 0.3)
    assert sum(chosen.rule.probabilities) <= 0.3 * min(len(plain.matchings), len(chosen.rule.matchings)) + 1e-5
    assert (
        chosen.claims.expected_contraction <= mixing_weight(plain.matchings, len(graph), plain.probabilities)[1] + 1e-5
    )


@given(st.integers(2, 40), st.floats(0.1, 1), st.integers(0, 10**6))
@settings(max_examples=5, deadline=None)
def test_random_graphs_are_split_whatever_the_order_of_edges(nodes, probability, seed):
    graph = nx.compose(nx.gnp_random_graph(nodes, probability, seed=seed), nx.path_graph(nodes))
    matchings = decompose_into_matchings(graph)
    assert_decomposition(graph, matchings)
    shuffled = nx.empty_graph(np.random.default_rng(seed).permutation(nodes).tolist())
    shuffled.add_edges_from((v, u) for u, v in list(graph.edges)[::-1])
    assert [edges.tolist() for edges in decompose_into_matchings(shuffled)] == [edges.tolist() for edges in matchings]


def test_the_number_of_matchings():
    for graph, count in ((nx.cycle_graph(7), 3), (nx.petersen_graph(), 4), (nx.complete_bipartite_graph(6, 4), 6)):
        assert len(decompose_into_matchings(graph)) == count


@pytest.mark.parametrize("budget", OPTIMA_0)
def test_probabilities_and_weight_match_the_known_optima_of_graph_0(budget):
    expected, mu2, alpha, rho = OPTIMA_0[budget]
    probabilities, found, bound = activation_probabilities(GRAPH_0, 8, budget)
    if expected is not None:
        np.testing.assert_allclose(probabilities, expected, atol=6e-6)
    assert found == pytest.approx(mu2, abs=6e-7)
    assert found <= bound <= found * (1 + 1e-7)
    assert mixing_weight(GRAPH_0, 8, probabilities.tolist()) == pytest.approx((alpha, rho), abs=5e-6)


@pytest.mark.parametrize("budget", [0.15, 0.65])
def test_grid_search_finds_no_better_probabilities(budget):
    matchings = decompose_into_matchings(nx.lollipop_graph(3, 2))
    laplacians = [laplacian(5, edges) for edges in matchings]
    probabilities, mu2, bound = activation_probabilities(matchings, 5, budget)
    assert probabilities.sum() <= budget * 3 * (1 + 1e-12)

    def connectivity(chances):
        return np.linalg.eigvalsh(sum(p * L for p, L in zip(chances, laplacians, strict=True)))[1]

    assert connectivity(probabilities) == pytest.approx(mu2, rel=1e-9)
    grid = (np.array(p) / 10 for p in product(range(11), repeat=3) if sum(p) <= 30 * budget + 1e-9)
    assert max(map(connectivity, grid)) <= bound


@pytest.mark.parametrize("graph", [nx.star_graph(9), nx.cycle_graph(12), nx.path_graph(200)], ids=str)
def test_equal_matchings_get_equal_probabilities(graph):
    connectivity = {10: 1, 12: 2 - 2 * cos(2 * pi / 12), 200: 2 - 2 * cos(pi / 200)}[len(graph)]
    probabilities, mu2, bound = activation_probabilities(decompose_into_matchings(graph), len(graph), 0.1)
    np.testing.assert_allclose(probabilities, 0.1, rtol=1e-6 if len(graph) < 200 else 0.02)
    assert mu2 == pytest.approx(0.1 * connectivity, rel=1e-4)
    assert bound <= mu2 * (1 + 1e-5)


def test_the_mixing_weight_minimises_the_expected_contraction():
    graph = nx.compose(nx.gnp_random_graph(7, 0.3, seed=0), nx.path_graph(7))
    matchings = decompose_into_matchings(graph)
    chances = np.random.default_rng(0).uniform(0.1, 1, len(matchings)).tolist()

    def contraction(alpha):
        """||E[W^T W] - J||, over all that can be active."""
        expected = np.zeros((7, 7))
        for flags in product((0, 1), repeat=len(matchings)):
            chance = np.prod([p if on else 1 - p for on, p in zip(flags, chances, strict=True)])
            active = [edge for on, edges in zip(flags, matchings, strict=True) if on for edge in edges]
            W = np.eye(7) - alpha * laplacian(7, active)
            expected += chance * W.T @ W
        return np.linalg.norm(expected - 1 / 7, 2)

    weight, rho = mixing_weight(matchings, 7, chances)
    assert rho == pytest.approx(contraction(weight), abs=1e-12)
    assert rho <= min(contraction(alpha) for alpha in (*np.linspace(0, 1, 11), weight * 0.9999, weight * 1.0001))
    low, high = nx.laplacian_spectrum(graph)[[1, -1]]
    everything = mixing_weight(matchings, 7, [1] * len(matchings))
    assert everything == pytest.approx((2 / (low + high), ((high - low) / (high + low)) ** 2), rel=1e-9)


def test_the_rounds_are_rounded_and_claim_their_contraction():
    kind = matcha_rounds(GRAPH_0, 8, 0.5, seed=3)
    assert (kind.probabilities, kind.weight) == ((0.983716, 0.0, 0.758142, 0.758142, 0.0), 0.39643)
    assert np.mean([len(kind.active(t)) for t in range(1000)]) == pytest.approx(2.5, abs=0.07)
    assert matcha_rounds(GRAPH_0, 8, 1e-5).probabilities == (1.96743e-5, 0.0, 1.51628e-5, 1.51628e-5, 0.0)
    schedule = design("matcha", 8, graph="ring", budget=0.5, seed=1)
    assert (schedule.claims.symmetric, schedule.claims.nonnegative) == (True, False)  # two matchings of 0.6 at once
    _, rho = mixing_weight(decompose_into_matchings(nx.cycle_graph(8)), 8, [0.5, 0.5])
    assert schedule.claims.expected_contraction == pytest.approx(rho, abs=3e-6)


@pytest.mark.integration
def test_graphs_are_given_or_drawn_with_the_seed():
    one, again, other = (design("matcha", 8, seed=seed) for seed in (1, 1, 2))
    assert one == again != other
    drawn = design("erdos-renyi", 8, seed=1).round(0)
    assert sum(map(len, one.rule.matchings)) == (drawn.nonzeros - 8) / 2
    assert design("matcha", 8, graph=nx.cycle_graph(8)) == design("matcha", 8, graph="ring")


@pytest.mark.parametrize(
    ("matchings", "nodes", "message"),
    [
        ([[(0, 1), (1, 2)]], 3, r"matchings\[0\] has node 1 in two edges"),
        ([[(0, 1)]], 3, "disconnected .* node 0 cannot reach node 2"),
        ([[(0, 3)]], 3, "two different nodes of 0 to 2"),
        ([], 3, "there are 0 matchings"),
    ],
)
def test_invalid_matchings_are_refused(matchings, nodes, message):
    with pytest.raises(InputError, match=message):
        activation_probabilities(matchings, nodes, 0.5)
    with pytest.raises(InputError, match=message):
        mixing_weight(matchings, nodes, [0.5] * len(matchings))


def test_probabilities_that_are_not_proved_optimal_raise_an_error(monkeypatch):
    with pytest.raises(GraphError, match="node 0 cannot reach node 2"):
        mixing_weight([[(0, 1)], [(1, 2)]], 3, [1, 0])
    monkeypatch.setattr("topokit.weights.optimal.central_path.MAX_ITERATIONS", 2)
    with pytest.raises(ConvergenceError, match="cannot be proved optimal because of rounding errors"):
        activation_probabilities(GRAPH_0, 8, 0.5)
