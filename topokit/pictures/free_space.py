"""Find room for a legend or for the names of nodes, where they cover no line."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy.spatial.distance import cdist

from topokit.matrix import FloatArray

LEGEND_ANCHORS = ("NE", "NW", "SW", "SE", "E", "W", "S", "N", "C")  # the places that matplotlib tries
LEGEND_RESERVE = 1.1  # the figure's layout may still shrink the axes
NAME_ANGLES = np.radians(range(0, 360, 15))  # 0 is below the node
NAME_GAPS = (0, 3, 6, 10)  # between a node and its name, in points
SOLID_COST = 5  # of covering a node or a name, relative to the same area of a line


def has_room_for_legend(axes: Any, legend: Any) -> bool:
    """Return whether a legend fits into the axes without covering a curve, a band, a marker or a text."""
    from matplotlib.collections import PolyCollection

    axes.get_xlim()  # this applies any pending autoscaling
    box = legend.get_window_extent().expanded(LEGEND_RESERVE, LEGEND_RESERVE)
    inside = axes.bbox.padded(-legend.borderaxespad * legend.prop.get_size() * axes.figure.dpi / 72)
    if box.width > inside.width or box.height > inside.height:
        return False
    paths = [(line.get_path().transformed(line.get_transform()), False) for line in axes.lines]
    markers = []
    for collection in axes.collections:
        if isinstance(collection, PolyCollection):
            paths += [(path.transformed(collection.get_transform()), True) for path in collection.get_paths()]
        else:
            markers.extend(collection.get_offset_transform().transform(collection.get_offsets()))
    for path, _ in paths:
        markers.extend(path.vertices)
    texts = [text.get_window_extent() for text in axes.texts]
    for anchor in LEGEND_ANCHORS:
        place = box.anchored(anchor, inside)
        covers_path = any(path.intersects_bbox(place, filled=is_filled) for path, is_filled in paths)
        if not (covers_path or place.count_contains(markers) or place.count_overlaps(texts)):
            return True
    return False


def place_names(nodes: FloatArray, radius: float, sizes: FloatArray, ink: FloatArray, limits: FloatArray) -> FloatArray:
    """Return the centre of each name: close to its node, where it covers the least. All lengths are in points.

    Parameters
    ----------
    nodes, radius
        The centres of the nodes, shape (n, 2), and their radius.
    sizes
        The width and height of each name, shape (n, 2).
    ink
        Points along the lines, each with the area that it stands for, shape (m, 3).
    limits
        Half the width and height of the panel, whose centre is the origin.
    """
    directions = np.column_stack((np.sin(NAME_ANGLES), -np.cos(NAME_ANGLES)))
    to_centre = (2 * directions).clip(-1, 1)  # from the point of a name that is closest to the node
    gaps = np.repeat(NAME_GAPS, len(directions))
    halves = sizes / 2
    centres = np.full_like(nodes, np.inf)
    for k in 2 * list(range(len(nodes))):  # in the second pass, each name knows where all others are
        half = halves[k]
        spots = np.concatenate([nodes[k] + directions * (radius + gap) + to_centre * half for gap in NAME_GAPS])
        spots = spots.clip(half - limits, limits - half)
        nearby = ink[(np.abs(ink[:, :2] - nodes[k]) < 2 * half + radius + max(NAME_GAPS)).all(axis=1)]
        on_lines = (cdist(spots / half, nearby[:, :2] / half, "chebyshev") < 1) @ nearby[:, 2]
        centres[k] = np.inf
        on_names = (half + halves - np.abs(spots[:, None] - centres)).clip(min=0).prod(axis=2).sum(axis=1)
        distances = np.linalg.norm((np.abs(spots[:, None] - nodes) - half).clip(min=0), axis=2)
        # A name that is as close to another node as to its own would seem to belong to that one.
        needed = np.where(np.arange(len(nodes)) == k, radius, distances[:, [k]].clip(min=radius) + 1)
        on_nodes = radius * (needed - distances).clip(min=0).sum(axis=1)
        # Among free spots, prefer close ones that face outwards, so that names hardly move between rounds.
        outwards = np.tile(directions @ nodes[k], len(NAME_GAPS)) / limits.max()
        cost = on_lines + SOLID_COST * (on_names + on_nodes) + (gaps - outwards) / 20
        centres[k] = spots[cost.round(6).argmin()]
    return centres


def ink_of_lines(axes: Any, units_per_point: float) -> FloatArray:
    """Sample the lines of a panel about once per point, for `place_names`."""
    from matplotlib.collections import LineCollection

    samples = [np.zeros((0, 3))]
    for lines in axes.findobj(LineCollection):
        paths = lines.get_paths()
        for path, width in zip(paths, np.resize(lines.get_linewidth(), len(paths)), strict=True):
            corners = path.vertices / units_per_point
            travelled = np.append(0, np.linalg.norm(np.diff(corners, axis=0), axis=1).cumsum())
            steps = np.arange(travelled[-1])
            x, y = (np.interp(steps, travelled, values) for values in corners.T)
            samples.append(np.column_stack((x, y, np.full(len(steps), width))))
    return np.concatenate(samples)
