"""Imports go one way, also those inside functions and those that only type checkers see."""

import ast
from functools import cache
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ["topokit", "trainer/topokit_trainer"]


@cache
def modules():
    """A graph from each module to those that it imports from."""
    paths = {}
    for package in (*PACKAGES, "cli/topokit_cli"):
        for path in (ROOT / package).rglob("*.py"):
            parts = path.relative_to((ROOT / package).parent).with_suffix("").parts
            paths[".".join(parts).removesuffix(".__init__")] = path
    graph = nx.empty_graph(paths, create_using=nx.DiGraph)
    for name, path in paths.items():
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
                home = getattr(node, "module", alias.name)
                if home in paths and alias.name != "__version__":  # which needs nothing else of its package
                    graph.add_edge(name, f"{home}.{alias.name}" if f"{home}.{alias.name}" in paths else home)
    return graph


def entries(package):
    """The same graph between the files and folders at the top of a package."""
    names = {
        name: name.split(".")[1] for name in modules() if name.startswith(f"{package}.") and "__main__" not in name
    }
    graph = nx.relabel_nodes(modules().subgraph(names), names)
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    return graph


def test_no_circles():
    for graph in (modules(), *(entries(Path(package).name) for package in PACKAGES)):
        assert len(graph.edges) > 10
        assert next(nx.simple_cycles(graph), None) is None


@pytest.mark.parametrize("package", PACKAGES)
def test_the_architecture_lists_entries_in_the_order_of_imports(package):
    page = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    table = page.partition(f"| `{package}/` |")[2].partition("\n\n")[0]
    rows = [line.split("|")[1] for line in table.splitlines() if line.startswith("| `")]
    order = [[word.strip(" `/").removesuffix(".py") for word in row.split(",")] for row in rows]
    graph = entries(Path(package).name)
    assert {entry for row in order for entry in row} == set(graph)
    for place, row in enumerate(order):
        later = {entry for other in order[place + 1 :] for entry in other}
        assert not later & {target for entry in row for target in graph[entry]}, row
