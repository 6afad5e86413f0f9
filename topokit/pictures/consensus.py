"""Consensus curves: the simulated consensus distance per round, with the theoretical rate."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import ceil
from typing import TYPE_CHECKING, Any

import numpy as np

from topokit.analysis.report import Report
from topokit.convergence.averaging import simulate_consensus
from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.pictures.figures import CAPTIONS, Schedules, add_legend, canvas, font_size, labelled, topology_styles
from topokit.pictures.style import MUTED
from topokit.schedule import Schedule

if TYPE_CHECKING:
    from matplotlib.axes import Axes

ROUNDING = 1e-13  # a relative consensus distance below this counts as exact averaging
PREDICTED: dict[str, Any] = {"linestyle": (0, (4, 3)), "linewidth": 1.2}
RING: dict[str, Any] = {"marker": "o", "fillstyle": "none", "linestyle": "none"}


def plot_consensus(
    schedules: Schedules,
    *,
    rounds: int | None = None,
    seed: int = 0,
    width: float = 7.2,
    nodes: int | None = None,
    ax: Axes | None = None,
) -> Any:
    """Plot simulated consensus distance by round, with the predicted worst case beside it.

    Parameters
    ----------
    schedules : Schedule, or mapping from label to Schedule
        The path of a schedule file or the name of a topology is also accepted.
    rounds : int, optional
        Number of rounds to show. Default: enough for the fastest schedules to converge, and to show the trend of slower
        ones.
    seed : int, default 0
        Seed of the random initial values (standard normal, 64 coordinates per node).
    width : float, default 7.2
        Width of the figure in inches. Below 6, the legend is placed under the curves.
    nodes : int, optional
        Number of nodes. Required for names of topologies.
    ax : matplotlib.axes.Axes, optional
        Axes to draw into, which are then returned instead of a new figure.

    Returns
    -------
    matplotlib.figure.Figure
        Solid lines show the consensus distance relative to its initial value. Dashed lines show the contraction per
        round to the power t, which is the worst case at the end of each period (for random schedules, the square root
        of the expected square). A curve that reaches the exact mean ends in a ring on the axis.
    """
    named = labelled(schedules, nodes)
    with canvas(ax, width, min(4.2, 0.66 * width)) as (axes,):
        draw_consensus(axes, named, own=ax is None, rounds=rounds, seed=seed)
    return axes.figure if ax is None else ax


def draw_consensus(
    axes: Axes, named: Mapping[str, Schedule], *, own: bool, rounds: int | None = None, seed: int = 0
) -> None:
    """Draw consensus curves. `own` is True if topokit created the axes; see `plot_consensus` for the rest."""
    from matplotlib.lines import Line2D
    from matplotlib.ticker import MaxNLocator, NullLocator

    for label, schedule in named.items():
        if schedule.mixing == "push-pull":
            raise InputError(
                f"{label} is a push-pull schedule, whose mixing alone does not average; plot its rounds instead"
            )
    measured = {label: Report.of(schedule.rule) for label, schedule in named.items()}
    horizon = rounds if rounds is not None else _horizon(named, measured)
    curves = [_distances(schedule, horizon, seed) for schedule in named.values()]
    curves = [curve / curve[0] for curve in curves]
    # Place the bottom of the y-axis below the curves that do not reach exact averaging.
    lowest = min((float(curve[-1]) for curve in curves if curve[-1] > ROUNDING), default=1e-6)
    floor = float(10 ** np.clip(np.floor(np.log10(lowest)) - 1, -8, -4))
    lines, every = {}, max(1, ceil(horizon / 16))
    rings, dashed = Counter[int](), False
    for k, (label, curve, style) in enumerate(zip(named, curves, topology_styles(list(named.values())), strict=True)):
        gone = np.flatnonzero(curve < ROUNDING)
        shown = np.append(curve[: gone[0]], min(floor, curve[gone[0] - 1])) if gone.size else curve
        # Curves may coincide. Later curves are thinner and have markers at other rounds, so earlier ones stay visible.
        width = max(2.8 - 0.35 * k, 1.2) * (1 if font_size(axes) > 9 else 0.55)
        (lines[label],) = axes.plot(shown, label=label, linewidth=width, markevery=(k % every, every), **style)
        rate, exact_after = _prediction(measured[label])
        if exact_after is not None:
            size = 8 + 4 * rings[exact_after]  # rings at the same round are drawn concentrically
            axes.plot([exact_after], [floor], markersize=size, clip_on=False, color=style["color"], **RING)
            rings[exact_after] += 1
        elif rate is not None:
            axes.plot([0, horizon], [1, max(rate**horizon, 1e-300)], color=style["color"], **PREDICTED)
            dashed = True
    axes.set_yscale("log")
    axes.yaxis.set_minor_locator(NullLocator())  # ticks at powers of ten are enough
    axes.set_ylim(floor, 2 * max(1.0, *(min(float(curve.max()), 1e6) for curve in curves)))
    axes.set_xlim(0, horizon * 1.01)
    axes.xaxis.set_major_locator(MaxNLocator(nbins="auto", steps=[1, 2, 5, 10], integer=True))
    axes.set(xlabel="round", ylabel="consensus distance")
    CAPTIONS[axes] = "Simulated consensus distance, relative to its initial value."
    if dashed:
        lines.setdefault("worst case", Line2D([], [], color=MUTED, **PREDICTED))
        random = any(schedule.period is None for schedule in named.values())
        CAPTIONS[axes] += f" Dashed: the predicted worst case{', in expectation for random rounds' if random else ''}."
    if rings:
        lines.setdefault("exact", Line2D([], [], color=MUTED, markersize=8, **RING))
        CAPTIONS[axes] += " A ring on the axis marks exact averaging."
    add_legend(axes, lines, own)


def _distances(schedule: Schedule, horizon: int, seed: int) -> FloatArray:
    """Simulate the consensus distance per round. For push-sum, measure the debiased values against the initial mean."""
    if schedule.mixing != "column-stochastic":
        return simulate_consensus(schedule.rule, horizon, seed=seed)
    X = np.random.default_rng(seed).standard_normal((schedule.nodes, 64))
    mean = X.mean(axis=0)
    state = np.column_stack((X, np.ones(schedule.nodes)))
    distance = []
    for t in range(horizon + 1):
        weight = state[:, -1:]
        # A node with push-sum weight 0 has no value, so it adds nothing to the distance.
        ratio = np.divide(state[:, :-1], weight, out=np.tile(mean, (schedule.nodes, 1)), where=weight > 0)
        distance.append(np.linalg.norm(ratio - mean))
        state = np.asarray(schedule.round(t).to_csr() @ state)
    return np.array(distance)


def _prediction(measured: Report) -> tuple[float | None, int | None]:
    """Return the contraction per round and the number of rounds to the exact mean. Either is None if unknown."""
    proof = measured.exact_averaging
    if proof is not None and proof.status != "false":
        return 0.0, proof.period
    return measured.contraction_per_round, measured.exact_after


def _horizon(named: Mapping[str, Schedule], measured: Mapping[str, Report]) -> int:
    # A linear axis cannot show both 4 rounds and 4,000. The fastest schedule sets the range, and slower schedules show
    # only their trend.
    needed = [
        measured[label].simulated_rounds or 1000 if schedule.mixing in ("doubly-stochastic", "row-stochastic") else 60
        for label, schedule in named.items()
    ]
    return int(min(max(needed), max(24, 6 * min(needed)), 1000) * 1.15) + 1
