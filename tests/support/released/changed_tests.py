"""Find the tests that differ between two versions of a file.

A test consists of its own code, and of the file's imports, constants, helpers and fixtures that it mentions, directly
or through others. A statement that no test mentions, such as ``pytestmark``, belongs to all tests.
"""

import ast
import re
from copy import copy
from typing import NamedTuple

# These lines only choose which command of CI runs a test.
IGNORED_LINES = ("@pytest.mark.integration", "pytestmark = pytest.mark.integration")


class Statement(NamedTuple):
    code: str  # without comments and formatting
    name: str | None  # that it defines
    words: set[str]  # also those in strings, which can name a fixture or a function


def defined_name(node):
    match node:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
            return name
        case ast.Import(names=[alias]) | ast.ImportFrom(names=[alias]):
            return alias.asname or alias.name.partition(".")[0]
    return None


def top_level_nodes(source):
    """Yield the statements after the docstring, with an import of its own for each name."""
    module = ast.parse("\n".join(line for line in source.split("\n") if line.strip() not in IGNORED_LINES))
    for node in module.body[1:] if ast.get_docstring(module) else module.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                single_import = copy(node)
                single_import.names = [alias]
                yield single_import
        else:
            yield node


def with_dependencies(indices, statements):
    """Return the given indices, and those of all statements whose names they lead to."""
    reached = set()
    new = set(indices)
    while new:
        reached |= new
        words = set().union(*(statements[index].words for index in new))
        new = {index for index, statement in enumerate(statements) if statement.name in words} - reached
    return reached


def is_applied_by_pytest(statement):
    return statement.name == "pytestmark" or "autouse" in statement.words


def code_by_test(source):
    """Return the statements of each test function or class."""
    statements = []
    for node in top_level_nodes(source):
        code = ast.unparse(node)
        statements.append(Statement(code, defined_name(node), set(re.findall(r"\w+", code))))
    tests = {each.name: index for index, each in enumerate(statements) if re.match("test|Test", each.name or "")}
    mentioned = with_dependencies(tests.values(), statements)
    shared = [index for index, each in enumerate(statements) if index not in mentioned or is_applied_by_pytest(each)]
    return {
        name: [statements[used].code for used in sorted(with_dependencies([index, *shared], statements))]
        for name, index in tests.items()
    }


def with_only_changed_tests(old_source, new_source):
    """Return the old file with its unchanged tests hidden from pytest, or None if no test was edited or removed."""
    if old_source == new_source:
        return None
    old_tests = code_by_test(old_source)
    new_tests = code_by_test(new_source)
    unchanged = [name for name, code in old_tests.items() if new_tests.get(name) == code]
    if len(unchanged) == len(old_tests):
        return None
    # A changed class is marked too, because it could inherit the mark of an unchanged one.
    marked = [name for name in old_tests if name in unchanged or name.startswith("Test")]
    return old_source + "".join(f"\n{name}.__test__ = {name not in unchanged}" for name in marked)
