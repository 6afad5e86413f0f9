"""Optimal weights: every method against known optima, a general solver, and all that the answer says of itself."""

import base64
import re
import sys
import warnings
from itertools import islice
from math import cos, pi, sqrt

import networkx as nx
import numpy as np
import pytest

from topokit import design, design_graph
from topokit.errors import ConvergenceError, GraphError, InputError, ScheduleError, how_to_install
from topokit.schedule import Schedule
from topokit.topologies import hypercube_graph, torus_graph
from topokit.weights.optimal import Certificate, first_order, optimal_weights, weight_problem
from topokit.weights.optimal.recheck import check_optimality, provenance_without_certificates

from support.cases.grids import grid
from support.oracles.small_graphs import small_graphs

EIGHT = "01 12 23 04 17 13 45 46 26 37 56 67 16"  # with 13 edges, in CVX's library (graph_laplacian)


def with_integer_labels(graph):
    return nx.convert_node_labels_to_integers(graph, ordering="sorted")


def ring(n):
    c, h = cos(2 * pi / n), cos(pi / n)
    return (1 + c) / (3 - c) if n % 2 == 0 else (c + h) / (2 - c + h)


# Smallest SLEM with weights of any sign, and with none negative: closed forms; S. Boyd, P. Diaconis, L. Xiao, "Fastest
# mixing Markov chain on a graph", 2004, table 1; CVX; the last two from a run of an interior-point solver.
OPTIMA = {
    "path": (nx.path_graph(7), cos(pi / 7), cos(pi / 7)),
    "odd ring": (nx.cycle_graph(9), ring(9), ring(9)),
    "even ring": (nx.cycle_graph(12), ring(12), ring(12)),
    "star": (nx.star_graph(5), 5 / 7, 4 / 5),
    "K2,5": (nx.complete_bipartite_graph(2, 5), 5 / 9, 3 / 5),
    "K5": (nx.complete_graph(5), 0.0, 0.0),
    "hypercube": (hypercube_graph(8), 1 / 2, 1 / 2),
    "torus": (torus_graph(16), 3 / 5, 3 / 5),
    "Petersen": (nx.petersen_graph(), 3 / 7, 3 / 7),
    "two K4": (nx.barbell_graph(4, 0), sqrt(3 / 4), (8 + 12 * sqrt(2)) / 28),
    "paw": (nx.Graph([(0, 1), (0, 2), (1, 2), (2, 3)]), 1 / sqrt(3), 7 / 11),
    "bowtie": (nx.Graph([(0, 1), (0, 2), (1, 2), (2, 3), (2, 4), (3, 4)]), 2 / 3, 3 / 4),
    "eight nodes": (nx.Graph([(int(a), int(b)) for a, b in EIGHT.split()]), 0.6433314028, 0.6809606766),
    "grid": (with_integer_labels(nx.grid_2d_graph(4, 4)), 0.824388643, 0.824388643),
    "karate club": (nx.karate_club_graph(), 0.924588622, 0.953552320),
}


def assert_optimal(found, optimum, width=1e-6):
    """Compare the result with the known optimum, and its reported values with its weights."""
    problem, W = found.problem, found.matrix.to_dense()
    n = problem.nodes
    np.testing.assert_allclose(W.sum(axis=1), 1, atol=1e-12)
    np.testing.assert_allclose(W.sum(axis=0), 1, atol=1e-12)
    outside = np.ones((n, n)) - np.eye(n)
    outside[problem.edges[:, 1], problem.edges[:, 0]] = 0
    if not problem.directed:
        outside[tuple(problem.edges.T)] = 0
        np.testing.assert_array_equal(W, W.T)
    assert not W[outside > 0].any()
    assert problem.excess(found.weights) <= 1e-9
    assert found.slem == pytest.approx(np.linalg.norm(W - 1 / n, 2), abs=1e-11)
    assert found.lower <= optimum + 1e-7 <= found.slem + 2e-7
    assert found.certificate_width <= width
    again = Certificate.from_dict(n, found.certificate.to_dict())
    assert again.bound(found.slem) == pytest.approx(found.lower, abs=1e-12)


