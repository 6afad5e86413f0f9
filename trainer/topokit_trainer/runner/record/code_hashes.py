"""Hashes of the user's own code and partition file, so that a run does not resume after one of them changed."""

from __future__ import annotations

import hashlib
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import IntEnum
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from topokit.errors import InputError, join_with_and
from topokit.text.files import read_bytes
from topokit_trainer.common.messages import warn
from topokit_trainer.common.seeding import import_with_fixed_seed
from topokit_trainer.common.specs import name_of_function
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.given_partition import is_given_partition
from topokit_trainer.runner.local.losses import cross_entropy
from topokit_trainer.runner.option_values import PARTITIONS
from topokit_trainer.runner.record.float_sums import differ_by_rounding, float_checksums
from topokit_trainer.runner.record.object_hashes import INITIAL_WEIGHTS_KEY, ObjectHashes, is_library
from topokit_trainer.runner.stored_run import CODE_KEY, SETTINGS_FILE, StoredRun

# The record has the hash of each module's file under its name, and those of objects under "part: name".
PARTITION_KEY = "--partition"  # the name of that file's hash, which no module can have
PYTHON_VERSION_KEY = "--python"  # the version whose bytecode was hashed
SCHEME_KEY = "--scheme"  # the number of the `HashScheme`, if objects were hashed
FLOAT_SUMS_KEY = "--floats"  # the `float_checksums` of the variables that hold floats, by the names of their hashes
IMPORTABLE_SETTINGS = ("algorithm", "problem", "data", "model", "loss")  # in the order in which a new run imports them
CALLBACK_NAMES = ("on_evaluation", "on_step", "report")  # they do not affect the results
# By module. A file may be edited while a sweep runs the old code.
_MODULE_HASH_CACHE: dict[str, _LoadedModule] = {}
# By a variable's name, identity and hash after a run: its hash before the first run that changed it.
_HASHES_BEFORE_RUNS: dict[tuple[str, int, str], str] = {}


class HashScheme(IntEnum):
    """How a record was computed. A change to the hashes of objects needs a new number."""

    FILES = 1  # up to topokit 0.7, which hashed no objects
    PRIVATE_NAMES = 2  # 0.8 to 0.12, whose hashes included topokit's private names
    PUBLIC_NAMES = 3


CURRENT_SCHEME = max(HashScheme)


def _scheme_of(record: Mapping[str, Any]) -> int:
    """Return the number of a record's scheme. Up to topokit 0.13, only its keys show it."""
    if SCHEME_KEY in record:
        return int(record[SCHEME_KEY])
    if "--names" in record:
        return HashScheme.PUBLIC_NAMES
    return HashScheme.PRIVATE_NAMES if PYTHON_VERSION_KEY in record else HashScheme.FILES


class _LoadedModule(NamedTuple):
    """The hash of a module's file when the module was first seen."""

    spec: object  # a reload replaces it
    digest: str


