"""`topokit.analysis.report`: metrics against closed forms and dense NumPy."""

import json
import pickle
from math import cos, pi

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit import Report, ScheduleError, compare, design, design_graph, spectral_gap
from topokit.analysis import analyze
from topokit.analysis.report import METRIC_NAMES
from topokit.errors import ConvergenceError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule

from support.cases.directed_graphs import with_jordan_block

CLOSED_FORMS = {
    # topology: (parameters, weights, spectral gap, Fiedler value) at 16 nodes
    "ring": ({}, "uniform", 2 / 3 * (1 - cos(2 * pi / 16)), 2 - 2 * cos(2 * pi / 16)),
    "exponential": ({}, "uniform", 2 / (1 + 4), None),
    "hypercube": ({}, "uniform", 2 / (1 + 4), 2),
    "star": ({}, "metropolis-hastings", 1 / 16, 1),
    "torus": ({"rows": 4}, "uniform", 2 / 5 * (1 - cos(2 * pi / 4)), 2 - 2 * cos(2 * pi / 4)),
    "complete": ({}, "uniform", 1, 16),
}


@pytest.mark.parametrize("name", CLOSED_FORMS)
def test_static_topologies_have_their_closed_forms(name):
    parameters, weights, gap, fiedler = CLOSED_FORMS[name]
    report = analyze(design(name, 16, weights=weights, **parameters))
    assert report.spectral_gap == pytest.approx(gap, abs=1e-12)
    assert report.slem == pytest.approx(1 - gap, abs=1e-12)
    assert report.beta == pytest.approx(1 - gap, abs=1e-12)  # all six are normal
    assert report.contraction_per_round == pytest.approx(1 - gap, abs=1e-12)
    assert report.gap_per_round == pytest.approx(gap, abs=1e-12)
    if fiedler is not None:
        assert report.fiedler_value == pytest.approx(fiedler, abs=1e-12)


@st.composite
def schedules(draw):
    """Rounds that are random mixtures of the identity and permutations: doubly stochastic, rarely normal."""
    nodes = draw(st.integers(2, 9))
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    rounds = []
    for _ in range(draw(st.integers(1, 4))):
        shares = rng.dirichlet(np.ones(3))
        W = shares[0] * np.eye(nodes)
        for share in shares[1:]:
            W += share * np.eye(nodes)[rng.permutation(nodes)]
        rounds.append(W / W.sum(axis=1, keepdims=True))
    rounds[-1] = (rounds[-1] + np.full((nodes, nodes), 1 / nodes)) / 2  # connected
    return rounds


@settings(deadline=None, max_examples=6)
@given(schedules())
def test_every_number_agrees_with_plain_numpy(rounds):
    nodes = len(rounds[0])
    report = analyze(Schedule.cyclic([MixingMatrix.from_matrix(W) for W in rounds]), seed=3)
    J = np.full((nodes, nodes), 1 / nodes)

    product = np.eye(nodes)
    for W in rounds:
        product = W @ product
    assert report.contraction == pytest.approx(np.linalg.norm(product - J, 2), abs=1e-9)
    assert report.contraction_per_round == pytest.approx(report.contraction ** (1 / len(rounds)))
    for W, entry in zip(rounds, report.rounds, strict=True):
        assert entry.beta == pytest.approx(np.linalg.norm(W - J, 2), abs=1e-9)
        if entry.slem is not None:
            assert entry.slem == pytest.approx(np.abs(np.linalg.eigvals(W - J)).max(), abs=1e-6)
        off = (W != 0) & ~np.eye(nodes, dtype=bool)
        assert (entry.messages, entry.max_in_degree) == (off.sum(), off.sum(axis=1).max())
        assert entry.max_out_degree == off.sum(axis=0).max()

    def first(measure, start, limit):
        state, t = start, 0
        while measure(state) > limit * (1 + 1e-9):
            state, t = rounds[t % len(rounds)] @ state, t + 1
        return t

    assert report.worst_case_rounds == first(lambda P: np.linalg.norm(P - J, 2), np.eye(nodes), 1e-3)
    X = np.random.default_rng(3).standard_normal((nodes, 64))
    X -= X.mean(axis=0)
    assert report.simulated_rounds == first(np.linalg.norm, X, np.linalg.norm(X) / 1000)
    off = [(W != 0) & ~np.eye(nodes, dtype=bool) for W in rounds]
    assert report.in_degree.max == max(o.sum(axis=1).max() for o in off)
    assert report.out_degree.mean == pytest.approx(np.mean([o.sum(axis=0).mean() for o in off]))
    assert report.messages_per_period == sum(o.sum() for o in off)
    support = sum(off) + sum(off).T > 0
    laplacian = np.diag(support.sum(axis=1)) - support
    assert report.fiedler_value == pytest.approx(np.sort(np.linalg.eigvalsh(laplacian))[1], abs=1e-9)


