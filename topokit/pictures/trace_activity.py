"""The activity of a trace over its whole length: how many links exist, and when each node has contacts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import ceil
from typing import Any

import numpy as np

from topokit.analysis.trace_time import SECONDS_PER_UNIT, Timeline, best_time_unit
from topokit.matrix.trace import Trace
from topokit.node_names import ID_BEFORE_NAME
from topokit.pictures.figures import CAPTIONS, font_size, given_or_new_axes, wrap_name, wrap_text
from topokit.pictures.style import COLOURS, INK_COLOUR
from topokit.schedule import Schedule

CELLS_PER_INCH = 50  # smaller cells would vanish between the pixels, so they are merged
TRACE_HEIGHT_INCHES = 4.4  # inches for each trace
MAX_NODE_LABELS = 16  # more names do not fit on the axis


def time_axis_scale(schedules: Iterable[Schedule], rounds: Iterable[int]) -> tuple[list[float], str]:
    """Return the width of a round of each schedule on an axis that shows so many `rounds` of it, and the label."""
    lengths = []  # the seconds of a round, or 0 if they are unknown
    for timeline in map(Timeline.of, schedules):
        seconds = timeline.round_seconds if timeline else None
        lengths.append(seconds or 0.0)
    if not all(lengths):
        return [1.0] * len(lengths), "round"
    unit = best_time_unit(max(length * shown for length, shown in zip(lengths, rounds, strict=True)))
    return [length / SECONDS_PER_UNIT[unit] for length in lengths], f"time ({unit})"


def plot_activity(named: Mapping[str, Schedule], width: float) -> Any:
    """Draw two panels for each trace, one above the other."""
    with given_or_new_axes(None, width, min(TRACE_HEIGHT_INCHES, width) * len(named), 2 * len(named)) as panels:
        first_axes: Any = panels[0]
        first_axes.get_gridspec().set_height_ratios([1, 2.5] * len(named))
        for (label, schedule), top, bottom in zip(named.items(), panels[::2], panels[1::2], strict=True):
            top.set_title(wrap_text(label, width - 1, font_size(top)))
            _draw_activity(top, bottom, schedule, width)
    CAPTIONS[first_axes] = (
        "Top: the messages of a round, averaged over each interval. Bottom: the share of an interval's rounds in which "
        "a node has a contact; white is none."
    )
    if any(schedule.kind == "failures" for schedule in named.values()):
        CAPTIONS[first_axes] += " Links that fail are included."
    return first_axes.figure


def _draw_activity(top: Any, bottom: Any, schedule: Schedule, width: float) -> None:
    from matplotlib.colors import LinearSegmentedColormap

    trace = Trace.of(schedule.rule.connections() or ())
    (round_width,), label = time_axis_scale([schedule], [len(trace)])
    time_bins = _bin_edges(len(trace), CELLS_PER_INCH * width)
    node_bins = _bin_edges(trace.nodes, CELLS_PER_INCH * TRACE_HEIGHT_INCHES)
    messages, _ = np.histogram(trace.round_of_row, time_bins, weights=trace.whole.in_degree)
    top.stairs(messages / np.diff(time_bins), round_width * time_bins, fill=True, color=COLOURS[0])
    top.set(ylabel="messages", xlim=(0, round_width * len(trace)))
    top.tick_params(labelbottom=False)

    has_contact = trace.whole.in_degree + trace.whole.out_degree > 0
    active, _, _ = np.histogram2d(trace.members[has_contact], trace.round_of_row[has_contact], (node_bins, time_bins))
    shares = np.ma.masked_equal(active / np.outer(np.diff(node_bins), np.diff(time_bins)), 0)
    # Only 0 is white, as idle cells are: the rarest contacts must stay visible.
    colours = LinearSegmentedColormap.from_list("activity", ["#C3DAEC", COLOURS[0], INK_COLOUR]).with_extremes(
        under="white"
    )
    min_share = min(shares.filled(1).min(), (shares.filled(0).max() or 1) / 2)  # equal shares still need a range
    cells = bottom.pcolormesh(
        round_width * time_bins, node_bins - 0.5, shares, cmap=colours, vmin=min_share, rasterized=True
    )
    bar = bottom.figure.colorbar(cells, ax=bottom, label="share of rounds", pad=0.02, extend="min", extendrect=True)
    bar.ax.annotate("0", (0.5, -0.06), xycoords="axes fraction", ha="center", va="top", size="small")
    bottom.set(xlabel=label, ylabel="node", ylim=(trace.nodes - 0.5, -0.5))
    bottom.grid(visible=False)
    names = schedule.names.display_names(ID_BEFORE_NAME)
    ticks = range(0, trace.nodes, ceil(trace.nodes / MAX_NODE_LABELS))
    bottom.set_yticks(ticks, [wrap_name(names[node], width / 8, 7, 1) for node in ticks], size=7)


def _bin_edges(items: int, max_bins: float) -> Any:
    """Return the edges of at most `max_bins` bins. All but the last hold equally many items."""
    return np.append(np.arange(0, items, ceil(items / max_bins)), items)
