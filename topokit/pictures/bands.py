"""Curves that are means over seeds, with a band for their spread."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from scipy.special import stdtrit

from topokit.errors import InputError

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.lines import Line2D

Band = Literal["std", "ci95", "range"]
BAND_LEGEND_TITLES = {"std": "mean ± s.d.", "ci95": "mean, 95% CI", "range": "mean, min to max"}


def band_legend_title(band: Band, seeds: Collection[int]) -> str:
    """Return the legend title for the bands, given each curve's number of seeds. Empty if there are no bands."""
    if band not in BAND_LEGEND_TITLES:
        raise InputError(f"band must be one of {', '.join(BAND_LEGEND_TITLES)}; got {band!r}")
    seed_counts = " or ".join(map(str, sorted(set(seeds) - {1})))
    if not seed_counts:
        return ""
    return f"{BAND_LEGEND_TITLES[band]}, {seed_counts} seeds"


def draw_mean_with_band(
    axes: Axes, x: Sequence[float], samples: Sequence[Sequence[float]], band: Band, **style: Any
) -> Line2D:
    """Plot the mean of the samples at each x with a band for their spread, and return the line.

    A curve that overlaps earlier ones gets larger, hollow markers.
    """
    mean, low, high = np.array([mean_and_band(values, band) for values in samples]).T
    covered = 0  # the number of earlier curves that coincide with this one at most points
    for line in axes.lines:
        y_at = dict(np.asarray(line.get_xydata()).tolist())
        coincides = np.isclose(mean, [y_at.get(point, np.nan) for point in x], rtol=1e-3, atol=0)
        if coincides.mean() > 0.5:
            covered += 1
    style["fillstyle"] = "none" if covered else "full"
    style["markersize"] += 2.5 * covered
    axes.fill_between(x, low, high, color=style["color"], alpha=0.2, linewidth=0)
    return axes.plot(x, mean, markevery=max(1, len(x) // 8), **style)[0]


def mean_and_band(values: Sequence[float], band: Band) -> tuple[float, float, float]:
    """Return the mean of the values, and the lower and the upper end of their band."""
    mean = float(np.mean(values))
    count = len(values)
    if band == "range" or count == 1:
        return mean, np.min(values), np.max(values)
    half_width = np.std(values, ddof=1)
    if band != "std":  # Student's interval of the mean
        half_width *= stdtrit(count - 1, 0.975) / count**0.5
    return mean, mean - float(half_width), mean + float(half_width)
