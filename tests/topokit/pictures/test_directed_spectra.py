"""Unit circles are round, and no mark lies in a shaded gap."""

import networkx as nx
import numpy as np
import pytest
from matplotlib.figure import Figure

from topokit import as_schedule, design, plot_spectra, with_failures

pytestmark = pytest.mark.integration

TRIANGLE = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
GRAPHS = [nx.gnp_random_graph(12, 0.4, seed=seed, directed=True) for seed in (1, 2)]
SCHEDULES = {
    "directed": lambda: design(GRAPHS[0]),
    "push-sum": lambda: design(GRAPHS[0], weights="push-sum"),
    "directed sequence": lambda: design(GRAPHS),
    "undirected sequence": lambda: design([nx.path_graph(6), nx.star_graph(5)]),
    "sensitive": lambda: as_schedule((np.eye(64) + design("de-bruijn", 64).round(0).to_dense()) / 2),
    "failures": lambda: with_failures(design("base-2", 6), link_failures=0.2),
}


@pytest.mark.parametrize("inches", [(8, 2), (3, 6)])
def test_the_circle_is_round_in_axes_of_any_shape(inches):
    axes = plot_spectra(TRIANGLE, ax=Figure(inches).add_subplot())
    axes.figure.draw_without_rendering()
    (plane,) = axes.child_axes
    box = plane.patches[0].get_window_extent()
    assert box.width == pytest.approx(box.height)
    np.testing.assert_allclose(plane.collections[0].get_offsets(), [[0, 0], [1 / 3, 0]], atol=1e-7)


@pytest.mark.parametrize("width", [3.3, 7.2])
@pytest.mark.parametrize("others", [[], ["ring", "base-2", "random-matching"]])
def test_no_circle_stands_above_the_common_axis(others, width):
    figure = plot_spectra(["exponential", "one-peer-exponential", *others], 12, width=width)
    figure.draw_without_rendering()
    (axes,) = figure.axes
    axis = axes.spines["bottom"].get_window_extent()
    first_tick, _ = axes.transData.transform((min(axes.get_xticks()), 0))
    assert len(axes.child_axes) == 2
    for plane in axes.child_axes:
        assert plane.patches[0].get_window_extent().x1 < min(axis.x0, first_tick)
    assert axes.xaxis.label.get_window_extent().x1 <= figure.bbox.x1


@pytest.mark.parametrize("name", SCHEDULES)
def test_no_mark_lies_in_the_shaded_gap(name):
    (axes,) = plot_spectra(SCHEDULES[name]()).axes
    shade = axes.patches[-1].get_bbox()
    assert shade.x1 == pytest.approx(1)
    for (x, bottom), _ in axes.collections[0].get_segments():
        assert x <= shade.x0 + 1e-7 or bottom >= shade.y1
    for plane in axes.child_axes:
        assert np.linalg.norm(plane.collections[0].get_offsets(), axis=1).max() <= plane.patches[1].radius + 1e-7
