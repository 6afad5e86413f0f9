"""Crowded figures stay legible, and random schedules have a spectrum."""

import networkx as nx
import numpy as np
import pytest
from matplotlib.colors import to_hex

import topokit
from topokit import design, with_failures
from topokit.pictures import caption, plot_consensus, plot_spectra, plot_sweep
from topokit.pictures.row_styles import topology_styles
from topokit.pictures.spectra import spectra_of

pytestmark = pytest.mark.integration

BASELINES = [
    "ring",
    "torus",
    "exponential",
    "one-peer-exponential",
    "base-2",
    "random-matching",
    "u-equistatic",
    "star",
]


def mine(nodes):
    return nx.circulant_graph(nodes, [1, 3])


@pytest.fixture(scope="module")
def tables():
    return {
        plot_sweep: topokit.compare([*BASELINES, mine], [12, 16]),
        plot_consensus: topokit.compare([*BASELINES, mine], 12),
    }


@pytest.mark.parametrize("width", [3.3, 7.2])
@pytest.mark.parametrize("plot", [plot_sweep, plot_consensus])
def test_nine_curves_have_a_small_legend_and_the_users_own_stands_out(tables, plot, width):
    figure = plot(tables[plot], width=width)
    figure.draw_without_rendering()
    (axes,), (legend,) = figure.axes, figure.legends
    box = legend.get_window_extent()
    assert box.height <= 0.21 * figure.bbox.height
    assert box.x1 <= figure.bbox.x1
    *others, own = curves = [line for line in axes.lines if not line.get_label().startswith("_")]
    assert len({line.get_color() for line in curves}) == 9
    assert len({str(line.get_marker()).lower() for line in curves}) == 9  # "d" and "D" are both diamonds
    assert (to_hex(own.get_color()), own.get_linestyle()) == ("#000000", "-")
    assert own.get_linewidth() > 1.3 * max(line.get_linewidth() for line in others)
    first = axes.transData.transform(own.get_xydata()[0])[0]
    assert first - axes.bbox.x0 > 4  # pixels, for the marker


def test_no_line_is_bold_among_built_in_topologies_or_among_own_ones():
    for several in (BASELINES, [nx.cycle_graph(12), nx.path_graph(12), "ring"]):
        styles = topology_styles([topokit.as_schedule(each, 12) for each in several])
        assert len({style["linewidth"] for style in styles}) == 1


@pytest.mark.parametrize("name", ["matcha", "epidemic", "ou-equidyn", "od-equidyn", "pairwise"])
def test_the_spectrum_of_random_rounds_ends_at_their_gap(name):
    schedule = design(name, 6)
    values = np.sort(spectra_of({name: schedule})[name].spectrum.values)
    report = topokit.analyze(schedule)
    # The gap of pairs is that of a step, whereas these values belong to one round.
    assert values[-1] == pytest.approx(report.contraction if report.pairwise else 1 - report.spectral_gap)
    drawn = [schedule.round(t).to_dense() - 1 / 6 for t in range(500)]
    np.testing.assert_allclose(values**2, np.linalg.eigvalsh(np.mean([W.T @ W for W in drawn], axis=0))[1:], atol=0.07)


def test_the_spectrum_under_failures_is_that_of_the_expected_square_of_a_period():
    # Each of three rounds averages one pair, or does nothing if its link fails.
    pairs = [np.eye(3) - np.outer(d, d) / 2 for d in ([1, -1, 0], [0, 1, -1], [1, 0, -1])]
    square = np.eye(3) - 1 / 3
    for W in reversed(pairs):
        square = 0.25 * square + 0.75 * W.T @ square @ W
    figure = plot_spectra(with_failures(topokit.as_schedule(pairs), link_failures=0.25))
    (axes,) = figure.axes
    ticks = [path.vertices[0, 0] for path in axes.collections[0].get_paths()]
    np.testing.assert_allclose(ticks, np.linalg.eigvalsh(square)[1:] ** (1 / 6), atol=1e-7)
    assert "root mean square over random rounds" in [text.get_text() for text in axes.texts]
    assert "E[W^T (I - J) W]" in caption(figure)
