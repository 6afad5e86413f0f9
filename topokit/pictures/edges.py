"""The lines and arrows of one round, and their geometry for given node positions."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
from scipy.spatial.distance import cdist

from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.pictures.layouts import GraphLayout

ARROWHEAD_WIDTH_RATIO = 0.8  # width of an arrowhead, as a fraction of its length
MIN_ARROWHEAD_WIDTH = 3.0  # as a multiple of the width of its line
MAX_ARCH_HEIGHT = 0.15  # the highest arch that stays inside the panel
# Edges are not bent if edges times nodes exceeds this, because they are too dense to distinguish.
MAX_BENDING_WORK = 4e5
# Candidate control points of a curve: offsets along the edge and perpendicular to it, as fractions of its length.
CONTROL_POINT_OFFSETS = (
    (0.5, 0.0),
    *((along, side * k / 16) for k in range(1, 25) for along in (0.5, 0.2, 0.8) for side in (1, -1)),
)
# A pair averages at the weight 1/2, and swaps at 1. Between these two weights, it counts as partly swapping.
SWAP_WEIGHT_THRESHOLDS = (0.6, 0.9)


class RoundEdges(NamedTuple):
    """The pairs of nodes that are linked in a round."""

    pairs: IntArray  # shape (m, 2): source and target of the strongest message between the two
    weight: FloatArray  # weight of the strongest message
    mutual: BoolArray  # whether a message is also sent in the opposite direction
    swap: IntArray  # 1 if the two nodes partly swap their values, 2 if they swap them, and otherwise 0


def edges_of_round(W: MixingMatrix, copies: int = 1) -> RoundEdges:
    """Return the edges of a round, without self-loops."""
    n = W.nodes // copies
    sent = np.flatnonzero((W.target % n != W.source % n) & (W.weight != 0))
    sent = sent[np.argsort(-np.abs(W.weight[sent]), kind="stable")]  # `unique` keeps the first, the strongest
    pairs = np.stack((W.source[sent], W.target[sent]), axis=1) % n
    _, first, edge = np.unique(pairs.min(axis=1) * n + pairs.max(axis=1), return_index=True, return_inverse=True)
    is_reverse = pairs[:, 0] != pairs[first[edge], 0]
    mutual = np.bincount(edge, is_reverse) > 0
    # The weights of a node do not describe a swap if it keeps several copies, or if one of them is negative.
    can_swap = mutual & (copies == 1) & ~np.isin(pairs[first], W.target[W.weight < -1e-9]).any(axis=1)
    mean_weight = np.bincount(edge, W.weight[sent]) / 2  # of the two directions
    swap = np.where(can_swap, np.searchsorted(SWAP_WEIGHT_THRESHOLDS, mean_weight.round(9)), 0)
    return RoundEdges(pairs[first], W.weight[sent[first]], mutual, swap)


def edge_bezier_curves(pairs: IntArray, layout: GraphLayout, point: float, node_diameter: float) -> FloatArray:
    """Return a quadratic Bezier curve for each edge, bent to avoid other nodes, shape (m, 3, 2).

    Each curve is (start, control point, end). `point` is the length of a typographic point in layout coordinates, and
    `node_diameter` is in points.
    """
    start, end = layout.positions[pairs[:, 0]], layout.positions[pairs[:, 1]]
    middle = (start + end) / 2
    if layout.name == "circle":
        # A chord this far inside the circle does not touch the nodes.
        clearance = max(1.3 * node_diameter * point, 0.11)
        depth = 1 - np.linalg.norm(middle, axis=1)
        half_chord = np.linalg.norm(end - start, axis=1) / 2
        are_adjacent = half_chord <= np.sin(np.pi / len(layout.positions)) * 1.01
        bend = np.where(are_adjacent, 0.0, 0.45 * half_chord * np.clip(1 - depth / max(clearance, 1e-12), 0, 1))
        # A quadratic curve's control point is twice as far from the chord as the curve's midpoint.
        middle = middle - 2 * bend[:, None] * middle / np.maximum(np.linalg.norm(middle, axis=1), 1e-12)[:, None]
    elif layout.name == "grid":
        # The edges that wrap around a torus arch above their row, or to the right of their column.
        spacing = float(np.linalg.norm(layout.positions[1] - layout.positions[0]))
        span = np.abs(end - start)
        wraps_around = span > 1.5 * spacing
        middle = middle + np.where(wraps_around[:, ::-1], 2 * min(0.7 * spacing, MAX_ARCH_HEIGHT), 0.0)
    curves = np.stack((start, middle, end), axis=1)
    if layout.name not in ("circle", "grid") and len(curves) * len(layout.positions) <= MAX_BENDING_WORK:
        positions = layout.positions.astype(np.float64).tobytes()  # hashable, for the cache
        gap = (node_diameter / 2 + 1) * point
        curves[:, 1] = np.reshape([_bezier_control_point(positions, u, v, gap) for u, v in pairs.tolist()], (-1, 2))
    return curves


@lru_cache(maxsize=2**13)  # every round of a figure draws the links of the user's graph again
def _bezier_control_point(positions: bytes, source: int, target: int, gap: float) -> FloatArray:
    """Bend an edge that passes within `gap` of another node, by the smallest amount that clears it."""
    coordinates = np.frombuffer(positions).reshape(-1, 2)
    start, end = coordinates[source], coordinates[target]
    others = np.delete(coordinates, (source, target), axis=0)
    line = end - start
    count = int(2 * np.linalg.norm(line) / gap) + 3  # sample densely enough that no node fits between points
    controls = []
    clearances = []
    for along, beside in CONTROL_POINT_OFFSETS:
        control = start + along * line + beside * np.array((-line[1], line[0]))
        points = _sample_bezier_curve(np.array((start, control, end)), count)
        controls.append(control)
        clearances.append(float(cdist(points, others).min(initial=np.inf)))
        if clearances[-1] >= gap:
            break
    return np.asarray(controls[clearances.index(max(clearances))])


def _sample_bezier_curve(curve: FloatArray, count: int) -> FloatArray:
    s = np.linspace(0, 1, count)[:, None]
    return np.asarray((1 - s) ** 2 * curve[0] + 2 * s * (1 - s) * curve[1] + s**2 * curve[2])


def curves_to_polylines(curves: FloatArray) -> list[FloatArray]:
    """Convert Bezier curves to polylines for drawing. A straight edge keeps only its two end points."""
    start, control, end = curves.swapaxes(0, 1)
    bent = np.abs(control - (start + end) / 2).max(axis=1, initial=0) > 1e-9
    return [
        _sample_bezier_curve(curve, 17) if curved else curve[::2]
        for curve, curved in zip(curves, bent.tolist(), strict=True)
    ]


def end_curves_at(curves: FloatArray, ends: FloatArray) -> FloatArray:
    """Shorten Bezier curves, so that they end at points that lie close to them."""
    start, control, end = curves.swapaxes(0, 1)
    share = np.linalg.norm(ends - start, axis=1) / np.linalg.norm(end - start, axis=1)
    return np.stack((start, start + share[:, None] * (control - start), ends), axis=1)


def arrowhead_triangles(
    curves: FloatArray, length: float, gap: float, *, set_back: bool, line_widths: FloatArray | float = 0.0
) -> FloatArray:
    """Return an arrowhead for each curve, as the three corners of a triangle.

    The tip stops `gap` short of the receiving node. With `set_back`, the tip is at most 4/5 of the way along the
    edge. Wide lines get larger heads.
    """
    start, control, end = curves.swapaxes(0, 1)
    size = np.linalg.norm(end - start, axis=1, keepdims=True)
    min_width = MIN_ARROWHEAD_WIDTH * np.reshape(line_widths, (-1, 1))
    # Shrink the heads on short edges, so that no head is longer than its edge.
    head = np.minimum(np.maximum(length, min_width), 0.9 * np.maximum(size - 2 * gap, 0.3 * size))
    s = 1 - gap / size
    if set_back:
        s = np.minimum(s, 0.8)
    s = np.maximum(s, 0.55)
    tip = (1 - s) ** 2 * start + 2 * s * (1 - s) * control + s**2 * end
    along = (1 - s) * (control - start) + s * (end - control)
    along = along / np.maximum(np.linalg.norm(along, axis=1, keepdims=True), 1e-12)
    side = np.stack((-along[:, 1], along[:, 0]), axis=1) * np.maximum(head * ARROWHEAD_WIDTH_RATIO, min_width) / 2
    base = tip - along * head
    return np.stack((tip, base + side, base - side), axis=1)
