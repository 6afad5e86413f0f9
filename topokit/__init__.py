"""Design, verify and analyse gossip topologies for decentralized deep learning.

The workflow is graph -> weights -> schedule -> analysis:

    >>> import topokit
    >>> schedule = topokit.design("one-peer-exponential", 16)
    >>> print(topokit.analyze(schedule).exact_averaging.sentence())
    exact after 4 rounds, proved

Names are imported on first use, so importing the package is fast.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pkgutil import iter_modules
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from topokit.analysis.analyzer import analyze, spectral_gap
    from topokit.analysis.comparison import compare
    from topokit.analysis.report import Report
    from topokit.analysis.table import Comparison
    from topokit.convergence.averaging import (
        AveragingProof,
        prove_exact_averaging,
        simulate_consensus,
        worst_case_rounds,
    )
    from topokit.designer import design, design_graph, design_matrix
    from topokit.errors import (
        CheckError,
        ConvergenceError,
        GraphError,
        InputError,
        ScheduleError,
        TopokitError,
    )
    from topokit.graphs.files import read_graph
    from topokit.matrix import MixingMatrix
    from topokit.pictures import plot_consensus, plot_graph, plot_spectra, plot_sweep
    from topokit.planner import Plan, Plans, plan
    from topokit.recommender import Recommendation, recommend
    from topokit.schedule import Claims, Schedule
    from topokit.spectral import beta, fiedler_value, slem

__version__ = "0.2.0"

__all__ = [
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
    "analyze",
    "beta",
    "compare",
    "design",
    "design_graph",
    "design_matrix",
    "fiedler_value",
    "plan",
    "plot_consensus",
    "plot_graph",
    "plot_spectra",
    "plot_sweep",
    "prove_exact_averaging",
    "read_graph",
    "recommend",
    "simulate_consensus",
    "slem",
    "spectral_gap",
    "worst_case_rounds",
]

_HOMES = {
    "analysis.comparison": ("compare",),
    "analysis.table": ("Comparison",),
    "analysis.analyzer": ("analyze", "spectral_gap"),
    "analysis.report": ("Report",),
    "convergence.averaging": ("AveragingProof", "prove_exact_averaging", "simulate_consensus", "worst_case_rounds"),
    "designer": ("design", "design_graph", "design_matrix"),
    "errors": ("CheckError", "ConvergenceError", "GraphError", "InputError", "ScheduleError", "TopokitError"),
    "graphs.files": ("read_graph",),
    "matrix": ("MixingMatrix",),
    "pictures": ("plot_consensus", "plot_graph", "plot_spectra", "plot_sweep"),
    "planner": ("Plan", "Plans", "plan"),
    "recommender": ("Recommendation", "recommend"),
    "schedule": ("Claims", "Schedule"),
    "spectral": ("beta", "fiedler_value", "slem"),
}
_HOME = {name: module for module, names in _HOMES.items() for name in names}

# Maps the released names of moved modules to their current names. Both names import the same module.
_MOVED = {
    "topokit.averaging": "topokit.convergence.averaging",
    "topokit.draws": "topokit.kinds.draws",
    "topokit.export": "topokit.schedule.export",
    "topokit.metrics": "topokit.convergence",
    "topokit.metrics.active_nodes": "topokit.topologies.active_nodes",
    "topokit.optimal": "topokit.weights.optimal",
    "topokit.report": "topokit.analysis.report",
}


class _Moved(MetaPathFinder, Loader):
    """Import a moved module by its released name."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec for a moved module or one of its submodules, or None for any other name."""
        for old in sorted(_MOVED, key=len, reverse=True):
            if fullname == old or fullname.startswith(f"{old}."):
                return ModuleSpec(fullname, self, origin=_MOVED[old] + fullname[len(old) :])
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module that the import system created with the real module."""
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(str(module.__spec__.origin))


sys.meta_path.insert(0, _Moved())


def __getattr__(name: str) -> Any:
    if name in _HOME:
        value = getattr(import_module(f"topokit.{_HOME[name]}"), name)
        globals()[name] = value
        return value
    try:
        return import_module(f"topokit.{name}")
    except ModuleNotFoundError as error:
        if error.name != f"topokit.{name}":
            raise
        raise AttributeError(f"module 'topokit' has no attribute {name!r}") from None


def __dir__() -> list[str]:
    return sorted({*__all__, *(module.name for module in iter_modules(__path__))})
