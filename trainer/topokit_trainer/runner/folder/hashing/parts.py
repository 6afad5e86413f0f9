"""Hash the user's parts of a run: the code that runs during training, and what the other functions have built."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from topokit.errors import InputError
from topokit_trainer.common.checksums import Checksum, float_sums
from topokit_trainer.common.seeding import import_with_fixed_seed
from topokit_trainer.common.specs import name_of_function, parse_function
from topokit_trainer.runner.config.code_records import Hashed, Hashes
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.hashing.attributes import Instructions
from topokit_trainer.runner.folder.hashing.objects import ObjectHashes
from topokit_trainer.runner.folder.hashing.user_code import hash_module_files
from topokit_trainer.runner.folder.once import current_command

IMPORTABLE_SETTINGS = ("algorithm", "problem", "data", "model", "loss")  # in the order in which a new run imports them
CALLBACK_NAMES = ("on_evaluation", "on_step", "report")  # they do not affect the results
BUILT_PARTS = ("data", "model", "optimizer", "scheduler")  # only what their functions return counts
PROBED_PARTS = ("data", "model", "loss")  # their samples and results show what they have read from a path
# By a variable's name, identity and hash after a run: its checksum before the first run that changed it.
_CHECKSUMS_BEFORE_RUNS: dict[tuple[str, int, str], Checksum] = {}


class UserParts:
    """The objects that the settings name, and those that a script passes. Only with `is_hashed` do they get hashes.

    Attributes
    ----------
    objects : dict
        By part, such as "loss".
    code : dict
        The hashes of the parts that run during training.
    changes : dict
        By name and present hash, the checksum that counts instead, because a run has changed the variable.
    """

    def __init__(self, config: TrainConfig, passed: Mapping[str, Any], *, is_hashed: bool = True) -> None:
        self.objects = import_named_objects(config)  # all ranks import them in the same order
        for part, value in passed.items():
            if part not in CALLBACK_NAMES and not isinstance(value, str | None):
                self.objects[part] = value
        self.python = f"{sys.version_info.major}.{sys.version_info.minor}"
        self.is_hashed = is_hashed
        self.code: Hashes = {}
        self.changes: dict[tuple[str, str], Checksum] = {}
        self._mentions: dict[str, list[Instructions]] = {}
        self._watched: dict[str, tuple[Callable[[], ObjectHashes], Hashes]] = {}
        for part, value in self.objects.items():
            if is_hashed and part not in BUILT_PARTS:
                self._add_code(part, value)

    def _add_code(self, part: str, value: object) -> None:
        """Hash a part once in a command, which keeps it alive."""
        walk = partial(ObjectHashes, value, is_probed=part in PROBED_PARTS)
        cache = current_command().code
        if (part, id(value)) not in cache:
            walked = walk()
            cache[part, id(value)] = self._checksums(part, walked), walked.mentions
        hashes, mentions = cache[part, id(value)]
        self.code |= hashes
        self._watched[part] = walk, hashes
        for key, places in mentions.items():
            self._mentions.setdefault(key, []).extend(places)

    def hash_built(self, part: str, built: object, known: Mapping[int, str] | None = None) -> Hashes:
        """Hash what one of the user's functions has returned, before it runs. `known` is as in `ObjectHashes`."""
        if not self.is_hashed or part not in self.objects:
            return {}
        # A run seeds the generators of a model itself, and those of a dataset may have no seed.
        walk = partial(
            ObjectHashes, built, known, self._mentions, is_probed=part in PROBED_PARTS, counts_generators=False
        )
        hashes = self._checksums(part, walk())
        self._watched[part] = walk, hashes
        return hashes

    def _checksums(self, part: str, walked: ObjectHashes) -> Hashes:
        hashes = {}
        for short_name, reached in walked.by_name.items():
            name = f"{part}: {short_name}"
            checksum = _CHECKSUMS_BEFORE_RUNS.get((short_name, reached.identity, reached.digest))
            checksum = checksum or current_command().changes_of_caller.get((name, reached.digest))
            if checksum is not None:
                self.changes[name, reached.digest] = checksum
            elif reached.floats and reached.kind != "code":  # a constant in code is exact
                checksum = Checksum(reached.digest, reached.outline, float_sums(reached.floats))
            hashes[name] = Hashed(checksum or Checksum(reached.digest), reached.kind, reached.home)
        # The objects cover what is loaded, but not a module that a function imports when it is called.
        for module, digest in hash_module_files(walked.imported, with_imports=True).items():
            hashes[f"{part}: the file of {module}"] = Hashed(Checksum(digest), "value")
        return hashes

    @contextmanager
    def ignoring_own_changes(self) -> Iterator[None]:
        """Wrap a block that runs the code. What the code changes itself, such as a counter or a cache, is no edit."""
        try:
            yield
        finally:
            for part, (walk, before) in list(self._watched.items()):
                for name, reached in walk().by_name.items():
                    old = before.get(f"{part}: {name}")
                    is_built_anew = part in BUILT_PARTS and reached.is_attribute
                    if old is not None and old.checksum.digest != reached.digest and not is_built_anew:
                        _CHECKSUMS_BEFORE_RUNS[name, reached.identity, reached.digest] = old.checksum
                if part in BUILT_PARTS:  # the walk would keep it in memory
                    del self._watched[part]

    def hash_as_passed(self, part: str) -> tuple[Hashes, ObjectHashes]:
        """Hash a part as it was passed, even if it is a function that only builds something."""
        options = {"is_probed": part in PROBED_PARTS, "counts_generators": part != "data", "names_keywords": False}
        walked = ObjectHashes(self.objects[part], None, None, **options)
        return self._checksums(part, walked), walked


def hash_arguments(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Return the hash that a copy of each argument has in the user's objects."""
    return {name: ObjectHashes(value).by_name[""].digest for name, value in arguments.items()}


def import_named_objects(config: TrainConfig) -> dict[str, Any]:
    """Import the objects that the settings name as ``module:name``."""
    objects = {}
    for name in IMPORTABLE_SETTINGS:
        path = (getattr(config, name) or "").partition(",")[0]
        if ":" in path and "=" not in path and not path.startswith("text:"):
            with suppress(InputError):  # the script may pass its own model or data in place of this setting
                objects[name] = import_with_fixed_seed(path, f"--{name}")
    if name_of_function(config.compressor):
        path, _ = parse_function(config.compressor)  # its parameters count as a part of the setting
        objects["compressor"] = import_with_fixed_seed(path, "--compressor")
    return objects