class UserCodeHashes:
    """The user's code at the start of a run: what the settings name, and the `parts` that a script passes.

    `out` is the run's folder, on the rank that writes to it. Without a folder, no objects are hashed.
    """

    def __init__(self, config: TrainConfig, parts: Mapping[str, Any], out: Path | None) -> None:
        self._config = config
        self._out = out
        self._imported_objects = _import_configured_objects(config)  # all ranks import them in the same order
        self._passed_objects = {
            part: value for part, value in parts.items() if part not in CALLBACK_NAMES and _is_user_object(value)
        }
        self.record: dict[str, Any] = {PYTHON_VERSION_KEY: f"{sys.version_info.major}.{sys.version_info.minor}"}
        for value in self._imported_objects.values():
            _add_module_hashes(value, self.record)
        self._objects = self._hash_objects()
        for hashes in self._objects.values():
            self.record = _hash_module_files(hashes.imported) | self.record
        self.record |= _flatten_digests(self._objects)
        if self._objects:
            self.record[SCHEME_KEY] = CURRENT_SCHEME.value
        self._uncomparable: list[str] = []  # what `_changed_names` could not compare, in words
        sums = {}
        for part, hashes in self._objects.items():
            for name, (outline, arrays) in hashes.floats.items():
                sums[f"{part}: {name}"] = float_checksums(outline, arrays)
        if sums:
            self.record[FLOAT_SUMS_KEY] = sums
        if out and config.partition not in PARTITIONS:
            self.record[PARTITION_KEY] = partition_hash(config)

    def _hash_objects(
        self, like: Mapping[str, str] | None = None, *, as_released: bool = False
    ) -> dict[str, ObjectHashes]:
        """Hash each part. `like` is a record of `HashScheme.PRIVATE_NAMES`, to compare the hashes with."""
        if not self._out:
            return {}
        hashes = {}
        for part, value in (self._imported_objects | self._passed_objects).items():
            names = None
            if like is not None:
                names = [name.removeprefix(f"{part}: ") for name in like if name.startswith(f"{part}: ")]
            hashes[part] = ObjectHashes(value, is_data=part == "data", as_released=as_released, stored_names=names)
        return hashes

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
                before = self.record.get(f"{part}: {name}", digest)
                if before != digest:
                    _HASHES_BEFORE_RUNS[name, identity, digest] = before

    def require_same(self) -> None:
        """Raise `InputError` if the folder holds a run of other code, and warn about what cannot be compared.

        These changes only warn: floats that differ by rounding, an option in ``args`` that the code never names and, if
        steps remain, the initial weights and the variables of ``evaluate``.
        """
        stored = StoredRun.to_resume(self._out, self._config.overwrite)
        if stored is None or not stored.has_settings:
            return
        out = stored.folder
        stored_hashes = stored.settings_or_empty(CODE_KEY)
        parts_then = stored.settings_or_empty("given").keys()
        omitted = sorted(parts_then - self._objects.keys() - {"data"})
        if omitted:
            raise InputError(
                f"{out} holds a run with your own {join_with_and(omitted)}; pass another --out or --overwrite"
            )
        changed = self._changed_names(stored_hashes)
        if PARTITION_KEY in changed:
            raise InputError(
                f"--partition {self._config.partition} differs from the file that the run in {out} began with; restore "
                "that file, or pass another --out or --overwrite"
            )
        stored_steps = stored.settings_or_empty().get("steps")
        changed = self._without_scheduler_steps(changed, stored_hashes, stored_steps)
        has_steps_left = stored_steps != self._config.steps or not stored.is_finished
        tolerated = self._names_allowed_to_change(has_steps_left)
        old_sums = stored_hashes.get(FLOAT_SUMS_KEY, {})
        new_sums = self.record.get(FLOAT_SUMS_KEY, {})
        in_both = old_sums.keys() & new_sums.keys()
        rounded = {name for name in in_both if differ_by_rounding(old_sums[name], new_sums[name])}
        refused = [name for name in changed if name not in tolerated | rounded]
        if refused:
            stored_python = stored_hashes.get(PYTHON_VERSION_KEY, self.record[PYTHON_VERSION_KEY])
            raise InputError(self._changed_code_message(refused, out / SETTINGS_FILE, stored_python))
        if changed:
            how = ", but no more than rounding would" if rounded.issuperset(changed) else ""
            advice = "if that affects the results, pass --overwrite"
            warn(f"{_format_changed_names(changed)} changed since the run in {out}{how}; {advice}")
        self._warn_of_uncomparable_code(out)

    def _without_scheduler_steps(
        self, changed: list[str], stored_hashes: Mapping[str, str], stored_steps: Any
    ) -> list[str]:
        """Drop the scheduler's variables that hold the number of steps, which may grow; see `notes_on_more_steps`."""
        old_digest = ObjectHashes(stored_steps).by_name[""].digest
        new_digest = ObjectHashes(self._config.steps).by_name[""].digest

        def holds_steps(name: str) -> bool:
            return stored_hashes.get(name) == old_digest and self.record.get(name) == new_digest

        return [name for name in changed if not (name.startswith("scheduler: ") and holds_steps(name))]

    def _changed_code_message(self, changed: list[str], file: Path, python: str) -> str:
        """Return the message for code that differs from that in `file`, which was hashed with Python `python`."""
        cause = ""
        if python != self.record[PYTHON_VERSION_KEY]:
            cause = f", perhaps only because it used Python {python}"
        names = _format_changed_names(changed)
        message = (
            f"the code of {names} changed since the run in {file.parent}{cause}; pass another --out or "
            f'--overwrite, or remove "{CODE_KEY}" from {file} if the change does not affect the results'
        )
        for part, hashes in self._objects.items():
            for name, hashed in hashes.by_name.items():
                is_variable = name and hashed.identity and name != INITIAL_WEIGHTS_KEY
                if is_variable and f"{part}: {name}" in changed:
                    return (
                        f"{message}. The {part} reads {name[:80]}, which now has another value. If that happens at "
                        "every start, as with time.time(), set the value inside the function, or in the class's "
                        "__init__; if it is random, give it a seed"
                    )
        return message

    def _names_allowed_to_change(self, has_steps_left: bool) -> set[str]:
        """Return the names of the values that often differ between two starts of an unchanged script."""
        names = {f"{part}: {name}" for part, each in self._objects.items() for name in each.unnamed_options()}
        if has_steps_left:  # no later step depends on these, which may be random or a time
            if "evaluate" in self._objects:
                variables = self._objects["evaluate"].by_name
                names.update(f"evaluate: {name}" for name, hashed in variables.items() if name and hashed.identity)
            names.add(f"model: {INITIAL_WEIGHTS_KEY}")
        return names

    def _warn_of_uncomparable_code(self, out: Path) -> None:
        if self._uncomparable:
            warn(
                f"cannot check whether {join_with_and(self._uncomparable, 6)} changed since the run in {out}; if so, "
                "pass --overwrite"
            )

    def _changed_names(self, stored_hashes: Mapping[str, str]) -> list[str]:
        """Return the names of the hashes that differ from `stored_hashes`. Changed files hide other changes."""
        scheme = _scheme_of(stored_hashes)
        if scheme == HashScheme.FILES or scheme > CURRENT_SCHEME:
            return self._changed_files(stored_hashes)
        self._uncomparable = [
            f"the {kind} in {part}" for part, hashes in self._objects.items() for kind in sorted(hashes.unreadable)
        ]
        parts = {name for name in stored_hashes.keys() ^ self.record.keys() if name.endswith(": ")}
        added_or_removed = parts - {"data: "}  # the fingerprint decides whether the samples are the same
        if added_or_removed:
            return sorted(added_or_removed)
        changed = _differing_names(self.record, stored_hashes)
        if files := [name for name in changed if ": " not in name]:
            return files
        if changed and scheme == HashScheme.PRIVATE_NAMES:
            changed = self._changed_since_release(stored_hashes)
        if stored_hashes[PYTHON_VERSION_KEY] == self.record[PYTHON_VERSION_KEY]:
            return changed
        # Bytecode differs between versions of Python, whereas files do not.
        return [name for name in changed if not self._is_covered_by_file_hash(name.partition(":")[0])]

    def _changed_files(self, stored_hashes: Mapping[str, str]) -> list[str]:
        """Compare only source text, for a record without hashes of objects that this version can compute."""
        self._uncomparable = [
            part for part in self._objects if part != "data" and not self._is_covered_by_file_hash(part)
        ]
        hashes = {name: digest for name, digest in self.record.items() if ": " not in name}
        for value in self._imported_objects.values():
            _add_script_source_hash(value, hashes)
        return _differing_names(hashes, stored_hashes)

    def _changed_since_release(self, stored_hashes: Mapping[str, str]) -> list[str]:
        """Return the names of the objects that differ from those in a folder of topokit 0.12 or earlier."""
        objects = self._hash_objects(stored_hashes)
        digests = _flatten_digests(objects)
        of_0_8 = _flatten_digests(self._hash_objects(stored_hashes, as_released=True))
        changed = []
        for key, digest in digests.items():
            if not digest or stored_hashes.get(key) in (digest, of_0_8.get(key), self.record.get(key), "", None):
                continue
            part, _, name = key.partition(": ")
            if name not in objects[part].with_private_names:
                changed.append(key)
                continue
            is_imported_by_name = getattr(objects[part].with_private_names[name], "__name__", None) == name
            if not (is_imported_by_name or self._is_covered_by_file_hash(part)):
                self._uncomparable.append(_format_changed_names([key]))
        return changed

    def _is_covered_by_file_hash(self, part: str) -> bool:
        """Return whether the hashes of files cover a part."""
        if part in self._passed_objects or "#" in getattr(self._config, part):  # see `import_path_of`
            return False
        return getattr(self._imported_objects[part], "__module__", None) != "__main__"


