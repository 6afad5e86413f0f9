"""Pictures of spectra: a row for each schedule on one axis, a tick for each eigenvalue."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from topokit.errors import InputError
from topokit.pictures.figures import (
    CAPTIONS,
    COLUMN,
    MAX_NODES,
    Schedules,
    canvas,
    fitted,
    font_size,
    labelled,
    require_few,
    require_nodes,
)
from topokit.pictures.style import COLOURS, FAINT, MUTED
from topokit.schedule import Schedule
from topokit.spectral import eigenvalues, period_product

if TYPE_CHECKING:
    from matplotlib.axes import Axes

SAME = 1e-8  # values closer than this count as equal
HALF = 0.36  # in row heights: half the length of the longest tick
TALL = 2.4  # in row heights: a row with complex eigenvalues
IMAGINARY = 0.46 * TALL  # in row heights: the imaginary unit
# Moduli within this fraction of the spectral gap count as the SLEM, because optimal weights tie only approximately.
TIED = 1e-4
ROW, NARROW_ROW = 0.52, 0.26  # row height in inches, for wide figures and for narrow figures


class SpectrumOfPeriod(NamedTuple):
    """The n - 1 eigenvalues or singular values of a period's product that determine how fast it averages."""

    normal: bool  # if true, `values` are eigenvalues; otherwise singular values of the product minus J
    values: np.ndarray[Any, Any]
    radius: float  # the largest modulus
    period: int


Spectra = Mapping[str, SpectrumOfPeriod | str]  # for each label, a spectrum or the reason why there is none


def plot_spectra(schedules: Schedules, *, width: float = 7.2, nodes: int | None = None, ax: Axes | None = None) -> Any:
    """Plot the eigenvalues of all schedules on one axis, with one row per schedule.

    Parameters
    ----------
    schedules, width, nodes, ax
        As in `plot_consensus`, with at most twelve schedules of at most 2,000 nodes. Each schedule must be periodic and
        doubly stochastic.

    Returns
    -------
    matplotlib.figure.Figure
        One tick per eigenvalue of the product of a period; longer ticks have higher multiplicity. The eigenvalue 1 of
        the mean is omitted. The SLEM, the largest remaining modulus, is orange. The end of the row shows its value per
        round. Complex eigenvalues are dots in the unit disc, which is flattened to the height of a row. If the
        product is not normal, its eigenvalues are unreliable, so dotted ticks show the singular values of the product
        minus J instead.
    """
    named = labelled(schedules, nodes)
    for label, schedule in named.items():
        if (why := no_spectrum(schedule)) is not None:
            raise InputError(f"{label} {why}")
        require_nodes(label, schedule.nodes, "spectra")
    require_few(len(named), "spectra")
    spectra = spectra_of(named)
    with canvas(ax, width, spectra_height(spectra, width)) as (axes,):
        draw_spectra(axes, spectra)
    return axes.figure if ax is None else ax


def no_spectrum(schedule: Schedule) -> str | None:
    """Return the reason why a schedule has no spectrum to draw, or None if it has one."""
    if schedule.period is None:
        return "has random rounds: there is no single spectrum; plot its consensus instead"
    if schedule.copies > 1:
        return "keeps two copies: there is no single spectrum; plot its rounds instead"
    if schedule.mixing != "doubly-stochastic":
        return f"is {schedule.mixing}: its spectrum does not give a rate of averaging; plot its rounds instead"
    return None


def spectra_of(schedules: Mapping[str, Schedule]) -> Spectra:
    """Compute the spectra for `draw_spectra`."""
    return {label: no_spectrum(schedule) or _spectrum(schedule) for label, schedule in schedules.items()}


def _spectrum(schedule: Schedule) -> SpectrumOfPeriod | str:
    if schedule.nodes > MAX_NODES:
        return f"has more than {MAX_NODES} nodes"
    found = eigenvalues(schedule.rounds)
    if found is None:
        values = np.linalg.svd(period_product(schedule.rounds) - 1 / schedule.nodes, compute_uv=False)[:-1]
    elif np.abs(found.imag).max() < SAME:
        values = found[1:].real
    else:
        values = found[1:]
    radius = round(float(np.abs(values).max(initial=0.0)), 12)
    return SpectrumOfPeriod(found is not None, values, radius, len(schedule.rounds))


def _row_heights(spectra: Spectra) -> list[float]:
    return [1 if isinstance(each, str) or np.isrealobj(each.values) else TALL for each in spectra.values()]


def spectra_height(spectra: Spectra, width: float) -> float:
    """Return the height, in inches, that `draw_spectra` needs."""
    rows = sum(_row_heights(spectra))
    return 0.6 + NARROW_ROW * rows if width < COLUMN else 0.8 + ROW * rows


