"""The plot of the steady distance against the messages that it costs."""

from __future__ import annotations

from typing import Any

from topokit.analysis.table import Comparison
from topokit.errors import InputError, join_with_and, warn_user
from topokit.pictures.figures import (
    CAPTIONS,
    add_legend,
    given_or_new_axes,
    topology_styles,
    use_log_scale_if_wide_range,
)
from topokit.pictures.style import MUTED_COLOUR, line_styles
from topokit.request.ranking import Recommendation
from topokit.skew.decay_factors import DEFAULT_DECAY, append_distance_settings
from topokit.text.tables import add_weightings_to_labels

PointsByLabel = dict[str, tuple[float, float]]  # messages and distance by label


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
        points = _points_of_comparison(result)
        other_points: PointsByLabel = {}
        styles = line_styles(len(points))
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


def _points_of_comparison(table: Comparison) -> PointsByLabel:
    labels = [row.label or row.name for row in table.compared]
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
        warn_user(f"left out of the figure, because there is no steady distance: {join_with_and(missing)}")
    return points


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
