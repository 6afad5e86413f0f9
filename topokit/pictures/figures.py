"""Helpers shared by all plots: labelled schedules, axes, legends, captions and text wrapping."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from contextlib import contextmanager
from itertools import product
from math import ceil, log
from typing import TYPE_CHECKING, Any, TypeAlias
from weakref import WeakKeyDictionary

import numpy as np

from topokit.analysis.compared_items import read_item, read_sizes
from topokit.analysis.report import Report
from topokit.analysis.shared_failures import apply_failures_for_plot
from topokit.analysis.single_metrics import are_rounds_of_one_schedule
from topokit.analysis.table import Compared, Comparison
from topokit.building.find_topology import is_name, name_of
from topokit.building.find_weighting import as_weighting_list, choose_weighting
from topokit.building.inputs import Inputs, Keywords
from topokit.building.named import Name
from topokit.building.source import ScheduleLike, Source, label_with_parameters, reconcile_sources
from topokit.errors import InputError
from topokit.kinds.kind import is_matrix
from topokit.pictures.free_space import has_room_for_legend
from topokit.pictures.style import figure_style, new_figure, text_width_points
from topokit.readers.objects import is_table_or_edge_data
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.recipe import is_part_of_topokit
from topokit.system.arguments import require_integer
from topokit.text.tables import (
    LABEL_WITH_DETAILS_PATTERN,
    add_weightings_to_labels,
    as_plain_label,
    make_labels_unique,
    split_math,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import XAxis, YAxis

MAX_PANELS = 12
MAX_NODES = 2000
NARROW_FIGURE_INCHES = 4.0  # figures narrower than this many inches use 8-point text instead of 10-point
WIDE_FIGURE_INCHES = 6.0  # figures at least this many inches wide have the legend beside the curves
CAPTIONS: WeakKeyDictionary[Axes, str] = WeakKeyDictionary()
IS_LEGEND_BELOW: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # for topokit's legends in callers' axes
# The spacing of a legend below the curves, in units of the font size.
LEGEND_HANDLE_LENGTH = 1.8
LEGEND_HANDLE_PAD = 0.5
LEGEND_COLUMN_GAP = 1.0
MIN_AXES_SHARE = 0.25  # of their height, which the caller's axes keep beside any legend

Schedules: TypeAlias = "ScheduleLike | Iterable[ScheduleLike] | Mapping[str, ScheduleLike] | Comparison"
Weights: TypeAlias = WeightsLike | Sequence[WeightsLike] | None


class SchedulesWithReports(dict[str, Schedule]):
    """Labelled schedules with their reports, so that plots need not repeat the analysis."""

    def __init__(self, schedules: Mapping[str, Schedule], reports: Mapping[str, Report]) -> None:
        super().__init__(schedules)
        self.reports = reports


def reports_of(named: Mapping[str, Schedule]) -> Mapping[str, Report]:
    """Return the report of each schedule. A new one computes only the metrics that are read."""
    if isinstance(named, SchedulesWithReports):
        return named.reports
    return {label: Report.of(schedule.rule) for label, schedule in named.items()}


def schedules_by_label(
    schedules: Schedules,
    nodes: int | Iterable[int] | None = None,
    weights: Weights = None,
    keywords: Keywords | None = None,
    *,
    uses_rates: bool = True,
    seed: int = 0,
    drawn: str | None = None,
) -> Mapping[str, Schedule]:
    """Return a mapping from label to schedule, with one schedule for each item, size and rule for weights.

    If the weightings differ, the labels name them, except for labels that the user chose. `drawn` says what the plot
    shows, if it is limited to `MAX_NODES`.
    """
    if isinstance(schedules, SchedulesWithReports) and schedules:
        return schedules
    rules = [choose_weighting(each) for each in as_weighting_list(weights)]
    items = _label_item_pairs(schedules)
    inputs = Inputs.of(keywords or {})
    if not (items and rules):
        raise InputError("there is nothing to plot: no schedule was given")
    sources = reconcile_sources(
        [read_item(item, inputs, rules[0], is_listed=label is None and len(items) > 1) for label, item in items]
    )
    sizes: Sequence[int | None] = list(dict.fromkeys(read_sizes(nodes))) or [None]
    if all(source.nodes is not None for source in sources):  # without a topology, the sizes can mean only these
        for source, size in product(sources, sizes):
            source.require_nodes(size)
    if drawn is not None:
        for source, size in product(sources, sizes):
            check_size_before_building(source, size, drawn)
    designed = []
    labelled_items = []
    for (label, item), source in zip(items, sources, strict=True):
        own_sizes = sizes if source.nodes is None else [None]  # graphs and schedules have their size
        for size, rule in product(own_sizes, rules):
            designed.append(source.design(size, None, choose_weighting(rule, seed)))
            needs_size = label is not None and len(own_sizes) > 1
            labelled_items.append((f"{label} ({size} nodes)" if needs_size else label, item, source))
    made = [schedule for (schedule,) in apply_failures_for_plot(designed, seed, uses_rates=uses_rates)]
    labels = _unique_labels(labelled_items, made, has_several_rules=len(rules) > 1)
    named = dict(zip(labels, made, strict=True))
    if _has_own_labels(schedules, items):
        return named
    return with_weightings_in_labels(named)


def _unique_labels(
    items: Sequence[tuple[str | None, ScheduleLike, Source]], schedules: Sequence[Schedule], *, has_several_rules: bool
) -> list[str]:
    """Return each item's label, or else its schedule's name. Equal ones also name their input or their weighting."""
    names = []
    details = []
    for (label, item, source), schedule in zip(items, schedules, strict=True):
        names.append(as_plain_label(label_with_parameters(schedule.name, source)) if label is None else str(label))
        if not has_several_rules and (isinstance(item, str) or is_name(item)):
            details.append(as_plain_label(name_of(item)))
        else:
            details.append(schedule.origin.weights or schedule.kind)
    return make_labels_unique(names, details, joins_details=True)


def _has_own_labels(schedules: Schedules, items: Sequence[tuple[str | None, ScheduleLike]]) -> bool:
    """Return whether the user chose any of the labels."""
    if isinstance(schedules, Comparison) and not any(row.has_own_label for row in schedules.compared):
        return False  # the labels are the names of its rows
    return any(label is not None for label, _ in items)


def with_weightings_in_labels(named: Mapping[str, Schedule]) -> dict[str, Schedule]:
    """Add each schedule's weighting to its label, if the weightings differ."""
    labels = add_weightings_to_labels(list(named), [schedule.origin.weights for schedule in named.values()])
    # A new label may equal another one, whose schedule would then be lost.
    return dict(zip(make_labels_unique(labels, list(named)), named.values(), strict=True))


