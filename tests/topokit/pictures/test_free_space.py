"""In rendered figures, legends and names cover no line, arrowheads show, and rounds have frames."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from matplotlib import rc_context
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.figure import Figure

import topokit

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("layout", [None, "constrained", "tight"])
def test_legends_in_the_callers_axes_cover_no_curve(layout):
    with rc_context({"font.size": 8}):
        figure = Figure((7, 2.3), layout=layout)
        left, right = figure.subplots(1, 2)
        topokit.plot_sweep(topokit.compare(["ring", "path"], [4, 16]), ax=left)
        assert left.bbox.contains(*left.get_legend().get_window_extent().p0)
        topokit.plot_consensus(["ring", "torus", "exponential", "base-2"], 16, ax=right)
        figure.draw_without_rendering()
    for axes in (left, right):
        box = axes.get_legend().get_window_extent()
        assert all(figure.bbox.contains(*corner) for corner in box.corners())
        assert not box.overlaps(axes.xaxis.label.get_window_extent())
        for line in (*left.lines, *right.lines):
            # Curves continue beyond the axes, where they are not drawn.
            visible = box.intersection(box, line.axes.bbox)
            assert not (visible and line.get_path().transformed(line.get_transform()).intersects_bbox(visible, False))


@pytest.mark.parametrize("graph", [nx.complete_graph(10), nx.grid_2d_graph(3, 4), nx.balanced_tree(2, 3)])
def test_names_lie_on_no_edge_and_no_other_name(graph):
    figure = topokit.plot_graph(nx.relabel_nodes(graph, {node: f"host-{k}" for k, node in enumerate(graph)}))
    figure.draw_without_rendering()
    (axes,) = figure.axes
    boxes = [text.get_window_extent() for text in axes.texts]
    edges = [path.transformed(axes.transData) for lines in axes.findobj(LineCollection) for path in lines.get_paths()]
    assert (len(boxes), len(edges)) == (len(graph), len(graph.edges))
    assert not any(edge.intersects_bbox(box, filled=False) for edge in edges for box in boxes)
    assert not any(one.overlaps(other) for one, other in combinations(boxes, 2))


def test_thick_arrows_end_in_wider_heads_and_rounds_have_frames():
    exact = topokit.recommend(topokit.design("grid", 12), goal="exact-mean", max_degree=1).best.schedule
    figure = topokit.plot_graph(exact, rounds=[0, exact.period - 1])
    figure.draw_without_rendering()
    assert all(axes.get_frame_on() for axes in figure.axes)
    axes = figure.axes[-1]
    (heads,) = axes.findobj(PolyCollection)
    lines = max(axes.findobj(LineCollection), key=lambda lines: max(lines.get_linewidth()))
    for head, line in zip(heads.get_paths(), lines.get_paths(), strict=True):
        _, one, other = axes.transData.transform(head.vertices[:3]) * 72 / figure.dpi
        assert np.linalg.norm(one - other) > 2.5 * max(lines.get_linewidth())
        assert head.contains_point(line.vertices[-1])
