"""The plot of TELEPORTATION's predicted noise, bound and measured loss against the number of active nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from topokit.errors import InputError
from topokit.pictures.figures import CAPTIONS, add_legend, given_or_new_axes, use_log_scale_if_wide_range
from topokit.pictures.style import line_styles
from topokit.text.tables import add_weightings_to_labels
from topokit.topologies.teleportation.active_nodes import BOUND_TIE_FACTOR, ActiveNodes
from topokit.topologies.teleportation.noise import NOISE_TOLERANCE

Curve = Mapping[int, float]  # a value for each number of active nodes
PANEL_TITLES = ("recommendation", "worst case", "search")


def plot_active_nodes(
    results: ActiveNodes | Sequence[ActiveNodes],
    measured: Curve | Sequence[Curve] = (),
    *,
    metric: str = "validation loss",
    width: float = 7.2,
    ax: Any = None,
) -> Any:
    """Plot the predicted noise and the paper's bound against TELEPORTATION's number of active nodes.

    Parameters
    ----------
    results : ActiveNodes or sequence of them
        Results of `topokit.optimal_active_nodes`, one for each inner topology.
    measured : dict or sequence of dict, optional
        For each result, the measured loss by the number of active nodes. It is drawn in a third panel.
    metric : str, default "validation loss"
        The name of the measured values.
    width, ax
        As in `plot_consensus`. `ax` holds one Axes for each panel.

    Examples
    --------
    >>> from topokit import optimal_active_nodes
    >>> result = optimal_active_nodes(8, "ring", iterations=100)
    >>> [axes.get_ylabel() for axes in plot_active_nodes(result, {2: 0.9, 8: 0.7}).axes]
    ['predicted noise', "the paper's bound", 'measured validation loss']
    """
    if not isinstance(results, Sequence):
        results = [results]
    if isinstance(measured, Mapping):
        measured = [measured]
    if not results or not all(isinstance(result, ActiveNodes) for result in results):
        raise InputError("expected one or more results of topokit.optimal_active_nodes")
    if measured and len(measured) != len(results):
        raise InputError(f"measured must hold one dictionary for each result, {len(results)} in all")
    panels = _curves_by_panel(results, measured, metric)
    labels = _legend_labels(results)
    with given_or_new_axes(ax, width, 0.42 * width, len(panels), len(panels)) as all_axes:
        for axes, (ylabel, curves) in zip(all_axes, panels.items(), strict=True):
            lines = _draw_panel(axes, ylabel, curves)
        for axes, title in zip(all_axes, PANEL_TITLES, strict=False):
            axes.set_title(title)
        add_legend(all_axes[0], dict(zip(labels, lines, strict=True)), ax is None)
        CAPTIONS[all_axes[0]] = (
            "Lower is better, and circles mark each panel's choice. topokit's rule takes the fewest nodes within "
            f"{NOISE_TOLERANCE} of the lowest noise. The bound chooses its minimum, but prefers all nodes if that "
            f"costs at most a factor of {BOUND_TIE_FACTOR}."
        )
    return all_axes[0].figure if ax is None else ax


def _curves_by_panel(
    results: Sequence[ActiveNodes], measured: Sequence[Curve], metric: str
) -> dict[str, list[tuple[Curve, int]]]:
    """Return the curves of each panel, each with its chosen number of nodes. The keys are the labels of the y-axes."""
    panels: dict[str, list[tuple[Curve, int]]] = {
        "predicted noise": [(_noise_curve(result), result.active) for result in results],
        "the paper's bound": [(_bound_curve(result), result.bound_active) for result in results],
    }
    if measured:
        panels[f"measured {metric}"] = [(losses, min(losses, key=losses.__getitem__, default=0)) for losses in measured]
    return panels


def _legend_labels(results: Sequence[ActiveNodes]) -> list[str]:
    """Name each result by its topology, and also by its sizes if the topologies do not tell the results apart."""
    labels = add_weightings_to_labels([result.inner for result in results], [result.weights for result in results])
    if len(set(labels)) == len(labels):
        return labels
    return [
        f"{label}, n = {result.nodes}, T = {result.iterations}" for label, result in zip(labels, results, strict=True)
    ]


def _noise_curve(result: ActiveNodes) -> dict[int, float]:
    return {prediction.active: prediction.noise for prediction in result.predictions}


def _bound_curve(result: ActiveNodes) -> dict[int, float]:
    """Return the bound at a few numbers. Between them it can jump with each number's factors, and hide other curves."""
    shown = {result.bound_active, int(result.counts[-1]), *(prediction.active for prediction in result.predictions)}
    bounds = zip(result.counts.tolist(), result.bounds.tolist(), strict=True)
    return {active: bound for active, bound in bounds if active in shown or active.bit_count() == 1}


def _draw_panel(axes: Any, ylabel: str, curves: Sequence[tuple[Curve, int]]) -> list[Any]:
    """Draw curves with a circle around the chosen number of each, and return their lines."""
    lines = []
    for (curve, chosen), style in zip(curves, line_styles(len(curves)), strict=True):
        counts = sorted(curve)
        lines += axes.plot(counts, [curve[active] for active in counts], linewidth=1.2, markersize=3, **style)
        if chosen in curve:  # all runs may have diverged, and the noise is predicted only for some numbers
            axes.scatter(chosen, curve[chosen], s=110, facecolors="none", edgecolors=style["color"], zorder=3)
            if len(curves) == 1:  # several labels would overlap
                axes.annotate(str(chosen), (chosen, curve[chosen]), (0, 9), textcoords="offset points", ha="center")
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:g}")
    values = [value for curve, _ in curves for value in curve.values()]
    if min(values, default=0) > 0:  # a logarithmic axis would hide a zero
        use_log_scale_if_wide_range(axes.yaxis, values)
    axes.set(xlabel="active nodes", ylabel=ylabel)
    return lines
