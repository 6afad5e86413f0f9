"""Consensus curves: the simulated consensus error per round, with its worst case."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, cycle, islice, takewhile
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack

import numpy as np

from topokit.analysis.in_steps import with_acid_variants
from topokit.analysis.report import Report
from topokit.analysis.trace_time import Timeline
from topokit.building.inputs import Keywords
from topokit.convergence.consensus import is_push_sum, push_sum_error, push_sum_initial_state, simulate_consensus
from topokit.convergence.failures import expected_errors, max_exactly_computed_rounds
from topokit.convergence.pairwise.clocks import simulate_errors_by_step
from topokit.convergence.proofs.numerical import spectral_norm
from topokit.errors import InputError
from topokit.kinds import Cyclic, Pairwise
from topokit.kinds.failing import Failing
from topokit.matrix import FloatArray, IntArray
from topokit.pictures.figures import (
    CAPTIONS,
    Schedules,
    Weights,
    add_legend,
    font_size,
    given_or_new_axes,
    reports_of,
    schedules_by_label,
)
from topokit.pictures.row_styles import topology_styles
from topokit.pictures.style import MUTED_COLOUR
from topokit.pictures.trace_activity import time_axis_scale
from topokit.schedule import Schedule
from topokit.spectral.periods import apply_rounds, squared_fourier_moduli
from topokit.spectral.products import sums_are_one
from topokit.system.arguments import checks_keywords

if TYPE_CHECKING:
    from matplotlib.axes import Axes

EXACT_AVERAGING_TOLERANCE = 1e-13  # a relative consensus error below this counts as exact averaging
MAX_WORST_CASE_MULTIPLICATIONS = 4e9  # limit on the multiplications for the worst case of every round
MAX_ROUNDS = 100_000
TRACE_CURVE_POINTS = 400  # on the curve of a trace
MAX_AXIS_STRETCH = 20  # of the length of an axis to a part that must be visible
RING_MARKER_STYLE: dict[str, Any] = {"marker": "o", "fillstyle": "none", "linestyle": "none"}


class PredictedCurve(NamedTuple):
    """A kind of predicted curve: its entry in the legend, its dashes, and its sentence in the caption."""

    label: str
    dashes: tuple[float, ...]
    caption: str


WORST_CASE_CURVE = PredictedCurve("worst case", (4, 3), "Dashed: the worst case over all initial values.")
PER_PERIOD_BOUND_CURVE = PredictedCurve(
    "worst case, per period", (5, 2, 1, 2), "Dash-dotted: a bound that holds only after whole periods."
)
EXPECTED_BOUND_CURVE = PredictedCurve(
    "worst case, expected",
    (1, 2),
    "Dotted: for random rounds, a bound on the root of the expected square; a single run may exceed it.",
)
EXPECTED_WITH_FAILURES_CURVE = PredictedCurve(
    "expected", (1, 1), "Finely dotted: with failures, the root of the expected square over all runs."
)
PAIRWISE_RATE_CURVE = PredictedCurve(
    "rate of the gap", (3, 1, 1, 1), "Finely dash-dotted: the spectral gap per step of a pairwise schedule."
)
STEP_AXIS_LABEL = "step (pairs on Poisson clocks)"


@checks_keywords
def plot_consensus(
    schedules: Schedules,
    nodes: int | Iterable[int] | None = None,
    *,
    weights: Weights = None,
    rounds: int | range | None = None,
    acid: bool = False,
    seed: int = 0,
    width: float = 7.2,
    ax: Axes | None = None,
    **keywords: Unpack[Keywords],
) -> Any:
    """Plot simulated consensus error by round, with the predicted worst case beside it.

    Parameters
    ----------
    schedules : Schedule, str, Path or graph, a list of them, a mapping from label to them, or a Comparison
        Each is anything that `topokit.as_schedule` accepts. As in `topokit.compare`, a list of matrices is several
        schedules; for one period, give it a label. If the weightings differ, the figure names them, unless you pass
        labels.
    nodes : int or sequence of int, optional
        Number of nodes, or several, each of which gives one schedule. Required for names of topologies.
    weights : str or function, or a sequence of them, optional
        Rules for the weights of topologies and graphs. Each rule gives one schedule.
    rounds : int or range, optional
        The rounds to show, or their number; at most 100,000. Default: enough for the fastest schedules to converge,
        and to show the trend of slower ones. Traces are shown in their whole length, with time on the axis if
        their rounds have a length. Pairwise schedules count gradient steps instead.
    acid : bool, default False
        Show each pairwise schedule both without and with A²CiD², on the Poisson clocks of its paper.
    seed : int, default 0
        Seed of the random initial values (standard normal, 64 coordinates per node).
    width : float, default 7.2
        Width of the figure in inches. Below 6, the legend is placed under the curves.
    ax : matplotlib.axes.Axes, optional
        Axes to draw into, which are then returned instead of a new figure.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``.
        By default, a graph's own loss rates apply, as in `topokit.compare`.

    Returns
    -------
    matplotlib.figure.Figure or Axes
        Solid lines show the consensus error relative to its initial value. Dashed lines show the worst case after t
        rounds, ||W(t-1) ... W(0) - J||_2. For large schedules, they show the contraction per round to the power t,
        which is a bound after whole periods. For random schedules, that power bounds the root of the expected square.
        The legend tells these apart. A curve that reaches the exact mean ends in a ring on the axis.

    Raises
    ------
    InputError
        If there is no schedule, a name has no number of nodes, or there are too many rounds.

    See Also
    --------
    topokit.simulate_consensus : The consensus error after each round, as an array.
    topokit.plot_spectra : Plot the eigenvalues and the spectral gaps.
    topokit.plot_comparison : Plot consensus curves and spectra in one figure.

    Examples
    --------
    >>> figure = plot_consensus(["ring", "one-peer-exponential"], 8, rounds=10)
    >>> figure.axes[0].get_yscale()
    'log'
    """
    named = schedules_by_label(schedules, nodes, weights, keywords, seed=seed)
    if acid:
        named = with_acid_variants(named)
    with given_or_new_axes(ax, width, min(4.2, 0.66 * width)) as (axes,):
        draw_consensus(axes, named, owns_figure=ax is None, rounds=rounds, seed=seed)
    return axes.figure if ax is None else ax


def draw_consensus(
    axes: Axes, named: Mapping[str, Schedule], *, owns_figure: bool, rounds: int | range | None = None, seed: int = 0
) -> None:
    """Draw consensus curves. `owns_figure` is True if topokit created the axes; see `plot_consensus`."""
    from matplotlib.lines import Line2D
    from matplotlib.ticker import MaxNLocator, NullLocator

    _check_has_consensus_curve(named)
    reports = reports_of(named)
    first, last_rounds = _round_ranges_to_draw(named, reports, rounds)
    round_widths, unit = time_axis_scale(named.values(), last_rounds)
    end = max(step * horizon for step, horizon in zip(round_widths, last_rounds, strict=True))
    sampled_rounds = [
        _sampled_rounds(each, first, last) for each, last in zip(named.values(), last_rounds, strict=True)
    ]
    curves = _relative_consensus_errors(named.values(), sampled_rounds, seed)
    floor = _lower_axis_limit(curves)
    lines = {}
    scale = 1 if font_size(axes) > 9 else 0.7
    rings = Counter[int]()
    bounds: dict[PredictedCurve, None] = {}
    bound_width = scale * (1.2 if len(named) <= 3 else 0.6)  # among many curves, bounds stay in the background
    for k, (label, curve, style) in enumerate(zip(named, curves, topology_styles(list(named.values())), strict=True)):
        x = round_widths[k] * sampled_rounds[k]
        marker_interval = max(1, ceil(np.count_nonzero(sampled_rounds[k] > first) / 10))
        shown = _end_at_exact_averaging(curve, floor)
        # Curves may coincide. Later curves are thinner and have markers at other rounds, so earlier ones stay visible.
        width = max(1.8 - 0.2 * k, style["linewidth"]) * scale
        style["linewidth"] = width
        style["markersize"] *= scale**0.5
        style["markevery"] = (k % marker_interval, marker_interval)
        style["linestyle"] = "-"  # dashes mark the predicted curves
        (lines[label],) = axes.plot(x[: len(shown)], shown, label=label, **style)
        proof = reports[label].exact_averaging
        exact_after = proof.period if proof else reports[label].exact_after
        if exact_after is not None and first <= exact_after <= last_rounds[k]:
            size = 8 + 4 * rings[exact_after]  # rings at the same round are drawn concentrically
            axes.plot(
                [round_widths[k] * exact_after],
                [floor],
                markersize=size,
                clip_on=False,
                color=style["color"],
                **RING_MARKER_STYLE,
            )
            rings[exact_after] += 1
        elif exact_after is None and (predicted := _predicted_curve(named[label], reports[label], sampled_rounds[k])):
            bound, heights = predicted
            heights = np.maximum(heights, 1e-300)
            axes.plot(x[: len(heights)], heights, color=style["color"], dashes=bound.dashes, linewidth=bound_width)
            bounds[bound] = None
    axes.set_yscale("log")
    axes.yaxis.set_minor_locator(NullLocator())  # ticks at powers of ten are enough
    peaks = [min(float(curve.max()), 1e6) for curve in curves]
    axes.set_ylim(floor, 2 * max(1.0, *peaks))
    margin = 0.02 * (end - first * min(round_widths))  # for the first and the last markers
    axes.set_xlim(first * min(round_widths) - margin, end + margin)
    axes.xaxis.set_major_locator(MaxNLocator(nbins="auto", steps=[1, 2, 5, 10], integer=unit == "round"))
    axes.set(xlabel=unit, ylabel="consensus error")
    CAPTIONS[axes] = "Simulated consensus error, relative to its initial value."
    if any(schedule.kind == "pairwise" for schedule in named.values()):
        axes.set_xlabel(STEP_AXIS_LABEL)
        CAPTIONS[axes] += " Pairs average on Poisson clocks; other schedules have one round per gradient step."
    for bound in bounds:
        lines.setdefault(bound.label, Line2D([], [], color=MUTED_COLOUR, dashes=bound.dashes, linewidth=1.2 * scale))
        CAPTIONS[axes] += f" {bound.caption}"
    if rings:
        lines.setdefault("exact", Line2D([], [], color=MUTED_COLOUR, markersize=8, **RING_MARKER_STYLE))
        CAPTIONS[axes] += " A ring on the axis marks exact averaging."
    entries = {_with_graph_of_pairs(label, named.get(label)): line for label, line in lines.items()}
    add_legend(axes, entries | _mark_trace_ends(axes, named, round_widths, end), owns_figure)


def _with_graph_of_pairs(label: str, schedule: Schedule | None) -> str:
    """Add the graph to the default label of a pairwise schedule, as in "pairwise-16 on ring"."""
    if schedule is None or schedule.kind != "pairwise" or not label.startswith(schedule.name):
        return label
    graph = (schedule.origin.parameters or {}).get("graph")
    if not isinstance(graph, str) or graph in label:
        return label
    return label.replace(schedule.name, f"{schedule.name} on {graph}", 1)


def _relative_consensus_errors(
    schedules: Iterable[Schedule], sampled_rounds: list[IntArray], seed: int
) -> list[FloatArray]:
    """Simulate each schedule, and return its errors at the sampled rounds, relative to the first."""
    curves = []
    for schedule, rounds in zip(schedules, sampled_rounds, strict=True):
        distances = _simulate_consensus_distances(schedule, rounds, seed)
        curves.append(distances / distances[0])
    return curves


def _lower_axis_limit(curves: list[FloatArray]) -> float:
    """Return a power of ten below the curves that do not reach exact averaging."""
    lowest = min((float(curve[-1]) for curve in curves if curve[-1] > EXACT_AVERAGING_TOLERANCE), default=1e-6)
    return float(10 ** np.clip(np.floor(np.log10(lowest)) - 1, -8, -4))


def _end_at_exact_averaging(curve: FloatArray, floor: float) -> FloatArray:
    """Return the part of the curve to draw. If it reaches the exact mean, it ends on the axis, at `floor`."""
    exact_points = np.flatnonzero(curve < EXACT_AVERAGING_TOLERANCE)
    if not exact_points.size:
        return curve
    first_exact = exact_points[0]
    return np.append(curve[:first_exact], min(floor, curve[first_exact - 1]))


def _mark_trace_ends(
    axes: Axes, named: Mapping[str, Schedule], round_widths: list[float], axis_end: float
) -> dict[str, Any]:
    """Draw a line where a trace begins to repeat, and return its entry in the legend."""
    timelines = map(Timeline.of, named.values())
    ends = {step * timeline.rounds for step, timeline in zip(round_widths, timelines, strict=True) if timeline}
    marks = [axes.axvline(end, color=MUTED_COLOUR, linewidth=0.8) for end in sorted(ends) if end < axis_end]
    if not marks:
        return {}
    CAPTIONS[axes] += " After the vertical line, the trace repeats."
    return {"end of the trace": marks[0]}


def _check_has_consensus_curve(named: Mapping[str, Schedule]) -> None:
    for label, schedule in named.items():
        if schedule.nodes == 1:
            raise InputError(f"{label} has a single node, and so no consensus error")
        if schedule.mixing == "push-pull":
            raise InputError(
                f"{label} is a push-pull schedule, whose mixing alone does not average; plot its rounds instead"
            )


def _round_ranges_to_draw(
    named: Mapping[str, Schedule], reports: Mapping[str, Report], rounds: int | range | None
) -> tuple[int, list[int]]:
    """Return the first round to draw, and the last of each schedule."""
    if rounds is None:
        last_of_trace = {}
        for label, schedule in named.items():
            if timeline := Timeline.of(schedule):
                last_of_trace[label] = _last_round_for_trace(timeline, reports[label])
        if not last_of_trace:
            return 0, [_default_last_round(reports)] * len(named)
        last_of_others = min(max(last_of_trace.values()), MAX_ROUNDS)
        return 0, [last_of_trace.get(label, last_of_others) for label in named]
    if isinstance(rounds, range):
        first, last = rounds.start, rounds.stop
    else:
        first, last = 0, rounds
    if not 0 <= first < last <= MAX_ROUNDS:
        raise InputError(f"cannot draw the rounds from {first} to {last}; expected 0 <= start < stop <= {MAX_ROUNDS}")
    return first, [last] * len(named)


def _last_round_for_trace(timeline: Timeline, report: Report) -> int:
    """Cover both the trace and the rounds to consensus, unless the shorter of them would be hard to see."""
    needed = report.worst_case_rounds or report.simulated_rounds or timeline.rounds
    shorter, longer = sorted((timeline.rounds, ceil(1.1 * needed)))
    return min(longer, MAX_AXIS_STRETCH * shorter, max(MAX_ROUNDS, 2 * timeline.rounds))


def _sampled_rounds(schedule: Schedule, first: int, last: int) -> IntArray:
    """Return the numbers of rounds after which a curve has a point."""
    if schedule.period is None or Timeline.of(schedule) is None:
        return np.arange(last + 1)
    return np.union1d(0, np.linspace(first, last, TRACE_CURVE_POINTS).round()).astype(np.int64)


def _simulate_states(schedule: Schedule, state: FloatArray, times: IntArray) -> Iterator[FloatArray]:
    """Mix a state, and yield it after each of these numbers of rounds."""
    rule = schedule.rule
    t = 0
    for time in times.tolist():
        while t < time:
            rounds = rule.rounds if isinstance(rule, Cyclic) else [rule.round(t)]
            start = t % len(rounds)
            stop = min(start + time - t, len(rounds))
            state = apply_rounds(rounds, state, start, stop)
            t += stop - start
        yield state


def _simulate_consensus_errors(schedule: Schedule, X: FloatArray, times: IntArray) -> Iterator[FloatArray]:
    """Yield the nodes' differences from their mean after these numbers of rounds. Push-sum divides by its weights."""
    if is_push_sum(schedule.rule):
        return map(push_sum_error, _simulate_states(schedule, push_sum_initial_state(X), times))
    states = _simulate_states(schedule, np.tile(X, (schedule.copies, 1)), times)  # all copies start with the value
    return (state[: len(X)] - state[: len(X)].mean(axis=0) for state in states)


