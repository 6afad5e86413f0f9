"""One round in a square panel: hosts, edges and nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import EllipseCollection, LineCollection, PolyCollection
from matplotlib.lines import Line2D
from matplotlib.patches import Circle
from matplotlib.patheffects import withStroke
from scipy.spatial import KDTree

from topokit.matrix import FloatArray, IntArray
from topokit.pictures.edges import HEAD, SWAP_WEIGHTS, Edges, curves_of, heads_of, paths_of
from topokit.pictures.figures import fitted, inches_of
from topokit.pictures.layouts import GraphLayout
from topokit.pictures.style import COLOURS, FAINT, INK, MUTED

EXTENT = 1.16  # half the side of a panel, where nodes are at -1 to 1
HANDOVER = COLOURS[1]
# By `Edges.swap`: blue, amber and dark red. They also differ in lightness, for colour-blind readers and greyscale.
SWAP_COLOURS = (COLOURS[0], COLOURS[5], COLOURS[9])
SWAP_LABELS = (
    f"averages (weight up to {SWAP_WEIGHTS[0]})",
    f"partly swaps (up to {SWAP_WEIGHTS[1]})",
    f"swaps (above {SWAP_WEIGHTS[1]})",
)
THINNEST = 0.25  # points; thinner lines would be invisible
LONGEST_NAME = 1.0  # inches
CROWDED = 0.6  # names are omitted if they would cover more than this area, a ninth of the panel
READABLE = 5.5  # smallest readable font size, in points
UNUSED: dict[str, Any] = {"color": "#BEBEBE", "linewidth": 0.55}
FAILED: dict[str, Any] = {"color": COLOURS[1], "linewidth": 0.9, "linestyle": (0, (1, 1))}
SIDES = np.array([(0, -1), (0, 1), (1, 0), (-1, 0), (0.8, -0.8), (-0.8, -0.8), (0.8, 0.8), (-0.8, 0.8)])  # for a name
# Candidate intervals between the nodes that get a number, if not all numbers fit.
STEPS = (1, 2, 4, 5, 8, 10, 16, 20, 25, 32, 40, 50, 64, 80, 100, 125, 128, 200, 250, 256)


class Panel:
    """A plot area that is `side` inches wide, in which one round is drawn. Each host is shown as a shaded disc.

    If the round is drawn `on_graph`, its lines are wider, to stand out from the other links of the user's graph.
    """

    def __init__(self, axes: Axes, layout: GraphLayout, side: float, *, on_graph: bool = False) -> None:
        self.on_graph = on_graph
        self.axes = axes
        self.layout = layout
        at = layout.at
        self.point = 2 * EXTENT / (side * 72)  # a typographic point in the coordinates of the layout
        nearest = np.asarray(KDTree(at).query(at, k=2)[0])[:, 1].clip(max=4 * EXTENT) / self.point
        # The diameter of nodes in points. The quantile keeps a few close nodes from shrinking all nodes.
        disc = min(0.6 * float(np.quantile(nearest, 0.1)), 17.0)
        if layout.name == "grid":
            disc = min(disc, 0.4 * float(nearest.min()), 0.2 / self.point)  # the arches of a torus need room
        if layout.name == "given":  # real positions are uneven, so the closest nodes may touch
            disc = min(1.15 * float(nearest.min()), 0.07 / self.point)
        if len(at) <= 100:  # numbers of up to two digits
            self.number_size = disc * 0.56
        elif len(at) <= 1000:
            self.number_size = disc * 0.44
        else:
            self.number_size = disc * 0.34
        self.fits_numbers = self.number_size >= READABLE
        # If the node numbers do not fit, draw smaller dots, which hide less of the edges.
        self.disc = disc if self.fits_numbers else max(0.75 * disc, 2.0)
        self.head_length = float(np.clip(0.3 * self.disc + 2.4, 3.6, 7.5)) * self.point
        axes.set_aspect("equal", anchor="N")  # so that the layout knows how high the title is
        top = EXTENT * layout.height
        axes.set(xlim=(-EXTENT, EXTENT), ylim=(-top, top), xticks=[], yticks=[], frame_on=False)
        for nodes in layout.hosts:
            centre = at[nodes].mean(axis=0)
            reach = float(np.linalg.norm(at[nodes] - centre, axis=1).max()) + (self.disc / 2 + 2.5) * self.point
            axes.add_artist(Circle(tuple(centre), reach, facecolor=FAINT, alpha=0.5, linewidth=0, zorder=0.5))

    def draw_unused(self, pairs: IntArray, *, failed: bool = False) -> None:
        """Draw the edges that this round does not use, or that have `failed`."""
        paths = paths_of(curves_of(pairs, self.layout, self.point, self.disc))
        look: dict[str, Any]
        if not self.on_graph:
            look = {"color": FAINT, "linewidth": 0.8}
        elif failed:
            look = FAILED
        else:
            look = UNUSED
        self.axes.add_collection(LineCollection(paths, zorder=0.7, **look))

    def widest_line(self, edges: Edges, strongest: float) -> float:
        """Return the largest width, in points, that the weight `strongest` can have without crowding this panel."""
        if not len(edges.pairs):
            return np.inf
        room = np.clip(12 / len(edges.pairs) ** 0.5, 2 * THINNEST, 0.4 + 0.085 * self.disc)
        if self.on_graph:
            room = max(room, min(0.2 / self.point / len(edges.pairs) ** 0.5, 0.7 * self.disc, 3.2))
        return float(room * strongest / np.abs(edges.weight).max())

    def draw_edges(self, edges: Edges, strongest: float, widest: float) -> None:
        """Draw exchanges as lines and one-way messages as arrows. Negative weights are dashed, and swaps coloured.

        Widths are proportional to the weights, and the weight `strongest` is `widest` points wide.
        """
        point = self.point
        disc = self.disc
        curves = curves_of(edges.pairs, self.layout, point, disc)
        widths = np.maximum(THINNEST, widest * np.abs(edges.weight) / max(strongest, 1e-300))
        # Lines that would fill the panel are translucent. Many short ones do not.
        ink = max(float(widths @ np.linalg.norm(curves[:, 2] - curves[:, 0], axis=1)), 1.0)
        look: dict[str, Any] = {"alpha": float(np.clip(300 / ink, 0.04, 1.0)), "zorder": 1}
        for swap, colour in enumerate(SWAP_COLOURS):
            chosen = (edges.weight >= 0) & (edges.swap == swap)
            self._draw_lines(curves[chosen], widths[chosen], colors=colour, linestyles="solid", **look)
        negative = edges.weight < 0
        self._draw_lines(curves[negative], widths[negative], colors=COLOURS[0], linestyles=(0, (2.5, 1.5)), **look)
        if edges.mutual.all():
            return
        length = self.head_length
        # Many arrowheads at one node would hide each other, so crowded heads are moved back along their edges.
        arrivals = np.bincount(edges.pairs[~edges.mutual, 1]).max()
        crowded = arrivals > 2 and arrivals * HEAD * length > (disc + 2) * point
        heads = heads_of(curves[~edges.mutual], length, gap=(disc / 2 + 0.6) * point, back=crowded)
        self.axes.add_collection(PolyCollection(list(heads), facecolors=COLOURS[0], linewidths=0, **look))

    def _draw_lines(self, curves: FloatArray, widths: FloatArray, **style: Any) -> None:
        if not len(curves):
            return
        linewidths = float(widths[0]) if np.ptp(widths) < 1e-9 else widths  # a scalar width makes files much smaller
        self.axes.add_collection(LineCollection(paths_of(curves), linewidths=linewidths, **style))

    def draw_handovers(self, pairs: IntArray) -> None:
        """Draw TELEPORTATION's hand-overs, as arrows from each model's old node to its new node."""
        if not len(pairs):
            return
        curves = curves_of(pairs, self.layout, self.point, self.disc)
        # Bend hand-overs towards the middle of the panel, so that they do not hide an exchange between the same nodes.
        chord = curves[:, 2] - curves[:, 0]
        sideways = np.column_stack((-chord[:, 1], chord[:, 0]))
        sideways[(sideways * curves[:, 1]).sum(axis=1) > 0] *= -1
        curves[:, 1] += sideways * (0.1 + 0.2 / np.linalg.norm(chord, axis=1, keepdims=True).clip(min=0.1))
        width = float(np.clip(0.4 + 0.05 * self.disc, 0.6, 1.2))
        self.axes.add_collection(LineCollection(paths_of(curves), colors=HANDOVER, linewidths=width, zorder=2))
        heads = heads_of(curves, self.head_length, gap=(self.disc / 2 + 0.6) * self.point, back=False)
        self.axes.add_collection(PolyCollection(list(heads), facecolors=HANDOVER, linewidths=0, zorder=2))

    def draw_nodes(self, names: Sequence[int | str] | None, active: IntArray | None = None) -> None:
        """Draw the nodes with their names, or with numbers if there is room. Nodes not in `active` are pale."""
        axes = self.axes
        at = self.layout.at
        point = self.point
        disc = self.disc
        if active is None:
            dark = np.ones(len(at), dtype=bool)
            faces: Any = INK
        else:
            dark = np.isin(np.arange(len(at)), active)
            faces = np.where(dark, INK, FAINT).tolist()
        look: dict[str, Any] = {"facecolors": faces, "edgecolors": "white", "linewidths": 0.8 if disc > 6 else 0.3}
        look |= {"units": "xy", "offsets": at, "transOffset": axes.transData, "zorder": 3}
        axes.add_collection(EllipseCollection(disc * point, disc * point, 0, **look))
        text: dict[str, Any] = {"ha": "center", "zorder": 4}
        if names is not None:
            axes.xaxis.labelpad = 9 if names else 1  # the lowest name reaches below the panel
            size = min(4 + disc / 4, 8)
            text |= {"fontsize": size, "color": INK, "path_effects": [withStroke(linewidth=2, foreground="white")]}
            for name, (x, y) in zip(names, at, strict=False):
                shown = fitted(str(name), LONGEST_NAME, size)
                # The name is centred, so keep its centre at least half its width inside the panel.
                room = EXTENT - 36 * point * max(inches_of(line, size) for line in shown.split("\n"))
                axes.text(np.clip(x, -room, room), y - (disc / 2 + 1) * point, shown, va="top", **text)
        elif self.fits_numbers:
            for node, (x, y) in enumerate(at):
                colour = "white" if dark[node] else MUTED
                axes.text(x, y, str(node), va="center_baseline", fontsize=self.number_size, color=colour, **text)
        elif self.layout.name == "circle":  # write some of the node numbers around the circle
            spacing = 2 * np.pi / len(at) / point
            step = next((step for step in STEPS if step * spacing >= 22), len(at))
            for node in range(0, len(at) - step // 2, step):
                x, y = at[node] * (1 + 9 * point)
                axes.text(x, y, str(node), va="center", fontsize=7, color=MUTED, **text)

    def draw_names_beside(self, names: Sequence[int | str], pairs: IntArray) -> None:
        """Write each name beside its node, where it covers the least of the nodes, the edges and the other names."""
        at = self.layout.at
        point = self.point
        size = float(np.clip(4 + self.disc / 4, READABLE, 8))
        look: dict[str, Any] = {"fontsize": size, "color": INK, "ha": "center", "va": "center", "zorder": 4}
        texts = [fitted(str(name), LONGEST_NAME, size, 1) for name in names]
        boxes = np.array([(72 * inches_of(text, size), size) for text in texts]) * point
        if boxes.prod(axis=1).sum() > CROWDED * self.layout.height:
            return
        radius = (self.disc / 2 + 0.5) * point
        taken = [(centre, np.full(2, radius)) for centre in at]  # the centres and half sides of boxes
        taken += [(on, np.full(2, point)) for u, v in pairs for on in np.linspace(at[u], at[v], 9)]
        limits = EXTENT * np.array((1, self.layout.height))
        for shown, half, node in zip(texts, boxes / 2, at, strict=True):
            spots = np.clip(node + SIDES * (half + radius), half - limits, limits - half)
            centres, halves = np.array(taken).swapaxes(0, 1)
            overlaps = (half + halves - np.abs(spots[:, None] - centres)).clip(min=1e-9)
            covered_area = overlaps.prod(axis=2).sum(axis=1)
            spot = spots[covered_area.round(7).argmin()]
            x, y = spot
            taken.append((spot, half))
            self.axes.text(x, y, shown, path_effects=[withStroke(linewidth=1.5, foreground="white")], **look)


def weight_marks(weights: FloatArray, widest: float) -> dict[str, Line2D]:
    """Return the legend handles for the widths of three weights."""
    sizes = np.abs(weights)
    sizes = sizes.clip(min=sizes.max(initial=0) * min(THINNEST / widest, 1))  # smaller weights look the same
    if not sizes.size:
        return {}
    return {
        f"weight {size:.2g}": Line2D([], [], color=COLOURS[0], linewidth=widest * size / sizes.max())
        for size in np.linspace(sizes.max(), sizes.min(), 3)
    }


def swap_marks(weights: FloatArray, swaps: IntArray, widest: float) -> dict[str, Line2D]:
    """Return a legend handle for each colour of edges that occurs. It is as wide as the widest of these edges."""
    widths = np.maximum(THINNEST, widest * np.abs(weights) / np.abs(weights).max())
    return {
        SWAP_LABELS[k]: Line2D([], [], color=SWAP_COLOURS[k], linewidth=widths[swaps == k].max())
        for k in np.unique(swaps).tolist()
    }


def link_marks(*, unused: bool, failed: bool) -> dict[str, Line2D]:
    """Return the legend handles for the links of the user's graph that carry no message."""
    handles = {}
    if unused:
        handles["unused link"] = Line2D([], [], **UNUSED)
    if failed:
        handles["failed link"] = Line2D([], [], **FAILED)
    return handles


def teleportation_marks(mixing: dict[str, Line2D]) -> dict[str, Line2D]:
    """Return the legend handles for TELEPORTATION's rounds. `mixing` has those of the edges if their colours differ."""
    return {
        "active": Line2D([], [], color=INK, marker="o", markersize=7, linestyle="none"),
        "hand-over": Line2D([], [], color=HANDOVER, marker=">", linewidth=1),
        **(mixing or {"mixing": Line2D([], [], color=COLOURS[0])}),
    }
