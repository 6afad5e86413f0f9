"""`topokit.pictures`: the figures show the numbers they claim to show, and are written whole."""

import re
import sys
from functools import partial
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest
from matplotlib.collections import LineCollection
from matplotlib.colors import to_hex
from matplotlib.figure import Figure
from matplotlib.legend import Legend
from matplotlib.text import Text

import topokit
from topokit import design, design_graph, design_matrix
from topokit.errors import InputError, how_to_install
from topokit.pictures import PLOTS, caption, plot_comparison, plot_consensus, plot_graph, plot_spectra
from topokit.pictures.comparison_plots import short_labels
from topokit.pictures.row_styles import COMMON_TOPOLOGIES
from topokit.pictures.style import check_figure_suffix, save_figure

FAILING_AT_RANDOM = topokit.with_failures("random-matching", 8, link_failures=0.1)
MAGIC = {".png": b"\x89PNG", ".svg": b"<?xml", ".pdf": b"%PDF"}


def schedules(*names, nodes=8):
    return {name: design(name, nodes) for name in names}


@pytest.mark.integration
@pytest.mark.parametrize("suffix", MAGIC)
def test_figures_are_saved_reproducibly_in_every_format(tmp_path, suffix):
    for name in ("a", "b"):
        save_figure(plot_graph(schedules("exponential", nodes=4)), tmp_path / f"{name}{suffix}")
    first, second = (tmp_path / f"{name}{suffix}").read_bytes(), (tmp_path / f"b{suffix}").read_bytes()
    assert first.startswith(MAGIC[suffix])
    assert first == second
    if suffix == ".pdf":
        assert b"/TrueType" in first or b"/CIDFontType2" in first
        assert b"/Type3" not in first
    assert sorted(p.name for p in tmp_path.iterdir()) == [f"a{suffix}", f"b{suffix}"]  # no temporary file stays


PUSH_SUM = design_graph(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2), (2, 3), (3, 0)]), "push-sum")


@pytest.mark.parametrize("schedule", [design("ring", 8), PUSH_SUM])
def test_consensus_curves_show_the_simulated_consensus_distance(schedule):
    curve = plot_consensus(schedule, rounds=20, seed=5).axes[0].lines[0]
    X, w = np.random.default_rng(5).standard_normal((schedule.nodes, 64)), np.ones((schedule.nodes, 1))
    W, mean, expected = schedule.rounds[0].to_dense(), X.mean(axis=0), []
    for _ in range(21):
        expected.append(np.linalg.norm(X / w - mean))
        X, w = W @ X, W @ w
    np.testing.assert_allclose(curve.get_ydata(), np.array(expected) / expected[0], rtol=1e-6, atol=1e-12)


def test_a_common_topologys_colour_does_not_depend_on_the_other_schedules():
    def colours(*names):
        return {line.get_label(): line.get_color() for line in plot_consensus(schedules(*names)).axes[0].lines}

    one, other = colours("star", "ring", "base-2"), colours(*COMMON_TOPOLOGIES[:6], "random-regular", "star")
    assert all(one[name] == other[name] for name in ("star", "ring", "base-2"))


@pytest.mark.parametrize(
    ("name", "nodes", "rate", "exact_after"),
    [
        ("ring", 8, 1 / 3 + 2 / 3 * np.cos(2 * np.pi / 8), None),
        ("random-matching", 8, (1 / 2 - 1 / 14) ** 0.5, None),  # the root of the expected square
        ("one-peer-exponential", 8, None, 3),
        ("de-bruijn", 16, None, 4),  # after several periods
        ("ceca-2p", 6, None, 3),  # of two copies, the first
    ],
)
def test_predictions_are_dashed_and_exact_averages_end_in_a_ring_on_the_axis(name, nodes, rate, exact_after):
    figure = plot_consensus(design(name, nodes), rounds=10)
    axes, words = figure.axes[0], [text.get_text() for text in figure.legends[0].get_texts()]
    dashed = [line.get_ydata()[-1] for line in axes.lines if line.get_linestyle() == "--"]
    assert dashed == ([] if rate is None else [pytest.approx(rate**10)])
    rings = [(line.get_xdata()[0], line.get_ydata()[0]) for line in axes.lines if line.get_fillstyle() == "none"]
    assert rings == ([] if exact_after is None else [(exact_after, axes.get_ylim()[0])])
    assert ("exact" in words) == (exact_after is not None)
    assert ("for random rounds" in caption(figure)) == (name == "random-matching")