def _simulate_consensus_distances(schedule: Schedule, times: IntArray, seed: int) -> FloatArray:
    """Simulate the consensus error, up to a constant factor."""
    if isinstance(schedule.rule, Pairwise):
        return simulate_errors_by_step(schedule.rule, int(times[-1]), seed=seed)
    if Timeline.of(schedule) is None:
        return simulate_consensus(schedule.rule, int(times[-1]), seed=seed)
    X = np.random.default_rng(seed).standard_normal((schedule.nodes, 64))
    return np.array([np.linalg.norm(error) for error in _simulate_consensus_errors(schedule, X, times)])


def _worst_case_curve(schedule: Schedule, rate: float, times: IntArray) -> tuple[PredictedCurve, FloatArray] | None:
    """Return the kind of bound and its value after these numbers of rounds; `rate` is the contraction per round."""
    powers = rate ** times.astype(np.float64)
    if not isinstance(schedule.rule, Cyclic):
        return EXPECTED_BOUND_CURVE, powers
    if schedule.copies == 1 and schedule.period == 1 and schedule.claims.symmetric:
        return WORST_CASE_CURVE, powers
    if schedule.copies == 1 and (squares := squared_fourier_moduli(schedule.rule.rounds)) is not None:
        symbols = accumulate(islice(cycle(np.sqrt(squares)), times[-1]), np.multiply)
        return WORST_CASE_CURVE, np.array([1, *(moduli.max() for moduli in symbols)])[times]
    if (len(times) - 1) * schedule.nodes**3 <= MAX_WORST_CASE_MULTIPLICATIONS:
        return WORST_CASE_CURVE, np.array(
            [spectral_norm(each) for each in _simulate_consensus_errors(schedule, np.eye(schedule.nodes), times)]
        )
    if schedule.copies == 1 and not sums_are_one(schedule.rule.rounds):
        return None  # the rate holds only in the long run, so its powers are no bound
    if schedule.period == 1:
        return WORST_CASE_CURVE, powers
    return PER_PERIOD_BOUND_CURVE, powers