def test_a_matrix_that_is_not_normal_has_a_slem_below_its_norm():
    report = analyze(design("de-bruijn", 8).round(0).to_dense(), "de Bruijn")
    assert (report.name, report.slem, report.hash) == ("de Bruijn", 0, None)
    assert report.beta == pytest.approx(1)
    assert report.worst_case_rounds == 3  # W^3 = J, although every round keeps some error as it is


@pytest.mark.parametrize(
    ("matrix", "fact", "fault"),
    [
        ([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]], "symmetric", "W[0, 1] is 1/2 and W[1, 0] is 0"),
        ([[0.5, 0.5], [0.25, 0.75]], "doubly_stochastic", "column 0 sums to 3/4"),
        ([[-0.5, 1.5], [1.5, -0.5]], "nonnegative", "W[0, 0] is -1/2"),
    ],
)
def test_a_violated_property_names_the_offending_entry(matrix, fact, fault):
    report = analyze(np.array(matrix))
    assert getattr(report, fact) is False
    assert fault in report.faults[fact]
    assert report.to_dict()["faults"][fact] == report.faults[fact]


@pytest.mark.parametrize("function", [analyze, spectral_gap])
@pytest.mark.parametrize(
    ("matrix", "fault"),
    [
        ([[0.5, 0.4], [0.5, 0.5]], "row 0 sums to 0.9"),
        ([[1.0, 0.0], [0.5, 0.5]], "node 1 cannot reach node 0"),
    ],
)
def test_an_invalid_matrix_gives_the_same_error_as_an_array_and_as_a_file(tmp_path, function, matrix, fault):
    np.save(tmp_path / "W.npy", matrix)
    for what in (np.array(matrix), tmp_path / "W.npy"):
        with pytest.raises(ScheduleError, match=fault):
            function(what)


def test_a_matrix_that_is_not_connected_has_the_gap_0():
    pairs = design("one-peer-hypercube", 4).round(0).to_dense()
    assert spectral_gap(pairs) == pytest.approx(0, abs=1e-12)
    assert "node 0 cannot reach node" in analyze(pairs).faults["connected"]


def test_a_matrix_that_never_averages_says_so():
    report = analyze(design("ring", 6, weights="metropolis-boyd"))  # bipartite: alternating signs stay
    assert report.contraction == pytest.approx(1)
    assert report.worst_case_rounds is None
    assert any("did not drop 1000-fold" in note for note in report.notes)


def test_metrics_over_the_work_limit_are_skipped_with_a_note(monkeypatch):
    monkeypatch.setattr("topokit.analysis.agreement.MAX_SIMULATED_WORK", 10)
    schedule = design("base-2", 6)
    with monkeypatch.context() as small:
        small.setattr("topokit.analysis.period_rates.MAX_PROOF_WORK", 10)
        report = analyze(schedule)
    assert (report.exact_averaging, report.simulated_rounds) == (None, None)
    assert report.contraction < 1e-12
    assert len(report.notes) == 2
    assert "exact averaging is not known" in report.notes[0]
    circulant = analyze(design("one-peer-exponential", 16))  # has a shortcut at every size
    assert (circulant.exact_averaging.status, circulant.simulated_rounds, circulant.notes) == ("proved", 4, ())


def test_an_eigensolver_that_gives_up_leaves_a_note(monkeypatch):
    def give_up(_):
        raise ConvergenceError("the eigensolver gave up")

    monkeypatch.setattr("topokit.analysis.period_rates.spectrum", give_up)
    report = analyze(design("ring", 8))
    assert report.slem is None
    assert "the spectrum of a round is not known: the eigensolver gave up" in report.notes


def test_eigenvalues_are_left_out_where_they_cannot_be_trusted_or_are_very_many():
    assert analyze(design("hypercube", 8)).eigenvalues == pytest.approx([1, 0.5, 0.5, 0.5, 0, 0, 0, -0.5], abs=1e-12)
    assert analyze(design("generalized-de-bruijn", 24)).eigenvalues is None
    assert analyze(design("ring", 1001)).eigenvalues is None


