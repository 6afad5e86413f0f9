"""Figures of comparisons: consensus curves with the spectra under them, and what changes with the number of nodes."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Any

from topokit.analysis.comparison import VARIED, Comparison
from topokit.errors import InputError
from topokit.pictures.bands import Band, band_title, draw_mean
from topokit.pictures.consensus import draw_consensus
from topokit.pictures.figures import COLUMN, WIDE, Schedules, add_legend, canvas, labelled, topology_styles
from topokit.pictures.spectra import draw_spectra, spectra_height
from topokit.pictures.style import DASHES, new_figure, styled
from topokit.tables import is_number

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def plot_comparison(schedules: Schedules, *, seed: int = 0, width: float = 7.2, nodes: int | None = None) -> Figure:
    """Plot what `plot_consensus` shows, and under it what `plot_spectra` shows, with the parameters of the first.

    A schedule without a spectrum has a row that says why.
    """
    named = labelled(schedules, nodes)
    heights = [min(4.2, 0.66 * width), spectra_height(named, width)]
    legend = 0 if width >= WIDE else 0.1 * (len(named) + 2)  # about what the figure grows by
    with styled(8 if width < COLUMN else 10):
        figure = new_figure(width, sum(heights))
        (above,), (below,) = figure.subfigures(2, 1, squeeze=False, height_ratios=[heights[0] + legend, heights[1]])
        draw_consensus(above.add_subplot(), named, own=True, seed=seed)
        draw_spectra(below.add_subplot(), named)
        return figure


def plot_sweep(comparison: Comparison, *, width: float = 7.2, band: Band = "range", ax: Any = None) -> Any:
    """Plot the columns of a comparison over the number of nodes.

    Parameters
    ----------
    comparison : Comparison
        What `topokit.compare` returns for several numbers of nodes or seeds.
    width, ax
        As in `plot_consensus`; `ax` has one Axes for each panel.
    band : {"range", "std", "ci95"}
        Over the seeds: minimum to maximum, the sample standard deviation, or Student's 95 % interval of the mean.

    Returns
    -------
    matplotlib.figure.Figure
        A panel for each column of numbers. A line is the mean over the seeds; the legend says what its band is.
    """
    if not set(VARIED) <= set(comparison.columns):
        raise InputError("there is no sweep to plot: compare several numbers of nodes or seeds")
    # Values by column, line and number of nodes.
    found: dict[Any, dict[tuple[Any, Any], dict[Any, list[float]]]] = {}
    for row in comparison.rows:
        for column in comparison.columns:
            value = row[column.key]
            if row["nodes"] and column not in VARIED and is_number(value):
                lines = found.setdefault(column, {})
                lines.setdefault((row["name"], row["weights"]), {}).setdefault(row["nodes"], []).append(value)
    if not found:
        raise InputError("there is nothing to plot: no column has numbers")
    rows = zip(comparison.rows, comparison.compared, strict=True)
    schedules = {(row["name"], row["weights"]): compared.schedule for row, compared in rows}
    names, styles = list(schedules), dict(zip(schedules, topology_styles(list(schedules.values())), strict=True))
    seeds = [len(some) for lines in found.values() for line in lines.values() for some in line.values()]
    title = band_title(band, seeds)
    curves = {}
    with canvas(ax, width, min(3.2, 0.62 * width) * len(found), len(found)) as panels:
        for axes, (column, lines) in zip(panels, found.items(), strict=True):
            for (name, weights), values in lines.items():
                sizes, style = sorted(values), styles[name, weights]
                label = f"{name}, {weights}" if [other for other, _ in names].count(name) > 1 else str(name)
                style |= {"label": label, "linestyle": DASHES[names.index((name, weights)) % len(DASHES)]}
                curves[label] = draw_mean(axes, sizes, [values[n] for n in sizes], band, **style)
            every = [value for values in lines.values() for some in values.values() for value in some]
            if min(every) > 0 and max(every) > 10 * min(every):
                axes.set_yscale("log")
            sizes = sorted({n for values in lines.values() for n in values})
            ticks = sizes[:: ceil(len(sizes) / (3 * axes.bbox.width / axes.figure.dpi))]  # three numbers an inch
            axes.set_xscale("log", base=2)
            axes.set_xticks(ticks, map(str, ticks))
            axes.set_xticks([], minor=True)
            axes.set(xlabel="nodes $n$", ylabel=column.latex)
        add_legend(panels[0], curves, ax is None, title)
    return panels[0].figure if ax is None else ax
