"""Hashes of the user's code, such as a model, a loss, an algorithm or ``evaluate``, with the values that it reads.

The code of the data is hashed only if its samples cannot be compared.
"""

from __future__ import annotations

import inspect
import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from topokit.errors import InputError, join_with_and
from topokit_trainer.common.checksums import Checksum, Checksums, differing_names, float_sums
from topokit_trainer.common.seeding import import_with_fixed_seed
from topokit_trainer.common.specs import name_of_function
from topokit_trainer.compat.run_identities import EarlierRecord
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.bytecode import imports_in
from topokit_trainer.runner.folder.object_hashes import INITIAL_WEIGHTS_KEY, ObjectHashes, is_library
from topokit_trainer.runner.folder.once import shared_readings
from topokit_trainer.runner.folder.split import hash_of_file

# The checksums have the hash of each module's file under its name, and those of objects under "part: name".
IMPORTABLE_SETTINGS = ("algorithm", "problem", "data", "model", "loss")  # in the order in which a new run imports them
LATE_IMPORTS_KEY = "imports: the files"
CALLBACK_NAMES = ("on_evaluation", "on_step", "report")  # they do not affect the results
# By module. A file may be edited while a sweep runs the old code.
_MODULE_HASH_CACHE: dict[str, _LoadedModule] = {}
# By a variable's name, identity and hash after a run: its checksum before the first run that changed it.
_CHECKSUMS_BEFORE_RUNS: dict[tuple[str, int, str], Checksum] = {}


class _LoadedModule(NamedTuple):
    """The hash of a module's file when the module was first seen."""

    spec: object  # a reload replaces it
    digest: str


class _Part(NamedTuple):
    """The hashes of a part. `with_all_options` includes those attributes of ``args`` that no code names."""

    hashes: ObjectHashes
    with_all_options: ObjectHashes


class _HashedParts(NamedTuple):
    """Some parts by name, and the checksums of their two kinds of hashes."""

    parts: dict[str, _Part]
    checksums: Checksums
    with_all_options: Checksums


