"""Plots of comparisons: consensus curves above spectra, metrics by size, and the steady distance by its cost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import cycle
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, Unpack

from topokit.analysis.line_registry import Column
from topokit.analysis.table import FAILURE_COLUMNS, SWEEP_COLUMNS, Comparison
from topokit.building.inputs import Keywords
from topokit.errors import InputError, join_with_and, warn_user
from topokit.pictures.bands import Band, band_legend_title, draw_mean_with_band
from topokit.pictures.consensus_curves import draw_consensus
from topokit.pictures.figures import (
    CAPTIONS,
    NARROW_FIGURE_INCHES,
    Schedules,
    Weights,
    add_legend,
    font_size,
    given_or_new_axes,
    keep_tick_labels_apart,
    label_node_counts,
    schedules_by_label,
    use_log_scale_if_wide_range,
    wrap_text,
)
from topokit.pictures.row_styles import MORE_DASHES, topology_styles
from topokit.pictures.spectra import draw_spectra, spectra_height, spectra_of
from topokit.pictures.style import MUTED_COLOUR, figure_style, new_figure
from topokit.request.ranking import Recommendation
from topokit.schedule import Schedule
from topokit.skew.decay_factors import DEFAULT_DECAY, append_distance_settings
from topokit.system.arguments import checks_keywords, require_type
from topokit.text.inexact import AtLeast, AtMost
from topokit.text.tables import Mean, add_weightings_to_labels, as_plain_label, is_number, label_as_text

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PANEL_INCHES = 2.35  # the least width in inches of panels that stand side by side, and their height

NO_VALUES_SUFFIX = ": no values"

PointsByLabel = dict[str, tuple[float, float]]  # messages and distance by label


class SweepLine(NamedTuple):
    """What identifies one curve of a sweep."""

    name: Any
    weights: Any
    failures: str  # the end of its label, if failures distinguish it from other curves


# For each line and each number of nodes, one value per seed.
SweepValues: TypeAlias = dict[SweepLine, dict[Any, list[float]]]


@checks_keywords
def plot_comparison(
    schedules: Schedules,
    nodes: int | Iterable[int] | None = None,
    *,
    weights: Weights = None,
    seed: int = 0,
    width: float = 7.2,
    title: str = "",
    **keywords: Unpack[Keywords],
) -> Figure:
    """Plot consensus curves above spectra.

    Parameters
    ----------
    schedules : Schedule, str, Path or graph, a list of them, a mapping from label to them, or a Comparison
        What to plot, as in `plot_consensus`.
    nodes : int or sequence of int, optional
        Number of nodes, or several, each of which gives one schedule. Required for the name of a topology.
    weights : str or function, or a sequence of them, optional
        Rules for the weights of topologies and graphs. Each rule gives one schedule.
    seed : int, default 0
        Seed of the random initial values.
    width : float, default 7.2
        Width of the figure in inches.
    title : str, optional
        Text to show above the figure.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``. By default, a
        graph's own loss rates apply, as in `topokit.compare`.

    Returns
    -------
    matplotlib.figure.Figure
        The panels of `plot_consensus` and `plot_spectra`. If a schedule has no spectrum, its row states the reason.

    Raises
    ------
    InputError
        If there is no schedule, or a name has no number of nodes.

    See Also
    --------
    topokit.plot_consensus : Plot the consensus error by round.
    topokit.plot_spectra : Plot the eigenvalues and the spectral gaps.
    topokit.compare : Compare several schedules in a table.

    Examples
    --------
    >>> figure = plot_comparison(["ring", "star"], 6, title="Six nodes")
    >>> len(figure.axes)
    2
    """
    named = schedules_by_label(schedules, nodes, weights, keywords, seed=seed)
    curves_height = min(4.2, 0.66 * width)
    spectra = spectra_of(named)
    rows_height = spectra_height(spectra, width)
    with figure_style(8 if width < NARROW_FIGURE_INCHES else 10):
        figure = new_figure(width, curves_height + rows_height)
        grid = figure.add_gridspec(2, 1)
        curves = figure.add_subfigure(grid[0]).add_subplot()
        curves.set_title(wrap_text(title, width - 0.8, font_size(curves)), size=font_size(curves), pad=3)
        draw_consensus(curves, named, owns_figure=True, seed=seed)
        # A legend below the curves may have made the figure taller.
        grid.set_height_ratios([figure.get_figheight() - rows_height, rows_height])
        draw_spectra(figure.add_subfigure(grid[1]).add_subplot(), spectra)
        keep_tick_labels_apart(figure.axes)
        return figure


def short_labels(schedules: Mapping[str, Schedule]) -> tuple[str, dict[str, Schedule]]:
    """Shorten the schedules' default labels, and return (title, schedules by short label).

    What all labels have in common moves into the title: the number of nodes, and the topology if it is the same.

    Examples
    --------
    >>> from topokit import design
    >>> title, named = short_labels({"ring-8": design("ring", 8), "base-2-8": design("base-2", 8)})
    >>> title, list(named)
    ('8 nodes', ['ring', 'base-2'])
    """
    sizes = {schedule.nodes for schedule in schedules.values()}
    names = {label: as_plain_label(schedule.name) for label, schedule in schedules.items()}
    if len(sizes) != 1 or not all(label.startswith(name) for label, name in names.items()):
        return "", dict(schedules)
    (nodes,) = sizes
    title = f"{nodes} nodes"
    topologies = [name.removesuffix(f"-{nodes}") for name in names.values()]
    details = [label.removeprefix(name) for label, name in names.items()]  # such as " (fmmc)"
    if len(set(topologies)) == 1 and all(detail.startswith(" (") and detail.endswith(")") for detail in details):
        title = f"{topologies[0]}, {title}"
        labels = [detail[2:-1] for detail in details]
    else:
        labels = [topology + detail for topology, detail in zip(topologies, details, strict=True)]
    return title, dict(zip(labels, schedules.values(), strict=True))


@checks_keywords
def plot_sweep(comparison: Comparison, *, width: float = 7.2, band: Band = "range", ax: Any = None) -> Any:
    """Plot the columns of a comparison against the number of nodes, or else the probability of failures.

    Parameters
    ----------
    comparison : Comparison
        The result of `topokit.compare` for several numbers of nodes or seeds, or with failures.
    width : float, default 7.2
        Width of the figure in inches.
    band : {"range", "std", "ci95"}
        The spread over the seeds: minimum to maximum, the sample standard deviation, or Student's 95 % interval of the
        mean.
    ax : matplotlib.axes.Axes or sequence of them, optional
        One Axes for each panel to draw into. They are then returned instead of a new figure.

    Returns
    -------
    matplotlib.figure.Figure or Axes
        One panel per numeric column. Each line is the mean over the seeds, and the legend explains the band.

    Raises
    ------
    InputError
        If no column has numbers, or `ax` does not have one Axes for each panel.

    See Also
    --------
    topokit.compare : Compare several schedules in a table.
    topokit.plot_comparison : Plot consensus curves and spectra in one figure.

    Examples
    --------
    >>> from topokit import compare
    >>> figure = plot_sweep(compare(["ring", "hypercube"], [4, 8, 16]))
    >>> len(figure.axes)
    1
    """
    require_type("comparison", comparison, Comparison, "the result of topokit.compare")
    x_column, line_of_row = _sweep_x_column_and_lines(comparison)
    values_by_column = _values_by_column(comparison, x_column, line_of_row)
    if not values_by_column:
        raise InputError("there is nothing to plot: no column has numbers")
    styles = _sweep_styles(comparison, line_of_row)
    seed_counts: list[int] = []
    for lines in values_by_column.values():
        for values in lines.values():
            seed_counts.extend(map(len, values.values()))
    title = band_legend_title(band, seed_counts)
    if comparison.has_pairs:
        title = "\n".join(filter(None, [title, "pairs on Poisson clocks"]))
    curves: dict[str, Any] = {}
    rows = ceil(len(values_by_column) / max(1, width // PANEL_INCHES))
    columns = ceil(len(values_by_column) / rows)
    height = min(3.2, 0.62 * width) if columns == 1 else PANEL_INCHES
    with given_or_new_axes(ax, width, height * rows, len(values_by_column), columns) as panels:
        for axes, (column, lines) in zip(panels, values_by_column.items(), strict=True):
            for line, values in lines.items():
                sizes = sorted(values)
                curve = draw_mean_with_band(axes, sizes, [values[n] for n in sizes], band, **styles[line])
                curves.setdefault(styles[line]["label"], curve)
            _format_sweep_axes(axes, lines, x_column)
            axes.set_ylabel(_sweep_axis_label(comparison, column))
        for style in styles.values():  # the legend also names what is missing
            if style["label"] not in curves:
                curves[style["label"] + NO_VALUES_SUFFIX] = _blank_handle()
        add_legend(panels[0], curves, ax is None, title)
    return panels[0].figure if ax is None else ax


def _blank_handle() -> Any:
    from matplotlib.lines import Line2D

    return Line2D([], [], linestyle="")


def _sweep_x_column_and_lines(comparison: Comparison) -> tuple[Column, list[SweepLine]]:
    """Return the column of the horizontal axis, and the line to which each row belongs."""
    sweep_columns = [column for column in (SWEEP_COLUMNS[0], *FAILURE_COLUMNS) if column in comparison.columns]
    # The links' own rates have a name instead of a number.
    numeric_columns = [
        column for column in sweep_columns if not any(isinstance(row[column.key], str) for row in comparison.rows)
    ]
    has_sizes_and_seeds = set(SWEEP_COLUMNS) <= set(comparison.columns)
    has_failure_rates = any(column in numeric_columns for column in FAILURE_COLUMNS)
    if not (has_sizes_and_seeds or has_failure_rates):
        raise InputError("there is no sweep to plot: compare several numbers of nodes or seeds")
    varying = [column for column in sweep_columns if len({row[column.key] for row in comparison.rows}) > 1]
    x_column = next((column for column in varying if column in numeric_columns), numeric_columns[0])
    others = [column for column in varying if column != x_column]
    line_of_row = []
    for row in comparison.rows:
        failures = "".join(f", {column.heading} {row[column.key]}" for column in others)
        line_of_row.append(SweepLine(row["name"], row.get("weights"), failures))
    return x_column, line_of_row


def _values_by_column(
    comparison: Comparison, x_column: Column, line_of_row: list[SweepLine]
) -> dict[Column, SweepValues]:
    values_by_column: dict[Column, SweepValues] = {}
    metrics = [
        each
        for each in comparison.columns
        if each not in (*SWEEP_COLUMNS, *FAILURE_COLUMNS) and each.key != "rounds_margin"
    ]
    for row, compared, line in zip(comparison.rows, comparison.compared, line_of_row, strict=True):
        for column in metrics:
            cell = comparison.shown(compared, column)
            value = cell.value if isinstance(cell, Mean) else cell
            if row[x_column.key] is not None and is_number(value):
                values_of_line = values_by_column.setdefault(column, {}).setdefault(line, {})
                values_of_line.setdefault(row[x_column.key], []).append(value)
    return values_by_column


def _sweep_styles(comparison: Comparison, line_of_row: list[SweepLine]) -> dict[SweepLine, dict[str, Any]]:
    """Return each line's label, the colour and the marker of its topology, and the dashes of its weighting."""
    rows = dict(zip(line_of_row, comparison.compared, strict=True))
    labels = add_weightings_to_labels(
        [row.typeset_label for row in rows.values()], [row.weights for row in rows.values()]
    )
    weightings = Counter((line.name, line.failures) for line in rows)
    schedule_of = {(line.name, line.failures): row.schedule for line, row in rows.items()}
    style_of = dict(zip(schedule_of, topology_styles(list(schedule_of.values())), strict=True))
    # The first weighting gets solid lines, so it is that of the user's own topology if that is bold.
    bold_first = sorted(rows, key=lambda line: -style_of[line.name, line.failures]["linewidth"])
    dashes_of = dict(zip(dict.fromkeys(line.weights for line in bold_first), cycle(MORE_DASHES)))
    styles = {line: style_of[line.name, line.failures] | {"linestyle": dashes_of[line.weights]} for line in rows}
    for (line, row), label in zip(rows.items(), labels, strict=True):
        # The user's own label stays as it is, unless several weightings share it.
        if row.has_own_label and weightings[line.name, line.failures] == 1:
            label = row.label
        styles[line]["label"] = label + as_plain_label(line.failures)
    return styles


