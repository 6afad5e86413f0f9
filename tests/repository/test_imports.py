"""The rule on imports that the contracts of import-linter in `pyproject.toml` cannot express."""

import grimp
import pytest


@pytest.mark.parametrize("package", ["topokit", "topokit_trainer", "topokit_cli"])
def test_no_module_imports_a_package_that_imports_it(package):
    """import-linter only finds circles between siblings. The top package is exempt, since its imports are lazy."""
    graph = grimp.build_graph(package, cache_dir=None)
    graph.remove_module(package)
    for module in graph.modules:
        parents = [other for other in graph.modules if module.startswith(f"{other}.")]
        assert not any(graph.chain_exists(parent, module) and graph.chain_exists(module, parent) for parent in parents)