SYMMETRIC = ("odd ring", "even ring", "star", "K2,5", "K5", "hypercube", "torus", "Petersen")
SOLVED = {"interior-point": OPTIMA, "auto": ("paw", *SYMMETRIC)}  # on the others, both are the same
SOLVED |= dict.fromkeys(("first-order", "sdp"), ("paw", "K5", "star"))


@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
@pytest.mark.parametrize(("name", "method"), [(name, method) for method, names in SOLVED.items() for name in names])
def test_known_optima(name, method, objective):
    graph, *optima = OPTIMA[name]
    if method == "sdp":
        pytest.importorskip("cvxpy")
    width = {"sdp": 1e-4, "first-order": 1e-4}.get(method, 1e-6)
    found = optimal_weights(graph, objective, method=method, width=1e-6 if method == "sdp" else width)
    assert_optimal(found, optima[objective == "fmmc"], width)


def smallest_slem(problem):
    """What a general solver finds for the problem as one would write it down; infinity where no weights keep limits."""
    cp = pytest.importorskip("cvxpy")
    n, edges, units = problem.nodes, problem.edges, np.eye(len(problem.edges))
    w = cp.Variable(len(edges))
    sums = np.stack([problem.node_sums(unit) for unit in units], axis=1) @ w
    laplacians = np.stack([problem.laplacian(unit).ravel() for unit in units], axis=1)
    limits = {"free": [], "nonnegative": [sums <= 1], "zero": [sums == 1]}[problem.self_weights]
    limits += [w >= 0] if problem.nonnegative else []
    limits += [] if problem.upper is None else [w[k] <= b for k, b in enumerate(problem.upper) if np.isfinite(b)]
    L = cp.reshape(laplacians @ w, (n, n), order="C")
    limits += [cp.sum(L, axis=0) == 0] if problem.directed else []
    stated = cp.Problem(cp.Minimize(cp.sigma_max(np.eye(n) - L - 1 / n)), limits)
    with warnings.catch_warnings(action="ignore"):  # of some inaccuracy, which the status tells
        value = stated.solve(solver="CLARABEL")
    return None if stated.status.endswith("inaccurate") else float(value)


@pytest.mark.parametrize(("first", "objective"), grid(range(3), ["fmmc", "fdla"]))
@pytest.mark.parametrize("step", [5, pytest.param(1, marks=pytest.mark.slow)])
def test_small_graphs_without_self_loops(step, first, objective):
    """Some leave edges no choice: their weight is 0, or the bound."""
    for graph in [graph for graph, _ in small_graphs(5) if not nx.is_bipartite(graph)][first % step :: step]:
        problem = weight_problem(graph, objective, upper=(None, 1 / 2, 1 / 3)[first], self_loops=False)
        if (optimum := smallest_slem(problem)) is not None and optimum < 1 - 1e-6:
            assert_optimal(optimal_weights(problem), optimum)
        else:
            with pytest.raises(GraphError, match=r"no symmetric (nonnegative )?weights (sum|between|.* SLEM below)"):
                optimal_weights(problem)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "objective", "upper", "self_loops"),
    [(5, "fdla", 0.1, True), (6, "fmmc", 0.4, True), (8, "fmmc", None, True), (7, "fdla", None, False)],
)
def test_limits_against_a_general_solver(nodes, objective, upper, self_loops):
    graph = nx.compose(nx.gnp_random_graph(nodes, 0.6, seed=nodes), nx.path_graph(nodes))
    problem = weight_problem(graph, objective, upper=upper, self_loops=self_loops)
    optimum = smallest_slem(problem)
    assert_optimal(optimal_weights(problem), optimum, 1e-5)
    assert_optimal(optimal_weights(problem, method="first-order", width=1e-3), optimum, 1e-3)