class UserCodeHashes:
    """The user's code at the start of a run: what the settings name, and the `parts` that a script passes.

    Attributes
    ----------
    checksums : dict
        Those of the modules' files and, with `hashes_objects`, those of the objects. The data is not among them.
    python : str
        The version of Python whose bytecode was hashed.
    passed_parts : dict
        Those of `parts` that are the user's objects and affect the results, except for the data.
    """

    def __init__(self, config: TrainConfig, parts: Mapping[str, Any], *, hashes_objects: bool = True) -> None:
        self._config = config
        self._imported_objects = _import_configured_objects(config)  # all ranks import them in the same order
        self.passed_parts = {
            part: value for part, value in parts.items() if part not in CALLBACK_NAMES and _is_user_object(value)
        }
        self._data = self.passed_parts.pop("data", self._imported_objects.pop("data", None))
        self.python = f"{sys.version_info.major}.{sys.version_info.minor}"
        self._watched: list[tuple[dict[str, Any], _HashedParts]] = []
        hashed = self._hash_and_watch(self._imported_objects | self.passed_parts if hashes_objects else {})
        self._objects = {name: part.hashes for name, part in hashed.parts.items()}
        files: dict[str, str] = {}
        for value in self._imported_objects.values():
            _add_module_hashes(value, files)
        # The hashes of the objects cover what is loaded, but not a module that a function imports when it is called.
        self._late_files = _hash_module_files({name for hashes in self._objects.values() for name in hashes.imported})
        others = {name: Checksum(digest) for name, digest in (self._late_files | files).items()}
        if self._late_files:  # tables compare only the names of parts, if the version of Python is the same
            others[LATE_IMPORTS_KEY] = Checksum(" ".join(sorted(self._late_files.values())))
        if "scheduler" in self._objects and self._objects["scheduler"].reads_config:
            others["scheduler: the steps in its TrainConfig"] = Checksum(str(config.steps))
        self.checksums = others | hashed.checksums
        self._with_all_options = others | hashed.with_all_options

    def checksums_of_data(self) -> Checksums:
        """Hash the user's datasets, or the function that returns them. The states of their generators do not count."""
        return self._hash_and_watch({"data": self._data}).checksums

    def _hash_and_watch(self, objects: dict[str, Any]) -> _HashedParts:
        """Hash some parts once in a command, which keeps them alive. `ignoring_own_changes` then watches them."""
        readings = shared_readings()
        key = "code", *((part, id(value)) for part, value in objects.items())
        if key not in readings:
            parts = _hash_parts(objects)
            named: Checksums = {}
            with_all_options: Checksums = {}
            for name, part in parts.items():
                checksums = _checksums_of_part(name, part.hashes)
                named |= checksums
                is_same = part.with_all_options is part.hashes
                with_all_options |= checksums if is_same else _checksums_of_part(name, part.with_all_options)
            readings[key] = _HashedParts(parts, named, with_all_options)
        hashed: _HashedParts = readings[key]
        self._watched.append((objects, hashed))
        return hashed

    @contextmanager
    def ignoring_own_changes(self) -> Iterator[None]:
        """Wrap a block that runs the code. What the code changes itself, such as a counter or a cache, is no edit."""
        try:
            yield
        finally:
            for objects, before in self._watched:
                for name, part in _hash_parts(objects).items():
                    _remember_changes_by_run(name, part.with_all_options, before.with_all_options)
                    _remember_changes_by_run(name, part.hashes, before.checksums)

    def changed_names(
        self,
        stored: Checksums,
        stored_python: str | None,
        earlier: EarlierRecord = EarlierRecord(),  # noqa: B008  # it is immutable
    ) -> list[str]:
        """Return the names of the checksums that differ from the `stored` ones. Changed files hide other changes."""
        own = self.checksums
        if earlier.has_all_options:
            own = {name: checksum for name, checksum in self._with_all_options.items() if name in own}
        unrecorded = {f"{part}: " for part in earlier.parts_without_code}
        own_parts = _parts_in(own) - unrecorded
        stored_parts = _parts_in(stored) - unrecorded
        other_parts = stored_parts - own_parts
        if stored_python is not None:
            other_parts |= own_parts - stored_parts
        if other_parts:
            return sorted(other_parts)
        # A name that only one side has shows in the hash of the code that reads it.
        changed = [name for name in differing_names(own, stored) if stored[name].digest]  # an old record may have none
        changed = [name for name in changed if name != LATE_IMPORTS_KEY and not _has_gained_metrics(name, own, stored)]
        return self._decisive_names(changed, stored_python, earlier)

    def _decisive_names(self, changed: list[str], stored_python: str | None, earlier: EarlierRecord) -> list[str]:
        """Choose between the `changed` objects and files, according to which of them can be compared."""
        uncomparable = tuple(f"{part}: " for part in earlier.uncomparable_parts(self.parts_with_omegaconf))
        objects = [name for name in changed if ": " in name and not name.startswith(uncomparable)]
        files = [name for name in changed if ": " not in name]
        is_same_python = stored_python == self.python
        if is_same_python and not uncomparable:  # a file may also hold the code of other runs
            return [name for name in files if name in self._late_files] or objects
        # Bytecode differs between versions of Python, whereas files do not.
        return files or [name for name in objects if is_same_python or not self._is_covered_by_file_hash(name)]

    @property
    def digests_of_objects(self) -> dict[str, str]:
        """The hashes of the objects alone, with the changes that earlier runs have made. A copy has the same."""
        by_part = {part: hashes.by_name for part, hashes in self._objects.items()}
        return {f"{part}: {name}": each.digest for part in by_part for name, each in by_part[part].items()}

    @property
    def parts_with_omegaconf(self) -> list[str]:
        """The parts that read a configuration of Hydra."""
        return [part for part, hashes in self._objects.items() if hashes.reads_omegaconf]

    def uncomparable_parts(self, stored_python: str | None) -> list[str]:
        """Return the parts whose changes go unnoticed, if the stored run has only the hashes of files."""
        if stored_python is not None:
            return []
        return [part for part in self._objects if not self._is_covered_by_file_hash(part)]

    def describe_change(self, changed: list[str], folder: Path, stored_python: str | None) -> tuple[str, str]:
        """Say which code has changed since the run in `folder`, and how to get the same code again."""
        names = format_changed_names(changed)
        if not self.checksums.keys() >= set(changed):
            return f"{folder} holds a run with your own {names}", "pass that again"
        difference = f"the code of {names} changed since the run in {folder}"
        if stored_python not in (None, self.python):
            difference += f", perhaps only because it used Python {stored_python}"
        for part, hashes in self._objects.items():
            for name, hashed in hashes.by_name.items():
                is_variable = name and hashed.identity and name != INITIAL_WEIGHTS_KEY
                if is_variable and f"{part}: {name}" in changed:
                    return difference, (
                        f"the {part} reads {name[:80]}, which now has another value. If that happens at every start, "
                        "as with time.time(), set the value inside the function, or in the class's __init__; if it is "
                        "random, give it a seed"
                    )
        if any(name.endswith(INITIAL_WEIGHTS_KEY) for name in changed):
            return difference, "load the same pretrained weights, and seed those that are random"
        return difference, "restore that code"

    def _is_covered_by_file_hash(self, name: str) -> bool:
        """Return whether the hashes of files cover a part, or one of its checksums."""
        part = name.partition(":")[0]
        if part in self.passed_parts or "#" in getattr(self._config, part):  # see `import_path_of`
            return False
        return getattr(self._imported_objects[part], "__module__", None) != "__main__"


def _hash_parts(objects: Mapping[str, Any]) -> dict[str, _Part]:
    """Hash each part, and then again without the options that the code, which is known by then, does not name."""
    hashers = {name: partial(ObjectHashes, value, counts_generators=name != "data") for name, value in objects.items()}
    first = {name: hash_part() for name, hash_part in hashers.items()}
    parts = {}
    for name, hashes in first.items():
        parts[name] = _Part(hashes, hashes)
        if hashes.has_options:
            named = hashes.names.joined_with(other.names for other in first.values())
            parts[name] = _Part(hashers[name](named), hashes)
    return parts


