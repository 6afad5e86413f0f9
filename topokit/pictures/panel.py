"""One round in a square panel: the drawing of hosts, edges and nodes. This module imports matplotlib."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import EllipseCollection, LineCollection, PolyCollection
from matplotlib.lines import Line2D
from matplotlib.patches import Circle
from matplotlib.patheffects import withStroke
from scipy.spatial import KDTree

from topokit.matrix import FloatArray, IntArray
from topokit.pictures.edges import (
    ARROWHEAD_WIDTH_RATIO,
    SWAP_WEIGHT_THRESHOLDS,
    RoundEdges,
    arrowhead_triangles,
    curves_to_polylines,
    edge_bezier_curves,
    end_curves_at,
)
from topokit.pictures.figures import text_width_inches, wrap_name
from topokit.pictures.free_space import ink_of_lines, place_names
from topokit.pictures.layouts import GraphLayout
from topokit.pictures.style import COLOURS, FAINT_COLOUR, INK_COLOUR, MUTED_COLOUR

PANEL_HALF_WIDTH = 1.16  # half the side of a panel, where nodes are at -1 to 1
HANDOVER_COLOUR = COLOURS[1]
# By `Edges.swap`: blue, amber and dark red. They also differ in lightness, for colour-blind readers and greyscale.
SWAP_COLOURS = (COLOURS[0], COLOURS[5], COLOURS[9])
SWAP_LABELS = (
    f"averages (weight up to {SWAP_WEIGHT_THRESHOLDS[0]})",
    f"partly swaps (up to {SWAP_WEIGHT_THRESHOLDS[1]})",
    f"swaps (above {SWAP_WEIGHT_THRESHOLDS[1]})",
)
MIN_LINE_WIDTH = 0.25  # points; thinner lines would be invisible
MAX_NAME_INCHES = 1.0  # inches
MAX_NAMES_SHARE = 1 / 9  # on the user's graph, names are omitted if they would cover more of the panel
NODE_MARGIN = 11  # points: the radius of the largest node, and a gap
MIN_FONT_SIZE = 5.5  # smallest readable font size, in points
UNUSED_LINK_STYLE: dict[str, Any] = {"color": "#BEBEBE", "linewidth": 0.55}
FAILED_LINK_STYLE: dict[str, Any] = {"color": COLOURS[1], "linewidth": 0.9, "linestyle": (0, (1, 1))}
# The bands behind highlighted links. A bottleneck's is wider, so that both show if it is a new link.
MARKED_LINK_STYLES: dict[str, dict[str, Any]] = {
    "bottleneck": {"color": "#FFB38A", "linewidth": 10.0, "zorder": 0.55},
    "new link": {"color": "#7FDDB0", "linewidth": 7.0, "zorder": 0.6},
}
MAX_NAME_FONT_SIZE = 8
NAME_PADDING = 1.5  # points around a name that should be free
MAX_MARGIN_SHARE = 0.22  # of the side of a panel, for the names on each side of the graph
THIN_LINE_WIDTH = 1.0  # points; a wider line would blunt the tip of its arrowhead
# Candidate intervals between the nodes that get a number, if not all numbers fit.
NODE_NUMBER_INTERVALS = (1, 2, 4, 5, 8, 10, 16, 20, 25, 32, 40, 50, 64, 80, 100, 125, 128, 200, 250, 256)


class GraphPanel:
    """A plot area that is `side` inches wide, in which one round is drawn. Each host is shown as a shaded disc.

    If the round is drawn `on_graph`, its lines are wider, to stand out from the other links of the user's graph.
    The panel leaves room for the `names` of the nodes.
    """

    def __init__(
        self,
        axes: Axes,
        layout: GraphLayout,
        side: float,
        *,
        on_graph: bool = False,
        names: Sequence[int | str] = (),
        framed: bool = False,
    ) -> None:
        self.on_graph = on_graph
        self.axes = axes
        self.layout = layout
        at = layout.positions
        half_width = _half_width_with_margins(layout, side, names, framed)
        self.limits = half_width * np.array((1, layout.height))
        self.units_per_point = 2 * half_width / (side * 72)  # a typographic point in the coordinates of the layout
        nearest = np.asarray(KDTree(at).query(at, k=2)[0])[:, 1].clip(max=4 * PANEL_HALF_WIDTH) / self.units_per_point
        # The diameter of nodes in points. The quantile keeps a few close nodes from shrinking all nodes.
        disc = min(0.6 * float(np.quantile(nearest, 0.1)), 17.0)
        if layout.name == "grid":
            disc = min(disc, 0.4 * float(nearest.min()), 0.2 / self.units_per_point)  # the arches of a torus need room
        if layout.name == "given":  # real positions are uneven, so the closest nodes may touch
            disc = min(1.15 * float(nearest.min()), 0.07 / self.units_per_point)
        if names:  # the nodes hold no numbers, and a small panel needs the room for the names
            disc = min(disc, 3.7 * side)
        if len(at) <= 100:  # numbers of up to two digits
            self.number_size = disc * 0.56
        elif len(at) <= 1000:
            self.number_size = disc * 0.44
        else:
            self.number_size = disc * 0.34
        self.fits_numbers = self.number_size >= MIN_FONT_SIZE
        # If the node numbers do not fit, draw smaller dots, which hide less of the edges.
        self.node_diameter = disc if self.fits_numbers else max(0.75 * disc, 2.0)
        self.head_length = float(np.clip(0.3 * self.node_diameter + 2.4, 3.6, 7.5)) * self.units_per_point
        axes.set_aspect("equal", anchor="N")  # so that the layout knows how high the title is
        top = self.limits[1]
        axes.set(xlim=(-half_width, half_width), ylim=(-top, top), xticks=[], yticks=[], frame_on=framed)
        if framed:
            axes.spines[:].set(visible=True, color="0.6", linewidth=0.6)
        axes.xaxis.labelpad = 3
        for nodes in layout.hosts:
            centre = at[nodes].mean(axis=0)
            reach = (
                float(np.linalg.norm(at[nodes] - centre, axis=1).max())
                + (self.node_diameter / 2 + 2.5) * self.units_per_point
            )
            axes.add_artist(Circle(tuple(centre), reach, facecolor=FAINT_COLOUR, alpha=0.5, linewidth=0, zorder=0.5))

    def draw_unused_edges(self, pairs: IntArray, *, failed: bool = False) -> None:
        """Draw the edges that this round does not use, or that have `failed`."""
        paths = curves_to_polylines(edge_bezier_curves(pairs, self.layout, self.units_per_point, self.node_diameter))
        style: dict[str, Any]
        if not self.on_graph:
            style = {"color": FAINT_COLOUR, "linewidth": 0.8}
        elif failed:
            style = FAILED_LINK_STYLE
        else:
            style = UNUSED_LINK_STYLE
        self.axes.add_collection(LineCollection(paths, zorder=0.7, **style))

    def draw_marked_edges(self, pairs: IntArray, kind: str) -> None:
        """Highlight edges by a band behind them, which leaves their own colours and widths as they are."""
        if not len(pairs):
            return
        paths = curves_to_polylines(edge_bezier_curves(pairs, self.layout, self.units_per_point, self.node_diameter))
        self.axes.add_collection(LineCollection(paths, **MARKED_LINK_STYLES[kind]))

    def max_line_width(self, edges: RoundEdges, strongest: float) -> float:
        """Return the largest width, in points, that the weight `strongest` can have without crowding this panel."""
        if not len(edges.pairs):
            return np.inf
        max_width = np.clip(12 / len(edges.pairs) ** 0.5, 2 * MIN_LINE_WIDTH, 0.4 + 0.085 * self.node_diameter)
        if self.on_graph:
            max_width = max(
                max_width, min(0.2 / self.units_per_point / len(edges.pairs) ** 0.5, 0.7 * self.node_diameter, 3.2)
            )
        return float(max_width * strongest / np.abs(edges.weight).max())

    def draw_edges(self, edges: RoundEdges, strongest: float, widest: float) -> None:
        """Draw exchanges as lines and one-way messages as arrows. Negative weights are dashed, and swaps coloured.

        Widths are proportional to the weights, and the weight `strongest` is `widest` points wide.
        """
        point = self.units_per_point
        disc = self.node_diameter
        curves = edge_bezier_curves(edges.pairs, self.layout, point, disc)
        widths = np.maximum(MIN_LINE_WIDTH, widest * np.abs(edges.weight) / max(strongest, 1e-300))
        # Lines that would fill the panel are translucent. Many short ones do not.
        line_area = max(float(widths @ np.linalg.norm(curves[:, 2] - curves[:, 0], axis=1)), 1.0)
        style: dict[str, Any] = {"alpha": float(np.clip(300 / line_area, 0.04, 1.0)), "zorder": 1}
        one_way = ~edges.mutual
        if one_way.any():
            curves[one_way] = self._draw_arrowheads(curves[one_way], widths[one_way], edges.pairs[one_way, 1], style)
        for swap, colour in enumerate(SWAP_COLOURS):
            chosen = (edges.weight >= 0) & (edges.swap == swap)
            self._draw_lines(curves[chosen], widths[chosen], colors=colour, linestyles="solid", **style)
        negative = edges.weight < 0
        self._draw_lines(curves[negative], widths[negative], colors=COLOURS[0], linestyles=(0, (2.5, 1.5)), **style)

    def _draw_arrowheads(
        self, curves: FloatArray, widths: FloatArray, targets: IntArray, style: dict[str, Any]
    ) -> FloatArray:
        """Draw a head on each curve. Return the curves, of which the wide ones now end inside their heads."""
        point = self.units_per_point
        disc = self.node_diameter
        length = self.head_length
        # Many arrowheads at one node would hide each other, so crowded heads are moved back along their edges.
        arrivals = np.bincount(targets).max()
        crowded = arrivals > 2 and arrivals * ARROWHEAD_WIDTH_RATIO * length > (disc + 2) * point
        heads = arrowhead_triangles(
            curves, length, gap=(disc / 2 + 0.6) * point, set_back=crowded, line_widths=widths * point
        )
        self.axes.add_collection(PolyCollection(list(heads), facecolors=COLOURS[0], linewidths=0, **style))
        if crowded:
            return curves
        is_wide = widths > THIN_LINE_WIDTH
        return np.where(is_wide[:, None, None], end_curves_at(curves, heads.mean(axis=1)), curves)

    def _draw_lines(self, curves: FloatArray, widths: FloatArray, **style: Any) -> None:
        if not len(curves):
            return
        linewidths = float(widths[0]) if np.ptp(widths) < 1e-9 else widths  # a scalar width makes files much smaller
        self.axes.add_collection(LineCollection(curves_to_polylines(curves), linewidths=linewidths, **style))

    def draw_handovers(self, pairs: IntArray) -> None:
        """Draw TELEPORTATION's hand-overs, as arrows from each model's old node to its new node."""
        if not len(pairs):
            return
        curves = edge_bezier_curves(pairs, self.layout, self.units_per_point, self.node_diameter)
        # Bend hand-overs towards the middle of the panel, so that they do not hide an exchange between the same nodes.
        chord = curves[:, 2] - curves[:, 0]
        sideways = np.column_stack((-chord[:, 1], chord[:, 0]))
        sideways[(sideways * curves[:, 1]).sum(axis=1) > 0] *= -1
        curves[:, 1] += sideways * (0.1 + 0.2 / np.linalg.norm(chord, axis=1, keepdims=True).clip(min=0.1))
        width = float(np.clip(0.4 + 0.05 * self.node_diameter, 0.6, 1.2))
        self.axes.add_collection(
            LineCollection(curves_to_polylines(curves), colors=HANDOVER_COLOUR, linewidths=width, zorder=2)
        )
        heads = arrowhead_triangles(
            curves, self.head_length, gap=(self.node_diameter / 2 + 0.6) * self.units_per_point, set_back=False
        )
        self.axes.add_collection(PolyCollection(list(heads), facecolors=HANDOVER_COLOUR, linewidths=0, zorder=2))

    def draw_nodes(self, active: IntArray | None, *, numbered: bool) -> None:
        """Draw the nodes with numbers if they are `numbered` and there is room. Nodes not in `active` are pale."""
        axes = self.axes
        at = self.layout.positions
        point = self.units_per_point
        disc = self.node_diameter
        if active is None:
            is_active = np.ones(len(at), dtype=bool)
            faces: Any = INK_COLOUR
        else:
            is_active = np.isin(np.arange(len(at)), active)
            faces = np.where(is_active, INK_COLOUR, FAINT_COLOUR).tolist()
        disc_style: dict[str, Any] = {
            "facecolors": faces,
            "edgecolors": "white",
            "linewidths": 0.8 if disc > 6 else 0.3,
        }
        disc_style |= {"units": "xy", "offsets": at, "transOffset": axes.transData, "zorder": 3}
        axes.add_collection(EllipseCollection(disc * point, disc * point, 0, **disc_style))
        text_style: dict[str, Any] = {"ha": "center", "zorder": 4}
        if not numbered:
            return
        if self.fits_numbers:
            for node, (x, y) in enumerate(at):
                colour = "white" if is_active[node] else MUTED_COLOUR
                axes.text(x, y, str(node), va="center_baseline", fontsize=self.number_size, color=colour, **text_style)
        elif self.layout.name == "circle":  # write some of the node numbers around the circle
            spacing = 2 * np.pi / len(at) / point
            step = next((step for step in NODE_NUMBER_INTERVALS if step * spacing >= 22), len(at))
            for node in range(0, len(at) - step // 2, step):
                x, y = at[node] * (1 + 9 * point)
                axes.text(x, y, str(node), va="center", fontsize=7, color=MUTED_COLOUR, **text_style)

    def draw_names(self, names: Sequence[int | str]) -> None:
        """Write each name beside its node, where it covers the least of what has been drawn."""
        point = self.units_per_point
        size = float(np.clip(4 + self.node_diameter / 4, MIN_FONT_SIZE, MAX_NAME_FONT_SIZE))
        texts = [wrap_name(name, MAX_NAME_INCHES, size) for name in names]
        boxes = np.array([_text_size(text, size) for text in texts])
        if self.on_graph and boxes.prod(axis=1).sum() > MAX_NAMES_SHARE * (2 * self.limits / point).prod():
            return
        ink = ink_of_lines(self.axes, point)
        spots = place_names(
            self.layout.positions / point, self.node_diameter / 2, boxes + 2 * NAME_PADDING, ink, self.limits / point
        )
        style: dict[str, Any] = {"fontsize": size, "color": INK_COLOUR, "ha": "center", "va": "center", "zorder": 4}
        for text, (x, y) in zip(texts, spots * point, strict=True):
            self.axes.text(x, y, text, path_effects=[withStroke(linewidth=1.5, foreground="white")], **style)


def _text_size(text: str, size: float) -> tuple[float, float]:
    """Return the width and the height of a text, in points."""
    lines = text.split("\n")
    return 72 * max(text_width_inches(line, size) for line in lines), size * (1.2 * len(lines) - 0.2)


def _half_width_with_margins(layout: GraphLayout, side: float, names: Sequence[int | str], framed: bool) -> float:
    """Return half the width of a panel in which the outer nodes have room for their names, or for a frame."""
    margins = np.zeros(2)  # beside and above the centres of the nodes, in points
    if names:
        texts = [wrap_name(name, MAX_NAME_INCHES, MAX_NAME_FONT_SIZE) for name in names]
        margins += NODE_MARGIN + np.max([_text_size(text, MAX_NAME_FONT_SIZE) for text in texts], axis=0)
    elif framed:
        # With less than 16.5 points of the circle for each node, the numbers are written around it.
        circumference = np.pi * min(72 * side - 2 * NODE_MARGIN, 72 * side / PANEL_HALF_WIDTH)
        has_outer_numbers = layout.name == "circle" and circumference < 16.5 * len(layout.positions)
        margins += NODE_MARGIN + 7 * has_outer_numbers
    shape = np.array((1, layout.height))
    shares = np.minimum(margins / (72 * side * shape), MAX_MARGIN_SHARE)
    needed = np.abs(layout.positions).max(axis=0) / (shape * (1 - 2 * shares))
    return max(PANEL_HALF_WIDTH, float(needed.max()))


def weight_legend_handles(weights: FloatArray, widest: float) -> dict[str, Line2D]:
    """Return the legend handles for the widths of three weights."""
    sizes = np.abs(weights)
    sizes = sizes.clip(min=sizes.max(initial=0) * min(MIN_LINE_WIDTH / widest, 1))  # smaller weights look the same
    if not sizes.size:
        return {}
    return {
        f"weight {size:.2g}": Line2D([], [], color=COLOURS[0], linewidth=widest * size / sizes.max())
        for size in np.linspace(sizes.max(), sizes.min(), 3)
    }


def swap_legend_handles(weights: FloatArray, swaps: IntArray, widest: float) -> dict[str, Line2D]:
    """Return a legend handle for each colour of edges that occurs. It is as wide as the widest of these edges."""
    widths = np.maximum(MIN_LINE_WIDTH, widest * np.abs(weights) / np.abs(weights).max())
    return {
        SWAP_LABELS[k]: Line2D([], [], color=SWAP_COLOURS[k], linewidth=widths[swaps == k].max())
        for k in np.unique(swaps).tolist()
    }


def link_legend_handles(*, unused: bool, failed: bool) -> dict[str, Line2D]:
    """Return the legend handles for the links of the user's graph that carry no message."""
    handles = {}
    if unused:
        handles["unused link"] = Line2D([], [], **UNUSED_LINK_STYLE)
    if failed:
        handles["failed link"] = Line2D([], [], **FAILED_LINK_STYLE)
    return handles


def marked_link_legend_handles(kinds: Iterable[str]) -> dict[str, Line2D]:
    """Return the legend handle for each kind of highlighted links."""
    return {kind: Line2D([], [], solid_capstyle="butt", **MARKED_LINK_STYLES[kind]) for kind in kinds}


def teleportation_legend_handles(mixing: dict[str, Line2D]) -> dict[str, Line2D]:
    """Return the legend handles for TELEPORTATION's rounds. `mixing` has those of the edges if their colours differ."""
    return {
        "active": Line2D([], [], color=INK_COLOUR, marker="o", markersize=7, linestyle="none"),
        "hand-over": Line2D([], [], color=HANDOVER_COLOUR, marker=">", linewidth=1),
        **(mixing or {"mixing": Line2D([], [], color=COLOURS[0])}),
    }
