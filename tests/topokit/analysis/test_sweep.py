"""`topokit.compare`: over numbers of nodes, weightings and seeds, against the matrices themselves."""

import sys
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.analysis.line_registry import metric_columns
from topokit.convergence.neighbours import effective_neighbours
from topokit.convergence.transient import effective_mixing_time
from topokit.errors import GraphError, InputError, InputWarning
from topokit.network import Network
from topokit.pictures import plot_sweep
from topokit.text.tables import format_for_display

FAMILIES = ["ring", "torus", "random-regular:degree=3", "one-peer-exponential"]


def gap(schedule):
    """1 - the norm of a period of one symmetric matrix, or of one that is exact."""
    product = np.linalg.multi_dot([np.eye(schedule.nodes), *(W.to_dense() for W in reversed(schedule.rounds))])
    norm = np.linalg.norm(product - 1 / schedule.nodes, 2)
    return 1 - (norm if norm > 1e-12 else 0)


def test_there_is_a_row_for_each_size_and_each_seed_of_a_random_topology():
    rows = topokit.compare(FAMILIES, [8, 16], seeds=3, seed=5).rows
    assert [(row["name"], row["nodes"], row["seed"]) for row in rows] == [
        *((name, nodes, None) for name in FAMILIES[:2] for nodes in (8, 16)),
        *((FAMILIES[2], nodes, seed) for nodes in (8, 16) for seed in (5, 6, 7)),
        *((FAMILIES[3], nodes, None) for nodes in (8, 16)),
    ]
    for row in rows:
        name, _, degree = row["name"].partition(":degree=")
        parameters = {"degree": int(degree)} if degree else {}
        schedule = topokit.design(name, row["nodes"], seed=row["seed"], **parameters)
        assert row["gap_per_round"] == pytest.approx(gap(schedule), abs=1e-12)


def test_only_the_selected_columns_are_computed(monkeypatch):
    def refuse(*_, **__):
        pytest.fail("nobody asked for this")

    costly = ["agreement.worst_case_rounds", "agreement.simulated_rounds", "period_rates.eigenvalues"]
    for name in [*costly, "report.fiedler_value"]:
        monkeypatch.setattr(f"topokit.analysis.{name}", refuse)
    assert len(topokit.compare("ring", [8, 16]).rows) == 2
    assert topokit.compare("ring", 8, columns=["gap", "symmetric"]).rows[0]["symmetric"] is True


def test_selected_columns_equal_those_of_the_full_table():
    for name in ("ring", "one-peer-exponential", "random-matching"):
        [whole] = topokit.compare(name, 12).rows
        [row] = topokit.compare(name, 12, columns=list(whole)).rows
        assert row == whole


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "exact"),
    [("ring", "no"), ("one-peer-exponential", "proved"), ("random-matching", None), ("de-bruijn", "after 4")],
)
def test_the_cells_of_a_row_are_consistent(name, exact):
    schedule, network = topokit.design(name, 16), Network.uniform(16, "100MB/s", "1ms")
    table = topokit.compare(schedule, network=network, message_bytes=5e7)
    row = table.rows[0]
    assert table.compared[0].to_dict()["gap_per_round"] == row["gap_per_round"]
    assert (row["name"], row["period"], row["exact_averaging"]) == (schedule.name, schedule.period, exact)
    assert row["effective_neighbours"] == pytest.approx(effective_neighbours(schedule).value, rel=1e-9)
    h = effective_mixing_time(schedule).value
    assert (row["transient_iid"], row["transient_non_iid"]) == pytest.approx((16**3 * h**2, 16**3 * h**4), rel=1e-9)
    assert row["bytes_per_node"] == pytest.approx(5e7 * row["messages_per_node_and_round"])
    of_one_period = 1 - row["contraction"] ** (1 / (schedule.period or 1))
    assert row["gap_per_round"] == pytest.approx(1 if name == "de-bruijn" else of_one_period)