def draw_spectra(axes: Axes, spectra: Spectra) -> None:
    """Draw spectra. If a schedule has no spectrum, its row states the reason."""
    from matplotlib.patches import Patch

    size, width = font_size(axes), axes.bbox.width / axes.figure.dpi
    narrow = size < 9
    small = 6 if narrow else 7  # font size of remarks, in points
    size = 7 if narrow else size
    shown: list[SpectrumOfPeriod] = []
    end: dict[str, Any] = {"transform": axes.get_yaxis_transform(), "va": "center"}
    heights = np.array(_row_heights(spectra))
    middles = heights / 2 - heights.cumsum()
    for y, spectrum in zip(middles, spectra.values(), strict=True):
        axes.axhline(y, color=FAINT, linewidth=0.8, zorder=0.5)
        if isinstance(spectrum, str):
            words = fitted(f"no spectrum: it {spectrum.split(':')[0]}", 0.7 * width, small)
            blank = {"facecolor": "white", "linewidth": 0, "pad": 1}
            axes.text(0, y, words, ha="center", va="center", color=MUTED, fontsize=small, bbox=blank)
            continue
        _draw_row(axes, y, spectrum)
        shown.append(spectrum)
        remark = _remark(spectrum)
        raised = 0.2 if narrow and remark else 0
        axes.text(1.02, y + raised, f"{spectrum.radius ** (1 / spectrum.period):.4g}", fontsize=size, **end)
        axes.text(1.02, y - (0.25 if narrow else 0.33), remark, fontsize=small, color=MUTED, **end)
    reach = 1.03 * max([1.0, *(spectrum.radius for spectrum in shown)])
    heading = "SLEM\nper round" if any(spectrum.period > 1 for spectrum in shown) else "SLEM"
    axes.text(1.02, 0, heading, fontsize=size, color=MUTED, linespacing=1, va="bottom", transform=end["transform"])
    axes.set(xlim=(-reach, reach), ylim=(-heights.sum(), 0))
    axes.set_xticks([-1, -0.5, 0, 0.5, 1], ["-1", "-0.5", "0", "0.5", "1"])
    labels = [fitted(label, max(width / 3.5, size / 9), size, 2 if narrow else 3) for label in spectra]
    axes.set_yticks(middles, labels, fontsize=size, linespacing=1)
    axes.tick_params(axis="y", length=0)
    axes.grid(axis="y", visible=False)
    axes.spines["left"].set_visible(False)
    axes.set_xlabel("eigenvalue" if all(each.normal for each in shown) else "eigenvalue or singular value")
    CAPTIONS[axes] = _caption(shown)
    if shown:
        marks = [Patch(color=COLOURS[1], label="largest modulus"), Patch(color=COLOURS[0], label="others")]
        above: dict[str, Any] = {"loc": "lower right", "bbox_to_anchor": (1, 1), "borderaxespad": 0, "frameon": False}
        axes.legend(handles=marks, ncols=2, fontsize=7, handlelength=0.7, columnspacing=1, **above)


def _remark(spectrum: SpectrumOfPeriod) -> str:
    """Say how the value per round follows from the largest modulus of the period."""
    words = [] if spectrum.normal else ["norm"]
    if spectrum.period > 1 and spectrum.radius:
        words.append(f"({spectrum.radius:.3g})$^{{1/{spectrum.period}}}$")
    elif spectrum.period > 1:
        words.append(f"in {spectrum.period} rounds")
    return " ".join(words)


def _draw_row(axes: Axes, y: float, spectrum: SpectrumOfPeriod) -> None:
    from matplotlib.patches import Ellipse

    places, counts = np.unique(np.round(spectrum.values / SAME) * SAME, return_counts=True)
    tolerance = max(2 * SAME, TIED * min(spectrum.radius, abs(1 - spectrum.radius)))
    largest = np.abs(places) > spectrum.radius - tolerance
    order = np.argsort(largest, kind="stable")  # the largest are drawn last, so that no neighbour hides them
    places, counts, largest = places[order], counts[order], largest[order]
    colours = np.where(largest, COLOURS[1], COLOURS[0])
    if np.iscomplexobj(places):
        for radius, colour in ((1.0, MUTED), (spectrum.radius, COLOURS[1])):
            axes.add_patch(
                Ellipse((0, y), 2 * radius, 2 * IMAGINARY * radius, fill=False, edgecolor=colour, linewidth=0.7)
            )
        size = np.clip(150 / places.size, 3, 12) * (1 + np.log(counts))
        axes.scatter(places.real, y + IMAGINARY * places.imag, s=size, color=colours, linewidths=0, zorder=3)
        return
    length = HALF * (0.4 + 0.6 * np.log(counts) / np.log(max(spectrum.values.size, 2)))
    width = np.where(largest, 2.4, np.clip(60 / places.size, 0.5, 1.6))
    style = "solid" if spectrum.normal else (0, (1, 1))
    axes.vlines(places, y - length, y + length, color=colours, linewidth=width, linestyle=style)


def _caption(shown: list[SpectrumOfPeriod]) -> str:
    """Explain the kinds of marks that occur."""
    if not shown:
        return ""
    words = ["W is one round, or the product of a period. The SLEM is the largest modulus, excluding the eigenvalue 1."]
    if any(each.period > 1 for each in shown):
        words.append("For a period of k rounds, the SLEM per round is its k-th root.")
    if any(each.normal and not np.iscomplexobj(each.values) for each in shown):
        words.append("Ticks are eigenvalues of W; longer ticks have higher multiplicity.")
    if any(np.iscomplexobj(each.values) for each in shown):
        words.append("Dots are complex eigenvalues in the unit disc, drawn flat: their height is the imaginary part.")
    if not all(each.normal for each in shown):
        words.append("Dotted ticks are singular values of W - J, shown if W is not normal.")
    return " ".join(words)