def _differing_names(record: Mapping[str, Any], stored_hashes: Mapping[str, str]) -> list[str]:
    names = [name for name in record if name not in (PYTHON_VERSION_KEY, SCHEME_KEY, FLOAT_SUMS_KEY)]
    # Samples have an empty hash. A name that only one side has shows in the hash of the code that reads it.
    return [name for name in names if record[name] and stored_hashes.get(name) not in (record[name], "", None)]


def _flatten_digests(objects: Mapping[str, ObjectHashes]) -> dict[str, str]:
    """Return the record's hashes of objects."""
    digests = {}
    for part, hashes in objects.items():
        for name, (digest, identity) in hashes.by_name.items():
            digests[f"{part}: {name}"] = _HASHES_BEFORE_RUNS.get((name, identity, digest), digest)
    return digests


def _format_changed_names(names: list[str]) -> str:
    """List the names of hashes for a message, with ``optimizer: lr`` written as ``optimizer (lr)``."""
    shortened = [name[:80].removesuffix(": ") for name in names]
    return join_with_and([re.sub(r"^(\w+): (.+)", r"\1 (\2)", name) for name in shortened], 4)


def _is_user_object(value: object) -> bool:
    """Return whether an argument is neither a default nor a name, which the settings record."""
    return value is not cross_entropy and not isinstance(value, str | None)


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