def _predicted_curve(schedule: Schedule, report: Report, times: IntArray) -> tuple[PredictedCurve, FloatArray] | None:
    """Return the expected error under failures, or else the worst case. Return None if that is not known."""
    if isinstance(schedule.rule, Failing):
        failures = report.failures
        if failures is None or failures.method == "simulated":
            return None
        horizon = min(int(times[-1]), 2 * max_exactly_computed_rounds(schedule.rule))
        squares = (square for square, _ in islice(expected_errors(schedule.rule), horizon))
        # Beyond these limits, the squares are rounding errors or have diverged.
        return EXPECTED_WITH_FAILURES_CURVE, np.sqrt(
            [1, *takewhile(lambda square: EXACT_AVERAGING_TOLERANCE < square < 1 / EXACT_AVERAGING_TOLERANCE, squares)]
        )
    if schedule.kind == "pairwise":
        if report.pairwise is None:
            return None
        return PAIRWISE_RATE_CURVE, (1 - report.pairwise.gap_per_step) ** times.astype(np.float64)
    if report.contraction_per_round is None:
        return None
    return _worst_case_curve(schedule, report.contraction_per_round, times)


def _rounds_or_steps_to_agree(report: Report) -> float | None:
    if report.kind == "pairwise":
        return None if report.pairwise is None else report.pairwise.steps
    return report.simulated_rounds or report.worst_case_rounds


def _default_last_round(reports: Mapping[str, Report]) -> int:
    # A linear axis cannot show both 4 rounds and 4,000. The fastest schedule sets the range, and slower schedules show
    # only their trend.
    connected = [report for report in reports.values() if report.connected]  # the others never agree
    needed = [_rounds_or_steps_to_agree(report) or 1000 for report in connected] or [100]
    limit_by_fastest = max(24, 6 * min(needed))
    last_round = min(max(needed), limit_by_fastest, 1000)
    return int(last_round * 1.15) + 1
