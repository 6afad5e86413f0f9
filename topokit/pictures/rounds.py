"""Plots of who sends to whom in each round, as small graphs with the same node positions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil
from typing import Any

import numpy as np

from topokit.errors import InputError, count
from topokit.kinds import Matchings, Pairwise, Teleport, Trees
from topokit.matrix import IntArray
from topokit.pictures.edges import Edges, edges_of
from topokit.pictures.figures import (
    CAPTIONS,
    Schedules,
    Weights,
    add_legend,
    canvas,
    fitted,
    font_size,
    labelled,
    require_few,
    require_nodes,
)
from topokit.pictures.layouts import GraphLayout, lay_out, union_edges
from topokit.pictures.trees import CAPTION, TreePanel, draw_trees, network_layout, tree_panels
from topokit.schedule import Schedule

MAX_ROUNDS_DRAWN = 24  # default maximum number of rounds per schedule
MAX_RANDOM_DRAWN = 4  # default number of rounds for a schedule without a period
MAX_ROUNDS_ASKED = 60
MAX_TOGETHER = 96  # default maximum number of rounds for all schedules together
MAX_EDGES = 300_000  # drawing this many edges takes seconds
MAX_NAMED = 40  # node names are shown only up to this many nodes


@dataclass(frozen=True)
class Drawing:
    """The parts of a schedule to draw: node positions, and the edges of each round."""

    layout: GraphLayout
    rounds: range
    edges: tuple[Edges, ...]
    strongest: float  # absolute weight that gets the widest line
    possible: IntArray  # edges that random rounds may use, drawn in grey; shape (m, 2)
    active: tuple[IntArray, ...] = ()  # for TELEPORTATION: the nodes that hold a model in each round
    handovers: tuple[IntArray, ...] = ()  # for TELEPORTATION: (old, new) holder of each moved model, shape (k, 2)
    trees: tuple[TreePanel, ...] = ()  # for a schedule of trees: the panels to show instead of rounds


def plot_graph(
    schedules: Schedules,
    nodes: int | None = None,
    *,
    weights: Weights = None,
    rounds: range | None = None,
    layout: str = "auto",
    width: float | None = None,
    ax: Any = None,
) -> Any:
    """Draw who sends to whom, with one panel per round and the same node positions in all rounds of a schedule.

    Parameters
    ----------
    schedules, nodes, weights, ax
        As in `plot_consensus`, with at most twelve schedules of at most 2,000 nodes. `ax` has one Axes for each panel.
    rounds : range, optional
        Which rounds to draw, at most 60. Default: the whole period up to 24 rounds (fewer if there are many schedules),
        or four rounds of a random schedule.
    layout : {"auto", "circle", "spring", "spectral"}
        How to position the nodes. ``auto`` shows the structure of the topology (`topokit.pictures.layouts.lay_out`).
    width : float, optional
        Width of the figure in inches. Default: as wide as the panels need.

    Returns
    -------
    matplotlib.figure.Figure
        Lines are two-way exchanges, and arrows go from sender to receiver; wider lines have more weight. For
        TELEPORTATION, idle nodes are pale, and orange arrows hand the models over to the active nodes of the round. For
        trees, the first panel shows all trees and the next panels show the seven largest; wider lines carry a larger
        share.
    """
    named = labelled(schedules, nodes, weights)
    require_few(len(named), "schedules")
    drawings = {label: _prepare(label, each, rounds, layout, len(named)) for label, each in named.items()}
    flat = all(len(drawing.rounds) == 1 for drawing in drawings.values())  # single-round schedules can share a row
    columns, side = _grid(list(drawings.values()), flat, width)
    cells = _cells(drawings, 1 if flat or ax is not None else columns)
    with canvas(ax, columns * side, ceil(len(cells) / columns) * (side + 0.5), len(cells), columns) as panels:
        for axes, cell in zip(panels, cells, strict=True):
            if cell is None:
                axes.remove()
                continue
            label, position = cell
            side = side if ax is None else min(axes.bbox.size) / axes.figure.dpi
            _draw_round(axes, named[label], drawings[label], position, side)
            if position == 0:
                room = side if flat or ax is not None else columns * side
                axes.set_title(fitted(label, room - 0.15, font_size(axes) + 1), pad=2)
        if ax is None and any(drawing.active for drawing in drawings.values()):
            from topokit.pictures.panel import teleportation_marks

            add_legend(panels[0], teleportation_marks(), own=True)
    CAPTIONS[panels[0]] = _caption(list(drawings.values()))
    return panels[0].figure if ax is None else ax


def _grid(drawings: Sequence[Drawing], flat: bool, width: float | None) -> tuple[int, float]:
    """Return the number of columns, and the side of a panel in inches."""
    panels = len(drawings) if flat else max(len(drawing.rounds) for drawing in drawings)
    most = 4 if flat else 5
    if width is not None:
        most = min(most, max(1, int(width)))  # at least one inch per panel
    columns = ceil(panels / ceil(panels / most))  # fills the last row best
    if width:
        return columns, width / columns
    if columns == 1:
        return columns, 4.6
    small, large = (3.2, 3.4) if columns <= 3 else (2.4, 2.8)
    return columns, small if max(len(drawing.layout.at) for drawing in drawings) <= 40 else large


def _cells(drawings: Mapping[str, Drawing], row_length: int) -> list[tuple[str, int] | None]:
    """Return (label, index of the round) for each panel. None pads the last row of each schedule."""
    cells: list[tuple[str, int] | None] = []
    for label, drawing in drawings.items():
        cells += [(label, position) for position in range(len(drawing.rounds))]
        cells += [None] * (-len(cells) % row_length)
    return cells


def _draw_round(axes: Any, schedule: Schedule, drawing: Drawing, position: int, side: float) -> None:
    from topokit.pictures.panel import Panel  # imports matplotlib, which `canvas` has checked for

    panel = Panel(axes, drawing.layout, side)
    panel.draw_unused(drawing.possible)
    if drawing.trees:
        draw_trees(panel, drawing.trees[position], drawing.strongest)
        active = drawing.trees[position].roots
    else:
        panel.draw_edges(drawing.edges[position], drawing.strongest)
        active = None
    if drawing.active:
        active = drawing.active[position]
        panel.draw_handovers(drawing.handovers[position])
    panel.draw_nodes(schedule.labels if schedule.nodes <= MAX_NAMED else None, active)
    period = schedule.period
    if period != 1:
        part = f" of {period}" if period is not None and period > len(drawing.rounds) else ""
        axes.set_xlabel(f"round {drawing.rounds[position]}{part}", fontsize=font_size(axes) - 1, labelpad=1)


def _prepare(label: str, schedule: Schedule, rounds: range | None, layout: str, together: int) -> Drawing:
    """Lay out a schedule, and collect the edges of the rounds to draw."""
    require_nodes(label, schedule.nodes, "graphs")
    if isinstance(schedule.rule, Trees):
        trees = tree_panels(schedule.rule)
        places, links = network_layout(schedule, layout)
        return Drawing(places, range(len(trees)), (), float(trees[0].shares.max(initial=0)), links, trees=trees)
    if rounds is None:
        most = min(MAX_ROUNDS_DRAWN, max(MAX_TOGETHER // together, MAX_RANDOM_DRAWN))
        rounds = range(MAX_RANDOM_DRAWN if schedule.period is None else min(schedule.period, most))
    if not len(rounds) or min(rounds) < 0:
        raise InputError(f"there is no round to draw from {rounds.start} to {rounds.stop}; expected 0 <= start < stop")
    if len(rounds) > MAX_ROUNDS_ASKED:
        raise InputError(f"{len(rounds)} rounds do not fit in one figure; draw at most {MAX_ROUNDS_ASKED}")
    edges = tuple(edges_of(schedule.round(t), schedule.copies) for t in rounds)
    weights = np.abs(np.concatenate([each.weight for each in edges]))
    if weights.size > MAX_EDGES:
        drawn = f"{weights.size} edges in {count(len(rounds), 'round')}"
        raise InputError(f"{label} has {drawn}; at most {MAX_EDGES} edges can be drawn")
    on_graph = isinstance(schedule.rule, (Matchings, Pairwise))
    possible = union_edges(schedule) if on_graph else np.zeros((0, 2), dtype=np.int64)
    drawing = Drawing(lay_out(schedule, layout), rounds, edges, float(weights.max(initial=0)), possible)
    rule = schedule.rule
    if not isinstance(rule, Teleport):
        return drawing
    active = tuple(np.concatenate(rule.holders(t)) for t in rounds)
    handovers = tuple(np.column_stack((moved.source, moved.target)) for moved in map(rule.handovers, rounds))
    return replace(drawing, active=active, handovers=handovers)


def _caption(drawings: Sequence[Drawing]) -> str:
    """Explain the kinds of lines that occur."""
    others = [drawing for drawing in drawings if not drawing.trees]
    if len(others) < len(drawings):
        return f"{CAPTION} Other schedules: {_caption(others).lower()}" if others else CAPTION
    weights = np.concatenate([edges.weight for drawing in drawings for edges in drawing.edges])
    mutual = np.concatenate([edges.mutual for drawing in drawings for edges in drawing.edges])
    occurs = {
        "arrows go from sender to receiver": not mutual.all(),
        "lines are exchanges both ways": mutual.any(),
        "wider lines have more weight": weights.size and np.ptp(np.abs(weights)) > 1e-9,
        "dashed lines have negative weight": (weights < 0).any(),
        "grey edges are used in other rounds": any(len(drawing.possible) for drawing in drawings),
        "dark nodes are active": any(drawing.active for drawing in drawings),
        "orange arrows hand a model over before the mixing": any(
            len(pairs) for drawing in drawings for pairs in drawing.handovers
        ),
    }
    return ("; ".join(words for words, found in occurs.items() if found) or "nothing is sent").capitalize() + "."
