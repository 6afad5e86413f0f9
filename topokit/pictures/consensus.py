"""Consensus curves: the simulated consensus distance per round, with its worst case."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import accumulate, cycle, islice, takewhile
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from topokit.analysis.report import Report
from topokit.convergence.averaging import simulate_consensus
from topokit.convergence.failures import expected_errors
from topokit.convergence.proofs.numerical import product_norm
from topokit.errors import InputError
from topokit.kinds.failing import Failing
from topokit.matrix import FloatArray
from topokit.pictures.figures import (
    CAPTIONS,
    Schedules,
    Weights,
    add_legend,
    canvas,
    font_size,
    labelled,
    reports_of,
    topology_styles,
)
from topokit.pictures.style import MUTED
from topokit.schedule import Schedule
from topokit.spectral.periods import squared_symbols

if TYPE_CHECKING:
    from matplotlib.axes import Axes

ROUNDING = 1e-13  # a relative consensus distance below this counts as exact averaging
MAX_WORK = 4e9  # limit on the multiplications for the worst case of every round
MAX_ROUNDS = 100_000
RING: dict[str, Any] = {"marker": "o", "fillstyle": "none", "linestyle": "none"}


class PredictedCurve(NamedTuple):
    """A kind of predicted curve: its entry in the legend, its dashes, and its sentence in the caption."""

    label: str
    dashes: tuple[float, ...]
    caption: str


EVERY_ROUND = PredictedCurve("worst case", (4, 3), "Dashed: the worst case over all initial values.")
PERIODS = PredictedCurve(
    "worst case, per period", (5, 2, 1, 2), "Dash-dotted: a bound that holds only after whole periods."
)
EXPECTED = PredictedCurve(
    "worst case, expected",
    (1, 2),
    "Dotted: for random rounds, a bound on the root of the expected square; a single run may exceed it.",
)
FAILING = PredictedCurve(
    "expected", (1, 1), "Finely dotted: with failures, the root of the expected square over all runs."
)


def plot_consensus(
    schedules: Schedules,
    nodes: int | None = None,
    *,
    weights: Weights = None,
    rounds: int | range | None = None,
    seed: int = 0,
    width: float = 7.2,
    ax: Axes | None = None,
) -> Any:
    """Plot simulated consensus distance by round, with the predicted worst case beside it.

    Parameters
    ----------
    schedules : Schedule, str, Path or graph, a list of them, a mapping from label to them, or a Comparison
        Each is anything that `topokit.as_schedule` accepts. A list of matrices is one period, with a warning; to
        compare matrices, give them labels.
    nodes : int, optional
        Number of nodes. Required for names of topologies.
    weights : str or sequence of str, optional
        Rules for the weights of topologies and graphs. Each rule gives one schedule.
    rounds : int or range, optional
        The rounds to show, or their number; at most 100,000. Default: enough for the fastest schedules to converge,
        and to show the trend of slower ones.
    seed : int, default 0
        Seed of the random initial values (standard normal, 64 coordinates per node).
    width : float, default 7.2
        Width of the figure in inches. Below 6, the legend is placed under the curves.
    ax : matplotlib.axes.Axes, optional
        Axes to draw into, which are then returned instead of a new figure.

    Returns
    -------
    matplotlib.figure.Figure
        Solid lines show the consensus distance relative to its initial value. Dashed lines show the worst case after t
        rounds, ||W(t-1) ... W(0) - J||_2. For large schedules, they show the contraction per round to the power t,
        which is a bound after whole periods. For random schedules, that power bounds the root of the expected square.
        The legend tells these apart. A curve that reaches the exact mean ends in a ring on the axis.
    """
    named = labelled(schedules, nodes, weights)
    with canvas(ax, width, min(4.2, 0.66 * width)) as (axes,):
        draw_consensus(axes, named, own=ax is None, rounds=rounds, seed=seed)
    return axes.figure if ax is None else ax


def draw_consensus(
    axes: Axes, named: Mapping[str, Schedule], *, own: bool, rounds: int | range | None = None, seed: int = 0
) -> None:
    """Draw consensus curves. `own` is True if topokit created the axes; see `plot_consensus` for the rest."""
    from matplotlib.lines import Line2D
    from matplotlib.ticker import MaxNLocator, NullLocator

    _require_consensus(named)
    measured = reports_of(named)
    first, horizon = _span(_horizon(named, measured) if rounds is None else rounds)
    curves = [_distances(schedule, horizon, seed) for schedule in named.values()]
    curves = [curve / curve[0] for curve in curves]
    # Place the bottom of the y-axis below the curves that do not reach exact averaging.
    lowest = min((float(curve[-1]) for curve in curves if curve[-1] > ROUNDING), default=1e-6)
    floor = float(10 ** np.clip(np.floor(np.log10(lowest)) - 1, -8, -4))
    lines, every = {}, max(1, ceil((horizon - first) / 16))
    scale = 1 if font_size(axes) > 9 else 0.55
    rings = Counter[int]()
    bounds: dict[PredictedCurve, None] = {}
    thin = max(0.5, scale * (1.2 if len(named) <= 3 else 0.7))  # among many curves, bounds stay in the background
    for k, (label, curve, style) in enumerate(zip(named, curves, topology_styles(list(named.values())), strict=True)):
        gone = np.flatnonzero(curve < ROUNDING)
        shown = np.append(curve[: gone[0]], min(floor, curve[gone[0] - 1])) if gone.size else curve
        # Curves may coincide. Later curves are thinner and have markers at other rounds, so earlier ones stay visible.
        width = max(2.8 - 0.35 * k, 1.2) * scale
        style = style | {"markersize": 4 * scale**0.5}
        (lines[label],) = axes.plot(shown, label=label, linewidth=width, markevery=(k % every, every), **style)
        proof = measured[label].exact_averaging
        exact_after = proof.period if proof else measured[label].exact_after
        if exact_after is not None and first <= exact_after <= horizon:
            size = 8 + 4 * rings[exact_after]  # rings at the same round are drawn concentrically
            axes.plot([exact_after], [floor], markersize=size, clip_on=False, color=style["color"], **RING)
            rings[exact_after] += 1
        elif exact_after is None and (predicted := _predicted_curve(named[label], measured[label], horizon)):
            bound, heights = predicted
            axes.plot(np.maximum(heights, 1e-300), color=style["color"], dashes=bound.dashes, linewidth=thin)
            bounds[bound] = None
    axes.set_yscale("log")
    axes.yaxis.set_minor_locator(NullLocator())  # ticks at powers of ten are enough
    axes.set_ylim(floor, 2 * max(1.0, *(min(float(curve.max()), 1e6) for curve in curves)))
    axes.set_xlim(first, horizon + 0.01 * (horizon - first))
    axes.xaxis.set_major_locator(MaxNLocator(nbins="auto", steps=[1, 2, 5, 10], integer=True))
    axes.set(xlabel="round", ylabel="consensus distance")
    CAPTIONS[axes] = "Simulated consensus distance, relative to its initial value."
    for bound in bounds:
        lines.setdefault(bound.label, Line2D([], [], color=MUTED, dashes=bound.dashes, linewidth=1.2 * scale))
        CAPTIONS[axes] += f" {bound.caption}"
    if rings:
        lines.setdefault("exact", Line2D([], [], color=MUTED, markersize=8, **RING))
        CAPTIONS[axes] += " A ring on the axis marks exact averaging."
    add_legend(axes, lines, own)


def _require_consensus(named: Mapping[str, Schedule]) -> None:
    for label, schedule in named.items():
        if schedule.nodes == 1:
            raise InputError(f"{label} has a single node, and so no consensus distance")
        if schedule.mixing == "push-pull":
            raise InputError(
                f"{label} is a push-pull schedule, whose mixing alone does not average; plot its rounds instead"
            )


def _span(rounds: int | range) -> tuple[int, int]:
    first, last = (rounds.start, rounds.stop) if isinstance(rounds, range) else (0, rounds)
    if not 0 <= first < last <= MAX_ROUNDS:
        raise InputError(f"cannot draw the rounds from {first} to {last}; expected 0 <= start < stop <= {MAX_ROUNDS}")
    return first, last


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


def _worst_case(schedule: Schedule, rate: float, horizon: int) -> tuple[PredictedCurve, FloatArray]:
    """Return the kind of bound and its value after 0 to `horizon` rounds; `rate` is the contraction per round."""
    powers = rate ** np.arange(horizon + 1.0)
    if schedule.period is None:
        return EXPECTED, powers
    if schedule.copies == 1 and schedule.period == 1 and schedule.claims.symmetric:
        return EVERY_ROUND, powers
    if schedule.copies == 1 and (squares := squared_symbols(schedule.rounds)) is not None:
        products = accumulate(islice(cycle(np.sqrt(squares)), horizon), np.multiply)
        return EVERY_ROUND, np.array([1, *(moduli.max() for moduli in products)])
    if horizon * schedule.nodes**3 > MAX_WORK:
        return EVERY_ROUND if schedule.period == 1 else PERIODS, powers
    n = schedule.nodes
    product = np.tile(np.eye(n), (schedule.copies, 1))  # all copies start with the node's value
    norms = [1.0]
    for matrix in islice(cycle(schedule.rounds), horizon):
        product = matrix.to_csr() @ product
        norms.append(product_norm(product[:n] - product[:n].mean(axis=0)))  # the mean moves unless columns sum to 1
    return EVERY_ROUND, np.array(norms)


def _predicted_curve(schedule: Schedule, measured: Report, horizon: int) -> tuple[PredictedCurve, FloatArray] | None:
    """Return the expected error under failures, or else the worst case. Return None if that is not known."""
    if isinstance(schedule.rule, Failing):
        found = measured.failures
        if found is None or found.method != "exact":
            return None
        squares = (
            square for square, _ in islice(expected_errors(schedule.rule), min(horizon, found.more_than or horizon))
        )
        # Beyond these limits, the squares are rounding errors or have diverged.
        return FAILING, np.sqrt([1, *takewhile(lambda square: ROUNDING < square < 1 / ROUNDING, squares)])
    if schedule.mixing == "column-stochastic" or measured.contraction_per_round is None:
        return None
    return _worst_case(schedule, measured.contraction_per_round, horizon)


def _horizon(named: Mapping[str, Schedule], measured: Mapping[str, Report]) -> int:
    # A linear axis cannot show both 4 rounds and 4,000. The fastest schedule sets the range, and slower schedules show
    # only their trend.
    needed = [
        measured[label].simulated_rounds or 1000 if schedule.mixing in ("doubly-stochastic", "row-stochastic") else 60
        for label, schedule in named.items()
        if measured[label].connected  # the others never agree
    ] or [100]
    return int(min(max(needed), max(24, 6 * min(needed)), 1000) * 1.15) + 1