def _label_item_pairs(schedules: Any) -> list[tuple[str | None, ScheduleLike]]:
    """Return (label, item) pairs. The label is None if the user gave none."""
    if isinstance(schedules, Comparison):
        rows = [(_label_of_row(row), row.schedule) for row in schedules.compared if row.schedule is not None]
        is_sweep = len(dict(rows)) < len(rows)  # its rows share their names, which lack the number of nodes
        return [(None if is_sweep else name, schedule) for name, schedule in rows]
    if is_table_or_edge_data(schedules):
        return [(None, schedules)]
    if isinstance(schedules, Mapping):
        return list(schedules.items())
    if isinstance(schedules, Iterator | ValuesView | Set | tuple | list):
        schedules = list(schedules)
        if not schedules or not (is_matrix(schedules) or are_rounds_of_one_schedule(schedules)):
            return [(None, item) for item in schedules]
    return [(None, schedules)]


def _label_of_row(row: Compared) -> str:
    """Return the name of a comparison's row, with the parameters that its label has."""
    if row.has_own_label or row.schedule is None:
        return row.name
    match = LABEL_WITH_DETAILS_PATTERN.fullmatch(row.label)
    if match is None or not row.name.startswith(row.schedule.name):
        return as_plain_label(row.name)
    return as_plain_label(row.schedule.name + row.label.removeprefix(match["name"]))


def check_panel_count(count: int, what: str) -> None:
    """Raise `InputError` if there are more panels than fit in one figure."""
    if count > MAX_PANELS:
        raise InputError(f"{count} {what} do not fit in one figure; draw at most {MAX_PANELS} together")