def test_the_json_form_is_stable_and_finite():
    keys = (
        "name nodes kind copies mixing period hash symmetric doubly_stochastic nonnegative connected slem spectral_gap "
        "beta spectrum fiedler_value contraction contraction_per_round gap_per_round exact_averaging exact_after "
        "windows expected_contraction expectation_method expectation_interval expectation_confidence "
        "effective_neighbours mixing_time transient resistance acid push_pull perron optimality in_degree out_degree "
        "active_nodes "
        "messages rounds_to_shrink faults notes rounds eigenvalues trees"
    )
    for schedule in (design("ring", 6), design("one-peer-exponential", 6)):
        values = analyze(schedule).to_dict()
        distance = ("steady_distance", "steady_distance_error", "amplifies", "favours_nodes")
        of_graphs = ["bottleneck"] if schedule.period == 1 else []
        assert set(values) == {*keys.split(), "weighting", "smallest_eigenvalue", *distance, *of_graphs}
        assert set(values["exact_averaging"]) == {"status", "rounds", "sentence", "witness", "closed_form"}
        assert " ".join(values["rounds"][0]) == "slem spectral_gap beta messages max_in_degree max_out_degree"
        assert values["messages"].keys() == {"per_period", "per_round", "per_node_and_round", "to_shrink"}
        assert json.loads(json.dumps(values, allow_nan=False)) == values
        assert values["hash"] == schedule.content_hash


@pytest.mark.parametrize("name", ["ring", "base-2", "random-matching"])
def test_a_full_report_is_its_figures(name):
    report = analyze(design(name, 6))
    rebuilt = Report(**report.figures())
    assert rebuilt == pickle.loads(pickle.dumps(report)) == report != report.having(seed=1)
    assert (str(rebuilt), rebuilt.to_dict()) == (str(report), report.to_dict())
    assert [name for name in vars(report) if name.startswith("_")] == ["_notes"]  # the rounds are not kept alive
    assert Report(nodes=6).contraction is None


def test_the_gap_of_a_sequence_has_one_value_in_python_and_json():
    report = analyze("one-peer-exponential", 20)
    assert report.to_dict()["spectral_gap"] == report.spectral_gap == pytest.approx(0.283, abs=1e-3)


def test_the_report_of_random_matchings_matches_their_closed_forms():
    report = analyze(design("random-matching", 12))
    assert (report.kind, report.period, report.rounds) == ("sampled", None, ())
    assert report.expected_contraction == pytest.approx(1 / 2 - 1 / 22, abs=1e-15)
    assert (report.symmetric, report.doubly_stochastic, report.exact_averaging) == (True, True, None)
    assert (report.in_degree.max, report.messages_per_node_and_round) == (1, 1.0)
    # The expected square shrinks by the factor in every round: 1000 times take about log(1e6) / log(1 / factor) rounds.
    assert report.simulated_rounds == pytest.approx(np.log(1e6) / -np.log(report.expected_contraction), rel=0.3)
    assert json.loads(json.dumps(report.to_dict(), allow_nan=False)) == report.to_dict()


@pytest.mark.parametrize(
    ("name", "nodes", "parameters", "status", "exact_after", "worst"),
    [
        ("one-peer-exponential", 16, {}, "proved", 4, 4),
        ("ceca-2p", 24, {}, "proved", 5, 5),  # of two copies, by the first
        ("de-bruijn", 27, {"base": 3}, "false", 3, 3),  # after several periods
        ("ring", 8, {}, "false", None, 32),
    ],
)
def test_the_report_has_the_round_after_which_averaging_is_exact(name, nodes, parameters, status, exact_after, worst):
    report = analyze(design(name, nodes, **parameters))
    assert (report.exact_averaging.status, report.exact_after, report.worst_case_rounds) == (status, exact_after, worst)
    assert (f"exact after {exact_after} rounds, proved" in str(report)) == (exact_after is not None)
    assert (report.contraction == 0) == (status == "proved")


def test_push_sum_and_push_pull_are_told_apart():
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
    pushed = analyze(design_graph(graph, "push-sum"))
    assert pushed.exact_averaging is None
    # W = [[1/3, 0, 1/2], [1/3, 1/2, 0], [1/3, 1/2, 1/2]] keeps (3, 2, 4)/9.
    assert pushed.perron == pytest.approx((2 / 3, 4 / 3))
    pulled = analyze(design("tree-push-pull", 7))
    assert pulled.push_pull.status == "proved"
    assert pulled.simulated_rounds is None


def test_a_metric_is_computed_when_it_is_read():
    lazy = Report.of(design("hypercube", 16).rule)
    assert "slem" not in vars(lazy)
    assert lazy.slem == pytest.approx(0.6)
    assert "transient" not in vars(lazy)