def _remember_changes_by_run(part: str, now: ObjectHashes, before: Checksums) -> None:
    for name, (digest, identity) in now.by_name.items():
        checksum = before.get(f"{part}: {name}")
        if checksum is not None and checksum.digest != digest:
            _CHECKSUMS_BEFORE_RUNS[name, identity, digest] = checksum


def _checksums_of_part(part: str, hashes: ObjectHashes) -> Checksums:
    checksums = {}
    for name, (digest, identity) in hashes.by_name.items():
        checksum = _CHECKSUMS_BEFORE_RUNS.get((name, identity, digest))
        if checksum is None:
            outline, arrays = hashes.floats.get(name, ("", []))
            checksum = Checksum(digest, outline, float_sums(arrays))
        checksums[f"{part}: {name}"] = checksum
    return checksums


def _has_gained_metrics(name: str, own: Checksums, stored: Checksums) -> bool:
    """Return whether `name` is the hash of all of a report's metrics, to which a later version has added one.

    The simple metrics have hashes of their own, which are still compared.
    """
    return name.endswith("to_dict()") and any(each.startswith(f"{name}[") for each in own.keys() - stored.keys())


def _parts_in(checksums: Checksums) -> set[str]:
    """Return the names of the parts' own hashes."""
    return {name for name in checksums if name.endswith(": ")}


def format_changed_names(names: list[str]) -> str:
    """List the names of hashes for a message, with ``optimizer: lr`` written as ``optimizer (lr)``."""
    shortened = [name[:80].removesuffix(": ") for name in names]
    return join_with_and([re.sub(r"^(\w+): (.+)", r"\1 (\2)", name) for name in shortened], 4)


def _is_user_object(value: object) -> bool:
    """Return whether an argument was passed, and is no name, which the settings record."""
    return not isinstance(value, str | None)


def _import_configured_objects(config: TrainConfig) -> dict[str, Any]:
    objects = {}
    for name in IMPORTABLE_SETTINGS:
        path = (getattr(config, name) or "").partition(",")[0]
        if ":" in path and "=" not in path and not path.startswith("text:"):
            with suppress(InputError):  # the script may pass its own model or data in place of this setting
                objects[name] = import_with_fixed_seed(path, f"--{name}")
    if name_of_function(config.compressor):
        objects["compressor"] = import_with_fixed_seed(config.compressor, "--compressor")
    return objects


def _add_module_hashes(value: Any, hashes: dict[str, str]) -> None:
    """Add the hashes of the module that defines a class or function, and of the user's modules that it uses."""
    if isinstance(value, ModuleType):
        module: ModuleType | None = value
    else:
        module = sys.modules.get(getattr(value, "__module__", ""))
    if module is None or module.__name__ in hashes:
        return
    if module.__name__ == "__main__":  # a script has settings, such as the number of steps, that may change
        for base in getattr(value, "__bases__", ()):
            _add_module_hashes(base, hashes)
    elif _is_user_module(module.__name__, vars(module).get("__file__")):
        hashes[module.__name__] = _module_hash(module)
        for used in list(vars(module).values()):
            if isinstance(used, ModuleType | type) or inspect.isfunction(used):
                _add_module_hashes(used, hashes)


def _hash_module_files(modules: set[str]) -> dict[str, str]:
    """Hash the files of the user's modules that may not be imported yet, and of those that these import."""
    hashes = {}
    seen = set(modules)
    waiting = list(modules)
    while waiting:
        name = waiting.pop()
        spec = _find_without_import(name)
        if spec is None or not _is_user_module(name, spec.origin):
            continue
        hashes[name] = hash_of_file(str(spec.origin))
        package = name if spec.submodule_search_locations else name.rpartition(".")[0]
        further = _imports_in_source(Path(str(spec.origin)).read_bytes(), package) - seen
        seen |= further
        waiting += further
    return dict(sorted(hashes.items()))


def _find_without_import(name: str) -> ModuleSpec | None:
    """Find a module. Python's own search would import its packages."""
    package, _, last = name.rpartition(".")
    if not package or name in sys.modules:
        with suppress(ImportError, ValueError):
            return find_spec(name)
        return None
    parent = _find_without_import(package)
    if parent is None or not parent.submodule_search_locations:
        return None
    return PathFinder.find_spec(last, list(parent.submodule_search_locations))


@cache
def _imports_in_source(source: bytes, package: str) -> set[str]:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import shows them
            code = compile(source, "", "exec", dont_inherit=True)
    except (SyntaxError, ValueError):  # it is being edited
        return set()
    return imports_in(code, package)


def _is_user_module(module: str, file: str | None) -> bool:
    has_source = file is not None and file.endswith(".py") and Path(file).is_file()
    return has_source and not is_library({"__name__": module, "__file__": file})


def _module_hash(module: ModuleType) -> str:
    name = module.__name__
    if name not in _MODULE_HASH_CACHE or _MODULE_HASH_CACHE[name].spec is not module.__spec__:
        _MODULE_HASH_CACHE[name] = _LoadedModule(module.__spec__, hash_of_file(str(module.__file__)))
    return _MODULE_HASH_CACHE[name].digest
