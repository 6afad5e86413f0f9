"""Each function, plot and export agrees with NumPy and `analyze` if only the columns or only the rows sum to 1."""

import json
from functools import reduce
from itertools import accumulate, cycle, islice

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import GraphError, InputError, MixingMatrix, Schedule
from topokit.analysis.round_rates import GAP_LOWER_BOUND_NOTE
from topokit.convergence import failures, push_sum
from topokit.errors import InputWarning
from topokit.network import Network, consensus_seconds
from topokit.pictures.spectra import spectra_of
from topokit.schedule.export import FORMATS, export

LINKS = [(0, 1), (1, 2), (2, 0), (2, 3), (3, 4), (4, 0), (1, 4), (4, 2), (3, 1)]
PERIODS = {
    "one-way": [nx.DiGraph(LINKS)],
    "two-way": [nx.path_graph(5)],
    "two rounds": [nx.DiGraph(LINKS[:4]), nx.DiGraph(LINKS[4:])],
}
SUFFIXES = {"node-link": "json", "sendrecv": "json", "schedule": "json"}


class Case:
    """A schedule, and what plain NumPy says about it."""

    def __init__(self, graphs, rule):
        self.schedule = topokit.design(graphs if len(graphs) > 1 else graphs[0], weights=rule)
        self.matrices = [W.to_dense() for W in self.schedule.rounds]
        values = np.linalg.eigvals(reduce(lambda P, W: W @ P, self.matrices))
        self.moduli = np.sort(np.abs(values))[:-1] ** (1 / len(graphs))
        self.gap = pytest.approx(1 - self.moduli[-1])
        products = accumulate(islice(cycle(self.matrices), 60), lambda P, W: W @ P, initial=np.eye(5))
        self.errors = [P / P.sum(1)[:, None] - 1 / 5 if rule == "push-sum" else P - P.mean(0) for P in products]
        self.worst = np.linalg.norm(self.errors, 2, axis=(1, 2))
        self.rounds = np.argmax(self.worst <= 1e-3)
        start = np.random.default_rng(0).standard_normal((5, 64))
        self.distances = np.linalg.norm(self.errors @ start, axis=(1, 2)) / np.sqrt(5)


def reports(case, _):
    report = topokit.analyze(case.schedule)
    (row,) = topokit.compare([case.schedule]).rows
    time = consensus_seconds(case.schedule, Network.uniform(5, "1Gbit/s"), "1MB")
    assert report.gap_per_round == row["gap_per_round"] == case.gap
    assert report.worst_case_rounds == row["worst_case_rounds"] == time.worst_rounds == case.rounds
    assert report.simulated_rounds == time.simulated_rounds == np.argmax(case.distances <= case.distances[0] / 1000)
    assert report.fiedler_value == topokit.fiedler_value(case.schedule)
    with pytest.raises(InputError, match=case.schedule.mixing):
        topokit.analyze(case.schedule, label_counts=np.eye(5))


def functions(case, _):
    for given in (case.schedule, case.matrices, np.float32(case.matrices)):
        assert topokit.spectral_gap(given) == case.gap
        assert topokit.worst_case_rounds(given) == case.rounds
        np.testing.assert_allclose(topokit.simulate_consensus(given, 60), case.distances, atol=1e-12)
        with pytest.warns(UserWarning, match=case.schedule.mixing):
            assert not topokit.prove_exact_averaging(given)
    failing = topokit.with_failures(case.schedule, link_failures=0.1)
    assert topokit.simulate_consensus(failing, 2 * case.rounds)[-1] < case.distances[0] / 1000
    for given in (case.schedule, *case.matrices) if case.schedule.period == 1 else ():
        assert 1 - topokit.slem(given) == case.gap
        assert topokit.spectral_gap(topokit.design_matrix(*case.matrices)) == case.gap
        with pytest.warns(UserWarning, match=case.schedule.mixing):
            topokit.beta(given)


def exports(case, folder):
    for form in FORMATS:
        paths = export(case.schedule, form, folder / f"{form}.{SUFFIXES.get(form, form)}")
        if form in ("sendrecv", "permutations"):
            assert json.loads(paths[0].read_text())["mixing"] == case.schedule.mixing
        elif len(paths) == 1 or form == "graphml":
            given = paths[0] if len(paths) == 1 else [nx.read_graphml(path, node_type=int) for path in paths]
            read = topokit.as_schedule(given, weights="given")
            assert read.mixing == case.schedule.mixing
            np.testing.assert_allclose([W.to_dense() for W in read.rounds], case.matrices)


def plots(case, _):
    simulated, worst = topokit.plot_consensus(case.schedule, rounds=10).axes[0].lines[:2]
    np.testing.assert_allclose(simulated.get_ydata(), case.distances[:11] / case.distances[0])
    np.testing.assert_allclose(worst.get_ydata(), case.worst[:11])
    values = spectra_of({"": case.schedule})[""].spectrum.values
    np.testing.assert_allclose(np.sort(np.abs(values)), case.moduli, atol=1e-6)
    for plot in (topokit.plot_spectra, topokit.plot_comparison):
        (legend,) = plot(case.schedule).axes[-1].artists
        assert legend.get_texts()[0].get_text() == f"{1 - case.moduli[-1]:.4g}"
    for plot in (topokit.plot_graph, topokit.plot_weights):
        assert len(plot(case.schedule).axes) >= case.schedule.period


