"""Hashes of the user's own code and partition file, so that a run does not resume after one of them changed."""

from __future__ import annotations

import hashlib
import inspect
import json
import site
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from topokit.errors import InputError
from topokit.text.files import read_bytes
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.option_values import PARTITIONS

KEY = "code"  # the entry of config.json
PARTITION = "--partition"  # the name of that file's hash, which no module can have
INSTALLED = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
# By module: its spec, which a reload replaces, and its hash. A file may be edited while a sweep runs the old code.
_LOADED: dict[str, tuple[object, str]] = {}


def code_hashes(config: TrainConfig) -> dict[str, str]:
    """Hash the user's modules that the settings name, those that they import, and the partition's file."""
    found: dict[str, str] = {}
    for name in ("algorithm", "data", "model", "loss"):  # in the order in which a new run imports them
        path = getattr(config, name).partition(",")[0]
        if ":" in path and not path.startswith("text:"):
            from topokit_trainer.common.seeding import import_seeded  # imported late, because it loads PyTorch

            with suppress(InputError):  # the script may pass its own model or data in place of this setting
                _add(import_seeded(path, f"--{name}"), found, named=True)
    if config.partition not in PARTITIONS:
        found[PARTITION] = partition_hash(config)
    return found


def partition_hash(config: TrainConfig) -> str:
    """Return the hash of the partition's file, or the name of a built-in partition."""
    return config.partition if config.partition in PARTITIONS else _hash(read_bytes(config.partition))


def require_same_as_first(rank: int, own: Mapping[str, object], first: Mapping[str, object]) -> None:
    """Raise `InputError` if what a rank has read from its files (`own`) differs from what rank 0 has (`first`)."""
    for what, value in own.items():
        if value != first[what]:
            raise InputError(
                f"rank {rank} has {what} {value}, rank 0 has {first[what]}; pass the same files to all ranks, and use "
                "a shared folder"
            )


def require_same_code(out: Path, config: TrainConfig) -> None:
    """Raise `InputError` if the folder holds a run that was made with another version of the user's code."""
    file = out / "config.json"
    then = {}
    with suppress(OSError, ValueError, TypeError, KeyError):  # without a record, there is nothing to compare
        then = dict(json.loads(file.read_bytes())[KEY])
    if config.overwrite or not then:
        return
    changed = [name for name, now in code_hashes(config).items() if then.get(name, now) != now]
    if PARTITION in changed:
        raise InputError(
            f"--partition {config.partition} differs from the file that the run in {out} began with; restore that "
            "file, or pass another --out or --overwrite"
        )
    if changed:
        raise InputError(
            f"the code of {' and '.join(changed)} changed since the run in {out}; pass another --out or --overwrite, "
            f'or remove "{KEY}" from {file} if the change does not affect the results'
        )


def _add(value: Any, found: dict[str, str], named: bool = False) -> None:
    """Add the hashes of the module that defines a class or function, and of the user's modules that it uses."""
    module = value if isinstance(value, ModuleType) else sys.modules.get(getattr(value, "__module__", ""))
    if module is None or module.__name__ in found:
        return
    if module.__name__ == "__main__":
        if named:
            _add_from_script(value, found)
    elif _is_own(module):
        found[module.__name__] = _module_hash(module)
        for used in list(vars(module).values()):
            if isinstance(used, ModuleType | type) or inspect.isfunction(used):
                _add(used, found)


def _add_from_script(value: Any, found: dict[str, str]) -> None:
    """Hash only the definition: the rest of a script has settings, such as the number of steps, that may change."""
    with suppress(OSError, TypeError):  # an interactive session keeps no source
        found[value.__name__] = _hash(inspect.getsource(value).encode())
    for base in getattr(value, "__bases__", ()):
        _add(base, found, named=True)


def _is_own(module: ModuleType) -> bool:
    file = vars(module).get("__file__") or ""
    ours = module.__name__.partition(".")[0] in ("topokit", "topokit_trainer")
    return not ours and file.endswith(".py") and not file.startswith(INSTALLED) and Path(file).is_file()


def _module_hash(module: ModuleType) -> str:
    name = module.__name__
    if name not in _LOADED or _LOADED[name][0] is not module.__spec__:
        _LOADED[name] = module.__spec__, _hash(Path(str(module.__file__)).read_bytes())
    return _LOADED[name][1]


def _hash(source: bytes) -> str:
    return hashlib.sha256(source.replace(b"\r\n", b"\n")).hexdigest()
