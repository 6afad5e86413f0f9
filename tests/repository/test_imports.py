"""The rules on imports that the contracts of import-linter in `pyproject.toml` cannot express."""

import os
import subprocess
import sys
from importlib import import_module

import grimp
import pytest

RUN_AND_LIST_MODULES = """
import sys
from topokit_cli.main import main
assert main(sys.argv[1:]) == 0
print(*sys.modules)
"""
SEARCH_WITHOUT_TOPOLOGIES = """
import sys
import topokit
from topokit.learned import Limits, learn_for_data, learn_sequence, place_for_data
counts = [[9, 0], [9, 0], [0, 9], [0, 9]]
ring = learn_for_data(Limits(4, max_degree=2), counts, undirected=True)
assert learn_sequence(6).exact
assert "topokit.topologies" not in sys.modules
expected = place_for_data(topokit.design("ring", 4), counts)
assert (ring.name, ring.content_hash) == (expected.name, expected.content_hash)
"""
UNUSED_BY_BOTH = [
    *("cvxpy", "matplotlib", "pandas", "sklearn", "scipy.optimize", "scipy.spatial", "scipy.stats"),
    *("topokit.learned", "topokit.pictures", "topokit.planner", "topokit.request", "topokit.trees.packing"),
    *("topokit.weights.optimal.solve", "topokit_cli.commands.design"),
]
UNUSED_BY_ANALYZE = [
    *("torch", "topokit_trainer", "topokit_cli.commands.train", "topokit.network.model", "topokit.readers.files"),
    "topokit.schedule.file_models",  # pydantic itself is not listed, because Typer validates options with it
]
UNUSED_BY_TRAIN = ["topokit.analysis", "topokit_trainer.elastic", "topokit_trainer.gossip", "topokit_trainer.mixer"]


@pytest.mark.parametrize("package", ["topokit", "topokit_trainer", "topokit_cli"])
def test_no_module_imports_a_package_that_imports_it(package):
    """import-linter only finds circles between siblings. The top package is exempt, since its imports are lazy."""
    graph = grimp.build_graph(package, cache_dir=None)
    graph.remove_module(package)
    for module in graph.modules:
        parents = [other for other in graph.modules if module.startswith(f"{other}.")]
        assert not any(graph.chain_exists(parent, module) and graph.chain_exists(module, parent) for parent in parents)


@pytest.mark.parametrize(
    ("command", "unused"),
    [
        ("analyze ring -n 8", UNUSED_BY_ANALYZE),
        pytest.param("train ring -n 8 --steps 1", UNUSED_BY_TRAIN, marks=pytest.mark.integration),
    ],
)
def test_a_command_does_not_import_what_it_does_not_use(command, unused, tmp_path):
    line = [sys.executable, "-c", RUN_AND_LIST_MODULES, *command.split()]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    process = subprocess.run(line, env=environment, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True)
    modules = process.stdout.splitlines()[-1].split()
    assert "topokit.schedule" in modules
    assert [name for name in UNUSED_BY_BOTH + unused if name in modules] == []


def test_importing_installs_no_import_hook():
    script = "import sys; hooks = [*sys.meta_path]; import topokit, topokit_trainer; assert sys.meta_path == hooks"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True)


@pytest.mark.parametrize("name", ["topokit.network", "topokit.request", "topokit.trees", "topokit.weights.optimal"])
def test_a_lazy_package_has_all_its_names(name):
    package = import_module(name)
    assert [each for each in package.__all__ if not hasattr(package, each)] == []


@pytest.mark.integration
def test_the_searches_work_without_the_topologies():
    """import-linter does not notice if a search looks up a topology by its name."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", SEARCH_WITHOUT_TOPOLOGIES], env=environment, check=True)


def test_a_name_is_found_whatever_was_imported_before():
    script = "from topokit.building.named import Name; assert Name.read('base-3').entry.name == 'base'"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True)
