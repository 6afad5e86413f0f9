"""The rules on imports that the contracts of import-linter in `pyproject.toml` cannot express."""

import ast
import re
from pathlib import Path
from pkgutil import iter_modules

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ["topokit", "trainer/topokit_trainer", "cli/topokit_cli"]


def imports_between_entries(package):
    """Map each file and folder at the top of a package to those that it imports from."""
    name = package.removeprefix("trainer/").removeprefix("cli/").replace("/", ".")
    graph = grimp.build_graph(name.partition(".")[0], cache_dir=None)
    entries = {f"{name}.{module.name}" for module in iter_modules([ROOT / package]) if module.name != "__main__"}
    for entry in entries:
        graph.squash_module(entry)
    return {
        entry.split(".")[-1]: {
            other.split(".")[-1] for other in graph.find_modules_directly_imported_by(entry) & entries
        }
        for entry in entries
    }


@pytest.mark.parametrize("package", PACKAGES)
def test_no_module_imports_a_package_that_imports_it(package):
    """import-linter only finds circles between siblings. The top package is exempt, since its imports are lazy."""
    graph = grimp.build_graph(Path(package).name, cache_dir=None)
    graph.remove_module(Path(package).name)
    for module in graph.modules:
        parents = [other for other in graph.modules if module.startswith(f"{other}.")]
        assert not any(graph.chain_exists(parent, module) and graph.chain_exists(module, parent) for parent in parents)


@pytest.mark.parametrize("package", [*PACKAGES, "trainer/topokit_trainer/elastic", "trainer/topokit_trainer/runner"])
def test_the_architecture_lists_entries_in_the_order_of_imports(package):
    page = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    table = page.partition(f"| `{package}/` |")[2].partition("\n\n")[0]
    rows = [line.split("|")[1] for line in table.splitlines() if line.startswith("| `")]
    order = [[word.strip(" `/").removesuffix(".py") for word in row.split(",")] for row in rows]
    graph = imports_between_entries(package)
    assert {entry for row in order for entry in row} == set(graph)
    for place, row in enumerate(order):
        later = {entry for other in order[place + 1 :] for entry in other}
        assert not later & {target for entry in row for target in graph[entry]}, row


def test_a_table_in_the_docstring_of_a_package_lists_its_modules():
    tables = 0
    for file in (file for package in PACKAGES for file in (ROOT / package).rglob("__init__.py")):
        docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
        _, *rows = re.split(r"^=+  =+$", docstring, flags=re.MULTILINE)
        if rows:
            first_column = " ".join(line.partition("  ")[0] for line in rows[0].splitlines())
            modules = [module.name for module in iter_modules([file.parent])]
            assert sorted(re.findall(r"`(\w+)`", first_column)) == sorted(modules), file
            tables += 1
    assert tables
