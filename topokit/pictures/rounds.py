"""Pictures of the rounds themselves: who sends to whom, as small graphs with the same places in all rounds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any

import numpy as np

from topokit.errors import InputError, count
from topokit.kinds import Matchings, Pairwise
from topokit.matrix import IntArray
from topokit.pictures.edges import Edges, edges_of
from topokit.pictures.figures import (
    CAPTIONS,
    Schedules,
    canvas,
    fitted,
    font_size,
    labelled,
    require_few,
    require_nodes,
)
from topokit.pictures.layouts import Layout, lay_out, union_edges
from topokit.schedule import Schedule

MAX_ROUNDS_DRAWN = 24  # of a schedule that is alone
MAX_RANDOM_DRAWN = 4  # of a schedule without a period
MAX_ROUNDS_ASKED = 60
MAX_TOGETHER = 96
MAX_EDGES = 300_000  # that take seconds
MAX_NAMED = 40  # nodes


@dataclass(frozen=True)
class Drawing:
    """What of a schedule is drawn: places, and edges by round."""

    layout: Layout
    rounds: range
    edges: tuple[Edges, ...]
    strongest: float  # weight (absolute) of the widest line
    possible: IntArray  # edges that rounds are drawn from, where these are few; shape (m, 2)


def plot_graph(
    schedules: Schedules,
    *,
    rounds: range | None = None,
    layout: str = "auto",
    nodes: int | None = None,
    width: float | None = None,
    ax: Any = None,
) -> Any:
    """Draw who sends to whom: one panel a round, nodes at the same places in all rounds of a schedule.

    Parameters
    ----------
    schedules, nodes, ax
        As in `plot_consensus`; twelve schedules at most, of 2,000 nodes at most. `ax` has one Axes for each panel.
    rounds : range, optional
        Which rounds to draw, 60 at most. Default: all of the period; of one longer than 24 rounds the first 24 (fewer
        if there are many schedules), and four where rounds are drawn at random.
    layout : {"auto", "circle", "spring", "spectral"}
        Where the nodes are; ``auto`` shows how the topology is made (`topokit.pictures.layouts.lay_out`).
    width : float, optional
        Of the figure, in inches. Default: what the panels need.

    Returns
    -------
    matplotlib.figure.Figure
        Lines are exchanges, arrows go from the node that sends to the one that receives; the wider, the more weight.
    """
    named = labelled(schedules, nodes)
    require_few(len(named), "schedules")
    drawings = {label: _prepare(label, each, rounds, layout, len(named)) for label, each in named.items()}
    longest = max(len(drawing.rounds) for drawing in drawings.values())
    flat = longest == 1  # graphs that never change need no row each
    number, most = (len(drawings), 4) if flat else (longest, 5)
    most = most if width is None else min(most, max(1, int(width)))  # an inch a panel at least
    columns = ceil(number / ceil(number / most))  # fills the last row best
    small, large = (4.6, 4.6) if columns == 1 else (3.2, 3.4) if columns <= 3 else (2.4, 2.8)  # inches of a panel
    side = width / columns if width else small if max(each.nodes for each in named.values()) <= 40 else large
    cells: list[tuple[str, int] | None] = []
    for label, drawing in drawings.items():
        cells += [(label, position) for position in range(len(drawing.rounds))]
        cells += [] if flat or ax is not None else [None] * (-len(cells) % columns)
    with canvas(ax, columns * side, ceil(len(cells) / columns) * (side + 0.5), len(cells), columns) as panels:
        from topokit.pictures.panel import Panel  # needs matplotlib, which `canvas` asks for

        for axes, cell in zip(panels, cells, strict=True):
            if cell is None:
                axes.remove()
                continue
            label, position = cell
            drawing, period, size = drawings[label], named[label].period, font_size(axes)
            side = side if ax is None else min(axes.bbox.size) / axes.figure.dpi
            panel = Panel(axes, drawing.layout, side)
            panel.draw_unused(drawing.possible)
            panel.draw_edges(drawing.edges[position], drawing.strongest)
            panel.draw_nodes(named[label].labels if named[label].nodes <= MAX_NAMED else None)
            if position == 0:
                room = side if flat or ax is not None else columns * side
                axes.set_title(fitted(label, room - 0.15, size + 1), pad=2, parse_math=False)
            if period != 1:
                part = f" of {period}" if period is not None and period > len(drawing.rounds) else ""
                axes.set_xlabel(f"round {drawing.rounds[position]}{part}", fontsize=size - 1, labelpad=1)
    CAPTIONS[panels[0]] = _caption(list(drawings.values()))
    return panels[0].figure if ax is None else ax


def _prepare(label: str, schedule: Schedule, rounds: range | None, layout: str, together: int) -> Drawing:
    """Lay out a schedule and take the edges of the rounds that are drawn."""
    require_nodes(label, schedule.nodes, "graphs")
    if rounds is None:
        most = min(MAX_ROUNDS_DRAWN, max(MAX_TOGETHER // together, MAX_RANDOM_DRAWN))
        rounds = range(MAX_RANDOM_DRAWN if schedule.period is None else min(schedule.period, most))
    if not len(rounds) or min(rounds) < 0:
        raise InputError(f"there is no round to draw from {rounds.start} to {rounds.stop}; expected 0 <= a < b")
    if len(rounds) > MAX_ROUNDS_ASKED:
        raise InputError(f"{len(rounds)} rounds do not fit one figure; draw at most {MAX_ROUNDS_ASKED}")
    edges = tuple(edges_of(schedule.round(t), schedule.copies) for t in rounds)
    weights = np.abs(np.concatenate([each.weight for each in edges]))
    if weights.size > MAX_EDGES:
        drawn = f"{weights.size} edges in {count(len(rounds), 'round')}"
        raise InputError(f"{label} has {drawn}; graphs are drawn up to {MAX_EDGES}")
    on_graph = isinstance(schedule.rule, (Matchings, Pairwise))
    possible = union_edges(schedule) if on_graph else np.zeros((0, 2), dtype=np.int64)
    return Drawing(lay_out(schedule, layout), rounds, edges, float(weights.max(initial=0)), possible)


def _caption(drawings: Sequence[Drawing]) -> str:
    """Explain the kinds of lines that occur."""
    weights = np.concatenate([edges.weight for drawing in drawings for edges in drawing.edges])
    mutual = np.concatenate([edges.mutual for drawing in drawings for edges in drawing.edges])
    occurs = {
        "arrows go from sender to receiver": not mutual.all(),
        "lines are exchanges both ways": mutual.any(),
        "wider means more weight": weights.size and np.ptp(np.abs(weights)) > 1e-9,
        "dashed means negative weight": (weights < 0).any(),
        "grey are edges that other rounds use": any(len(drawing.possible) for drawing in drawings),
    }
    return ("; ".join(words for words, found in occurs.items() if found) or "nothing is sent").capitalize() + "."