@pytest.mark.parametrize("method", ["interior-point", "first-order", "sdp"])
@pytest.mark.parametrize(
    ("graph", "objective", "upper"),
    [
        (nx.barbell_graph(4, 0), "fmmc", None),
        (nx.wheel_graph(6), "fmmc", 0.4),
        pytest.param(nx.lollipop_graph(5, 2), "fdla", None, marks=pytest.mark.slow),
    ],
)
def test_the_method_that_is_asked_for_is_used_without_self_loops(graph, objective, upper, method):
    problem = weight_problem(graph, objective, upper=upper, self_loops=False)
    optimum = smallest_slem(problem)
    if optimum > 1 - 1e-6:  # the leaf takes all of its neighbour's weight
        with pytest.raises((GraphError, ConvergenceError), match="allow self-loops"):
            optimal_weights(problem, method=method, width=1e-3)
        return
    found = optimal_weights(problem, method=method, width=1e-3)
    assert found.method == method
    assert_optimal(found, optimum, 1e-3)


@pytest.mark.parametrize(("directed", "objective"), grid([False, True], ["fdla", "fmmc"]))
@pytest.mark.parametrize(("nodes", "offsets"), [pytest.param(9, (1,), marks=pytest.mark.slow), (10, (1, 3, 5))])
def test_circulants_against_a_general_solver(nodes, offsets, directed, objective):
    graph = nx.circulant_graph(nodes, offsets)
    if directed:
        graph = nx.DiGraph([(i, (i + k) % nodes) for i in range(nodes) for k in offsets])
    upper = {(i, (i + offsets[0]) % nodes): 0.17 for i in range(nodes)}
    for bounds in (None, upper):
        found = optimal_weights(graph, objective, upper=bounds)
        assert found.method == "characters"
        assert_optimal(found, smallest_slem(found.problem))


@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
@pytest.mark.parametrize(("nodes", "upper"), [(5, None), (8, 0.2), pytest.param(11, None, marks=pytest.mark.slow)])
def test_directed_graphs_against_a_general_solver(nodes, upper, objective):
    graph = nx.gnm_random_graph(nodes, 2 * nodes, seed=nodes, directed=True)
    nx.add_cycle(graph, range(nodes))
    found = optimal_weights(graph, objective, upper=upper)
    assert_optimal(found, smallest_slem(found.problem), 1e-5)
    stored = Schedule.cyclic([found.matrix], provenance={"optimality": found.provenance()}).dumps()
    proved = check_optimality(Schedule.loads(stored))
    assert proved.lower == pytest.approx(found.lower, abs=1e-12)
    assert "have a beta below" in proved.sentence()


def test_large_circulants():
    for graph, optimum in (
        (nx.cycle_graph(2000), ring(2000)),
        (torus_graph(1600), (3 + cos(pi / 20)) / (5 - cos(pi / 20))),
    ):
        found = optimal_weights(graph, "fmmc", width=1e-5)
        assert (found.method, found.stopped) == ("characters", "width")
        assert found.slem == pytest.approx(optimum, abs=1e-12)


@pytest.mark.parametrize(
    ("graph", "method"),
    [(nx.petersen_graph(), "closed-form"), (nx.star_graph(300), "closed-form"), (nx.wheel_graph(7), "interior-point")],
)
def test_the_method_suits_the_graph(graph, method):
    found = optimal_weights(graph, "fdla")
    assert (found.method, found.stopped) == (method, "width")


def test_first_order_iterates_are_feasible_and_their_bounds_tighten():
    problem = weight_problem(nx.random_regular_graph(4, 50, seed=1), "fmmc")
    upper, lower = 1.0, 0.0
    for iterate in islice(first_order.first_order_iterates(problem), 120):
        assert problem.excess(iterate.weights) <= 1e-12
        assert problem.dense_slem(iterate.weights) <= iterate.upper + 1e-10
        assert lower <= iterate.lower <= 0.7793277 + 1e-7 <= iterate.upper + 2e-7 <= upper + 2e-7
        upper, lower = iterate.upper, iterate.lower
    assert upper - lower < 1e-3


