"""Figures with one square panel per round: which rounds they show, and how the panels are arranged and labelled."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import ceil
from typing import Any, NamedTuple

import numpy as np

from topokit.analysis.timeline import Timeline
from topokit.convergence.messages import counts_by_round
from topokit.errors import InputError
from topokit.kinds.failing import Failing
from topokit.pictures.figures import canvas, fitted_label, font_size
from topokit.schedule import Schedule
from topokit.text.tables import LABEL_WITH_DETAILS

MAX_ROUNDS_DRAWN = 24  # default maximum number of rounds per schedule
MAX_RANDOM_DRAWN = 4  # default number of rounds for a schedule without a period
MAX_ROUNDS_ASKED = 60
MAX_TOGETHER = 96  # default maximum number of rounds for all schedules together


class RoundPanel(NamedTuple):
    """The axes for one round of the schedule `label`."""

    axes: Any
    label: str
    position: int  # among the rounds that are shown
    side: float  # in inches


def is_long_trace(schedule: Schedule) -> bool:
    """Return whether a schedule is a trace of contacts with more rounds than a figure shows."""
    timeline = Timeline.of(schedule)
    return timeline is not None and timeline.rounds > MAX_ROUNDS_DRAWN


def first_rounds(schedule: Schedule, most: int) -> Sequence[int]:
    """Return a whole period if it has at most `most` rounds, and otherwise the first ones in which anything is sent.

    Of a trace, return the busiest round in each of `most` equal parts.
    """
    if schedule.period is not None and schedule.period <= most:
        return range(schedule.period)
    rule = schedule.rule.base if isinstance(schedule.rule, Failing) else schedule.rule
    if not schedule.period:
        most = MAX_RANDOM_DRAWN
    if rule.period is None or rule.period <= most:
        return range(most)
    messages = counts_by_round(rule).messages
    busy = np.flatnonzero(messages)
    if is_long_trace(schedule) and len(busy) > most:
        return [int(part[messages[part].argmax()]) for part in np.array_split(busy, most)]
    return busy[:most].tolist() or range(1)


def rounds_to_draw(schedule: Schedule, rounds: Sequence[int] | None, together: int) -> Sequence[int]:
    """Check the requested rounds, or choose them for one of `together` schedules."""
    if rounds is None:
        return first_rounds(schedule, min(MAX_ROUNDS_DRAWN, MAX_TOGETHER // together))
    if len(rounds) > MAX_ROUNDS_ASKED:
        raise InputError(f"{len(rounds)} rounds do not fit in one figure; draw at most {MAX_ROUNDS_ASKED}")
    if not len(rounds) or min(rounds) < 0:
        raise InputError(f"there is no round to draw in {rounds}; expected at least one, counted from 0")
    return rounds


@contextmanager
def round_panels(
    named: Mapping[str, Schedule], shown: Mapping[str, Sequence[int]], width: float | None, ax: Any, height: float = 1.0
) -> Iterator[list[RoundPanel]]:
    """Yield a labelled panel for each round that is `shown`. A schedule with several rounds begins a new row.

    The `height` of a panel is relative to its width.
    """
    longest = max(map(len, shown.values()))
    flat = longest == 1  # single-round schedules can share a row
    nodes = max(schedule.nodes for schedule in named.values())
    if flat:
        columns, side = _grid(len(shown), 4, nodes, width)
    else:
        columns, side = _grid(longest, 5, nodes, width)
    row_length = 1 if flat or ax is not None else columns
    cells = _cells(shown, row_length)
    row_height = height * side + 0.5
    title_lines = 2
    if row_length == 1 and any(map(LABEL_WITH_DETAILS.fullmatch, named)):  # a narrow title needs a line for these
        row_height += 0.2
        title_lines += 1
    with canvas(ax, columns * side, ceil(len(cells) / columns) * row_height, len(cells), columns) as all_axes:
        panels = []
        for axes, cell in zip(all_axes, cells, strict=True):
            if cell is None:
                axes.remove()
                continue
            label, position = cell
            panel_side = side
            if ax is not None:
                panel_side = min(axes.bbox.width, axes.bbox.height / height) / axes.figure.dpi
            panel = RoundPanel(axes, label, position, panel_side)
            _label(panel, shown[panel.label], named[panel.label].period, row_length, title_lines)
            panels.append(panel)
        yield panels


def _label(panel: RoundPanel, rounds: Sequence[int], period: int | None, row_length: int, title_lines: int) -> None:
    size = font_size(panel.axes)
    if panel.position == 0:
        panel.axes.set_title(fitted_label(panel.label, row_length * panel.side - 0.15, size + 1, title_lines), pad=2)
    if period != 1:
        text = f"round {rounds[panel.position]}"
        if period is not None and period > len(rounds):
            text += f" of {period}"
        panel.axes.set_xlabel(text, fontsize=size - 1, labelpad=1)


def _grid(panels: int, most: int, nodes: int, width: float | None) -> tuple[int, float]:
    """Return the number of columns, which is at most `most`, and the side of a panel in inches."""
    if width is not None:
        most = min(most, max(1, int(width)))  # at least one inch per panel
    columns = ceil(panels / ceil(panels / most))  # fills the last row best
    if width:
        return columns, width / columns
    if columns == 1:
        return columns, 4.6
    if columns <= 3:
        side = 3.2 if nodes <= 40 else 3.4
        return columns, side
    side = 2.4 if nodes <= 40 else 2.8
    return columns, side


def _cells(shown: Mapping[str, Sequence[int]], row_length: int) -> list[tuple[str, int] | None]:
    """Return (label, index of the round) for each panel. None pads the last row of each schedule."""
    cells: list[tuple[str, int] | None] = []
    for label, rounds in shown.items():
        cells += [(label, position) for position in range(len(rounds))]
        cells += [None] * (-len(cells) % row_length)
    return cells