def test_gaps_of_directed_matrices_are_in_the_order_of_their_rounds():
    random, eye = np.random.default_rng(5), np.eye(30)
    matrices = [0.4 * eye + 0.35 * eye[random.permutation(30)] + 0.25 * eye[random.permutation(30)] for _ in range(3)]
    period = [(eye + np.roll(eye, 1, 1)) / 2, (eye + np.roll(eye, 5, 1) + np.roll(eye, -5, 1)) / 3]
    reports = [topokit.analyze(what) for what in (*matrices, period)]
    assert sorted(reports, key=lambda r: -r.gap_per_round) == sorted(reports, key=lambda r: r.worst_case_rounds)
    for W, report in zip(matrices, reports, strict=False):
        errors = [eye - 1 / 30]
        while np.linalg.norm(errors[-1], 2) > 1e-3:
            errors.append(W @ errors[-1])
        assert report.gap_per_round == pytest.approx(1 - np.abs(np.linalg.eigvals(errors[1])).max())
        assert 1 - report.beta < 1 - np.linalg.norm(errors[-1], 2) ** (1 / (len(errors) - 1)) < report.gap_per_round


def test_the_answer_names_the_fewest_rounds_even_beside_a_larger_gap():
    dense = 0.1 * np.eye(25) + 0.9 / 25
    table = topokit.compare({"dense": dense, "exact": "base-2"}, 25, columns=["gap"])
    assert table.answer == "dense needs the fewest rounds to reduce the consensus error 1000-fold: 3."
    assert not table.left_out


def test_an_error_in_a_row_comes_before_any_solver_runs():
    messages = []
    with pytest.raises(InputError, match="tree-packing"):
        topokit.compare(["ring", "tree-packing"], 8, weights="fdla", link_failures=0.1, progress=messages.append)
    assert not messages


def test_a_learned_graph_has_its_degree_in_its_name():
    table = topokit.compare(["learned", "learned:degree=3"], [4, 6])
    assert [row["name"] for row in table.rows] == 2 * ["learned:degree=4"] + 2 * ["learned:degree=3"]


def test_in_a_plot_over_sizes_the_colour_is_the_topology_and_the_dashes_are_the_weighting():
    table = topokit.compare(["ring", "star"], [4, 8], weights=["metropolis", "laplacian"])
    lines = topokit.plot_sweep(table).axes[0].lines
    colours = [line.get_color() for line in lines]
    dashes = [line.get_linestyle() for line in lines]
    assert colours[0] == colours[1] != colours[2] == colours[3]
    assert dashes[0] == dashes[2] != dashes[1] == dashes[3]


def test_empty_columns_are_left_out():
    [row] = topokit.compare("ring", 16).rows
    assert {"seconds_per_round", "bytes_per_node"}.isdisjoint(row)
    assert len({column.heading for column in metric_columns()}) == len(metric_columns())


def test_sizes_that_do_not_exist_are_left_out_unless_none_is_left():
    with pytest.warns(InputWarning, match="hypercube: 1 of 2 schedules left out"):
        table = topokit.compare(["ring", "hypercube"], [8, 12])
    assert [row["nodes"] for row in table.rows] == [8, 12, 8]
    assert table.left_out == (
        "hypercube: 1 of 2 schedules left out (nodes 12): hypercube needs a power of two, got 12: use 8 or 16 nodes; "
        "base-2 exists for 12",
    )
    with pytest.raises(GraphError, match="needs a power of two, got 12"):
        topokit.compare("hypercube", [12, 20])
    with pytest.raises(GraphError, match=r"^hypercube: .*; torus: "):
        topokit.compare(["hypercube", "torus"], 7)