@pytest.mark.slow
def test_a_thousand_nodes():
    graphs = {"fmmc": nx.random_regular_graph(4, 1024, seed=1), "fdla": with_integer_labels(nx.grid_2d_graph(32, 32))}
    for objective, graph in graphs.items():
        assert optimal_weights(graph, objective, width=1e-3).certificate_width <= 1e-3


def test_bounds_of_single_edges():
    graph = nx.barbell_graph(4, 0)
    free, bounded = (optimal_weights(graph, "fmmc", upper=upper) for upper in (None, {(3, 4): 0.1}))
    assert bounded.weights[bounded.edges.tolist().index([3, 4])] == pytest.approx(0.1, abs=1e-5)
    assert bounded.slem > free.slem
    assert [0, 1] not in optimal_weights(graph, "fmmc", upper={(0, 1): 0}).edges.tolist()


def test_the_solver_stops_at_the_width():
    loose, tight = (optimal_weights(nx.karate_club_graph(), "fmmc", width=width) for width in (1e-2, 1e-6))
    assert loose.stopped == tight.stopped == "width"
    assert tight.certificate_width <= 1e-6 < loose.certificate_width <= 1e-2


@pytest.mark.parametrize("mean", [0.0, 1.0, 1e16])
@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
def test_no_dual_bound_exceeds_the_optimum(objective, mean):
    nodes, rng = 9, np.random.default_rng(0)
    problem = weight_problem(nx.path_graph(nodes), objective)
    slow = np.cos(pi * (np.arange(nodes) + 0.5) / nodes)  # the eigenvector of the optimal weights
    for scale in (1e-200, 1.0, 1e150):
        columns = np.stack((slow + mean, 1e-3 * rng.standard_normal(nodes), np.full(nodes, mean)), axis=1) * scale
        forged = Certificate(problem, columns, columns / scale, 1e-3 * rng.standard_normal(nodes))
        assert forged.bound(cos(pi / nodes)) <= cos(pi / nodes)


@pytest.fixture(scope="module")
def schedule():
    return design_graph(nx.petersen_graph(), "fmmc")


def with_changed_claim(schedule, **changes):
    stored = dict(schedule.provenance["optimality"])
    certificate = dict(stored["certificate"]) | changes.pop("certificate", {})
    stored |= {"certificate": certificate} | changes
    return Schedule.of(schedule.rule, provenance={**schedule.provenance, "optimality": stored})


def test_a_schedule_file_proves_its_weights_optimal(schedule, tmp_path):
    schedule.save(tmp_path / "petersen.json")
    proof = check_optimality(Schedule.load(tmp_path / "petersen.json"))
    assert (proof.slem, proof.lower) == pytest.approx((3 / 7, 3 / 7), abs=1e-9)
    assert "no symmetric nonnegative weights on these 15 edges" in proof.sentence()
    assert "certificate" not in provenance_without_certificates(schedule.provenance)["optimality"]
    other = design_graph(nx.petersen_graph(), "metropolis-hastings")
    assert check_optimality(other) is None
    with pytest.raises(ScheduleError, match="its matrix has"):
        check_optimality(Schedule.of(other.rule, provenance=schedule.provenance))


