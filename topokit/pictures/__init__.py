"""Plots of mixing schedules: rounds, weights, spectra, consensus curves.

Every ``plot`` function returns a matplotlib Figure, for a notebook or for `save_figure`. If ``ax`` is passed, the
function draws into those axes and returns them. matplotlib is imported on first use, and its global state is not
changed. The functions raise `InputError` if the input cannot be drawn or matplotlib is not installed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from topokit.pictures.active_nodes import plot_active_nodes
from topokit.pictures.comparison_plots import plot_comparison, plot_steady_distance, plot_sweep
from topokit.pictures.consensus_curves import plot_consensus
from topokit.pictures.figures import caption
from topokit.pictures.heat_maps import plot_weights
from topokit.pictures.round_graphs import plot_graph
from topokit.pictures.spectra import plot_spectra
from topokit.pictures.style import save_figure

__all__ = [
    "PLOTS",
    "caption",
    "plot_active_nodes",
    "plot_comparison",
    "plot_consensus",
    "plot_graph",
    "plot_spectra",
    "plot_steady_distance",
    "plot_sweep",
    "plot_weights",
    "save_figure",
]

PLOTS: dict[str, Callable[..., Any]] = {
    "graph": plot_graph,
    "weights": plot_weights,
    "spectrum": plot_spectra,
    "consensus": plot_consensus,
}