@pytest.mark.parametrize(
    "schedule",
    [
        design("one-peer-exponential", 6),
        design("one-peer-exponential", 100),
        topokit.Schedule.cyclic([design(name, 7).rounds[0] for name in ("star", "ring")]),
    ],
)
def test_the_worst_case_bounds_every_round_and_agrees_with_the_report(schedule):
    simulated, worst = (line.get_ydata() for line in plot_consensus(schedule, rounds=40).axes[0].lines)
    product, norms = np.eye(schedule.nodes), []
    for t in range(41):
        norms.append(np.linalg.norm(product - 1 / schedule.nodes, 2))
        product = schedule.round(t).to_dense() @ product
    np.testing.assert_allclose(worst, norms, atol=1e-12)
    assert (simulated <= worst[: len(simulated)] + 1e-12).all()
    assert np.argmax(worst <= 1e-3) == topokit.analyze(schedule).worst_case_rounds


def test_a_bound_that_holds_only_after_whole_periods_says_so():
    large = topokit.Schedule.cyclic([design(name, 300).rounds[0] for name in ("star", "ring")])
    figure = plot_consensus(large, rounds=200)
    assert figure.legends[0].get_texts()[-1].get_text() == "worst case, per period"
    assert "only after whole periods" in caption(figure)


def test_a_sweep_labels_its_first_and_last_size():
    figure = topokit.plot_sweep(topokit.compare("ring", [8, 12, 16, 24, 32, 48, 64, 96, 250, 256]), width=3.3)
    assert [label.get_text() for label in figure.axes[0].get_xticklabels()] == ["8", "16", "32", "64", "256"]


def gaps_in_legend(axes):
    return [legend.get_texts()[0].get_text() for legend in axes.findobj(Legend)]


def test_a_schedule_has_one_colour_for_its_curve_its_spectrum_and_its_gap():
    named = schedules("ring", "star", "path")
    curves, spectra = plot_comparison(named).axes
    colours = [to_hex(line.get_color()) for line in curves.lines if line.get_label() in named]
    assert len(set(colours)) == 3
    assert [to_hex(colour) for ticks in spectra.collections for colour in ticks.get_colors()] == colours
    assert [to_hex(shade.get_edgecolor()) for shade in spectra.patches] == colours
    assert [to_hex(legend.legend_handles[0].get_edgecolor()) for legend in spectra.findobj(Legend)] == colours
    for schedule, shade in zip(named.values(), spectra.patches, strict=True):
        assert shade.get_bbox().intervalx == pytest.approx([np.abs(expected_eigenvalues(schedule)).max(), 1])
    assert "spectral gap" in [text.get_text() for text in spectra.texts]


def rows(figure):
    """Give the ticks of each row, (place, length), and the dots, (real part, height, area)."""
    (axes,) = figure.axes
    found = {}
    for collection in axes.collections:
        if isinstance(collection, LineCollection):
            ticks = np.array([path.vertices for path in collection.get_paths()])
            row, values = ticks[:, :, 1].mean(), np.column_stack((ticks[:, 0, 0], np.ptp(ticks[:, :, 1], axis=1)))
        else:
            at = collection.get_offsets()
            row, values = at[:, 1].mean(), np.column_stack((at, collection.get_sizes()))
        found[-row] = values[values[:, 0].argsort()]
    return [found[k] for k in sorted(found)]


def expected_eigenvalues(schedule):
    product = np.linalg.multi_dot([np.eye(schedule.nodes), *(W.to_dense() for W in schedule.rounds[::-1])])
    values = np.linalg.eigvals(product)
    return np.delete(values, np.abs(values - 1).argmin())


