"""Plot one run in detail, with its predicted contraction, or several runs with their spread over seeds."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.network import Network, allreduce_seconds, bytes_per_node, parse_seconds, round_seconds
from topokit.pictures.bands import Band, band_title, draw_mean, spread_of
from topokit.pictures.figures import CAPTIONS, WIDE, add_legend, canvas, fitted, scale_to, topology_styles
from topokit.pictures.style import DASHES, SCREEN_DPI, line_styles, save_figure, styled
from topokit.trees import gather_seconds
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import ASYNCHRONOUS, readers
from topokit_trainer.runner.record.runs import Record, Runs
from topokit_trainer.runner.record.telemetry import Metrics, quality_of, read_metrics

if TYPE_CHECKING:
    from matplotlib.figure import Figure

ACROSS = {
    "step": "step",
    "rounds": "communication rounds",
    "bytes": "megabytes sent per node",
    "seconds": "seconds",
    "predicted": "predicted seconds",
}
ROUNDING = 1e-5  # float32 leaves a consensus distance below this after exact averaging
BASELINES = ("dsgd", "allreduce")


def plot_run(folder: Path, report: Callable[[str], None]) -> None:
    """Save ``plot.png`` in the folder of a finished run. If that fails, report why instead of raising."""
    try:
        save_figure(plot_details(folder.resolve().name, read_metrics(folder)), folder / "plot.png", SCREEN_DPI)
    except InputError as error:
        report(f"note: no plot was drawn: {error}")


@styled()
def plot_details(name: str, rows: Sequence[Metrics]) -> Figure:
    """Plot the metrics of one run against its steps."""
    from matplotlib.figure import Figure

    quality, steps = quality_of(rows), column(rows, "step")
    panels = {
        ("Loss", "loss"): {"loss": "averaged model, test", "train_loss": "nodes, training"},
        (f"Test {quality}", quality): {
            quality: "averaged model",
            f"node_{quality}_mean": "nodes, mean",
            f"node_{quality}_worst": "worst node",
        },
        ("Consensus distance", "RMS distance from the mean"): {"consensus_distance": ""},
        ("Contraction of a round of mixing", "distance after / before"): {
            "contraction": "measured",
            "contraction_expected": "predicted for random directions",
            "contraction_bound": "predicted worst case",
        },
    }
    recorded = {key for row in rows for key, value in row.items() if value is not None} | {"loss"}
    panels = {words: curves for words, curves in panels.items() if recorded & curves.keys()}
    down, across = (2, 2) if len(panels) == 4 else (1, len(panels))
    figure = Figure(figsize=(11, 3.5 * down))
    for k, ((title, height), curves) in enumerate(panels.items(), 1):
        axes = figure.add_subplot(down, across, k, title=title, xlabel="step", ylabel=height)
        for (key, text), style in zip(curves.items(), line_styles(len(curves)), strict=True):
            if key in recorded:
                axes.plot(steps, column(rows, key), label=text, **style)
        if "consensus_distance" in curves:
            scale_to(axes.yaxis, column(rows, "consensus_distance"))
        else:
            axes.legend()
        if "contraction" in curves:
            axes.set_ylim(0, 1.05)
    figure.suptitle(fitted(name, 10, 12), x=0.01, ha="left")
    if note := _note_on_estimates(rows, recorded):
        figure.supxlabel(note, x=0.01, ha="left", fontsize="small")
    return figure


def _note_on_estimates(rows: Iterable[Metrics], keys: Iterable[str]) -> str:
    """Return a sentence that says which of the plotted metrics are estimates, if any are."""
    estimated = {row.get("estimated") for row in rows}
    tested = [key for key in keys if key.startswith(("node_", "loss", "accuracy", "perplexity", "validation_"))]
    if "all" in estimated and tested:
        return "Test metrics during training are estimated from a sample."
    if "nodes" in estimated and any(key.startswith("node_") for key in tested):
        return "The nodes' test metrics during training are estimated from a sample."
    return ""


def plot_runs(
    runs: Runs,
    metrics: str | Sequence[str] = (),
    against: str = "step",
    *,
    band: Band = "std",
    network: Network | None = None,
    step_time: str | float = 0.0,
    width: float = 7.2,
    ax: Any = None,
) -> Any:
    """Plot training runs, with one line per method: the mean over its seeds.

    Each method has its own colour. The axes fit the evaluations after step 0.

    Parameters
    ----------
    runs : Runs
        The result of `compare_runs`.
    metrics : str, or several
        The metrics to plot, one panel each. Default: accuracy or perplexity; a wide figure also shows the loss, the
        worst node and the consensus distance.
    against : {"step", "rounds", "bytes", "seconds", "predicted"}
    band : {"std", "ci95", "range"}
        The sample standard deviation, Student's 95 % interval of the mean, or minimum to maximum.
    network, step_time : Network, and seconds or text such as "10ms"
        Needed for ``against="predicted"``, which adds the compute time of the steps and the time of the run's messages
        on this network.
    width : float, default 7.2
        The width of the figure in inches.
    ax : matplotlib.axes.Axes, or one for each metric, optional
        Draw on these axes instead of a new figure, and return them.

    Returns
    -------
    matplotlib.figure.Figure
    """
    if against not in ACROSS:
        raise InputError(f"against must be one of {', '.join(ACROSS)}; got {against!r}")
    last = [run.rows[-1] for run in runs.records]
    if not last:
        raise InputError("there is nothing to plot: no run has been evaluated yet")
    wide = ax is None and width >= WIDE
    keys = _metric_keys(metrics, last, wide)
    title = band_title(band, [len(seeds) for seeds in runs.methods.values()])
    columns = min(len(keys), 2 if wide else 1)
    height = min(2.8, 0.62 * width) * math.ceil(len(keys) / columns)
    lines = {}
    points: dict[str, list[tuple[float, ...]]] = {key: [] for key in keys}  # (x, mean, low, high)
    with canvas(ax, width, height, len(keys), columns) as panels:
        # What the caller has already drawn in these axes stays in view.
        earlier = [[(x, y, y, y) for x, y in axes.dataLim.get_points()] for axes in panels]
        for (name, seeds), label, style in zip(runs.methods.items(), _labels(runs), _styles(runs), strict=True):
            rows = _at_common_steps(seeds)
            x = np.mean([_places(seeds[0], some, against, network, step_time) for some in rows], axis=0).tolist()
            for axes, key in zip(panels, keys, strict=True):
                y = np.array([column(some, key) for some in rows])
                lines[label] = draw_mean(axes, x, y.T.tolist(), band, label=runs.labels[name], **style)
                points[key] += [(x[i], *spread_of(y[:, i].tolist(), band)) for i in _under_way(rows[0], x)]
        for axes, key, before in zip(panels, keys, earlier, strict=True):
            _fit_axes(axes, key, against, last, np.reshape(points[key] + before, (-1, 4)))
            axes.set(xlabel=ACROSS[against], ylabel=_axis_label(key, last))
        add_legend(panels[0], lines, ax is None, title)
    if note := _note_on_estimates((row for run in runs.records for row in run.rows), keys):
        CAPTIONS[panels[0]] = f"{CAPTIONS.get(panels[0], '')} {note}".strip()
    if against == "predicted":
        predicted = "Seconds are predicted as computation plus communication, without overlap."
        CAPTIONS[panels[0]] = f"{predicted} {CAPTIONS.get(panels[0], '')}".strip()
    return panels[0].figure if ax is None else ax


def _metric_keys(metrics: str | Sequence[str], last: Sequence[Metrics], wide: bool) -> list[str]:
    """Return the metric of each panel; `last` has the last evaluation of each run."""
    quality = quality_of(last)
    keys = [metrics] if isinstance(metrics, str) else list(metrics)
    if not keys:
        has_worst = all(row.get(f"node_{quality}_worst") is not None for row in last)  # not with --split-eval
        nodes = f"node_{quality}_worst" if has_worst else f"node_{quality}_mean"
        keys = [*dict.fromkeys(["loss", quality]), nodes, "consensus_distance"] if wide else [quality]
    known = dict.fromkeys(key for row in last for key, value in row.items() if not isinstance(value, str | dict))
    known.pop("estimated", None)
    for key in keys:
        if key not in known:
            raise InputError(f"there is no metric {key!r}; the runs have {', '.join(known)}")
    return keys


def _labels(runs: Runs) -> list[str]:
    """Return each method's label for the legend. A parent folder that all names share is removed."""
    siblings = len({Path(name).parent for name in runs.methods}) == 1
    return [
        (Path(label).name or label) if siblings and runs.methods[name][0].name.startswith(label) else label
        for name, label in runs.labels.items()
    ]


