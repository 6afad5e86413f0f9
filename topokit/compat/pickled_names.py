"""The internal classes and functions that pickles of released versions name, and that have moved since."""

from __future__ import annotations

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

_EXPECTATION = {"Expectation": "topokit.convergence.expectation:Expectation"}
_NEIGHBOURS = {"EffectiveNeighbours": "topokit.convergence.neighbours:EffectiveNeighbours"}
_RESISTANCES = {"ResistanceSummary": "topokit.convergence.acid:Resistances"}
_RUN_RESULT = {"RunResult": "topokit_trainer:RunResult"}

# `MovedModuleFinder` creates these modules, with only these names.
NAMES_IN_REMOVED_MODULES: dict[str, dict[str, str]] = {
    "topokit.analysis.summary": _RESISTANCES,
    "topokit.convergence.expectation.closed_form": _EXPECTATION,
    "topokit.convergence.neighbours.effective": _NEIGHBOURS,
    "topokit.kinds.cyclic": {"Cyclic": "topokit.kinds:Cyclic"},
    "topokit.kinds.matchings": {"Matchings": "topokit.kinds:Matchings"},
    "topokit.kinds.pairwise": {"Pairwise": "topokit.kinds:Pairwise"},
    "topokit.kinds.sampled": {"Drawn": "topokit.kinds:Drawn", "Sampled": "topokit.kinds:Sampled"},
    "topokit.metrics.expectation": {},
    "topokit.metrics.expectation.closed_form": _EXPECTATION,
    "topokit.metrics.neighbours.effective": _NEIGHBOURS,
    "topokit.metrics.summary": _RESISTANCES,
    "topokit_trainer.loop": _RUN_RESULT,
    "topokit_trainer.record": {},
    "topokit_trainer.record.result": _RUN_RESULT,
    "topokit_trainer.record.telemetry": _RUN_RESULT,
}
# These modules call `getattr_for_pickled_names` themselves.
NAMES_IN_PRESENT_MODULES = {
    "topokit.analysis.rates": {"Degree": "topokit.analysis.structure:Degree"},
    # They are the values of an attribute that nothing reads, so any object will do.
    "topokit.kinds.samplers": {"_gap_of_shifts": "builtins:None", "_no_gap": "builtins:None"},
    "topokit.planner.methods": {"Method": f"{__name__}:ReleasedPlanMethod"},
}


def getattr_for_pickled_names(module: str) -> Callable[[str], Any]:
    """Return a ``__getattr__`` with which a module finds its former names."""
    homes = (NAMES_IN_REMOVED_MODULES | NAMES_IN_PRESENT_MODULES)[module]

    def __getattr__(name: str) -> Any:  # noqa: N807
        if name not in homes:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return resolve_name(homes[name])

    return __getattr__


class ReleasedPlanMethod:
    """Creates a `PlanMethod` from the tuple of topokit 0.2, or from the longer one of 0.1."""

    def __new__(cls, algorithm: str, options: Any, exchange: str, extra: float, *others: Any) -> Any:
        """Return the method. `others` is ``(kept,)`` or ``(optimizer, kept, published)``."""
        kept = others[0] if len(others) == 1 else others[1]
        return resolve_name("topokit.planner.methods:PlanMethod")(algorithm, options, exchange, extra, kept)