def check_drawable_node_count(label: str, nodes: int, what: str) -> None:
    """Raise `InputError` if there are too many nodes to draw."""
    if nodes > MAX_NODES:
        raise InputError(f"{label} has {nodes} nodes; {what} can be drawn for at most {MAX_NODES}")


def check_size_before_building(source: Source, nodes: int | None, what: str) -> None:
    """Refuse one of topokit's topologies with too many nodes to draw. Building a dense one could take gigabytes."""
    # Files and users' functions may hold a long trace, whose activity is drawn for any number of nodes.
    is_built_in = isinstance(source.content, Name) and is_part_of_topokit(source.content.entry)
    if is_built_in and source.nodes is None and nodes is not None:
        check_drawable_node_count(source.text, require_integer("the number of nodes", nodes), what)


@contextmanager
def given_or_new_axes(ax: Any, width: float, height: float, panels: int = 1, columns: int = 1) -> Iterator[list[Axes]]:
    """Yield the caller's axes in their style or, if `ax` is None, the panels of a new figure in topokit's style."""
    if ax is not None:
        if np.size(ax) != panels:
            raise InputError(f"ax must hold one Axes for each panel: expected {panels}, got {np.size(ax)}")
        yield list(np.ravel(ax))
        keep_tick_labels_apart(np.ravel(ax))
        return
    with figure_style(8 if width < NARROW_FIGURE_INCHES else 10):
        figure = new_figure(width, height)
        rows = ceil(panels / columns)
        made = [figure.add_subplot(rows, columns, k + 1) for k in range(panels)]
        for axes in made:
            axes.tick_params(labelsize=font_size(axes))  # ticks are created later, outside this style context
        yield made
        keep_tick_labels_apart(made)


def keep_tick_labels_apart(panels: Iterable[Axes]) -> None:
    """Omit ticks of the horizontal axes whose labels would collide, at whichever size the figure is drawn."""
    from topokit.pictures.ticks import SpacedLocator

    for axes in panels:
        locator = axes.xaxis.get_major_locator()
        if not isinstance(locator, SpacedLocator):  # shared axes have one locator
            axes.xaxis.set_major_locator(SpacedLocator(locator))


def font_size(axes: Axes) -> float:
    """Return the font size of the axis labels, in points."""
    return float(axes.xaxis.label.get_fontsize())


def add_legend(axes: Any, lines: Mapping[str, Any], own: bool, title: str = "") -> None:
    """Add a legend beside or below a plot, unless the figure is not topokit's `own`."""
    if not own:
        with warnings.catch_warnings(action="ignore"):  # matplotlib warns about glyphs that the font lacks
            _add_legend_to_given_axes(axes, lines, title)
        return
    figure = axes.figure.figure
    width, height = figure.get_size_inches()
    placement: dict[str, Any] = {"loc": "outside right upper"}
    below = width < WIDE_FIGURE_INCHES or len(lines) > 2 * height or axes.get_gridspec().ncols > 1
    size = font_size(axes)
    if below:
        size -= 1  # the smaller font fits two columns of names into one column of a paper
    if width < WIDE_FIGURE_INCHES:
        label_width = width - 0.7
    elif below:
        label_width = width / 2 - 0.7  # there is room for two wide columns
    else:
        label_width = 2.0
    labels = [wrap_schedule_label(label, label_width, size, 3) for label in lines]
    if below:
        placement = {"loc": "outside lower left", **_compact_legend_style(labels, width, size)}
    legend = axes.figure.legend(lines.values(), labels, title=title, alignment="left", **placement)
    if below:
        with warnings.catch_warnings(action="ignore"):  # matplotlib warns about glyphs that the font lacks
            legend_height = legend.get_window_extent().height / figure.dpi
        # Many curves need more room: the plot grows, at most to a square, so that the legend takes at most a fifth.
        figure.set_figheight(max(height, min(4 * legend_height, width)) + legend_height)


