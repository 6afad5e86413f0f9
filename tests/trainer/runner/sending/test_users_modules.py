"""Ordinary contents of the user's modules, which a worker must get without harm to itself or to its caller."""

import importlib
import sys
from textwrap import dedent

import pytest

from topokit import design
from topokit_trainer import TrainConfig
from topokit_trainer.runner.folder.once import reading_data_once
from topokit_trainer.runner.launch.dry_run import check_run
from topokit_trainer.runner.sending import bundles
from topokit_trainer.runner.sending.own_modules import ModulePickler
from topokit_trainer.runner.sending.pickler import load_all


def forget_modules():
    for name in [name for name in sys.modules if name.partition(".")[0] == "study"]:
        del sys.modules[name]
    importlib.invalidate_caches()


@pytest.fixture
def module_of(tmp_path, monkeypatch):
    """Return a function that writes a module of the package ``study``, and imports it."""

    def write(text, name="task"):
        file = tmp_path / "study" / f"{name.replace('.', '/')}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(dedent(text))
        importlib.invalidate_caches()
        return importlib.import_module(f"study.{name}")

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield write
    forget_modules()


def pickled(value):
    pickler = ModulePickler()
    pickler.dump(value)
    pickler.dump_modules()
    return pickler.result()


def as_in_worker(value):
    content = pickled(value)
    forget_modules()
    return load_all(content)[0]


@pytest.mark.integration
@pytest.mark.parametrize("change", ["CALLS += 1", "CACHE['scale'] = 1.0", "LOCK = LOCK or threading.Lock()"])
def test_a_worker_accepts_what_the_checks_of_a_sweep_have_changed(change, module_of):
    task = module_of(f"""
        import threading, torch
        CALLS, CACHE, LOCK = 0, {{}}, None
        def model():
            global CALLS, LOCK
            {change}
            return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    """)
    schedule = design("ring", 4)
    config = TrainConfig(steps=2, batch_size=4, out=f"{task.__file__}.run")
    with reading_data_once():
        check_run(schedule, config, 1, False, None, model=task.model)
        bundle = bundles.Bundler(1).bundle(schedule, config, {"model": task.model})
    forget_modules()
    with bundles.opening(bundle) as parts:
        assert parts["model"] is not task.model
