"""Plot weighted trees on their network: one panel with all trees, and one panel for each of the largest trees."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from topokit.errors import count
from topokit.kinds import Tree, Trees
from topokit.matrix import FloatArray, IntArray
from topokit.pictures.edges import curves_to_polylines, edge_bezier_curves
from topokit.pictures.layouts import GraphLayout, compute_layout, positions_grouped_by_host
from topokit.pictures.style import COLOURS
from topokit.schedule import Schedule
from topokit.trees.certificate import stored_design

if TYPE_CHECKING:
    from topokit.pictures.panel import GraphPanel

MAX_TREE_PANELS = 7  # maximum number of trees that get their own panel
TREES_CAPTION = "Lines carry a share of the vector both ways; wider means a larger share; dark nodes are roots."


class TreePanel(NamedTuple):
    """The content of one panel in a plot of trees."""

    pairs: IntArray  # the edges, shape (m, 2)
    shares: FloatArray  # the fraction of the vector that each edge carries
    roots: IntArray
    text: str  # the label below the panel


def tree_panels(rule: Trees) -> tuple[TreePanel, ...]:
    """Return one panel with all trees and, if there are several trees, a panel for each of the largest."""
    source, target, shares = rule.phases(0)[0]
    is_forward = source < target
    roots = np.array([tree.root for tree in rule.trees])
    depth = max(tree.depth for tree in rule.trees)
    text = f"{count(len(rule.trees), 'tree')}, depth {depth}"
    all_trees = TreePanel(np.column_stack((source[is_forward], target[is_forward])), shares[is_forward], roots, text)
    if len(rule.trees) == 1:
        return (all_trees,)
    largest = sorted(rule.trees, key=lambda tree: -tree.share)[:MAX_TREE_PANELS]
    return (all_trees, *map(_single_tree_panel, largest))


def _single_tree_panel(tree: Tree) -> TreePanel:
    pairs = np.array([(child, parent) for child, parent in enumerate(tree.parents) if parent >= 0])
    share = float(tree.share)
    return TreePanel(pairs, np.full(len(pairs), share), np.array([tree.root]), f"{share:.1%}, depth {tree.depth}")


def network_layout(schedule: Schedule, layout: str) -> tuple[GraphLayout, IntArray]:
    """Return the node positions for a plot of trees, and the network's links to draw in the background.

    Nodes are grouped by site or host if the schedule stores its network. No links are returned if the network is
    unknown or all its pairs are linked.
    """
    stored = stored_design(schedule)
    links = np.zeros((0, 2), dtype=np.int64)
    if stored is None:
        return compute_layout(schedule, layout), links
    network = stored.network
    if network.linked.sum() < network.nodes * (network.nodes - 1):
        links = np.argwhere(np.triu(network.linked))
    group = np.where(network.site_of >= 0, network.site_of, len(network.sites) + network.host_of)
    groups = tuple(np.flatnonzero(group == k) for k in np.unique(group))
    if layout == "auto" and 1 < len(groups) < network.nodes:
        return GraphLayout("hosts", positions_grouped_by_host(network.nodes, groups), groups), links
    return compute_layout(schedule, layout), links


def draw_trees(panel: GraphPanel, trees: TreePanel, largest_share: float) -> None:
    """Draw the edges of a tree panel, with line widths proportional to their shares, and label the panel."""
    from matplotlib.collections import LineCollection

    curves = edge_bezier_curves(trees.pairs, panel.layout, panel.units_per_point, panel.node_diameter)
    widths = np.maximum(0.25 * panel.node_diameter * trees.shares / largest_share, 0.3)
    panel.axes.add_collection(
        LineCollection(curves_to_polylines(curves), colors=COLOURS[0], linewidths=widths, zorder=1)
    )
    panel.axes.set_xlabel(trees.text, fontsize=panel.axes.xaxis.label.get_fontsize())