def _format_sweep_axes(axes: Any, lines: SweepValues, x_column: Column) -> None:
    all_values = [value for values in lines.values() for per_seed in values.values() for value in per_seed]
    if min(all_values) > 0:
        use_log_scale_if_wide_range(axes.yaxis, all_values)
    if x_column in FAILURE_COLUMNS:
        axes.set_xlabel(f"{x_column.heading.removesuffix('s')} probability")
        return
    axes.set_xlabel("nodes $n$")
    label_node_counts(axes, (n for values in lines.values() for n in values))


def _sweep_axis_label(comparison: Comparison, column: Column) -> str:
    """Return the heading of a column, and say if some of its values are bounds."""
    cells = (comparison.shown(row, column) for row in comparison.compared)
    qualifiers = {cell.qualifier for cell in cells if isinstance(cell, AtLeast | AtMost)}
    return ", ".join([comparison.heading(column, latex=True), *sorted(qualifiers)])


def plot_steady_distance(result: Recommendation | Comparison, *, width: float = 7.2, ax: Any = None) -> Any:
    """Plot the steady distance of schedules against their messages per node and round.

    Parameters
    ----------
    result : Recommendation or Comparison
        The result of ``recommend(..., goal="training")``, or of `topokit.compare` for one number of nodes. On a
        network, the seconds per step replace the messages.
    width, ax
        As in `plot_consensus`.

    Examples
    --------
    >>> from topokit import compare
    >>> plot_steady_distance(compare(["ring", "torus"], 9, columns=["steady"])).axes[0].get_ylabel()
    'steady distance'
    """
    if isinstance(result, Comparison):
        points, styles = _points_of_comparison(result)
        other_points: PointsByLabel = {}
    else:
        points, other_points, styles = _points_of_ranking(result)
    if not points:
        raise InputError("there is nothing to plot: no schedule has a steady distance")
    rounds = getattr(result, "rounds_per_step", 1)
    if hasattr(result, "distance_cost"):  # a ranking on a network
        xlabel = "predicted seconds per step"
    elif rounds > 1 or (isinstance(result, Comparison) and _counts_steps(result)):
        xlabel = "messages per node and step"
    else:
        xlabel = "messages per node and round"
    with given_or_new_axes(ax, width, min(3.6, 0.7 * width)) as (axes,):
        handles = {}
        for (label, point), style in zip(points.items(), styles, strict=True):
            style.update(linestyle="", markersize=7, zorder=3)
            (handles[label],) = axes.plot(*point, **style)
        if other_points:
            (handles["other candidates"],) = axes.plot(
                *zip(*other_points.values(), strict=True), ".", color=MUTED_COLOUR
            )
        messages, distances = zip(*(points | other_points).values(), strict=True)
        if min(messages) > 0:  # a logarithmic axis would hide a zero
            use_log_scale_if_wide_range(axes.xaxis, messages)
        if min(distances) > 0:
            use_log_scale_if_wide_range(axes.yaxis, distances)
        axes.set(
            xlabel=xlabel,
            ylabel=append_distance_settings("steady distance", getattr(result, "memory", DEFAULT_DECAY), rounds),
        )
        add_legend(axes, handles, ax is None)
        CAPTIONS[axes] = "A lower steady distance predicts a lower loss of the nodes' own models."
        if isinstance(result, Comparison) and result.has_pairs:
            CAPTIONS[axes] += " Pairs average on Poisson clocks."
    return axes.figure if ax is None else ax


