"""Figures with one square panel per round: which rounds they show, and how the panels are arranged and labelled."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import ceil
from typing import Any, NamedTuple

import numpy as np

from topokit.analysis.trace_time import Timeline
from topokit.convergence.message_cost import message_counts_by_round
from topokit.errors import InputError
from topokit.pictures.figures import font_size, given_or_new_axes, wrap_schedule_label
from topokit.schedule import Schedule
from topokit.text.tables import LABEL_WITH_DETAILS_PATTERN

MAX_ROUNDS_DRAWN = 24  # default maximum number of rounds per schedule
MAX_RANDOM_ROUNDS_DRAWN = 4  # default number of rounds for a schedule without a period
MAX_ROUNDS_REQUESTED = 60
MAX_TOTAL_ROUNDS_DRAWN = 96  # default maximum number of rounds for all schedules together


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


def representative_rounds(schedule: Schedule, max_rounds: int) -> Sequence[int]:
    """Return a whole period if it has at most `max_rounds` rounds, or else the first ones with any message.

    Of a trace, return the busiest round in each of `max_rounds` equal parts.
    """
    if schedule.period is not None and schedule.period <= max_rounds:
        return range(schedule.period)
    rule = schedule.rule.without_failures
    if not schedule.period:
        max_rounds = MAX_RANDOM_ROUNDS_DRAWN
    if rule.period is None or rule.period <= max_rounds:
        return range(max_rounds)
    messages = message_counts_by_round(rule).messages
    busy = np.flatnonzero(messages)
    if is_long_trace(schedule) and len(busy) > max_rounds:
        return [int(part[messages[part].argmax()]) for part in np.array_split(busy, max_rounds)]
    return busy[:max_rounds].tolist() or range(1)


def rounds_to_draw(schedule: Schedule, rounds: Sequence[int] | None, num_schedules: int) -> Sequence[int]:
    """Check the requested rounds, or choose them for one of `num_schedules` schedules."""
    if rounds is None:
        return representative_rounds(schedule, min(MAX_ROUNDS_DRAWN, MAX_TOTAL_ROUNDS_DRAWN // num_schedules))
    if len(rounds) > MAX_ROUNDS_REQUESTED:
        raise InputError(f"{len(rounds)} rounds do not fit in one figure; draw at most {MAX_ROUNDS_REQUESTED}")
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
    has_single_rounds = longest == 1  # single-round schedules can share a row
    nodes = max(schedule.nodes for schedule in named.values())
    if has_single_rounds:
        columns, side = _columns_and_panel_size(len(shown), 4, nodes, width)
    else:
        columns, side = _columns_and_panel_size(longest, 5, nodes, width)
    row_length = 1 if has_single_rounds or ax is not None else columns
    cells = _assign_rounds_to_cells(shown, row_length)
    row_height = height * side + 0.5
    title_lines = 2
    if row_length == 1 and any(
        map(LABEL_WITH_DETAILS_PATTERN.fullmatch, named)
    ):  # a narrow title needs a line for these
        row_height += 0.2
        title_lines += 1
    with given_or_new_axes(
        ax, columns * side, ceil(len(cells) / columns) * row_height, len(cells), columns
    ) as all_axes:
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
            _label_panel(panel, shown[panel.label], named[panel.label].period, row_length, title_lines)
            panels.append(panel)
        yield panels


def _label_panel(
    panel: RoundPanel, rounds: Sequence[int], period: int | None, row_length: int, title_lines: int
) -> None:
    size = font_size(panel.axes)
    if panel.position == 0:
        panel.axes.set_title(
            wrap_schedule_label(panel.label, row_length * panel.side - 0.15, size + 1, title_lines), pad=2
        )
    if period != 1:
        text = f"round {rounds[panel.position]}"
        if period is not None and period > len(rounds):
            text += f" of {period}"
        panel.axes.set_xlabel(text, fontsize=size - 1, labelpad=1)


def _columns_and_panel_size(panels: int, max_columns: int, nodes: int, width: float | None) -> tuple[int, float]:
    """Return the number of columns, which is at most `max_columns`, and the side of a panel in inches."""
    if width is not None:
        max_columns = min(max_columns, max(1, int(width)))  # at least one inch per panel
    columns = ceil(panels / ceil(panels / max_columns))  # fills the last row best
    if width:
        return columns, width / columns
    if columns == 1:
        return columns, 4.6
    if columns <= 3:
        side = 3.2 if nodes <= 40 else 3.4
        return columns, side
    side = 2.4 if nodes <= 40 else 2.8
    return columns, side


def _assign_rounds_to_cells(shown: Mapping[str, Sequence[int]], row_length: int) -> list[tuple[str, int] | None]:
    """Return (label, index of the round) for each panel. None pads the last row of each schedule."""
    cells: list[tuple[str, int] | None] = []
    for label, rounds in shown.items():
        cells += [(label, position) for position in range(len(rounds))]
        cells += [None] * (-len(cells) % row_length)
    return cells
