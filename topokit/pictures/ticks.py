"""Ticks whose labels do not collide. Importing this module loads matplotlib."""

from __future__ import annotations

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from matplotlib.ticker import FixedLocator, Locator

from topokit.pictures.style import text_width_points

MIN_LABEL_GAP = 0.5  # in units of the font size


class _Label(NamedTuple):
    """The value of a tick, and the ends of the room that its label needs, in points."""

    value: float
    left: float
    right: float


class SpacedLocator(Locator):
    """Those ticks of another locator whose labels have room on a horizontal axis.

    The choice is made while drawing, because the width of the axes is known only after the figure's layout.
    """

    axis: Any

    def __init__(self, base: Locator) -> None:
        self.base = base

    def __call__(self) -> Any:
        """Return the positions of the ticks."""
        values = self.base()
        labels = self._measure_visible_labels(values)
        if _have_room(labels):
            return values
        if isinstance(self.base, FixedLocator):
            return np.array([label.value for label in _with_both_ends(labels)])
        stride = 2  # evenly spaced ticks stay so
        while not _have_room(labels[::stride]):
            stride += 1
        return np.array([label.value for label in labels[::stride]])

    def _measure_visible_labels(self, values: Any) -> list[_Label]:
        """Return the labels from left to right. Rotated ones are names, none of which may be omitted."""
        style = self.axis.majorTicks[0].label1
        if len(values) < 2 or style.get_rotation():
            return []
        axes = self.axis.axes
        texts = self.axis.get_major_formatter().format_ticks(values)
        pixels = axes.get_xaxis_transform().transform(np.column_stack((values, np.zeros(len(values)))))[:, 0]
        font = style.get_fontproperties().copy()
        labels = []
        for pixel, value, text in sorted(zip(pixels, values, texts, strict=True)):
            if text and axes.bbox.x0 - 1 <= pixel <= axes.bbox.x1 + 1:
                centre = pixel * 72 / axes.figure.dpi
                width = text_width_points(text, font) + MIN_LABEL_GAP * font.get_size_in_points()
                labels.append(_Label(value, centre - width / 2, centre + width / 2))
        return labels

    def set_params(self, **parameters: Any) -> None:
        """Pass the parameters of ``Axes.locator_params`` on."""
        self.base.set_params(**parameters)

    def nonsingular(self, v0: float, v1: float) -> tuple[float, float]:
        """Widen an empty range as the other locator does."""
        return self.base.nonsingular(v0, v1)

    def view_limits(self, vmin: float, vmax: float) -> tuple[float, float]:
        """Choose the limits as the other locator does."""
        return self.base.view_limits(vmin, vmax)


def _have_room(labels: list[_Label]) -> bool:
    return all(one.right <= following.left for one, following in pairwise(labels))


def _with_both_ends(labels: list[_Label]) -> list[_Label]:
    """Keep the last label, and from the first on, each that has room."""
    *others, last = labels
    spaced: list[_Label] = []
    for label in others:
        if _have_room([*spaced[-1:], label, last]):
            spaced.append(label)
    return [*spaced, last]