def test_spectra_are_rows_on_one_axis_with_a_tick_for_each_eigenvalue():
    named = schedules("ring", "torus", "star", "hypercube", "base-2", nodes=16)
    figure = plot_spectra(named)
    assert [label.get_text() for label in figure.axes[0].get_yticklabels()] == list(named)
    texts = [text.get_text() for text in figure.axes[0].texts]
    for schedule, ticks in zip(named.values(), rows(figure), strict=True):
        expected = expected_eigenvalues(schedule).real
        places, counts = np.unique(expected.round(7), return_counts=True)
        np.testing.assert_allclose(ticks[:, 0], places, atol=1e-7)
        # The more eigenvalues, the longer the tick.
        assert (np.argsort(ticks[:, 1], kind="stable") == np.argsort(counts, kind="stable")).all()
        assert f"{1 - np.abs(expected).max().round(12):.4g}" in gaps_in_legend(figure.axes[0])
    assert texts.count(f"exact after {named['base-2'].period} rounds") == 1


@pytest.mark.parametrize(("name", "nodes"), [("exponential", 64), ("one-peer-exponential", 12)])
def test_complex_eigenvalues_are_dots_in_a_unit_circle(name, nodes):
    schedule = design(name, nodes)
    figure = plot_spectra(schedule)
    (plane,) = figure.axes[0].child_axes
    disc, inner = plane.patches
    found = np.asarray(plane.collections[0].get_offsets()) @ [1, 1j]
    expected = expected_eigenvalues(schedule)
    expected = np.exp(1j * np.angle(expected)) * np.abs(expected).round(14) ** (1 / schedule.period)
    assert gaps_in_legend(figure.axes[0]) == [f"{1 - np.abs(expected).max():.4g}"]
    # Each of one is near one of the other.
    assert np.abs(found[:, None] - expected[None, :]).min(axis=1).max() < 1e-7
    assert np.abs(found[:, None] - expected[None, :]).min(axis=0).max() < 1e-7
    assert (disc.width, inner.width) == (2, pytest.approx(2 * np.abs(expected).max()))
    words = caption(figure)
    assert "Dots are complex eigenvalues" in words
    assert "Ticks" not in words


def test_de_bruijn_has_all_its_ticks_at_zero():
    figure = plot_spectra(design_matrix(design("de-bruijn", 32).round(0).to_dense()))
    assert rows(figure)[0][:, 0].tolist() == [0]


@pytest.mark.integration
def test_a_comparison_has_curves_and_spectra_and_says_where_there_is_none():
    named = schedules("ring", "random-matching", "ceca-2p")
    curves, spectra = plot_comparison(named | {"failing": FAILING_AT_RANDOM}).axes
    assert {line.get_label() for line in curves.lines} >= set(named)
    assert [label.get_text() for label in spectra.get_yticklabels()] == [*named, "failing"]
    texts = {text.get_text() for text in spectra.texts}
    assert {"no spectrum: it has random rounds", "no spectrum: it keeps two copies"} <= texts
    assert gaps_in_legend(spectra) == [f"{topokit.spectral_gap(schedule):.4g}" for schedule in named.values()]


@pytest.mark.integration
def test_a_dozen_curves_stay_apart_and_clear_of_the_legend():
    many = {f"ring-{k}": design("ring", 4 + k) for k in range(12)}
    figure = plot_consensus(many, rounds=12, width=4.3)
    (axes,) = figure.axes
    curves = [line for line in axes.lines if line.get_label() in many]
    assert len({(line.get_color(), line.get_marker()) for line in curves}) == 12
    figure.draw_without_rendering()
    legend = figure.legends[0].get_window_extent()
    assert not legend.overlaps(axes.get_window_extent())
    assert figure.bbox.x0 <= legend.x0
    assert legend.x1 <= figure.bbox.x1
    assert figure.bbox.y0 <= legend.y0


def test_rings_of_the_same_round_are_concentric():
    figure = plot_consensus(schedules("one-peer-exponential", "base", "one-peer-hypercube"), rounds=5)
    sizes = [line.get_markersize() for line in figure.axes[0].lines if line.get_fillstyle() == "none"]
    assert sizes == sorted(set(sizes))
    assert len(sizes) == 3


