"""What all figures share: labelled schedules, axes to draw into, legends, captions, and texts that fit."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary
from zlib import crc32

import numpy as np

from topokit.designer import ScheduleLike, as_schedule
from topokit.errors import InputError
from topokit.pictures.style import COLOURS, line_styles, new_figure, styled
from topokit.schedule import Schedule

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_PANELS = 12
MAX_NODES = 2000
COLUMN = 4.0  # inches, below which text has 8 points instead of 10
WIDE = 6.0  # inches, from which the legend stands beside the curves
CAPTIONS: WeakKeyDictionary[Axes, str] = WeakKeyDictionary()
# Topologies that have a colour of their own, in the order of the colours.
COMMON = ("ring", "torus", "exponential", "one-peer-exponential", "hypercube", "base-2", "all-reduce", "random-regular")

Schedules = ScheduleLike | Mapping[str, ScheduleLike]


def labelled(schedules: Schedules, nodes: int | None = None) -> Mapping[str, Schedule]:
    """Take one schedule under its name, or several under the labels given; `as_schedule` says what they can be."""
    if not isinstance(schedules, Mapping):
        schedule = as_schedule(schedules, nodes)
        return {schedule.name: schedule}
    if not schedules:
        raise InputError("there is nothing to plot: no schedule was given")
    return {label: as_schedule(each, nodes) for label, each in schedules.items()}


def topology_styles(schedules: Sequence[Schedule | None]) -> list[dict[str, Any]]:
    """Return line styles by topology, whatever the order; None is an all-reduce.

    A topology asks for one colour in all figures. If that is taken, it gets the next free one.
    """
    names = ["all-reduce" if each is None else str(each.provenance.get("topology")) for each in schedules]
    styles = line_styles(max(len(names), len(COLOURS)))
    places: dict[int, int] = {}
    for k in sorted(range(len(names)), key=lambda k: (names[:k].count(names[k]), names[k] not in COMMON, names[k])):
        wanted = COMMON.index(names[k]) if names[k] in COMMON else crc32(ascii(names[k]).encode()) % len(COLOURS)
        places[k] = next(
            place for place in (*range(wanted, len(COLOURS)), *range(len(styles))) if place not in places.values()
        )
    return [styles[places[k]] for k in range(len(names))]


def require_few(count: int, what: str) -> None:
    """Refuse more than a figure can hold."""
    if count > MAX_PANELS:
        raise InputError(f"{count} {what} do not fit one figure; draw at most {MAX_PANELS} together")


def require_nodes(label: str, nodes: int, what: str) -> None:
    """Refuse what would take minutes, and show nothing."""
    if nodes > MAX_NODES:
        raise InputError(f"{label} has {nodes} nodes; {what} are drawn up to {MAX_NODES}")


@contextmanager
def canvas(ax: Any, width: float, height: float, panels: int = 1, columns: int = 1) -> Iterator[list[Axes]]:
    """Yield the caller's axes, in the caller's style; without any, the panels of a new figure in topokit's."""
    if ax is not None:
        if np.size(ax) != panels:
            raise InputError(f"ax must hold one Axes for each panel: expected {panels}, got {np.size(ax)}")
        yield list(np.ravel(ax))
        return
    with styled(8 if width < COLUMN else 10):
        figure = new_figure(width, height)
        made = [figure.add_subplot(-(-panels // columns), columns, k + 1) for k in range(panels)]
        for axes in made:
            axes.tick_params(labelsize=font_size(axes))  # ticks are made later, outside of this style
        yield made


def font_size(axes: Axes) -> float:
    """Return the size of the labels of axes, in points."""
    return float(axes.xaxis.label.get_fontsize())


def add_legend(axes: Any, lines: Mapping[str, Any], own: bool, title: str = "") -> None:
    """Name lines: inside the caller's axes; beside our own, or below them in as many columns as fit."""
    figure, size = axes.figure.figure, font_size(axes)
    width, height = figure.get_size_inches()
    labels = [fitted(label, 2.0 if width >= WIDE else width - 0.7, size, 3) for label in lines]
    place: dict[str, Any] = {"loc": "outside right upper"} if own else {}
    if below := own and (width < WIDE or len(lines) > 2 * height or axes.get_gridspec().ncols > 1):
        widest = max(inches_of(line, size) for label in labels for line in label.split("\n"))
        columns = max(1, int((width - 0.1) / (widest + 4.2 * size / 72)))
        place = {"loc": "outside lower left", "ncols": columns, "columnspacing": 1, "labelspacing": 0.3}
    legend = (axes.figure if own else axes).legend(lines.values(), labels, title=title, alignment="left", **place)
    for text in legend.get_texts():
        text.set_parse_math(False)
    if below:
        with warnings.catch_warnings(action="ignore"):  # letters that the font lacks
            figure.set_figheight(height + legend.get_window_extent().height / figure.dpi)


def caption(drawn: Any) -> str:
    """Return the sentences that explain what a ``plot`` function has returned, for the text below it.

    Examples
    --------
    >>> from topokit import plot_graph
    >>> caption(plot_graph("ring", nodes=4))
    'Lines are exchanges both ways.'
    """
    return " ".join(filter(None, map(CAPTIONS.get, np.ravel(getattr(drawn, "axes", drawn)))))


def fitted(text: str, inches: float, size: float, lines: int = 2) -> str:
    """Break a text into lines of at most so many inches at a font size, and cut it after the last one.

    Lines end at spaces and punctuation. A word may take up to 1.5 times the width, and is cut beyond that.
    """
    found = [""]
    for word in re.split(r"(?<=[ :,_/-])(?! )", " ".join(text.split())):
        while inches_of(word, size) > 1.5 * inches and len(word) > 6:
            word = word[: len(word) * 9 // 10 - 3] + "..."
        if not found[-1] or inches_of((found[-1] + word).rstrip(), size) <= inches:
            found[-1] += word
        elif len(found) < lines:
            found.append(word)
        else:
            found[-1] += "..."
            break
    return "\n".join(line.rstrip() for line in found)


def inches_of(text: str, size: float) -> float:
    """Return the width of a line of text at a font size."""
    from matplotlib.font_manager import FontProperties
    from matplotlib.textpath import text_to_path

    font = FontProperties(family="DejaVu Sans", size=size)
    with warnings.catch_warnings(action="ignore"):  # letters that the font lacks
        return float(text_to_path.get_text_width_height_descent(text, font, ismath=False)[0]) / 72