def _add_legend_to_given_axes(axes: Any, lines: Mapping[str, Any], title: str) -> None:
    """Add a legend inside the caller's axes if it covers nothing there, and otherwise below them."""
    figure = axes.figure.figure
    label_width = max(axes.bbox.width / figure.dpi - 0.4, 2.0)
    labels = [wrap_schedule_label(label, label_width, font_size(axes), 3) for label in lines]
    legend = axes.legend(lines.values(), labels, title=title, alignment="left")
    IS_LEGEND_BELOW[legend] = False
    # In an automatic layout, a legend below one plot shrinks the others too, whose legends may then no longer fit.
    plots = figure.axes if _has_automatic_layout(figure) else [axes]
    legends = [plot.get_legend() for plot in plots if plot.get_legend() in IS_LEGEND_BELOW]
    if any(IS_LEGEND_BELOW[each] for each in legends) or not has_room_for_legend(axes, legend):
        for each in legends:
            if not IS_LEGEND_BELOW[each] and each.get_visible():
                _move_legend_below(each)


def _has_automatic_layout(figure: Any) -> bool:
    return bool(figure.get_constrained_layout() or figure.get_tight_layout())


def _move_legend_below(inside: Any) -> None:
    """Replace a legend by one below the label of the x-axis."""
    from matplotlib.transforms import offset_copy

    axes = inside.axes
    figure = axes.figure.figure
    labels = [text.get_text() for text in inside.get_texts()]
    x_axis = axes.xaxis.get_tightbbox() or axes.bbox
    below_axis = offset_copy(axes.transAxes, figure, y=min(x_axis.y0 - axes.bbox.y0, 0) / figure.dpi)
    legend = axes.legend(
        inside.legend_handles,
        labels,
        title=inside.get_title().get_text(),
        alignment="left",
        loc="upper center",
        bbox_to_anchor=(0.5, 0),
        bbox_transform=below_axis,
        borderaxespad=0.3,
        frameon=False,
        **_compact_legend_style(labels, axes.bbox.width / figure.dpi, font_size(axes) - 1),
    )
    IS_LEGEND_BELOW[legend] = True
    if not _has_automatic_layout(figure):
        # The axes give up the room, so that the legend is neither cut off nor drawn over other axes.
        share = (axes.bbox.y0 - legend.get_window_extent().y0) / axes.bbox.height
        box = axes.get_position()
        axes.set_position(box.shrunk(1, max(1 - share, MIN_AXES_SHARE)).anchored("N", box))
        axes.set_in_layout(True)  # for a later call of tight_layout


def _compact_legend_style(labels: Sequence[str], width: float, size: float) -> dict[str, Any]:
    """Return the keywords for a legend below a plot that is `width` inches wide."""
    return {
        "ncols": _count_legend_columns(labels, width, size),
        "fontsize": size,
        "title_fontsize": size,
        "handlelength": LEGEND_HANDLE_LENGTH,
        "handletextpad": LEGEND_HANDLE_PAD,
        "columnspacing": LEGEND_COLUMN_GAP,
        "labelspacing": 0.25,
        "borderpad": 0.1,
    }


def _count_legend_columns(labels: Sequence[str], width: float, size: float) -> int:
    """Return the number of legend columns that fits `width` inches with the fewest, most evenly filled rows."""
    widths = [max(text_width_inches(line, size) for line in label.split("\n")) for label in labels]
    beside_text = (LEGEND_HANDLE_LENGTH + LEGEND_HANDLE_PAD + LEGEND_COLUMN_GAP) * size / 72
    for rows in range(1, len(labels)):
        columns = ceil(len(labels) / rows)
        # Matplotlib splits the labels into columns as `array_split` does.
        needed = sum(column.max() + beside_text for column in np.array_split(widths, columns))
        if needed <= width - 0.1:
            return columns
    return 1


def caption(drawn: Any) -> str:
    """Return the caption for the figure or axes that a ``plot`` function returned.

    Examples
    --------
    >>> from topokit import plot_graph
    >>> caption(plot_graph("ring", nodes=4))
    'Lines are exchanges both ways.'
    """
    all_axes = np.ravel(getattr(drawn, "axes", drawn))
    return " ".join(filter(None, map(CAPTIONS.get, all_axes)))