def test_the_api_page_has_a_docstring_for_each_metric():
    assert all(getattr(Report, name).__doc__ for name in METRIC_NAMES)


def with_sensitive_slem():
    return Schedule.cyclic([with_jordan_block(19)])


def test_reading_a_metric_does_not_change_the_notes():
    schedule = with_sensitive_slem()
    lazy = Report.of(schedule.rule)
    notes = lazy.notes
    assert any("not normal" in note for note in notes)
    assert lazy.slem is None
    assert lazy.figures()["notes"] == lazy.notes == notes == analyze(schedule).notes


GAP_NAMES = ("gap_per_round", "is_lower_bound", "gap_error")


@pytest.mark.parametrize("name", GAP_NAMES)
def test_each_part_of_the_gap_can_be_read_first_and_sets_no_other(name):
    schedule = with_sensitive_slem()
    full = analyze(schedule)
    assert full.is_lower_bound or full.gap_error
    lazy = pickle.loads(pickle.dumps(Report.of(schedule.rule)))
    assert getattr(lazy, name) == getattr(full, name)
    assert vars(lazy).keys() & GAP_NAMES == {name}


def test_a_copy_takes_its_own_notes_on_rates_that_it_shares():
    lazy = Report.of(with_sensitive_slem().rule)
    assert not lazy.exact_averaging
    assert lazy.having(name="other").slem is None
    assert lazy.notes_so_far == ()
    assert lazy.slem is None
    assert len(lazy.notes_so_far) == 1


def test_having_computes_nothing_and_leaves_the_original_unchanged():
    lazy = Report.of(with_sensitive_slem().rule)
    changed = lazy.having(name="other", gap_per_round=0.25)
    assert "spectrum" not in vars(changed)
    assert (changed.name, changed.spectral_gap, changed.slem) == ("other", 0.25, None)
    assert (len(changed.notes_so_far), lazy.notes_so_far) == (1, ())
    assert (lazy.name, lazy.spectral_gap) == ("matrix", analyze(with_sensitive_slem()).spectral_gap)


@pytest.mark.parametrize(("name", "remedy"), [("name", "having"), ("slem", "having"), ("memory", "analyze")])
def test_a_report_refuses_assignments(name, remedy):
    with pytest.raises(AttributeError, match=rf"{remedy}\(.*{name}="):
        setattr(analyze("ring", 4), name, 0.5)


@pytest.mark.parametrize("create", [analyze, lambda schedule: Report.of(schedule.rule)])
def test_having_refuses_an_unknown_field(create):
    with pytest.raises(TypeError, match="gap_per_rund"):
        create(design("ring", 4)).having(gap_per_rund=0)


@pytest.mark.parametrize("columns", [None, ["gap"]])
def test_a_pickled_report_keeps_its_context_and_stays_lazy(columns):
    report = compare("ring", 6, columns=columns, memory=0.5).compared[0].report
    loaded = pickle.loads(pickle.dumps(report))
    assert loaded.memory == 0.5
    if columns:
        assert "gap_per_round" in vars(loaded)
        assert "transient" not in vars(loaded)
    assert loaded == report
    assert str(loaded) == str(report)


@pytest.mark.parametrize(("name", "degree"), [("ring", 2), ("torus", 4)])
def test_chi_belongs_to_edges_weighted_by_their_rates(name, degree):
    report = analyze(design(name, 16))
    assert report.acid.chi1 == pytest.approx(degree / report.fiedler_value)
    # All edges are alike, so by Foster's theorem each has the resistance (n - 1) / edges at unit weights.
    assert report.acid.chi2 == pytest.approx(degree * 15 / (8 * degree) / 2)
    assert dict(report.lines())["A2CiD2"].startswith("with edges weighted by their rates")


@pytest.mark.parametrize(
    ("what", "options", "labels"),
    [
        ({"ours:k=4": "ring", "b:x=$a=b$": "star"}, {}, ["ours:k=4", "b:x=$a=b$"]),
        ({"ring-8": "ring", "ring": "star"}, {}, ["ring-8", "ring"]),
        (["ring"], {"link_failures": [0, 0.1]}, ["ring", "ring"]),
        ([f"random-regular:degree={k}" for k in (3, 4)], {}, [f"random-regular (degree {k})" for k in (3, 4)]),
    ],
)
def test_latex_names_topologies_in_words_and_keeps_the_users_labels(what, options, labels):
    lines = compare(what, 8, columns=["max_degree"], **options).to_latex().splitlines()
    assert [line.partition(" & ")[0] for line in lines[4:-2]] == labels
