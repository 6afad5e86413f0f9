"""Hashes of the user's code that acts later in a run, such as an algorithm, an optimizer or ``evaluate``.

The data, the model and the loss can be tried before the run, and are judged by what they return instead.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from topokit.errors import InputError, join_with_and
from topokit_trainer.common.checksums import Checksum, Checksums, differing_names, float_sums
from topokit_trainer.common.seeding import import_with_fixed_seed
from topokit_trainer.common.specs import name_of_function
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.object_hashes import INITIAL_WEIGHTS_KEY, ObjectHashes, is_library
from topokit_trainer.runner.folder.split import hash_of_file

# The checksums have the hash of each module's file under its name, and those of objects under "part: name".
IMPORTABLE_SETTINGS = ("algorithm", "problem", "data", "model", "loss")  # in the order in which a new run imports them
MODEL_PARTS = ("model", "loss")
CALLBACK_NAMES = ("on_evaluation", "on_step", "report")  # they do not affect the results
# By module. A file may be edited while a sweep runs the old code.
_MODULE_HASH_CACHE: dict[str, _LoadedModule] = {}
# By a variable's name, identity and hash after a run: its checksum before the first run that changed it.
_CHECKSUMS_BEFORE_RUNS: dict[tuple[str, int, str], Checksum] = {}


class _LoadedModule(NamedTuple):
    """The hash of a module's file when the module was first seen."""

    spec: object  # a reload replaces it
    digest: str


class UserCodeHashes:
    """The user's code at the start of a run: what the settings name, and the `parts` that a script passes.

    Set `hashes_model` for a stored run that has recorded the code of its model and loss, instead of their results.

    Attributes
    ----------
    checksums : dict
        Those of the modules' files and, with `hashes_objects`, those of the objects.
    python : str
        The version of Python whose bytecode was hashed.
    passed_parts : dict
        Those of `parts` that are the user's objects, and affect the results.
    """

    def __init__(
        self, config: TrainConfig, parts: Mapping[str, Any], *, hashes_objects: bool = True, hashes_model: bool = False
    ) -> None:
        self._config = config
        self._hashes_objects = hashes_objects
        self._unhashed = {"data"} if hashes_model else {"data", *MODEL_PARTS}
        imported = _import_configured_objects(config)  # all ranks import them in the same order
        self._imported_objects = {part: value for part, value in imported.items() if part not in self._unhashed}
        self.passed_parts = {
            part: value
            for part, value in parts.items()
            if part not in (*CALLBACK_NAMES, *self._unhashed) and _is_user_object(value)
        }
        self.python = f"{sys.version_info.major}.{sys.version_info.minor}"
        files: dict[str, str] = {}
        for value in self._imported_objects.values():
            _add_module_hashes(value, files)
        self._objects = self._hash_objects()
        for hashes in self._objects.values():
            files = _hash_module_files(hashes.imported) | files
        self.checksums = {name: Checksum(digest) for name, digest in files.items()}
        for part, hashes in self._objects.items():
            self.checksums |= _checksums_of_part(part, hashes)
        if "scheduler" in self._objects and self._objects["scheduler"].reads_config:
            self.checksums["scheduler: the steps in its TrainConfig"] = Checksum(str(config.steps))

    def _hash_objects(self) -> dict[str, ObjectHashes]:
        if not self._hashes_objects:
            return {}
        objects = self._imported_objects | self.passed_parts
        return {part: ObjectHashes(value) for part, value in objects.items()}

    @contextmanager
    def ignoring_own_changes(self) -> Iterator[None]:
        """Wrap a block that runs the code. What the code changes itself, such as a counter or a cache, is no edit."""
        try:
            yield
        finally:
            self._remember_changes_by_run()

    def _remember_changes_by_run(self) -> None:
        for part, hashes in self._hash_objects().items():
            for name, (digest, identity) in hashes.by_name.items():
                before = self.checksums.get(f"{part}: {name}")
                if before is not None and before.digest != digest:
                    _CHECKSUMS_BEFORE_RUNS[name, identity, digest] = before

    def changed_names(self, stored: Checksums, stored_python: str | None) -> list[str]:
        """Return the names of the checksums that differ from the `stored` ones. Changed files hide other changes."""
        own_parts = _parts_in(self.checksums)
        stored_parts = _parts_in(stored) - {f"{part}: " for part in self._unhashed}
        other_parts = stored_parts - own_parts
        if stored_python is not None:
            other_parts |= own_parts - stored_parts
        if other_parts:
            return sorted(other_parts)
        # A name that only one side has shows in the hash of the code that reads it.
        differing = differing_names(self.checksums, stored)
        changed = [name for name in differing if stored[name].digest]  # an old record may have none
        changed = [name for name in changed if not _has_gained_metrics(name, self.checksums, stored)]
        if files := [name for name in changed if ": " not in name]:
            return files
        if stored_python == self.python:
            return changed
        # Bytecode differs between versions of Python, whereas files do not.
        return [name for name in changed if not self._is_covered_by_file_hash(name.partition(":")[0])]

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
        names = _format_changed_names(changed)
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

    def _is_covered_by_file_hash(self, part: str) -> bool:
        """Return whether the hashes of files cover a part."""
        if part in self.passed_parts or "#" in getattr(self._config, part):  # see `import_path_of`
            return False
        return getattr(self._imported_objects[part], "__module__", None) != "__main__"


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


def _format_changed_names(names: list[str]) -> str:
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
    """Hash the files of the user's modules that may not be imported yet."""
    hashes = {}
    for name in modules:
        with suppress(ImportError, ValueError):
            package = find_spec(name.partition(".")[0])
            if package is None or is_library({"__name__": name, "__file__": package.origin}):
                continue  # looking for a submodule would import the library
            spec = find_spec(name)
            if spec is not None and _is_user_module(name, spec.origin):
                hashes[name] = hash_of_file(str(spec.origin))
    return hashes


def _is_user_module(module: str, file: str | None) -> bool:
    has_source = file is not None and file.endswith(".py") and Path(file).is_file()
    return has_source and not is_library({"__name__": module, "__file__": file})


def _module_hash(module: ModuleType) -> str:
    name = module.__name__
    if name not in _MODULE_HASH_CACHE or _MODULE_HASH_CACHE[name].spec is not module.__spec__:
        _MODULE_HASH_CACHE[name] = _LoadedModule(module.__spec__, hash_of_file(str(module.__file__)))
    return _MODULE_HASH_CACHE[name].digest
