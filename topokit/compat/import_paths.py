"""The import paths of modules that have moved. Importing one gives its present module, with a `DeprecationWarning`."""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pkgutil import iter_modules
from types import ModuleType

import lazy_loader

from topokit.compat.pickled_names import NAMES_IN_REMOVED_MODULES, getattr_for_pickled_names

MOVED = {
    "topokit.analysis.shortcuts": "topokit.analysis.single_metrics",
    "topokit.answers": "topokit.text.answers",
    "topokit.averaging": "topokit.convergence.averaging",
    "topokit.columns": "topokit.text.columns",
    "topokit.draws": "topokit.kinds.draws",
    "topokit.export": "topokit.schedule.export",
    "topokit.files": "topokit.text.files",
    "topokit.free_memory": "topokit.system.free_memory",
    "topokit.garbage": "topokit.system.garbage",
    "topokit.graphs.counts_line": "topokit.readers.counts_line",
    "topokit.graphs.edge_rows": "topokit.readers.edge_rows",
    "topokit.graphs.edge_tables": "topokit.readers.edge_tables",
    "topokit.graphs.files": "topokit.readers.files",
    "topokit.graphs.matrix_files": "topokit.readers.matrix_files",
    "topokit.graphs.pajek": "topokit.readers.pajek",
    "topokit.graphs.table_extras": "topokit.readers.table_extras",
    "topokit.graphs.times": "topokit.text.times",
    "topokit.graphs.traces": "topokit.readers.traces",
    "topokit.graphs.unclear_columns": "topokit.readers.unclear_columns",
    "topokit.learned.for_training": "topokit.request.training",
    "topokit.metrics.acid": "topokit.convergence.acid",
    "topokit.metrics.active_nodes": "topokit.topologies.active_nodes",
    "topokit.metrics.neighbours": "topokit.convergence.neighbours",
    "topokit.metrics.transient": "topokit.convergence.transient",
    "topokit.optimal": "topokit.weights.optimal",
    "topokit.own_code": "topokit.system.own_code",
    "topokit.pipes": "topokit.system.pipes",
    "topokit.ranking": "topokit.request.ranking",
    "topokit.recommender": "topokit.request.recommender",
    "topokit.report": "topokit.analysis.report",
    "topokit.search": "topokit.system.search",
    "topokit.sizes": "topokit.system.sizes",
    "topokit.tables": "topokit.text.tables",
    "topokit.threads": "topokit.system.threads",
    "topokit_trainer.algorithms": "topokit_trainer.runner.algorithms",
    "topokit_trainer.catalog": "topokit_trainer.runner.catalog",
    "topokit_trainer.config": "topokit_trainer.runner.config",
    "topokit_trainer.gossip.hugging_face": "topokit_trainer.callbacks.hugging_face",
    "topokit_trainer.gossip.lightning": "topokit_trainer.callbacks.lightning",
    "topokit_trainer.local.gpt": "topokit_trainer.runner.local.gpt",
    "topokit_trainer.local.text": "topokit_trainer.runner.local.text",
    "topokit_trainer.outer": "topokit_trainer.common.outer",
    "topokit_trainer.search": "topokit_trainer.runner.search",
}
# These packages exist only as parents of the paths above.
_FORMER_PACKAGES = ("topokit.metrics", "topokit_trainer.local")


def former_submodules(package: str) -> list[str]:
    """Return the names of the modules that have moved out of `package`."""
    paths = (path.rpartition(".") for path in (*MOVED, *_FORMER_PACKAGES))
    return [name for parent, _, name in paths if parent == package]


class MovedModuleFinder(MetaPathFinder, Loader):
    """The entry of `sys.meta_path` that imports the paths of `MOVED`."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a specification if `fullname` is a superseded path."""
        if fullname in _FORMER_PACKAGES or fullname in NAMES_IN_REMOVED_MODULES:
            return ModuleSpec(fullname, self, is_package=True)
        if fullname in MOVED:
            return ModuleSpec(fullname, self)
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Make the superseded path another name for the present module and its submodules."""
        old = module.__name__
        if old in NAMES_IN_REMOVED_MODULES:
            vars(module)["__getattr__"] = getattr_for_pickled_names(old)
            return
        if old in _FORMER_PACKAGES:
            names = vars(module)
            names["__getattr__"], names["__dir__"], _ = lazy_loader.attach(old, former_submodules(old))
            return
        new = MOVED[old]
        warnings.warn(f"{old} is deprecated; use {new}", DeprecationWarning, stacklevel=2)
        present = sys.modules[old] = import_module(new)
        for submodule in iter_modules(getattr(present, "__path__", [])):
            sys.modules[f"{old}.{submodule.name}"] = import_module(f"{new}.{submodule.name}")
