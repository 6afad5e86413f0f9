"""Try to refute each sentence that calls weights optimal or impossible.

The rival weights are read from the sentence: they obey only the conditions that it names, and may otherwise be directed
or negative. Controls remove a condition from the sentence, and must then refute it.
"""

import re
from dataclasses import replace
from itertools import combinations

import networkx as nx
import numpy as np
import pytest

from topokit import GraphError, Schedule, design
from topokit.network import Network
from topokit.weights.optimal import network_weights, optimal_weights, period_weights
from topokit.weights.optimal.problem import weight_problem
from topokit.weights.optimal.recheck import check_optimality

from support.oracles.small_graphs import laplacian, small_graphs

cp = pytest.importorskip("cvxpy")
pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:Solution may be inaccurate")]

SOLVER_ERROR = 1e-5
GRAPHS = [graph for nodes in (3, 4, 5) for graph, _ in small_graphs(nodes)]
PAW = nx.Graph([(0, 1), (0, 2), (1, 2), (2, 3)])
ONE_WAY = nx.DiGraph([(0, 3), (1, 0), (1, 2), (2, 0), (2, 3), (3, 1)])


def printed_bound(sentence):
    return float(re.search(r"(?:below|less than|at least) ([-+.e\d]+)", sentence)[1])


def links_of(graph):
    return nx.to_numpy_array(graph, nodelist=sorted(graph)).T != 0


def smallest_norm(sentence, links, upper=None, period_of=lambda W: W):
    """Minimise ||W - J|| over all weights that a sentence covers. The result is infinite if there are none."""
    n = len(links)
    W = cp.Variable((n, n))
    off_diagonal = 1 - np.eye(n)
    conditions = {
        "symmetric": W == W.T,
        "doubly stochastic": cp.sum(W, axis=0) == 1,
        "nonnegative": W >= 0,
        "without self-loops": cp.diag(W) == 0,
        "without negative self weights": cp.diag(W) >= 0,
        "their bounds": cp.multiply(W, off_diagonal) <= (upper or 0),
    }
    constraints = [cp.sum(W, axis=1) == 1, cp.multiply(W, off_diagonal * ~links) == 0]
    constraints += [condition for words, condition in conditions.items() if words in sentence]
    return cp.Problem(cp.Minimize(cp.sigma_max(period_of(W) - 1 / n)), constraints).solve("CLARABEL")


def sentences_of(found):
    """Return what the solver says, and what is said of its file."""
    schedule = Schedule.cyclic([found.matrix], provenance={"optimality": found.provenance()})
    return found.sentence(), check_optimality(schedule).sentence()


@pytest.mark.parametrize("objective", [pytest.param("fdla", marks=pytest.mark.slow), "fmmc"])
def test_no_weights_beat_a_certificate(objective):
    directed = (nx.gnp_random_graph(4, 0.6, seed, directed=True) for seed in range(12))
    for graph in [*GRAPHS, *filter(nx.is_strongly_connected, directed)]:
        found = optimal_weights(graph, objective)
        for sentence in sentences_of(found):
            assert ("SLEM" in sentence) == ("symmetric" in sentence)  # only then is the norm the SLEM
            assert printed_bound(sentence) <= found.slem + 1e-10  # also in the last digit
            assert smallest_norm(sentence, links_of(graph)) == pytest.approx(printed_bound(sentence), abs=SOLVER_ERROR)


@pytest.mark.parametrize(
    ("graph", "objective", "limits", "condition"),
    [
        (PAW, "fmmc", {}, "nonnegative"),
        (PAW, "fdla", {"upper": 0.2}, "their bounds"),
        (nx.cycle_graph(5), "fdla", {"self_loops": False}, "without self-loops"),
        (ONE_WAY, "fmmc", {}, "doubly stochastic"),
    ],
)
def test_a_certificate_needs_each_of_its_conditions(graph, objective, limits, condition):
    for sentence in sentences_of(optimal_weights(graph, objective, **limits)):
        bound = printed_bound(sentence)
        assert smallest_norm(sentence, links_of(graph), limits.get("upper")) > bound - SOLVER_ERROR
        assert smallest_norm(sentence.replace(condition, ""), links_of(graph), limits.get("upper")) < bound - 1e-3


def test_a_certificate_names_a_limit_on_the_self_weights_alone():
    star = nx.star_graph(3)
    problem = replace(weight_problem(star, "fdla"), self_weights="nonnegative")
    for sentence in sentences_of(optimal_weights(problem)):
        assert smallest_norm(sentence, links_of(star)) == pytest.approx(printed_bound(sentence), abs=SOLVER_ERROR)


def test_de_bruijn_weights_beat_all_symmetric_ones():
    W = design("de-bruijn", 8).round(0).to_dense()
    assert (np.linalg.matrix_power(W, 3) == 1 / 8).all()  # so the SLEM is 0
    graph = nx.Graph(np.triu(W + W.T, 1))
    for sentence in sentences_of(optimal_weights(graph, "fmmc")):
        assert printed_bound(sentence) > 0.6
        assert "no symmetric nonnegative weights" in sentence


