"""A row keeps its colour and its marker."""

import random

import networkx as nx
import pytest

import topokit
from topokit.pictures import plot_steady_distance
from topokit.pictures.row_styles import SPARE_COLOURS, topology_styles
from topokit.pictures.style import COLOURS


def shortcuts(nodes):
    return nx.circulant_graph(nodes, [1, 3])


def symbols(styles):
    return [(style["color"], style["marker"]) for style in styles]


def test_rows_keep_their_symbols_when_rows_are_added():
    kinds = ["ring", "star", "path", "base-2", "random-matching", shortcuts, nx.path_graph(8)]
    pool = [None, *(topokit.as_schedule(each, 8) for each in kinds)]
    generator = random.Random(0)
    for _ in range(10):
        rows = generator.choices(pool, k=15)
        of_all = symbols(topology_styles(rows))
        assert len(set(of_all)) == 15
        assert all(symbols(topology_styles(rows[:count])) == of_all[:count] for count in range(15))
    assert sorted(SPARE_COLOURS) == list(range(len(COLOURS)))


def test_only_the_users_topology_is_black():
    rows = [topokit.as_schedule(each, 6) for each in ("star", "learned:degree=2", "ring", "ring", shortcuts)]
    assert [style["color"] == "#000000" for style in topology_styles(rows)] == [False] * 4 + [True]


def test_the_sizes_of_a_method_differ_only_in_their_dashes():
    styles = topology_styles([topokit.design("star", nodes) for nodes in (4, 8, 4, 8)], "aabb")
    first, same, second, also_same = symbols(styles)
    assert first == same != second == also_same
    assert styles[0]["linestyle"] == styles[2]["linestyle"] != styles[1]["linestyle"] == styles[3]["linestyle"]


@pytest.mark.integration
def test_all_figures_of_a_comparison_have_the_same_symbols():
    rows = ["star", shortcuts, "teleportation:active=3", "ring"]
    table = topokit.compare(rows, 8)
    figures = [
        topokit.plot_sweep(topokit.compare(rows, [8, 12])),
        topokit.plot_consensus(table),
        plot_steady_distance(table),
    ]
    legends = [[(line.get_color(), line.get_marker()) for line in each.legends[0].get_lines()[:4]] for each in figures]
    assert legends[0] == legends[1] == legends[2]
    assert len(set(legends[0])) == 4
