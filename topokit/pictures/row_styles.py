"""The colour, the marker and the dashes of each row of a figure.

The rows choose in their order, so a row keeps its colour and its marker when rows are added after it:

1. A method that an earlier row shows with another number of nodes keeps both, and gets other dashes.
2. Any other row takes the usual colour of its topology, if there is one and no earlier row has it.
3. Otherwise, it takes the first spare colour that is left.

Each colour has its own marker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any

from topokit.pictures.style import COLOURS, DASHES, line_styles
from topokit.registry import TOPOLOGIES
from topokit.schedule import Schedule

# Topologies that have a usual colour, in the order of `COLOURS`.
COMMON_TOPOLOGIES = (
    "ring",
    "torus",
    "exponential",
    "one-peer-exponential",
    "hypercube",
    "base-2",
    "all-reduce",
    "random-regular",
)
# The rest are indices into `COLOURS`.
GREY = COMMON_TOPOLOGIES.index("all-reduce")
BLACK = len(COMMON_TOPOLOGIES)  # for the user's own topology
# First the colours of no topology, then those of the rarer ones, so that later rows mostly find their usual colour.
SPARE_COLOURS = (9, 10, 11, 7, 4, 1, 2, 3, 5, 0, GREY, BLACK)

PLAIN_LINE_STYLE: dict[str, Any] = {"linewidth": 1.2, "markersize": 4.5}
# A bold line is drawn below the lines that it would hide.
BOLD_LINE_STYLE: dict[str, Any] = {"linewidth": 2.4, "markersize": 8, "zorder": 1.9}
MORE_DASHES = (*DASHES, (0, (8, 2)), (0, (5, 1.5, 1, 1.5, 1, 1.5)), (0, (1, 3)), (0, (3, 4)))


def topology_styles(
    schedules: Sequence[Schedule | None], methods: Sequence[Hashable] | None = None
) -> list[dict[str, Any]]:
    """Return matplotlib's keyword arguments for the line of each row.

    Parameters
    ----------
    schedules : sequence of Schedule or None
        The schedule of each row. None means an all-reduce.
    methods : sequence, optional
        A key for each row. Rows with equal keys differ only in their dashes. By default, each row is a method.

    Examples
    --------
    >>> from topokit import design
    >>> rings = [design("ring", 4), design("ring", 8), design("ring", 8)]
    >>> [style["marker"] for style in topology_styles(rings, ["D-SGD", "D-SGD", "CHOCO-SGD"])]
    ['o', 'o', '<']
    """
    keys = range(len(schedules)) if methods is None else methods
    schedule_of: dict[Hashable, Schedule | None] = {}
    for method, schedule in zip(keys, schedules, strict=True):
        schedule_of.setdefault(method, schedule)
    style_of = dict(zip(schedule_of, _method_styles(list(schedule_of.values())), strict=True))
    if len(style_of) == len(schedules):
        return list(style_of.values())
    styles = []
    earlier_rows = Counter[Hashable]()
    for method in keys:
        styles.append(style_of[method] | {"linestyle": MORE_DASHES[earlier_rows[method] % len(MORE_DASHES)]})
        earlier_rows[method] += 1
    return styles


def _method_styles(schedules: Sequence[Schedule | None]) -> list[dict[str, Any]]:
    """Return a style of its own for each schedule. The user's topologies are bold if they are at most half of them."""
    palette = line_styles(max(len(schedules), len(COLOURS)))
    unused = [*SPARE_COLOURS, *range(len(COLOURS), len(palette))]
    usual_colours = [_usual_colour(schedule) for schedule in schedules]
    are_own_few = 2 * usual_colours.count(BLACK) <= len(schedules)
    styles = []
    for position, usual in enumerate(usual_colours):
        colour = usual if usual is not None and usual in unused else unused[0]
        unused.remove(colour)
        if usual == BLACK and are_own_few:
            line = BOLD_LINE_STYLE | {"linestyle": "-"}
        else:
            line = PLAIN_LINE_STYLE | {"linestyle": DASHES[position % len(DASHES)]}
        styles.append(palette[colour] | line)
    return styles


def _usual_colour(schedule: Schedule | None) -> int | None:
    """Return the colour that a schedule has in all figures where it is free, or None if there is none."""
    if schedule is None:
        return GREY
    topology = str(schedule.origin.topology)
    if topology in COMMON_TOPOLOGIES:
        return COMMON_TOPOLOGIES.index(topology)
    if schedule.origin.rival:  # it has this colour in a design's ranking and in its race, which may omit other rivals
        return SPARE_COLOURS[schedule.origin.rival % len(SPARE_COLOURS)]
    if TOPOLOGIES.knows(topology) and TOPOLOGIES.resolve(topology)[0].build.__module__.startswith("topokit."):
        return None
    return BLACK
