"""Tick labels do not collide, and plots accept several sizes."""

from itertools import combinations

import networkx as nx
import pytest
from matplotlib.backends.backend_agg import FigureCanvasAgg

import topokit
from topokit.pictures import plot_active_nodes

pytestmark = pytest.mark.integration

PLOTS = {
    "sweep": lambda width: topokit.plot_sweep(topokit.compare("ring", range(4, 293, 8)), width=width),
    "large sweep": lambda width: topokit.plot_sweep(topokit.compare("ring", range(10_000, 10_012)), width=width),
    "late rounds": lambda width: topokit.plot_consensus("ring", 64, rounds=range(1000, 1021), width=width),
    "active nodes": lambda width: plot_active_nodes([topokit.optimal_active_nodes(6, iterations=100)], width=width),
}


def colliding_labels(figure):
    FigureCanvasAgg(figure).draw()
    pairs = []
    for axes in figure.axes:
        for axis in (axes.xaxis, axes.yaxis):
            labels = [tick.label1 for tick in axis._update_ticks() if tick.label1.get_text()]
            pairs += [
                (a, b) for a, b in combinations(labels, 2) if a.get_window_extent().overlaps(b.get_window_extent())
            ]
    return pairs


@pytest.mark.parametrize("width", [3.3, 7.2])
@pytest.mark.parametrize("name", PLOTS)
def test_tick_labels_do_not_collide(name, width):
    assert colliding_labels(PLOTS[name](width)) == []


def test_a_resized_sweep_keeps_its_first_and_last_size():
    figure = PLOTS["sweep"](7.2)
    figure.set_figwidth(3.5)
    assert colliding_labels(figure) == []
    assert figure.axes[0].get_xticks()[[0, -1]].tolist() == [4, 292]


@pytest.mark.parametrize(
    ("what", "labels"),
    [
        ("ring", ["ring-6", "ring-8"]),
        ({"a": "ring", "b": nx.path_graph(3)}, ["a (6 nodes)", "a (8 nodes)", "b"]),
    ],
)
def test_each_size_gets_a_curve(what, labels):
    (legend,) = topokit.plot_consensus(what, [6, 8], rounds=5).legends
    assert [text.get_text() for text in legend.get_texts()] == [*labels, "worst case"]


@pytest.mark.parametrize("nodes", [["star"], "star", 8.5])
def test_other_values_than_sizes_are_refused(nodes):
    with pytest.raises(topokit.InputError, match="pass several schedules as a list") as error:
        topokit.plot_consensus("ring", nodes)
    assert "or a plot" not in str(error.value)