def _styles(runs: Runs) -> list[dict[str, Any]]:
    """Return the line style of each method, which does not depend on the order or the labels of the methods.

    The baseline on each topology has that topology's colour, and other methods get unused colours.
    """
    firsts = [seeds[0] for seeds in runs.methods.values()]
    ranks = [(run.config.algorithm not in BASELINES, run.config.acid, Path(run.name).name) for run in firsts]
    order = sorted(range(len(firsts)), key=ranks.__getitem__)
    # All-reduce runs count as their own topology: their schedule only sets the number of nodes.
    styles = topology_styles([None if _averaging(firsts[k]) == "all-reduce" else firsts[k].schedule for k in order])
    return [styles[place] | {"linestyle": DASHES[place % len(DASHES)]} for place in map(order.index, range(len(order)))]


def _at_common_steps(seeds: Sequence[Record]) -> list[list[Metrics]]:
    """Return the same number of evaluations for each seed.

    If the seeds were evaluated at different steps, as on a real clock, use the evaluation at the nearest step.
    """
    steps = min((column(run.rows, "step") for run in seeds), key=len)
    found = []
    for run in seeds:
        nearest = np.abs(np.subtract.outer(steps, column(run.rows, "step"))).argmin(axis=1)
        found.append([run.rows[i] for i in nearest])
    return found


