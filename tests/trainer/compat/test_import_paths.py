"""The released import paths of the trainer warn once, and give the modules that have replaced them."""

import pickle
import sys
from importlib import import_module

import pytest

from topokit.compat import import_paths

pytestmark = pytest.mark.integration

MOVED = {  # each released path, its present path, and one of its public names
    "algorithms": ("runner.algorithms", "Algorithm"),
    "catalog": ("runner.catalog", "ALGORITHMS"),
    "config": ("runner.config", "TrainConfig"),
    "gossip.hugging_face": ("callbacks.hugging_face", "GossipCallback"),
    "gossip.lightning": ("callbacks.lightning", "GossipCallback"),
    "local.gpt": ("runner.local.gpt", "GPT"),
    "local.text": ("runner.local.text", "Texts"),
    "outer": ("common.outer", "OuterStep"),
    "search": ("runner.search", "plan_search"),
}
# The callbacks' libraries take seconds to import.
PATHS = [pytest.param(path, marks=[pytest.mark.slow] if path.startswith("gossip.") else []) for path in MOVED]


def not_imported_yet(path, monkeypatch):
    name = f"topokit_trainer.{path}"
    monkeypatch.delitem(sys.modules, name, raising=False)
    return name


def test_all_released_paths_are_listed():
    listed = {path for path in import_paths.MOVED if path.startswith("topokit_trainer.")}
    assert listed == {f"topokit_trainer.{path}" for path in MOVED}


@pytest.mark.parametrize("path", PATHS)
def test_a_released_path_warns_once_at_the_line_that_imports_it(path, monkeypatch):
    present, name = MOVED[path]
    module = import_module(f"topokit_trainer.{present}")
    old = not_imported_yet(path, monkeypatch)
    script = compile(f"from {old} import {name}\nimport {old}\nmodule = {old}", "script.py", "exec")
    names = {}
    with pytest.warns(DeprecationWarning, match=f"{old} is deprecated; use {module.__name__}$") as caught:
        exec(script, names)
    assert [(warning.filename, warning.lineno) for warning in caught] == [("script.py", 1)]
    assert names["module"] is module
    assert names[name] is getattr(module, name)


@pytest.mark.parametrize("path", ["config", "outer"])
def test_a_pickle_that_names_a_released_path_loads(path, monkeypatch):
    present, name = MOVED[path]
    value = getattr(import_module(f"topokit_trainer.{present}"), name)()
    old = not_imported_yet(path, monkeypatch)
    # Protocol 0 ends the name of a module with a newline, so the name can be replaced.
    home = f"c{type(value).__module__}\n{name}\n".encode()
    pickled = pickle.dumps(value, 0).replace(home, f"c{old}\n{name}\n".encode())
    with pytest.warns(DeprecationWarning, match=f"{old} is deprecated"):
        assert pickle.loads(pickled) == value