def wrap_text(text: str, inches: float, size: float, lines: int = 2) -> str:
    """Return a label for matplotlib, wrapped to `inches` at a font size and truncated after `lines` lines.

    Lines break at spaces and punctuation, but not inside a formula. A word is truncated only if it exceeds 1.5 times
    the width.
    """
    wrapped_lines = [""]
    for word in _split_label_into_words(text, 1.5 * inches, size):
        if not wrapped_lines[-1] or text_width_inches((wrapped_lines[-1] + word).rstrip(), size) <= inches:
            wrapped_lines[-1] += word
        elif len(wrapped_lines) < lines:
            wrapped_lines.append(word)
        else:
            wrapped_lines[-1] += "..."
            break
    return "\n".join(line.rstrip() for line in wrapped_lines)


def wrap_name(name: object, inches: float, size: float, lines: int = 2) -> str:
    """Fit the name of a node or a file like `wrap_text`. It holds no formulas."""
    return wrap_text(as_plain_label(str(name)), inches, size, lines)


def wrap_schedule_label(label: str, inches: float, size: float, lines: int) -> str:
    """Fit a schedule's label like `wrap_text`. If it is too long, keep a line for details such as the weighting."""
    whole = wrap_text(label, inches, size, lines)
    match = LABEL_WITH_DETAILS_PATTERN.fullmatch(label)
    if match is None or not whole.endswith("..."):
        return whole
    name = match["name"]
    details = label.removeprefix(name)
    return f"{wrap_text(name, inches, size, lines - 1)}\n{wrap_text(details, inches, size, 1)}"


def _split_label_into_words(text: str, inches: float, size: float) -> Iterator[str]:
    """Yield the formulas and the words of a label, in matplotlib's notation. Words are truncated to `inches`."""
    for part, is_math in split_math(" ".join(text.split())):
        if is_math and (formula := _latex_to_mathtext(part)):
            yield formula
            continue
        for word in re.split(r"(?<=[ :,_/-])(?! )", part):
            while text_width_inches(word.replace("$", r"\$"), size) > inches and len(word) > 6:
                word = word[: len(word) * 9 // 10 - 3] + "..."
            yield word.replace("$", r"\$")


def _latex_to_mathtext(formula: str) -> str | None:
    """Translate a formula from LaTeX to matplotlib's notation. Return None if matplotlib cannot typeset it."""
    from matplotlib.mathtext import MathTextParser

    # Unlike LaTeX, matplotlib needs braces around the argument of these commands.
    formula = re.sub(r"(\\(?:sqrt|overline|math[a-z]+)) +(\\[a-zA-Z]+|\w)", r"\1{\2}", formula)
    try:
        MathTextParser("path").parse(formula)
    except ValueError:
        return None
    return formula


def text_width_inches(text: str, size: float) -> float:
    """Return the width in inches of a line of text in matplotlib's notation, at a font size in points."""
    from matplotlib.font_manager import FontProperties

    return text_width_points(text, FontProperties(family="DejaVu Sans", size=size)) / 72


def label_node_counts(axes: Any, node_counts: Iterable[float]) -> None:
    """Make the x-axis logarithmic, and label the first and the last number of nodes, and at most three per inch."""
    sizes = sorted(set(map(int, node_counts)))
    first, last = sizes[0], sizes[-1]
    min_log_gap = log(last / first) / (3 * axes.bbox.width / axes.figure.dpi)
    ticks = [first]
    for size in sizes[1:]:
        if size == last or min(log(size / ticks[-1]), log(last / size)) >= min_log_gap:
            ticks.append(size)
    axes.set_xscale("log", base=2)
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_xticks([], minor=True)


def use_log_scale_if_wide_range(axis: XAxis | YAxis, values: Sequence[float]) -> None:
    """Make an axis logarithmic if the positive `values` span more than a factor of ten."""
    from matplotlib.ticker import LogLocator, NullFormatter

    positive = [value for value in values if value > 0]
    if not positive:
        return
    span = max(positive) / min(positive)
    if span <= 10:
        return
    getattr(axis.axes, f"set_{axis.axis_name}scale")("log", nonpositive="mask")
    axis.set_minor_formatter(NullFormatter())
    if span < 100:  # there may be only one power of ten to label
        axis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axis.set_major_formatter("{x:g}")
