"""Import the user's own code, which is named ``package.module:name``, or ``folder/file.py:name``.

Only text that the user passed may get here. Names in schedule files, invitations and messages of peers are looked up
in the registries, and never imported.
"""

from __future__ import annotations

import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from topokit.errors import InputError
from topokit.system import shell
from topokit.system.pipes import printing_to_stderr

PYTHON_FILE_PATTERN = r"(?:[A-Za-z]:[\\/])?[^:,=]+\.py"  # it may begin with a drive letter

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
    module, _, name = with_module_name(path, what).partition(":")
    _allow_imports_from_current_folder()
    _IMPORTED_USER_MODULES.add(module)
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError) as error:
        reason = str(error)
        if module.endswith(".py") and isinstance(error, ModuleNotFoundError):
            reason = f"there is no file {module}"
        raise InputError(f"{what} {path} cannot be imported: {reason}") from error


def _allow_imports_from_current_folder() -> None:
    # An installed command, unlike `python -m`, does not look into the current folder.
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())


def with_module_name(text: str, what: str) -> str:
    """Replace the file in ``folder/file.py:name`` with the name of its module. Return other text unchanged.

    If no name imports the file, raise an `InputError` that begins with `what`, and says how to import it.
    """
    match = re.fullmatch(rf"({PYTHON_FILE_PATTERN}):(.+)", text)
    if match is None:
        return text
    typed_file, name = match.groups()
    file = Path(os.path.abspath(os.path.expanduser(typed_file)))
    if not os.path.isfile(file):
        if re.fullmatch(r"[\w.]+", typed_file):  # a package may have a module that is called py
            return text
        raise InputError(f"{what} {text} cannot be imported: there is no file {typed_file}")
    if file.is_relative_to(Path.cwd()):
        parts = file.relative_to(Path.cwd()).with_suffix("").parts
        if _is_importable(parts, Path.cwd()):
            return f"{'.'.join(parts)}:{name}"
        reason = f"Python cannot import it as {'.'.join(parts)}"
    else:
        reason = "it is not below the current folder"
    raise InputError(f"{what} {text} cannot be imported: {reason}; {_advise_on_import(file, name)}")


def _is_importable(parts: tuple[str, ...], folder: Path) -> bool:
    """Return whether the parts of a path in `folder` name a module that no other one hides, as ``code`` would."""
    if any("." in part for part in parts):
        return False
    _allow_imports_from_current_folder()
    try:
        spec = importlib.util.find_spec(parts[0])
    except ValueError:  # the running script
        return False
    if spec is None:
        return True
    locations = spec.submodule_search_locations or [spec.origin or ""]
    expected = folder / (parts[0] if len(parts) > 1 else f"{parts[0]}.py")
    return any(Path(location).resolve() == expected.resolve() for location in locations)


def _advise_on_import(file: Path, name: str) -> str:
    """Say how to import a file under its own name."""
    if not file.stem.isidentifier() or not _is_importable((file.stem,), file.parent):
        return f"give {file.name} a name that no other module has, with only letters, digits and underscores"
    folders = os.pathsep.join(filter(None, [str(file.parent), os.environ.get("PYTHONPATH")]))
    return f"run `{shell.set_variable('PYTHONPATH', folders)}`, and pass {file.stem}:{name}"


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


def unimportable_objects_in(texts: Iterable[str]) -> dict[str, Any]:
    """Return the objects that these texts name, and that another process could not import, by their paths.

    These are the registered objects, and those of the running script or notebook.
    """
    objects = {}
    for text in texts:
        for path in re.findall(r"[\w.]+:[\w<>]+(?:#\d+)?", text):
            if path in _UNIMPORTABLE_OBJECTS or path.startswith("__main__:"):
                objects[path] = import_object(path, "the object")
    return objects


def adopt_objects(objects: Mapping[str, Any]) -> None:
    """Let `import_object` find what `unimportable_objects_in` has returned in another process."""
    _UNIMPORTABLE_OBJECTS.update(objects)
