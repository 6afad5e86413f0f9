"""Import the user's own code, which is named ``package.module:name``.

Only text that the user passed may get here. Names in schedule files, invitations and messages of peers are looked up
in the registries, and never imported.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from topokit.errors import InputError
from topokit.system.pipes import printing_to_stderr

# Objects that were passed in Python and cannot be imported, by the path they were given.
_UNIMPORTABLE_OBJECTS: dict[str, Any] = {}
_IMPORTED_USER_MODULES: set[str] = set()  # the modules that `import_object` was asked for
_IS_STDOUT_RESERVED = ContextVar("is_stdout_reserved", default=False)


@contextmanager
def reserving_stdout() -> Iterator[None]:
    """Keep standard output for the result of a command, which may be JSON; see `diverting_prints`."""
    token = _IS_STDOUT_RESERVED.set(True)
    try:
        yield
    finally:
        _IS_STDOUT_RESERVED.reset(token)


def diverting_prints() -> AbstractContextManager[None]:
    """Return the context for a user's topology or weighting. Within a command, it prints to standard error."""
    return printing_to_stderr() if _IS_STDOUT_RESERVED.get() else nullcontext()


def import_object(path: str, what: str) -> Any:
    """Import ``package.module:name``. If that fails, the error begins with `what`, such as a command-line option."""
    if path in _UNIMPORTABLE_OBJECTS:
        return _UNIMPORTABLE_OBJECTS[path]
    module, _, name = path.partition(":")
    working_directory = os.getcwd()
    if working_directory not in sys.path:
        sys.path.append(
            working_directory
        )  # an installed command, unlike `python -m`, does not look into the current folder
    _IMPORTED_USER_MODULES.add(module)
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError) as error:
        hint = "; omit .py" if module.endswith(".py") else ""
        raise InputError(f"{what} {path} cannot be imported: {error}{hint}") from error


def has_imported_own_code() -> bool:
    """Return whether this process has run a module that the user named."""
    return bool(_IMPORTED_USER_MODULES)


def is_function(what: object) -> bool:
    """Return whether `what` is a function, a partial one or another callable. The edges of a graph are callable too."""
    return callable(what) and not isinstance(what, Iterable)


def import_path_of(definition: Any) -> str:
    """Return a path under which `import_object` finds a class or a function, even if it is local to a function.

    Examples
    --------
    >>> import_path_of(InputError)
    'topokit.errors:InputError'
    """
    path = f"{definition.__module__}:{definition.__name__}"
    if getattr(sys.modules.get(definition.__module__), definition.__name__, None) is definition:
        return path
    return register_object(definition, path)


def register_object(definition: Any, path: str) -> str:
    """Return `path` with a number, under which `import_object` finds any object in this process."""
    # One function may create several classes of the same name.
    number = 1
    while _UNIMPORTABLE_OBJECTS.setdefault(f"{path}#{number}", definition) is not definition:
        number += 1
    return f"{path}#{number}"
