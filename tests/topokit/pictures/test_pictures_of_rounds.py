"""`topokit.pictures.round_graphs`: every message is drawn, the right way round, at places that show the structure."""

from itertools import cycle

import networkx as nx
import numpy as np
import pytest
from matplotlib.collections import EllipseCollection, LineCollection, PolyCollection
from matplotlib.colors import to_hex, to_rgb
from scipy.spatial.distance import cdist, pdist

from topokit import design, design_graph, design_matrix, pictures, with_failures
from topokit.errors import InputError, InputWarning
from topokit.graphs.provenance import graph_provenance
from topokit.learned.placement.renumbering import renumbered
from topokit.matrix import MixingMatrix
from topokit.pictures import caption, plot_graph, plot_weights
from topokit.pictures.edges import _bezier_control_point, edges_of_round
from topokit.pictures.layouts import LAYOUTS, compute_layout
from topokit.pictures.panel import (
    FAILED_LINK_STYLE,
    SWAP_COLOURS,
    UNUSED_LINK_STYLE,
)
from topokit.pictures.style import COLOURS, FAINT_COLOUR, INK_COLOUR
from topokit.readers.files import relabel
from topokit.registry import TOPOLOGIES
from topokit.schedule import Place, Schedule
from topokit.schedule.survivors import remove_lost_nodes

pytestmark = pytest.mark.integration


def drawn(axes):
    """Give the polylines of edges, the arrow heads (tip first), and the nodes of a panel."""
    lines = [
        path.vertices
        for collection in axes.collections
        if isinstance(collection, LineCollection) and to_hex(collection.get_color()[0]) != FAINT_COLOUR.lower()
        for path in collection.get_paths()
    ]
    heads = [path.vertices for c in axes.collections if isinstance(c, PolyCollection) for path in c.get_paths()]
    (nodes,) = (c for c in axes.collections if isinstance(c, EllipseCollection))
    return lines, heads, nodes


def test_graphs_show_every_round_and_every_message():
    figure = plot_graph({name: design(name, 8) for name in ("one-peer-exponential", "ring")})
    assert [axes.get_title(loc="left") for axes in figure.axes] == ["one-peer-exponential", "", "", "ring"]
    assert [axes.get_xlabel() for axes in figure.axes[:3]] == ["round 0", "round 1", "round 2"]
    parts = [drawn(axes) for axes in figure.axes]
    assert [len(heads) for _, heads, _ in parts] == [8, 8, 0, 0]
    assert [len(lines) for lines, _, _ in parts] == [8, 8, 4, 8]  # opposite nodes exchange; so do all on a ring
    assert [text.get_text() for text in figure.axes[0].texts] == [str(i) for i in range(8)]


@pytest.mark.parametrize("name", ["exponential", "one-peer-exponential", "epidemic"])
def test_arrows_point_from_the_sender_to_the_receiver(name):
    schedule = design(name, 64)
    figure = plot_graph(schedule, rounds=range(2))
    figure.draw_without_rendering()
    for t, axes in enumerate(figure.axes):
        edges = edges_of_round(schedule.round(t))
        oneway = edges.pairs[~edges.mutual]
        _, heads, nodes = drawn(axes)
        at = nodes.get_offsets()
        for (source, target), (tip, *base) in zip(oneway, (head[:3] for head in heads), strict=True):
            assert np.linalg.norm(tip - at[target]) < np.linalg.norm(np.mean(base, axis=0) - at[target])
            assert np.linalg.norm(tip - at[target]) < np.linalg.norm(tip - at[source])
        # Heads that could be seen: three points long or more.
        lengths = [np.linalg.norm(head[0] - (head[1] + head[2]) / 2) for head in heads]
        if lengths:
            panel = axes.get_window_extent().width / figure.dpi * 72
            assert min(lengths) * panel / np.diff(axes.get_xlim())[0] > 3