@pytest.mark.parametrize(
    ("draw", "schedule", "why"),
    [
        (plot_spectra, FAILING_AT_RANDOM, "has random rounds: there is no single spectrum"),
        (plot_spectra, design("ceca-2p", 6), "keeps two copies"),
        (plot_consensus, design("tree-push-pull", 7), "push-pull schedule, whose mixing alone does not average"),
    ],
)
def test_input_that_cannot_be_drawn_raises_an_error(draw, schedule, why):
    with pytest.raises(InputError, match=why):
        draw(schedule)


def test_more_than_a_figure_can_hold_is_refused():
    many = {str(k): design("ring", 4) for k in range(13)}
    with pytest.raises(InputError, match="13 spectra do not fit in one figure; draw at most 12"):
        plot_spectra(many)
    with pytest.raises(InputError, match="13 schedules do not fit"):
        plot_graph(many)
    for draw, what in ((plot_spectra, "spectra"), (plot_graph, "graphs")):
        with pytest.raises(InputError, match=f"2100 nodes; {what} can be drawn for at most 2000"):
            draw(design("ring", 2100))
    for draw in PLOTS.values():
        with pytest.raises(InputError, match="nothing to plot"):
            draw({})


@pytest.mark.integration
def test_names_in_any_letters_are_drawn_as_they_are_and_formulas_are_typeset(tmp_path):
    drawn = {
        r"$G_{\sqrt n}$ & <b>": r"$G_{\sqrt{n}}$ & <b>",
        "\u7bc0\u70b9": "\u7bc0\u70b9",
        r"$\no$ $5": r"\$\no\$ \$5",
    }
    odd = dict.fromkeys(drawn, design("ring", 5))
    for name, draw in PLOTS.items():
        figure = draw(odd)
        save_figure(figure, tmp_path / f"{name}.png")
        texts = [text.get_text() for axes in figure.axes for text in axes.findobj(Text)]
        texts += [text.get_text() for legend in figure.legends for text in legend.get_texts()]
        assert set(drawn.values()) <= set(texts)


def test_without_matplotlib_it_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    for use in (partial(plot_graph, design("ring", 4)), partial(check_figure_suffix, "a.png")):
        with pytest.raises(InputError, match=re.escape(how_to_install("plot"))):
            use()


def test_a_column_wide_figure_clips_nothing_and_breaks_no_word():
    figure = plot_comparison(
        {f"{name}-16": design(name, 16) for name in ("hypercube", "one-peer-exponential")}, width=3.3
    )
    figure.draw_without_rendering()
    assert all(figure.bbox_inches.padded(0.01).contains(*corner) for corner in figure.get_tightbbox().corners())
    names = [label.get_text().replace("-\n", "-") for label in figure.axes[1].get_yticklabels()]
    assert names == ["hypercube-16", "one-peer-exponential-16"]


def test_pictures_go_into_the_axes_of_the_caller():
    figure, ring = Figure(), design("ring", 4)
    axes = figure.subplots(6)
    for draw, what, ax in (
        (topokit.plot_spectra, ring, axes[0]),
        (topokit.plot_consensus, ring, axes[1]),
        (topokit.plot_sweep, topokit.compare("ring", [4, 8]), axes[2]),
        (topokit.plot_graph, ring, axes[3]),
        (topokit.plot_graph, design("base-2", 4), axes[4:]),
    ):
        assert draw(what, ax=ax) is ax
    assert all(ax.has_data() for ax in axes)
    assert (figure.axes, figure.legends, figure.get_figheight()) == (list(axes), [], Figure().get_figheight())
    with pytest.raises(InputError, match="one Axes for each panel: expected 2, got 1"):
        plot_graph(design("base-2", 4), ax=axes[0])


def test_both_ends_of_an_optimal_spectrum_are_marked_as_the_slem():
    """The fastest symmetric weights balance the largest and the smallest eigenvalue (Xiao and Boyd 2004)."""
    (axes,) = plot_spectra("karate-club", 34, weights="fdla").axes
    assert [round(shade.get_x(), 4) for shade in axes.patches] == [0.9246, -1]
    (ticks,) = axes.collections
    places = np.array([path.vertices[0, 0] for path in ticks.get_paths()])
    marked = np.array(ticks.get_linewidths()) > 2
    assert set(places[marked].round(4)) == {-0.9246, 0.9246}
    assert np.abs(places[~marked]).max() < np.abs(places[marked]).min()