def partition_hash(config: TrainConfig) -> str:
    """Return the hash of the partition's file, or the name of a built-in partition."""
    if is_given_partition(config.partition):
        return Path(config.partition).name  # which has a hash in it
    if config.partition in PARTITIONS:
        return config.partition
    return _hash_source(read_bytes(config.partition))


def require_same_as_rank_0(rank: int, own: Mapping[str, object], first: Mapping[str, object]) -> None:
    """Raise `InputError` if what a rank has read from its files (`own`) differs from what rank 0 has (`first`)."""
    for what, value in own.items():
        if value != first[what]:
            raise InputError(
                f"rank {rank} has {what} {value}, rank 0 has {first[what]}; pass the same files to all ranks, and use "
                "a shared folder"
            )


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


def _add_script_source_hash(value: Any, hashes: dict[str, str]) -> None:
    """Add the hash of a script's definition, as topokit 0.7 recorded it."""
    if getattr(value, "__module__", None) == "__main__":
        with suppress(OSError, TypeError):  # an interactive session keeps no source
            hashes[value.__name__] = _hash_source(inspect.getsource(value).encode())
        for base in getattr(value, "__bases__", ()):
            _add_script_source_hash(base, hashes)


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
                hashes[name] = _hash_source(read_bytes(str(spec.origin)))
    return hashes


def _is_user_module(module: str, file: str | None) -> bool:
    has_source = file is not None and file.endswith(".py") and Path(file).is_file()
    return has_source and not is_library({"__name__": module, "__file__": file})


def _module_hash(module: ModuleType) -> str:
    name = module.__name__
    if name not in _MODULE_HASH_CACHE or _MODULE_HASH_CACHE[name].spec is not module.__spec__:
        source = Path(str(module.__file__)).read_bytes()
        _MODULE_HASH_CACHE[name] = _LoadedModule(module.__spec__, _hash_source(source))
    return _MODULE_HASH_CACHE[name].digest


def _hash_source(source: bytes) -> str:
    return hashlib.sha256(source.replace(b"\r\n", b"\n")).hexdigest()