def test_edges_are_those_of_the_matrix():
    rng = np.random.default_rng(0)
    n = 9
    W = sum(rng.uniform() * np.eye(n)[rng.permutation(n)] for _ in range(5))
    W /= W[0].sum()
    edges = edges_of_round(design_matrix(W).rounds[0])
    off = (W != 0) & ~np.eye(n, dtype=bool)
    assert {frozenset(pair) for pair in edges.pairs[edges.mutual]} == set(map(frozenset, np.argwhere(off & off.T)))
    assert {tuple(pair) for pair in edges.pairs[~edges.mutual]} == {(j, i) for i, j in np.argwhere(off & ~off.T)}
    np.testing.assert_allclose(edges.weight, [max(W[s, t], W[t, s]) for s, t in edges.pairs])


def test_long_schedules_are_drawn_in_part_and_any_rounds_on_demand():
    schedule = Schedule.cyclic(design("one-peer-exponential", 5).rounds * 7)
    long = Schedule.cyclic(schedule.rounds * 2)
    figure = plot_graph(long)
    assert [axes.get_xlabel() for axes in figure.axes] == [f"round {t} of 42" for t in range(24)]
    figure = plot_graph({"a": long, "b": design("random-matching", 6)}, rounds=range(40, 43))
    labels = [axes.get_xlabel() for axes in figure.axes]
    assert labels == [*(f"round {t} of 42" for t in range(40, 43)), *(f"round {t}" for t in range(40, 43))]
    for rounds, message in ((range(3, 3), "no round to draw"), (range(99), "99 rounds do not fit in one figure")):
        with pytest.raises(InputError, match=message):
            plot_graph(long, rounds=rounds)


def test_too_many_edges_are_refused(monkeypatch):
    monkeypatch.setattr("topokit.pictures.round_graphs.MAX_EDGES", 27)
    assert plot_graph(design("complete", 7)).axes
    with pytest.raises(InputError, match="complete-8 has 28 edges in 1 round; at most 27 edges can be drawn"):
        plot_graph(design("complete", 8))


@pytest.mark.parametrize(
    ("name", "nodes", "expected"),
    [
        ("path", 9, "circle"),
        ("exponential", 64, "circle"),
        ("base-3", 25, "circle"),
        ("random-matching", 12, "circle"),
        ("star", 64, "star"),
        ("two-level", 16, "hosts"),
        ("inner-outer-exponential", 12, "hosts"),
        ("torus", 64, "grid"),
        ("ring", 6, "circle"),
        ("path", 6, "circle"),
        ("hypercube", 16, "spring"),
        ("tree", 15, "spring"),
        ("matcha", 16, "spring"),
    ],
)
def test_the_automatic_layout_suits_the_topology(name, nodes, expected):
    layout = compute_layout(design(name, nodes))
    assert layout.name == expected
    assert layout.positions.shape == (nodes, 2)
    assert np.abs(layout.positions).max() == pytest.approx(1, abs=0.05)
    assert len(np.unique(layout.positions.round(6), axis=0)) == nodes  # no two nodes at one place


# Some of each layout, and what is dense or random.
OFTEN = ("exponential", "one-peer-exponential", "complete", "torus", "hypercube", "star", "two-level", "erdos-renyi")


@pytest.mark.parametrize(
    ("name", "tried", "rounds"),
    [*((name, (24,), 2) for name in OFTEN),
     *(pytest.param(name, (8, 24, 100), 3, marks=pytest.mark.slow) for name in TOPOLOGIES)],
)  # fmt: skip
def test_no_edge_runs_through_a_node_that_is_not_its_own(name, tried, rounds):
    given = {"circulant": {"offsets": (1, 3)}, "teleportation": {"active": (4,)}}.get(name, {})
    sizes = [n for n in tried if TOPOLOGIES[name].obstacle(n, **given) is None]
    for nodes in sizes or TOPOLOGIES[name].nearest(24):
        for axes in plot_graph(design(name, nodes, **given), rounds=range(rounds)).axes:
            lines, _, discs = drawn(axes)
            at, radius = discs.get_offsets(), discs.get_widths()[0] / 2
            if not lines:
                continue
            ends = np.array([line[[0, -1]] for line in lines])
            own = (np.linalg.norm(ends[:, :, None] - at, axis=3) < 1e-9).any(axis=1)
            # Distances of all nodes from all straight pieces of all lines.
            start = np.concatenate([line[:-1] for line in lines])[:, None]
            piece = np.concatenate([np.diff(line, axis=0) for line in lines])[:, None]
            s = np.clip(((at - start) * piece).sum(axis=2) / (piece**2).sum(axis=2), 0, 1)
            distance = np.linalg.norm(start + s[:, :, None] * piece - at, axis=2)
            foreign = ~np.repeat(own, [len(line) - 1 for line in lines], axis=0)
            assert distance[foreign].min(initial=np.inf) > radius