def test_a_certificate_that_proves_less_is_rejected(schedule):
    stored = schedule.provenance["optimality"]["certificate"]["left"]
    values = np.frombuffer(base64.b64decode(stored["base64"]), dtype="<f8").copy()
    values[3] += 0.1
    text = base64.b64encode(values.tobytes()).decode()
    for change in ({"certificate": {"left": {**stored, "base64": text}}}, {"lower": 0.4286}):
        with pytest.raises(ScheduleError, match=r"rejected: the file claims .* below 0\.428"):
            check_optimality(with_changed_claim(schedule, **change))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"certificate": {"left": {"type": "<f8", "columns": 1, "base64": "AAAA"}}}, "malformed"),
        ({"certificate": {"left": {"type": ">i4", "columns": 1, "base64": ""}}}, "stored as '<f8' or '<f4'"),
        ({"certificate": {"self_weights": "any"}}, "'free', 'nonnegative' or 'zero'"),
        ({"certificate": {"edges": [[0, 10]]}}, "has a node outside 0 to 9"),
        ({"certificate": {"edges": [[0, 1], [0, 1]]}}, "lists an edge twice"),
        ({"certificate": {"edges": [[0, 1]]}}, "without the edge"),
        ({"certificate": {"upper": [0.1] * 15}}, "violate the limits of the certificate by"),
        ({"lower": None}, "optimality.lower must be a number"),
        ({"slem": 0.4}, "claims a SLEM of 0.4"),
    ],
)
def test_a_malformed_certificate_says_what_is_wrong(schedule, change, message):
    with pytest.raises(ScheduleError, match=message):
        check_optimality(with_changed_claim(schedule, **change))


TWO_LEAVES = nx.Graph([(0, 1), (1, 2), (0, 2), (0, 3), (0, 4)])


@pytest.mark.parametrize(
    ("graph", "arguments", "error", "message"),
    [
        (None, {"method": "magic"}, InputError, "known: auto, closed-form"),
        (None, {"width": 0}, InputError, "between 0 and 1"),
        (None, {"objective": "best"}, InputError, "'fdla' or 'fmmc'"),
        (None, {"upper": {(0, 33): 1}}, InputError, "not an edge of the graph"),
        (None, {"upper": float("nan")}, InputError, "expected a number of at least 0"),
        (None, {"method": "closed-form"}, InputError, "gives all edges the same weight, which is not"),
        (None, {"method": "characters"}, InputError, "product of cycles"),
        (None, {"upper": 0.0, "objective": "fmmc"}, GraphError, "no weights within the limits converge"),
        (None, {"upper": 0.0}, GraphError, "the limits are too tight"),
        (nx.Graph([(0, 1), (2, 3)]), {}, GraphError, "disconnected"),
        (nx.path_graph(4), {"self_loops": False}, GraphError, "because it is bipartite"),
        (nx.star_graph(5), {"objective": "fmmc", "self_loops": False}, GraphError, "bipartite.*; allow self-loops$"),
        (nx.empty_graph(1), {"method": "best"}, InputError, "unknown method 'best'"),
        (
            TWO_LEAVES,
            {"objective": "fmmc", "self_loops": False},
            GraphError,
            "no symmetric nonnegative weights .*: allow self",
        ),
        (
            OPTIMA["paw"][0],
            {"objective": "fmmc", "self_loops": False},
            GraphError,
            "the limits are too tight",
        ),
        (
            nx.petersen_graph(),
            {"upper": 0.1, "self_loops": False},
            GraphError,
            "no symmetric weights between their bounds",
        ),
        (nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]), {"self_loops": False}, GraphError, "'balanced' weights work on"),
        (nx.DiGraph([(0, 1), (1, 2), (2, 0)]), {"method": "sdp"}, InputError, "needs an undirected graph"),
    ],
)
def test_bad_requests(graph, arguments, error, message):
    with pytest.raises(error, match=message):
        optimal_weights(nx.karate_club_graph() if graph is None else graph, **arguments)


def test_one_and_two_nodes():
    assert optimal_weights(nx.empty_graph(1)).slem == 0
    assert optimal_weights(nx.path_graph(2)).weights == pytest.approx([0.5])


def test_weights_of_a_whole_period():
    after = design("inner-outer-exponential", 12, weights="fmmc")
    assert after.claims.period_contraction < design("inner-outer-exponential", 12).claims.period_contraction - 1e-3
    assert check_optimality(after) is None
    with pytest.raises(InputError, match="time_limit applies only to optimal weights"):
        design("ring", 8, weights="uniform", weight_options={"time_limit": 3})


def test_the_sdp_reports_that_cvxpy_is_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(InputError, match=re.escape(f"needs cvxpy; {how_to_install('sdp')}")):
        optimal_weights(nx.path_graph(4), method="sdp")