def test_one_graph_with_several_weights():
    weights = ["metropolis-hastings", "laplacian", "fmmc", "fdla"]
    table = topokit.compare(nx.karate_club_graph(), weights=weights, columns=["gap"])
    assert [row["weights"] for row in table.rows] == weights
    gaps = dict(zip(weights, (row["gap_per_round"] for row in table.rows), strict=True))
    assert gaps["metropolis-hastings"] < gaps["fmmc"] < gaps["fdla"]
    assert gaps["laplacian"] < gaps["fdla"]  # none is better on these edges


@pytest.mark.integration
def test_a_learned_graph_is_compared_too():
    [row] = topokit.compare("learned:degree=3", 10, columns=["gap", "weights"]).rows
    assert (row["gap_per_round"], row["weights"]) == (pytest.approx(4 / 7), "laplacian")  # the Petersen graph


def test_printed_tables_show_the_mean_and_the_range_over_seeds():
    table = topokit.compare(["ring", "random-regular"], 16, seeds=4, columns=["gap", "period"])
    gaps = [row["gap_per_round"] for row in table.rows[1:]]
    spread = f"{np.mean(gaps):.4g} ({min(gaps):.4g} to {max(gaps):.4g})"
    assert str(table).splitlines()[2].split() == ["random-regular", "16", "uniform", *spread.split(), "1"]
    assert f"<td>{spread}</td>" in table._repr_html_()
    spread = f"{np.mean(gaps):.4f} ({min(gaps):.4f} to {max(gaps):.4f})"
    assert rf"random-regular & 16 & uniform & {spread} & 1 \\" in table.to_latex()
    assert len(table.to_csv().splitlines()) == 1 + 1 + 4


def test_latex_shows_the_main_columns_unless_others_are_selected():
    lines = topokit.compare(["ring", "hypercube"], 16).to_latex().splitlines()
    assert lines[2] == r"topology & degree & $\tau$ & gap & exact & rounds, worst \\"
    assert [line.split(" & ")[3] for line in lines[4:6]] == ["0.0507", "0.4000"]
    assert "contraction" in topokit.compare("ring", 16, columns=["contraction"]).to_latex()


@pytest.mark.parametrize(
    ("label", "latex"),
    [
        (r"$G_{\sqrt n}$, 5%", r"$G_{\sqrt n}$, 5\%"),
        ("$5 or $6", r"\$5 or \$6"),
        ("[a] <b>", "{[}a] $<$b$>$"),
        ("$a}$", r"\$a\}\$"),
        ("$a&b$", r"\$a\&b\$"),
        (r"$\input x$", r"\$\textbackslash{}input x\$"),
    ],
)
def test_only_formulas_in_labels_are_latex(label, latex):
    assert topokit.compare({label: "ring"}, 4, columns=["period"]).to_latex().splitlines()[4] == rf"{latex} & 1 \\"


def test_only_to_pandas_requires_pandas(monkeypatch):
    table = topokit.compare("ring", [8, 16])
    monkeypatch.setitem(sys.modules, "pandas", SimpleNamespace(DataFrame=lambda rows, columns: (rows, columns)))
    assert table.to_pandas() == (table.rows, ["name", "nodes", "weights", "seed", "gap_per_round"])
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(InputError, match="pip install pandas"):
        table.to_pandas()


def test_the_figure_shows_means_in_a_band():
    table = topokit.compare(["ring", "random-regular"], [8, 16, 32], seeds=3)
    figure = plot_sweep(table, width=3.4)
    assert figure.get_size_inches()[0] == 3.4
    [axes] = figure.axes
    drawn = np.array([row["gap_per_round"] for row in table.rows[3:]]).reshape(3, 3)
    np.testing.assert_allclose(axes.lines[1].get_ydata(), drawn.mean(axis=1))
    band = axes.collections[1].get_paths()[0].vertices
    for nodes, gaps in zip((8, 16, 32), drawn, strict=True):
        heights = band[band[:, 0] == nodes, 1]
        assert (heights.min(), heights.max()) == (pytest.approx(gaps.min()), pytest.approx(gaps.max()))
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["ring", "random-regular"]