@pytest.mark.parametrize("check", [reports, functions, exports, pytest.param(plots, marks=pytest.mark.integration)])
@pytest.mark.parametrize("rule", ["push-sum", "neighbour-mean"])
@pytest.mark.parametrize("period", PERIODS)
def test_all_functions_agree_with_numpy_on_one_sided_weights(period, rule, check, tmp_path):
    check(Case(PERIODS[period], rule), tmp_path)


def skewed(nodes):
    """Return push-sum weights whose eigenvalues are 1 and, in one Jordan block, 1/3."""
    thirds = np.eye(nodes) + np.eye(nodes, k=-1)
    thirds[-1, -1] += 1
    thirds[0] += 1
    return thirds / 3


@pytest.mark.parametrize("dense", [True, pytest.param(False, marks=pytest.mark.integration)])
def test_an_ill_conditioned_rate_is_reported_as_unknown(dense, monkeypatch):
    monkeypatch.setattr(push_sum, "prefers_dense_product", lambda _: dense)
    monkeypatch.setattr(push_sum, "MAX_WORK", 1e7)
    for nodes in range(8, 40) if dense else [45]:
        for W in (skewed(nodes), skewed(nodes).T):
            with pytest.raises(topokit.ConvergenceError):
                push_sum.asymptotic_rate([MixingMatrix.from_matrix(W)])


def test_an_unknown_gap_is_explained_everywhere():
    assert topokit.spectral_gap(skewed(3)) == pytest.approx(2 / 3, abs=1e-6)
    assert topokit.spectral_gap(skewed(20)) == pytest.approx(2 / 3, abs=1e-12)
    W = skewed(60)  # too long a chain of twins to merge
    assert "rounding errors" in topokit.analyze(W).notes[-1]
    assert "rounding errors" in topokit.compare([W], columns=["gap"]).left_out[-1]
    for function in (topokit.spectral_gap, topokit.slem, topokit.plot_spectra):
        with pytest.raises(InputError, match="rounding errors"):
            function(W)


def test_only_reliable_eigenvalues_are_drawn():
    W = np.kron([[0.9, 0.1], [0.1, 0.9]], skewed(20))
    assert push_sum.reliable_eigenvalues([MixingMatrix.from_matrix(W)]) == pytest.approx([0.8])


@pytest.mark.parametrize("half", [14, 30])
def test_a_gap_below_rounding_errors_has_its_note(half):
    right = np.repeat([1 / 16, 1 / 2], half)  # values drift to both ends of a path, and hardly ever cross it
    W = np.diag(right, -1) + np.diag(right[::-1] * np.where(np.arange(2 * half) == half - 1, 0.5, 1), 1)
    schedule = Schedule.cyclic([W + np.diag(1 - W.sum(axis=0))], mixing="column-stochastic")
    with pytest.raises(topokit.ConvergenceError, match="only known to lie between 0 and"):
        topokit.spectral_gap(schedule)
    assert GAP_LOWER_BOUND_NOTE in topokit.analyze(schedule).notes
    table = topokit.compare([schedule], columns=["gap"])
    assert "at least" in str(table)
    assert "at least" in table.to_latex()


def test_rows_are_not_filled_up_to_make_any_values_pass():
    graph = topokit.design(nx.DiGraph(LINKS), weights="push-sum").round(0).to_graph()
    assert "only the columns" in topokit.design(graph, weights="given").notes[0]
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    with pytest.raises(GraphError, match="list all self weights"):
        topokit.design(graph, weights="given")


def test_a_directed_graph_with_two_way_links_gets_a_note_and_takes_any_rule():
    graph = nx.lollipop_graph(3, 3)
    assert "--weights metropolis" in topokit.design(graph.to_directed()).notes[0]
    assert topokit.design(graph.to_directed(), weights="metropolis") == topokit.design(graph)


def test_compare_leaves_out_the_topology_that_takes_none_of_the_weights():
    with pytest.warns(InputWarning, match=r"^exponential: 2 of 2 schedules left out: sdp needs an undirected graph"):
        table = topokit.compare(["exponential", "ring"], 8, weights=["sdp", "metropolis"], columns=["gap"])
    assert [row["weights"] for row in table.rows] == ["sdp", "metropolis-hastings"]
    assert "--method" not in table.left_out[0]


def test_the_row_without_failures_is_counted_even_if_the_others_take_too_long(monkeypatch):
    monkeypatch.setattr(failures, "MAX_WORK", 1)
    monkeypatch.setattr(failures, "MIN_FOLLOWED_ROUNDS", 2)
    (row,) = topokit.compare("ring", 40, link_failures=[0]).rows
    values = (1 + 2 * np.cos(2 * np.pi * np.arange(1, 40) / 40)) / 3
    assert row["expected_rounds"] == next(t for t in range(1000) if values.max() ** t <= 1e-3)