def test_sdp_weights_have_the_largest_gap_of_symmetric_ones():
    for graph, _ in small_graphs(4):
        W = design(graph, weights="sdp").round(0).to_dense()
        assert np.linalg.norm(W - 1 / 4, 2) < smallest_norm("symmetric", links_of(graph)) + SOLVER_ERROR


def test_laplacian_weights_are_the_best_constant():
    constants = np.linspace(-1, 1, 401)[:, None, None]
    for graph in GRAPHS:
        n = len(graph)
        rivals = np.eye(n) - constants * laplacian(n, graph.edges)
        W = design(graph, weights="laplacian").round(0).to_dense()
        assert np.linalg.norm(W - 1 / n, 2) <= np.linalg.norm(rivals - 1 / n, 2, axis=(1, 2)).min() + 1e-12


def refusal(graph, objective, **limits):
    try:
        optimal_weights(graph, objective, **limits)
    except GraphError as error:
        return str(error)
    return ""


@pytest.mark.slow
@pytest.mark.parametrize(("objective", "upper"), [("fmmc", None), ("fdla", None), ("fdla", 0.3)])
def test_weights_that_are_called_impossible_do_not_exist(objective, upper):
    random = np.random.default_rng(0)
    refusals = {graph: refusal(graph, objective, upper=upper, self_loops=False) for graph in GRAPHS}
    assert sum(map(bool, refusals.values())) > sum(map(nx.is_bipartite, GRAPHS))
    for graph, sentence in refusals.items():
        links = links_of(graph)
        if "bipartite" in sentence:  # this holds for directed and negative weights, too
            W = links * random.normal(size=links.shape)
            assert np.isclose(np.linalg.eigvals(W / W.sum(axis=1, keepdims=True)), -1).any()
        elif "sum to 1" in sentence:
            # Weights beyond -1 and 1 may exist, but amplify the error.
            assert smallest_norm(sentence, links, upper) > 1 + SOLVER_ERROR
        elif sentence:
            assert smallest_norm(sentence, links, upper) > printed_bound(sentence) - SOLVER_ERROR


def test_asymmetric_weights_converge_without_self_loops_where_symmetric_ones_do_not():
    neighbour_mean = links_of(PAW) / links_of(PAW).sum(axis=1, keepdims=True)
    assert np.sort(abs(np.linalg.eigvals(neighbour_mean)))[-2] < 0.8
    assert "no symmetric nonnegative weights" in refusal(PAW, "fmmc", self_loops=False)


@pytest.mark.parametrize(
    ("graphs", "nonnegative", "condition"),
    [
        ([nx.star_graph(4)] * 2, True, "nonnegative"),
        ([nx.gnm_random_graph(5, 3, seed) for seed in (7, 57)], False, "symmetric"),
        ([nx.DiGraph((i, (i + shift) % 5) for i in range(5)) for shift in (1, 2)], True, None),
    ],
)
def test_no_single_round_can_be_improved(graphs, nonnegative, condition):
    found = period_weights(graphs, nonnegative=nonnegative, tolerance=1e-6)
    first, second = (W.to_dense() for W in found.rounds)

    def best_change(sentence):
        return min(
            smallest_norm(sentence, links_of(graphs[0]), period_of=lambda W: second @ W),
            smallest_norm(sentence, links_of(graphs[1]), period_of=lambda W: W @ first),
        )

    assert found.feasible_weights in found.sentence()
    assert best_change(found.sentence()) > found.norm - SOLVER_ERROR
    assert best_change(found.sentence()) > min(found.bounds) - SOLVER_ERROR
    if condition:
        assert best_change(found.sentence().replace(condition, "")) < found.norm - 1e-3


@pytest.mark.parametrize("graph", [PAW, nx.star_graph(3), nx.cycle_graph(4)])
def test_no_weights_on_a_network_beat_the_bound_on_the_seconds(graph):
    # Only the latency counts, so every round takes a second, and the bound is tight.
    network = Network.uniform(4, "1000Gbit/s", latency=1.0)
    sentence = network_weights(graph, network, 1).sentence()
    subgraphs = (nx.Graph(edges) for size in (3, 4) for edges in combinations(graph.edges, size))
    slem = min(smallest_norm(sentence, links_of(each)) for each in subgraphs if len(each) == 4)
    assert printed_bound(sentence) <= np.log(1000) / -np.log(slem) < 1.01 * printed_bound(sentence)


def test_no_rates_within_the_limit_beat_the_optimal_ones():
    for graph, _ in small_graphs(4):
        rule = design("pairwise", 4, graph=graph, rates="optimal").rule
        reached = np.linalg.eigvalsh(laplacian(4, rule.edges, np.array(rule.rates, dtype=float)))[1]
        rates = cp.Variable(graph.size(), nonneg=True)
        L = sum(rates[k] * laplacian(4, [edge]) for k, edge in enumerate(graph.edges))
        # Adding 1 moves the eigenvalue of the constant vector from 0 to 4, above all others.
        best = cp.Problem(cp.Maximize(cp.lambda_min(L + 1)), [cp.diag(L) <= 1]).solve("CLARABEL")
        assert reached == pytest.approx(best, rel=1e-4)