@pytest.mark.parametrize(
    ("columns", "message"),
    [(["gaps"], "there is no column 'gaps'; the columns are name,"), (["messages_"], "several columns match")],
)
def test_unknown_and_ambiguous_columns_are_refused(columns, message):
    with pytest.raises(InputError, match=message):
        topokit.compare("ring", 8, columns=columns)


@pytest.mark.parametrize(("band", "factor", "title"), [("std", 1, "± s.d."), ("ci95", 4.302653 / 3**0.5, "95% CI")])
def test_bands_are_explained_and_equal_curves_told_apart(band, factor, title):
    table = topokit.compare(["hypercube", "exponential", "random-regular"], [16, 32], seeds=3)
    figure = plot_sweep(table, band=band)
    [axes], gaps = figure.axes, [row["gap_per_round"] for row in table.rows[-3:]]
    x, y = axes.collections[2].get_paths()[0].vertices.T
    assert np.ptp(y[x == 32]) == pytest.approx(2 * factor * np.std(gaps, ddof=1))
    assert figure.legends[0].get_title().get_text().endswith(f"{title}, 3 seeds")
    assert [line.get_fillstyle() for line in axes.lines] == ["full", "none", "full"]
    assert axes.get_ylabel() in table.to_latex()


def test_transient_iterations_take_constants_and_leave_out_what_cannot_be_compared():
    names = ["exponential", "one-peer-exponential"]
    single, period = (16**3 * 3**4 * h**4 / 2**6 for h in (1 / (1 - 0.6**2), 4))
    for what, keys, expected in (
        (names, None, [single, period]),
        (names, ["transient_non"], [single, period]),
        (names[1:], None, [period]),
    ):
        table = topokit.compare(what, 16, sigma=2, zeta=3, columns=keys)
        assert [row["transient_non_iid"] for row in table.rows] == pytest.approx(expected)
        assert len(table.left_out) == (keys is not None)  # only values that are shown need the note
        hidden = len(what) > 1 and keys is None
        assert (format_for_display(table.rows[-1]["transient_non_iid"]) not in str(table)) == hidden


def test_a_file_of_edges_gets_each_weighting(tmp_path):
    file = tmp_path / "star.csv"
    file.write_text("source,target\n0,1\n0,2\n0,3\n")
    rows = topokit.compare([file], weights=["metropolis", "laplacian"], columns=["gap_per_round"]).rows
    # The Laplacian has the eigenvalues 0, 1, 1 and 4, so the gap is the weight of an edge: 1/4 or 2/(1 + 4).
    assert [row["gap_per_round"] for row in rows] == pytest.approx([1 / 4, 2 / 5])


def test_the_number_of_nodes_may_be_a_numpy_integer():
    assert topokit.compare("ring", np.int64(4), columns=["nodes"]).rows == [{"name": "ring-4", "nodes": 4}]


def test_latex_has_a_column_for_each_size():
    with pytest.warns(InputWarning, match="left out"):
        lines = topokit.compare(["hypercube", "complete"], [8, 12, 16]).to_latex().splitlines()
    assert lines[4:8] == [
        r"topology & $n=8$ & $n=12$ & $n=16$ \\",
        r"\midrule",
        r"hypercube & 0.5 & -- & 0.4 \\",
        r"complete & 1.0 & 1 & 1.0 \\",
    ]
    assert "ring (laplacian) &" in topokit.compare("ring", [4, 5], weights=["uniform", "laplacian"]).to_latex()
    assert "ring & 19 & uniform &" in topokit.compare("ring", range(4, 20)).to_latex()


def test_the_panels_of_failures_stand_side_by_side():
    figure = plot_sweep(topokit.compare("ring", 4, link_failures=[0.1, 0.2]))
    assert len(figure.axes) > 1
    assert figure.get_figheight() < figure.get_figwidth() / 2