def test_a_star_has_its_hub_in_the_middle_and_hosts_keep_their_nodes_together():
    at = compute_layout(design("star", 17)).positions
    np.testing.assert_allclose(np.linalg.norm(at, axis=1), [0] + 16 * [1], atol=0.05)
    plain = design("two-level", 12, hosts=3)
    placed = Schedule.cyclic(
        design("ring", 12).rounds, placement=[Place(node=i, host=f"host-{i % 3}") for i in range(12)]
    )
    for schedule, host_of in ((plain, np.arange(12) // 4), (placed, np.arange(12) % 3)):
        layout = compute_layout(schedule)
        assert sorted(tuple(nodes) for nodes in layout.hosts) == [
            tuple(np.flatnonzero(host_of == host)) for host in range(3)
        ]
        centres = np.array([layout.positions[host_of == host].mean(axis=0) for host in range(3)])
        nearest = np.linalg.norm(layout.positions[:, None] - centres[None], axis=2).argmin(axis=1)
        assert (nearest == host_of).all()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_can_be_asked_for_and_is_always_the_same(layout):
    graph = nx.connected_watts_strogatz_graph(20, 4, 0.3, seed=2)
    first, second = (compute_layout(design_graph(graph), layout).positions for _ in range(2))
    np.testing.assert_array_equal(first, second)
    with pytest.raises(InputError, match="there is no layout 'star'; expected one of auto, circle"):
        compute_layout(design("ring", 4), "star")


def test_numbers_are_inside_the_nodes_where_there_is_room_and_around_them_where_not():
    for nodes, expected in ((8, set(range(8))), (64, set(range(0, 64, 2)))):
        figure = plot_graph(design("ring", nodes))
        (axes,) = figure.axes
        assert {int(text.get_text()) for text in axes.texts} == expected
        figure.draw_without_rendering()
        _, _, discs = drawn(axes)
        across = discs.get_widths()[0] * axes.get_window_extent().width / np.diff(axes.get_xlim())[0]
        for text in axes.texts:
            assert text.get_fontsize() >= 5.5
            away = np.linalg.norm(discs.get_offsets()[int(text.get_text())] - text.get_position())
            if nodes == 8:
                assert away == 0
                assert text.get_window_extent().width <= across
            else:
                assert away > discs.get_widths()[0]


def test_titles_and_captions_are_never_cut():
    long = "a-schedule-with-a-name-that-somebody-found-by-concatenating-many-words_WWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWW"
    for named in ({long: design("one-peer-exponential", 8)}, {long: design("ring", 5), "b": design("torus", 9)}):
        figure = plot_graph(named)
        figure.draw_without_rendering()
        texts = [axes._left_title for axes in figure.axes] + [axes.xaxis.label for axes in figure.axes] + figure.texts
        for text in texts:
            assert all(figure.bbox.contains(*corner) for corner in text.get_window_extent().corners())


def test_captions_explain_only_the_marks_that_are_drawn():
    def caption(*schedules):
        return pictures.caption(plot_graph({str(k): each for k, each in enumerate(schedules)}))

    assert caption(design("ring", 6)) == "Lines are exchanges both ways."
    assert caption(design("d-equistatic", 6, seed=1)).startswith("Arrows go from sender to receiver")
    assert "wider lines have more weight" in caption(design("star", 6), design("grid", 6))
    widths = [
        width for c in plot_graph(design("grid", 6)).axes[0].collections for width in np.ravel(c.get_linewidths())
    ]
    assert len(set(widths)) > 2
    assert "grey edges are used in other rounds" in caption(design("pairwise", 6))
    negative = design_matrix(np.array([[0.75, 0.5, -0.25], [0.5, 0.0, 0.5], [-0.25, 0.5, 0.75]]))
    assert "dashed lines have negative weight" in caption(negative)
    styles = [c.get_linestyle()[0] for c in plot_graph(negative).axes[0].collections if isinstance(c, LineCollection)]
    assert len({str(style) for style in styles}) == 2


@pytest.mark.parametrize("hosts", [12, 41])
def test_hosts_are_called_by_name_where_there_is_room(hosts):
    graph = nx.relabel_nodes(nx.path_graph(hosts), lambda k: f"gpu-{k}")
    (axes,) = plot_graph(design_graph(relabel(graph))).axes
    texts = {text.get_text() for text in axes.texts}
    assert texts >= {f"gpu-{k}" for k in range(hosts)} if hosts <= 40 else not any("gpu" in text for text in texts)


@pytest.mark.parametrize("active", [(4,), (1, 2, 4)])
def test_teleportation_shows_its_active_nodes_and_hand_overs(active):
    schedule = design("teleportation", 12, active=active)
    figure = plot_graph(schedule, rounds=range(3), width=3.3)
    holders = [np.concatenate(schedule.rule.holders(t)).tolist() for t in range(3)]
    for t, axes in enumerate(figure.axes):
        _, heads, nodes = drawn(axes)
        at = nodes.get_offsets()
        dark = [node for node, colour in enumerate(nodes.get_facecolor()) if to_hex(colour) == INK_COLOUR]
        assert dark == sorted(holders[t])
        orange = [
            c for c in axes.collections if isinstance(c, LineCollection) and to_hex(c.get_color()[0]) == "#d55e00"
        ]
        ends = [path.vertices[[0, -1]] for collection in orange for path in collection.get_paths()]
        arrows = [tuple(np.linalg.norm(at - end, axis=1).argmin() for end in pair) for pair in ends]
        moves = zip(holders[max(t - 1, 0)], holders[t], strict=True)
        assert arrows == [(old, new) for old, new in moves if old != new]
        assert [np.linalg.norm(at - head[0], axis=1).argmin() for head in heads] == [new for _, new in arrows]
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["active", "hand-over", "mixing"]
    assert "dark nodes are active; orange arrows hand a model over" in caption(figure)


@pytest.mark.parametrize("periodic", [False, True])
@pytest.mark.parametrize(("rows", "columns"), [(2, 3), (3, 3), (3, 8), (8, 3)])
def test_grids_and_tori_are_drawn_in_rows_and_columns(rows, columns, periodic):
    graph = nx.grid_2d_graph(rows, columns, periodic=periodic)
    at = compute_layout(design_graph(nx.convert_node_labels_to_integers(graph))).positions
    spacing = 2 / (max(rows, columns) - 1)
    np.testing.assert_allclose((at - at[0]) / spacing, [(column, -row) for row, column in graph], atol=1e-9)


@pytest.mark.parametrize("nodes", [60, 500])
def test_sparse_graphs_have_short_edges_and_no_overlapping_nodes(nodes):
    graph = nx.barabasi_albert_graph(nodes, 1, seed=1)
    at = compute_layout(design_graph(graph)).positions
    assert np.mean([np.linalg.norm(at[u] - at[v]) for u, v in graph.edges]) < 0.4 * pdist(at).mean()
    assert pdist(at).min() > 0.4 / nodes**0.5


def test_widths_are_proportional_to_weights_across_panels():
    ring, complete = (axes.collections[-1].get_linewidths()[0] for axes in plot_graph(["ring", "complete"], 16).axes)
    assert ring / complete == pytest.approx(16 / 3)


def test_heat_maps_have_a_row_for_each_receiver_and_one_scale():
    named = {"directed": design("exponential", 6), "negative": design("star", 5, weights="laplacian")}
    figure = plot_weights(named, width=3.3)
    images = [axes.images[0] for axes in figure.axes[:2]]
    for image, schedule in zip(images, named.values(), strict=True):
        np.testing.assert_array_equal(image.get_array().filled(0), schedule.round(0).to_dense())
    assert images[0].get_clim() == images[1].get_clim()
    assert "Orange is negative" in caption(figure)
    figure.draw_without_rendering()
    assert all(figure.bbox_inches.padded(0.01).contains(*corner) for corner in figure.get_tightbbox().corners())


def test_a_large_heat_map_loses_no_link():
    schedule = design("ring", 600)
    cells = plot_weights(schedule).axes[0].images[0].get_array().filled(0)
    np.testing.assert_array_equal(cells, schedule.round(0).to_dense().reshape(200, 3, 200, 3).max(axis=(1, 3)))


def test_empty_rounds_of_a_long_trace_are_skipped():
    busy = design("ring", 4).round(0).to_dense()
    trace = Schedule.cyclic([busy if t in (7, 29) else np.eye(4) for t in range(30)])
    assert [axes.get_xlabel() for axes in plot_graph(trace).axes] == ["round 7 of 30", "round 29 of 30"]


def test_the_colour_of_no_activity_is_white():
    from topokit.pictures.trace_activity import plot_activity

    trace = Schedule.cyclic([np.full((2, 2), 0.5), np.eye(2)])
    [cells] = plot_activity({"trace": trace}, 4).axes[1].collections
    assert cells.to_rgba(0.0) == (1, 1, 1, 1) != cells.to_rgba(1.0)


MAP = {"a": (10, 5), "b": (14, 5), "c": (14, 7), "d": (10, 7), "e": (12, 6.5)}


def on_a_map(points=MAP, cd=0.55):
    """Return two weighted matchings on a wheel of five nodes, which has the hub e."""
    graph = nx.Graph()
    graph.add_nodes_from((name, {"pos": point}) for name, point in points.items())
    graph.add_edges_from(["ab", "bc", "cd", "da", "ea", "eb", "ec", "ed"])
    rounds = []
    for matching in ({(0, 1): 0.25, (2, 3): cd}, {(1, 2): 0.5, (0, 4): 0.5}):
        rounds.append(W := np.eye(5))
        for pair, weight in matching.items():
            W[np.ix_(pair, pair)] = [[1 - weight, weight], [weight, 1 - weight]]
    return Schedule.cyclic(rounds, provenance=graph_provenance(graph))


def links_drawn(axes, colour):
    """Map the names of the ends of each line of a colour to its width."""
    at = drawn(axes)[2].get_offsets()
    found = {}
    for lines in axes.collections:
        if isinstance(lines, LineCollection) and to_hex(lines.get_color()[0]) == to_hex(colour):
            for path, width in zip(lines.get_paths(), cycle(lines.get_linewidths())):
                ends = sorted(cdist(path.vertices[[0, -1]], at).argmin(axis=1))
                found["".join("abcde"[end] for end in ends)] = width
    return found


def test_rounds_are_drawn_on_the_users_graph():
    figure = plot_graph(Schedule.loads(on_a_map().dumps()))
    first, second = figure.axes
    assert drawn(first)[2].get_offsets().tolist() == [[-1, -0.5], [1, -0.5], [1, 0.5], [-1, 0.5], [0, 0.25]]
    widths = links_drawn(first, COLOURS[0]) | links_drawn(second, COLOURS[0])
    assert {link: width / widths["ab"] for link, width in widths.items()} == pytest.approx(
        {"ab": 1, "cd": 2.2, "bc": 2, "ae": 2}
    )
    assert set(links_drawn(first, UNUSED_LINK_STYLE["color"])) == {"ad", "ae", "bc", "be", "ce", "de"}
    assert [[text.get_text() for text in axes.texts] for axes in figure.axes] == [list("abcde"), []]
    (legend,) = figure.legends
    marks = {text.get_text(): line.get_linewidth() for text, line in zip(legend.texts, legend.get_lines(), strict=True)}
    assert (marks["weight 0.25"], marks["weight 0.55"]) == pytest.approx((widths["ab"], widths["cd"]))
    assert "grey links are not used in the round" in caption(figure)


@pytest.mark.parametrize(
    ("weight", "swap", "label"),
    [(0.61, 1, "partly swaps (up to 0.9)"), (0.9, 1, "partly swaps (up to 0.9)"), (1, 2, "swaps (above 0.9)")],
)
def test_colour_shows_whether_a_pair_averages_or_swaps(weight, swap, label):
    figure = plot_graph(on_a_map(cd=weight))
    found = [links_drawn(figure.axes[0], colour) for colour in SWAP_COLOURS]
    assert {link: k for k, links in enumerate(found) for link in links} == {"ab": 0, "cd": swap}
    (legend,) = figure.legends
    assert [text.get_text() for text in legend.texts] == ["averages (weight up to 0.6)", label, "unused link"]
    averages, swaps, _ = legend.get_lines()
    assert (averages.get_color(), swaps.get_color()) == (SWAP_COLOURS[0], SWAP_COLOURS[swap])
    assert swaps.get_linewidth() == pytest.approx(found[swap]["cd"])
    assert ("amber" in caption(figure), "dark red" in caption(figure)) == (swap == 1, swap == 2)


@pytest.mark.parametrize(
    ("W", "swap"),
    [
        ([[0.4, 0.6], [0.6, 0.4]], [0]),
        ([[0.2, 0.8], [0.2, 0.8]], [0]),  # both nodes get the same weighted mean
        ([[0, 1], [0.5, 0.5]], [1]),
        ([[0, 1, 0], [0, 0, 1], [1, 0, 0]], [0, 0, 0]),  # one-way messages
        ([[-0.5, 1.5], [1.5, -0.5]], [0]),
        ([[1, 0], [0, 1]], []),
    ],
)
def test_only_exchanges_with_nonnegative_weights_are_swaps(W, swap):
    assert edges_of_round(MixingMatrix.from_matrix(np.array(W, dtype=float))).swap.tolist() == swap


def test_swaps_have_a_legend_without_a_users_graph():
    assert not plot_graph("base-2", 8).legends
    assert not plot_graph("ceca-1p", 6).legends  # its weights belong to two copies
    (legend,) = plot_graph("base-2", 5).legends  # one pair has the weight 4/5
    assert [line.get_color() for line in legend.get_lines()] == list(SWAP_COLOURS[:2])


def test_the_colours_of_swaps_differ_in_greyscale():
    linear = np.array([to_rgb(colour) for colour in SWAP_COLOURS]) ** 2.2
    lightness = 116 * np.cbrt(linear @ (0.2126, 0.7152, 0.0722)) - 16  # CIE L*, from 0 to 100
    assert pdist(lightness[:, None]).min() > 15


def test_failed_links_differ_from_unused_ones():
    losses = np.zeros((5, 5))
    losses[0, 1] = losses[1, 0] = 1 - 1e-9
    with pytest.warns(InputWarning, match="matched by position"):
        failing = with_failures(on_a_map(), link_failures=losses)
    (axes,) = plot_graph(failing, rounds=[0]).axes
    assert (set(links_drawn(axes, FAILED_LINK_STYLE["color"])), set(links_drawn(axes, COLOURS[0]))) == ({"ab"}, {"cd"})
    assert len(links_drawn(axes, UNUSED_LINK_STYLE["color"])) == 6


def test_nodes_at_the_same_position_are_separated():
    assert pdist(compute_layout(on_a_map(MAP | {"e": MAP["a"], "d": MAP["a"]})).positions).min() > 0.1


def test_positions_follow_their_nodes():
    for schedule in (renumbered(on_a_map(), [2, 0, 4, 1, 3]), remove_lost_nodes(on_a_map(), [3])):
        told, names = schedule.provenance, schedule.labels
        assert list(zip(*told["positions"].values(), strict=True)) == [MAP[name] for name in names]
        links = {"".join(sorted(names[u] + names[v])) for u, v in zip(*told["graph_links"].values(), strict=True)}
        assert links == {link for link in ("ab", "bc", "cd", "ad", "ae", "be", "ce", "de") if set(link) <= set(names)}


@pytest.mark.parametrize("stored", ["left", {"x": [1], "y": [2]}, {"source": [0, 9], "target": [1, 2]}, {"x": None}])
def test_invalid_positions_and_links_in_a_file_are_ignored(stored):
    ring = Schedule.of(design("ring", 5).rule, provenance={"positions": stored, "graph_links": stored})
    assert compute_layout(ring).name == "circle"


def test_a_link_is_bent_once_for_all_rounds():
    _bezier_control_point.cache_clear()
    plot_graph(on_a_map(), rounds=range(4))
    assert (
        0 < _bezier_control_point.cache_info().misses <= 8 + 4
    )  # the links, and the used ones in their other direction