@pytest.mark.integration
def test_six_schedules_fit_two_thirds_of_a_column():
    names = ("ring", "torus", "exponential", "one-peer-exponential", "base-2", "random-matching")
    title, named = short_labels({f"{name}-24": design(name, 24) for name in names})
    assert (title, tuple(named)) == ("24 nodes", names)
    figure = plot_comparison(named, width=3.3, title=title)
    figure.draw_without_rendering()
    assert figure.get_figheight() < 6
    assert all(figure.bbox_inches.padded(0.01).contains(*corner) for corner in figure.get_tightbbox().corners())
    entries = figure.subfigs[0].legends[0].get_texts()
    assert len({round(text.get_window_extent().x0) for text in entries}) == 2
    boxes = [label.get_window_extent() for label in figure.axes[1].get_yticklabels()]
    assert not any(upper.overlaps(lower) for upper, lower in pairwise(boxes))


def test_short_labels_drop_only_the_common_part():
    ring = design("ring", 8)
    assert short_labels({"ring-8 (fmmc)": ring, "ring-8 (fdla)": ring}) == (
        "ring, 8 nodes",
        {"fmmc": ring, "fdla": ring},
    )
    for kept in ({"ring-8": ring, "ring-6": design("ring", 6)}, {"ring-8": ring, "ours": ring}):
        assert short_labels(kept) == ("", kept)


def test_a_list_of_matrices_is_several_schedules_as_in_compare():
    both = [design(name, 4).round(0).to_dense() for name in ("ring", "star")]
    assert len(plot_spectra(both).axes[0].get_yticks()) == 2
    assert len(plot_spectra({"one period": both}).axes[0].get_yticks()) == 1
    with pytest.raises(InputError, match=r"disconnected.* pass topokit.as_schedule\(matrices\)"):
        plot_spectra(list(design("base-2", 4).rounds))
    assert len(plot_spectra(dict(zip("ab", both, strict=True))).axes[0].get_yticks()) == 2


def test_consensus_is_drawn_for_a_range_of_rounds():
    figure = plot_consensus("one-peer-exponential", 64, rounds=range(2, 4))
    assert figure.axes[0].get_xlim() == pytest.approx((2, 4), abs=0.1)
    assert "exact" not in caption(figure)  # that takes six rounds
    with pytest.raises(InputError, match="stop <= 100000"):
        plot_consensus("ring", 4, rounds=10**9)


def test_a_png_of_one_column_has_300_pixels_per_inch(tmp_path):
    save_figure(plot_graph("ring", 3, width=3.3), tmp_path / "a.png")
    assert int.from_bytes((tmp_path / "a.png").read_bytes()[16:20]) == 990


def test_failures_are_drawn_with_their_expected_error():
    # Two nodes keep their whole error if their link has failed in every round, and otherwise have none.
    _, expected = plot_consensus(topokit.with_failures("complete", 2, link_failures=0.25), rounds=5).axes[0].lines
    np.testing.assert_allclose(expected.get_ydata(), 0.5 ** np.arange(6))


def test_the_worst_case_falls_although_the_mean_moves():
    # The difference of the two values shrinks by 0.5 - 0.25 in each round.
    simulated, worst = plot_consensus(np.array([[0.5, 0.5], [0.25, 0.75]]), rounds=5).axes[0].lines
    np.testing.assert_allclose([simulated.get_ydata(), worst.get_ydata()], [0.25 ** np.arange(6)] * 2)


@pytest.mark.parametrize("draw", [plot_graph, plot_spectra, topokit.plot_weights])
def test_no_topology_is_built_if_one_size_is_too_large_to_draw(monkeypatch, draw):
    monkeypatch.delattr("topokit.building.source.design_named_topology")
    with pytest.raises(InputError, match="complete has 5000 nodes"):
        draw("complete", [8, 5000])
