"""Design, verify and analyse gossip topologies for decentralized deep learning.

The workflow is graph -> weights -> schedule -> analysis:

    >>> import topokit
    >>> schedule = topokit.design("one-peer-exponential", 16)
    >>> print(topokit.analyze(schedule).exact_averaging.sentence())
    exact after 4 rounds, proved

Names are imported on first use, so importing the package is fast.
"""

from __future__ import annotations

from pkgutil import iter_modules
from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from topokit.analysis.analyzer import analyze, spectral_gap, steady_distance
    from topokit.analysis.comparison import compare
    from topokit.analysis.report import Report
    from topokit.analysis.single_metrics import (
        beta,
        fiedler_value,
        prove_exact_averaging,
        simulate_consensus,
        slem,
        worst_case_rounds,
    )
    from topokit.analysis.table import Comparison
    from topokit.convergence.averaging import AveragingProof
    from topokit.designer import design, design_graph, design_matrix
    from topokit.errors import (
        CheckError,
        ConvergenceError,
        GraphError,
        InputError,
        ScheduleError,
        TopokitError,
    )
    from topokit.failures import with_failures
    from topokit.matrix import MixingMatrix
    from topokit.names import as_schedule
    from topokit.pictures import plot_comparison, plot_consensus, plot_graph, plot_spectra, plot_sweep, plot_weights
    from topokit.planner import Plan, Plans, plan
    from topokit.readers.files import read_graph
    from topokit.request.add_edges import add_edges
    from topokit.request.new_links import AddedEdges
    from topokit.request.recommender import Recommendation, recommend
    from topokit.schedule import Claims, Schedule
    from topokit.topologies.active_nodes import optimal_active_nodes
    from topokit.version import __version__

__all__ = [
    "AddedEdges",
    "AveragingProof",
    "CheckError",
    "Claims",
    "Comparison",
    "ConvergenceError",
    "GraphError",
    "InputError",
    "MixingMatrix",
    "Plan",
    "Plans",
    "Recommendation",
    "Report",
    "Schedule",
    "ScheduleError",
    "TopokitError",
    "__version__",
    "add_edges",
    "analyze",
    "as_schedule",
    "beta",
    "compare",
    "design",
    "design_graph",
    "design_matrix",
    "fiedler_value",
    "optimal_active_nodes",
    "plan",
    "plot_comparison",
    "plot_consensus",
    "plot_graph",
    "plot_spectra",
    "plot_sweep",
    "plot_weights",
    "prove_exact_averaging",
    "read_graph",
    "recommend",
    "simulate_consensus",
    "slem",
    "spectral_gap",
    "steady_distance",
    "with_failures",
    "worst_case_rounds",
]

_EXPORTS_BY_MODULE = {
    "analysis.comparison": ("compare",),
    "analysis.table": ("Comparison",),
    "analysis.analyzer": ("analyze", "spectral_gap", "steady_distance"),
    "analysis.report": ("Report",),
    "analysis.single_metrics": (
        "beta",
        "fiedler_value",
        "prove_exact_averaging",
        "simulate_consensus",
        "slem",
        "worst_case_rounds",
    ),
    "convergence.averaging": ("AveragingProof",),
    "designer": ("design", "design_graph", "design_matrix"),
    "errors": ("CheckError", "ConvergenceError", "GraphError", "InputError", "ScheduleError", "TopokitError"),
    "failures": ("with_failures",),
    "readers.files": ("read_graph",),
    "matrix": ("MixingMatrix",),
    "names": ("as_schedule",),
    "pictures": ("plot_comparison", "plot_consensus", "plot_graph", "plot_spectra", "plot_sweep", "plot_weights"),
    "planner": ("Plan", "Plans", "plan"),
    "request.add_edges": ("add_edges",),
    "request.new_links": ("AddedEdges",),
    "request.recommender": ("Recommendation", "recommend"),
    "schedule": ("Claims", "Schedule"),
    "topologies.active_nodes": ("optimal_active_nodes",),
    "version": ("__version__",),
}

_SUBMODULES = [module.name for module in iter_modules(__path__)]

__getattr__, _, _ = lazy_loader.attach(__name__, _SUBMODULES, _EXPORTS_BY_MODULE)


def __dir__() -> list[str]:
    return sorted({*__all__, *_SUBMODULES})