def _counts_steps(table: Comparison) -> bool:
    return table.has_pairs or any(row.report and row.report.rounds_per_step > 1 for row in table.compared)


def _points_of_comparison(table: Comparison) -> tuple[PointsByLabel, list[dict[str, Any]]]:
    """Return the rows that have a steady distance, and the styles that they have in the table's other figures."""
    labels = [row.typeset_label for row in table.compared]
    if not any(row.has_own_label for row in table.compared):
        labels = add_weightings_to_labels(labels, [row.weights for row in table.compared])
    reports = [(label, row.report) for label, row in zip(labels, table.compared, strict=True) if row.report is not None]
    if len(dict(reports)) < len(reports):
        raise InputError("a schedule has several rows in this comparison; draw it with plot_sweep")
    points = {}
    for label, report in reports:
        if report.steady_distance is not None:
            rounds_per_step = report.averagings_per_step or report.rounds_per_step
            points[label] = (rounds_per_step * report.messages_per_node_and_round, report.steady_distance)
    missing = [label for label, _ in reports if label not in points]
    if points and missing:
        warn_user(
            f"left out of the figure, because there is no steady distance: {join_with_and(map(label_as_text, missing))}"
        )
    style_of = dict(zip(labels, topology_styles([row.schedule for row in table.compared]), strict=True))
    return points, [style_of[label] for label in points]


def _points_of_ranking(ranking: Recommendation) -> tuple[PointsByLabel, PointsByLabel, list[dict[str, Any]]]:
    """Return the finalists, the other candidates, and the styles that the finalists also have in a race."""
    from topokit.request.training import TrainingRecommendation  # slow to import

    if not isinstance(ranking, TrainingRecommendation):
        raise InputError("expected the result of topokit.compare, or of topokit.recommend with goal='training'")
    finalists = ranking.finalists
    baselines = {candidate.label for candidate in ranking.baselines}
    points: PointsByLabel = {}
    for candidate in ranking.candidates:
        if candidate.ranked or candidate.label in baselines:
            cost = candidate.seconds or ranking.rounds_per_step * (candidate.messages_per_round or 0)
            points[candidate.label] = (cost, candidate.steady_distance or 0)
    suffixes = dict.fromkeys(baselines, " (baseline)")
    if finalists:
        suffixes[finalists[0].label] = " (recommended)"
    finalist_points: PointsByLabel = {}
    for finalist in finalists:
        finalist_points[finalist.label + suffixes.get(finalist.label, "")] = points.pop(finalist.label)
    return finalist_points, points, topology_styles([finalist.schedule for finalist in finalists])