def _under_way(rows: Sequence[Metrics], x: Sequence[float]) -> list[int]:
    """Return the indices of the evaluations that the axes must show.

    The untrained model would squeeze all curves into a corner. On a logarithmic axis of bytes, so would evaluations
    before which an event trigger has suppressed almost all messages.
    """
    steps = column(rows, "step")
    later = [i for i, step in enumerate(steps) if step > 0 and x[i] >= 0.01 * x[-1] * step / steps[-1]]
    return later if len(later) > 1 else list(range(len(steps)))


def _fit_axes(axes: Any, key: str, against: str, last: Sequence[Metrics], points: FloatArray) -> None:
    """Choose the scales and limits of a panel. Each row of `points` is an x, a mean, and the ends of its band."""
    points = points[np.isfinite(points).all(axis=1)]
    if not points.size:
        return
    x, heights = points[:, 0], points[:, 1:]
    sent = column(last, "bytes_sent_per_node")
    if against == "bytes" and max(sent) > 10 * min(sent) > 0 and x.max() > 0:
        scale_to(axes.xaxis, x.tolist())
        axes.dataLim.intervalx = x[x > 0].min(), x.max()
    if key == "consensus_distance":
        is_noise = heights[:, 0] < min(ROUNDING, 1e-3 * heights[:, 0].max())
        heights = heights[~is_noise]
        scale_to(axes.yaxis, heights[:, 0].tolist())
        if is_noise.any() and axes.get_yscale() == "log":
            CAPTIONS[axes] = f"Consensus distances below {ROUNDING:g} count as rounding errors, and lie below the axis."
        elif is_noise.any():
            heights = np.append(heights, 0)  # a linear axis can show them
    if axes.get_yscale() == "log":
        heights = heights[heights > 0]
    axes.dataLim.intervaly = heights.min(), heights.max()
    axes.autoscale_view()


def _axis_label(key: str, last: Sequence[Metrics]) -> str:
    if key in ("loss", quality_of(last)):
        return f"test {key}"
    return re.sub(r"node_(.*)_(.*)", r"test \1, \2 node", key).replace("_", " ")


def _averaging(run: Record) -> str:
    """Return what one exchange of a run consists of. A user's own algorithm counts as rounds of the schedule."""
    facts = ALGORITHMS.get(run.config.algorithm)
    return "round" if facts is None else facts.averaging


def _places(run: Record, rows: Sequence[Metrics], against: str, network: Network | None, step_time: str | float) -> Any:
    """Return the x coordinate of each evaluation."""
    config, sent = run.config, np.array(column(rows, "bytes_sent_per_node"))
    in_every_step = _averaging(run) == "all-reduce" and config.algorithm not in readers("local_steps")
    rounds = np.array(column(rows, "step" if in_every_step else "round"))
    if against == "rounds" and np.isnan(rounds).all():
        raise InputError(f"{run.name} ran on a real clock and has no rounds; plot it against bytes or seconds")
    if against != "predicted":
        return {"bytes": sent / 1e6, "rounds": rounds}.get(against, column(rows, against))
    if network is None or run.schedule is None or network.nodes != run.schedule.nodes:
        raise InputError(
            f"predicted seconds need the schedule of {run.name}, and a network with the same number of nodes"
        )
    if config.algorithm in ASYNCHRONOUS or config.canonical().outer_every:
        raise InputError(
            f"seconds of {run.name} cannot be predicted: the rounds of asynchronous runs and of --outer-every differ "
            "in cost"
        )
    parts = config.fragments * config.power_iterations  # the number of exchanges per round; each adds latency
    if _averaging(run) == "period":
        parts *= run.schedule.period or 1
    size, n = sent[-1] / max(rounds[-1], 1) / parts, network.nodes
    if not size:
        exchange = 0.0
    elif _averaging(run) == "gather":
        exchange = gather_seconds(run.schedule.trees, network, size / (n - 1))
    elif _averaging(run) == "all-reduce":
        exchange = allreduce_seconds(network, size * n / (2 * (n - 1)))
    else:
        schedule = run.designed or run.schedule
        exchange = round_seconds(schedule, network, size / bytes_per_node(schedule, 1).mean).seconds
    return np.array(column(rows, "step")) * parse_seconds(step_time, "the time of a step") + rounds * parts * exchange


def column(rows: Sequence[Metrics], name: str) -> list[float]:
    """Return one metric of all evaluations, with NaN where it is missing."""
    return [math.nan if row.get(name) is None else float(row[name]) for row in rows]
