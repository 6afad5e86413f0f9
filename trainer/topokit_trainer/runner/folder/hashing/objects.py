"""Hash a function or another object, with the user's functions, classes and variables that it reaches.

Source text would not do: a notebook has none for classes, and a closure's values are not in it. Pickles would not
either, because they hold file names and line numbers, which change whenever a cell runs again. Run folders store the
hashes, so a change of how they are computed needs a new version of ``identity.json``.

`make hashes` tests this file on each version of Python, without NumPy and PyTorch.
"""

from __future__ import annotations

import hashlib
import inspect
import os
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial, singledispatch
from types import FunctionType, MappingProxyType
from typing import Any, cast

import torch

from topokit_trainer.common.torch_private import MODULE_REGISTRIES, pop_hooks
from topokit_trainer.runner.config.code_records import Kind
from topokit_trainer.runner.folder.hashing.attributes import (
    ATTRIBUTE_OPCODES,
    Instructions,
    entries_of,
    follow_reads,
    members_of_instance,
    names_in_library,
    without_constant_getattr,
)
from topokit_trainer.runner.folder.hashing.bytecode import canonical_instructions, imported_names
from topokit_trainer.runner.folder.hashing.user_code import closure_variables, defined_members, is_user_code
from topokit_trainer.runner.folder.hashing.values import (
    GENERATOR_TYPES,
    PRIMITIVE_TYPES,
    FloatValues,
    is_from_topokit,
    is_plain,
    is_report,
    parts_of_value,
    without_private_values,
)

ACTIVE_TYPES = (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.utils.data.Dataset)
DISPATCHER_CODE = cast("FunctionType", singledispatch(len)).__code__
REFLECTION_NAMES = {"getattr", "vars", "__dict__", "attrgetter", "methodcaller"}  # they may read any attribute
MAX_ACCESS_LENGTH = 16  # instructions that are followed after a variable
MAX_NAMED_ENTRIES = 500  # in one variable; further ones are samples, not settings


@dataclass
class Reached:
    """A function, class or variable with its hash.

    Attributes
    ----------
    kind, home
        See `Hashed`.
    outline, floats
        The hash without the values of the floats, and those floats and their arrays.
    references : list of str
        The names of the other hashes that stand for its parts.
    is_verbatim : bool
        Whether the hash covers the whole value as it is, apart from the user's functions and classes in it.
    is_attribute : bool
        Whether it is an attribute of a layer, or of another object that runs.
    """

    value: Any
    kind: Kind
    home: str = ""
    digest: str = ""
    outline: str = ""
    floats: list[Any] = field(default_factory=list)
    references: list[str] = field(default_factory=list)
    is_verbatim: bool = True
    is_attribute: bool = False

    @property
    def identity(self) -> int:
        """The `id` of a variable. Code has none, because a cell that runs again defines the same."""
        return 0 if self.kind == "code" else id(self.value)


class ObjectHashes:
    """The hashes of an object, and of all that it reaches.

    Parameters
    ----------
    known : dict
        A name for each object that is compared elsewhere, by its `id`.
    mentions : dict
        The `mentions` in other code that gets this object.
    is_probed : bool
        Whether the object's results are compared too. Absolute paths then do not count, nor do the private numbers and
        texts of a library's objects, such as the `id` that ``torch.compile`` keeps.
    counts_generators : bool
        Whether the states of random generators count.
    names_keywords : bool
        Whether the keywords of a `functools.partial` get hashes of their own.

    Attributes
    ----------
    by_name : dict
        The name of the object itself is empty.
    mentions : dict
        For each attribute that the code names, the instructions that follow it in each place.
    imported : set of str
        The modules that functions import when they are called.
    """

    def __init__(
        self,
        root: object,
        known: Mapping[int, str] | None = None,
        mentions: Mapping[str, list[Instructions]] | None = None,
        *,
        is_probed: bool = False,
        counts_generators: bool = True,
        names_keywords: bool = True,
    ) -> None:
        self.by_name: dict[str, Reached] = {}
        self.mentions = defaultdict(list, {key: list(places) for key, places in (mentions or {}).items()})
        self.imported: set[str] = set()
        self._known = known or {}
        self._is_probed = is_probed
        self._counts_generators = counts_generators
        self._names_keywords = names_keywords
        self._unnamed: set[int] = set()  # the dictionaries whose entries get no hashes of their own
        self._waiting: deque[str] = deque()
        self._names_by_id: dict[int, str] = {}
        self._unreached: list[tuple[str, str, Any]] = []  # attributes that count if code names them
        self._entries: list[tuple[str, str]] = []  # the key of each entry of an object, and the name of its hash
        self._named_keys: set[str] = set()  # by this object's code, or as the keywords of a partial
        self._queue("", root)
        while self._waiting or self._queue_mentioned_attributes():
            name = self._waiting.popleft()
            self._hash(self.by_name[name], name)
        for key, name in self._entries:  # after `helper(args)`, the helper may read `given.steps`
            if key in self._named_keys and is_plain(self.by_name[name].value):
                self.by_name[name].kind = "value"

    def _queue(self, name: str, value: Any, settings: str | None = None) -> str:
        """Give a value a hash of its own, and return its name. `settings` names the object that it is an entry of."""
        unique = name
        number = 1
        while unique in self.by_name and not _is_same(self.by_name[unique].value, value):
            number += 1
            unique = f"{name}#{number}"
        if unique not in self.by_name:
            self.by_name[unique] = Reached(value, "setting", settings or "")
            self._waiting.append(unique)
            if not _is_immutable(value):
                self._names_by_id.setdefault(id(value), unique)
        reached = self.by_name[unique]
        if is_user_code(value):
            reached.kind, reached.home = "code", str(value.__module__)
        elif settings is None:  # if code reads a value itself, it is no mere entry
            reached.kind = "value" if is_plain(value) or _is_active(value) else "object"
        elif reached.kind == "setting" and not (is_plain(value) or _is_list_of_plain_values(value)):
            reached.kind = "value" if _is_active(value) else "object"
        return unique

    def _queue_part(self, name: str, value: Any, settings: str | None = None) -> str:
        """Like `_queue`, but an object keeps the name that it has. This ends cycles."""
        if id(value) in self._names_by_id:
            return self._names_by_id[id(value)]
        return self._queue(name.lstrip("."), value, settings)

    def _queue_mentioned_attributes(self) -> bool:
        """Queue what the code so far reads of the unreached attributes, and return whether there is anything new."""
        reads_all = not REFLECTION_NAMES.isdisjoint(self.mentions)
        for name, key, value in self._unreached:
            for following in [[]] if reads_all else self.mentions.get(key, ()):
                path, read = follow_reads(name, value, following)
                self._queue_part(path, read)
        return bool(self._waiting)

    def _hash(self, reached: Reached, name: str | None) -> str:
        """Hash a value by a depth-first traversal of its parts. A member of a set has no name."""
        digest = hashlib.sha256()
        outline = hashlib.sha256()
        seen: dict[int, tuple[int, object]] = {}  # it keeps the objects, so that their ids are not reused
        stack = self._definition_parts(reached, name or "") if reached.kind == "code" else [reached.value]
        while stack:
            value = stack.pop()
            if isinstance(value, str | os.PathLike) and reached.kind != "code":
                value = self._with_comparable_path(value, reached)
            if type(value) is float:
                value = FloatValues(value, value)
            if type(value) is FloatValues:
                digest.update(f"{value.bits!a},".encode())
                reached.floats.append(value.values)
            elif type(value) in PRIMITIVE_TYPES:
                digest.update(f"{value!a},".encode())
                outline.update(f"{value!a},".encode())
            elif is_user_code(value):
                stack.append(self._queue(value.__qualname__, value))
            elif id(value) in self._known:
                stack.append(self._known[id(value)])
            elif id(value) in seen:
                stack += ["seen", seen[id(value)][0]]
            else:
                if not isinstance(value, tuple | frozenset):  # Python may or may not share equal constants
                    seen[id(value)] = len(seen), value
                parts = self._object_parts(value, reached, name)
                # A function of topokit may get a cache, and a class a metaclass.
                stack += [*parts, len(parts), "topokit" if is_from_topokit(value) else type(value).__name__]
        reached.digest = digest.hexdigest()[:16]
        reached.outline = outline.hexdigest()[:16]
        return reached.digest

    def _with_comparable_path(self, value: str | os.PathLike[str], reached: Reached) -> str:
        text = os.fsdecode(value)
        if os.path.isabs(text) and self._is_probed:
            text = "an absolute path"
        elif os.sep in text and value is reached.value:
            text = os.path.normpath(text)
        reached.is_verbatim &= text == value
        return text

    def _definition_parts(self, reached: Reached, name: str) -> list[Any]:
        """Return what defines a class or function of the user."""
        code = reached.value
        if isinstance(code, type):
            members = {key: self._queue(f"{code.__qualname__}.{key}", x, name) for key, x in defined_members(code)}
            self._entries += members.items()
            return [*code.__bases__, *members.values()]
        instructions = list(canonical_instructions(code.__code__))
        self.imported.update(imported_names(instructions, code.__globals__.get("__package__")))
        # Of a default such as `args=args`, the code reads parts, as of any variable.
        arguments = code.__code__.co_varnames[: code.__code__.co_argcount]
        defaults = dict(zip(arguments[::-1], (code.__defaults__ or ())[::-1], strict=False))
        defaults = dict(reversed(defaults.items())) | (code.__kwdefaults__ or {})
        objects = {key: x for key, x in defaults.items() if hasattr(x, "__dict__") and not callable(x)}
        others = [*(x for key, x in defaults.items() if key not in objects), *vars(code).values()]
        reads = without_constant_getattr(instructions)
        reached.is_verbatim = not objects and len(reads) == len(instructions)
        self._queue_reads(reached, reads, closure_variables(code) | objects)
        names = [self._queue(f"a default of {code.__qualname__}", each) for each in others]
        return [instructions, reached.references, names]

    def _queue_reads(self, reached: Reached, instructions: Instructions, enclosed: dict[str, Any]) -> None:
        """Queue the variables that a function reads, and note the attributes that it names."""
        for place, (operation, key) in enumerate(instructions):
            following = instructions[place + 1 : place + MAX_ACCESS_LENGTH]
            is_global = operation in ("LOAD_GLOBAL", "LOAD_NAME")
            is_local = operation.startswith("LOAD") and ("DEREF" in operation or "FAST" in operation)
            scope = reached.value.__globals__ if is_global else enclosed
            if instructions[place - 1] == ("LOAD_GLOBAL", "super") and (is_global or is_local):
                reached.is_verbatim = False  # `super(Net, self)` does not run the constructor of Net
            elif (is_global or is_local) and key in scope and not _is_cell_for_closure(operation, key, reached.value):
                path, read = follow_reads(key, scope[key], following)
                reached.references.append(self._queue(path, read))
                reached.is_verbatim &= path == key or not isinstance(scope[key], type)
            if operation in ATTRIBUTE_OPCODES:
                self.mentions[key].append(following)
                self._named_keys.add(key)
            elif type(key) is str and (operation == "LOAD_CONST" or key in REFLECTION_NAMES):
                self.mentions[key].append([])
                self._named_keys.add(key)

    def _object_parts(self, value: Any, reached: Reached, name: str | None) -> list[Any]:
        """Return the values that make up an object, which is the variable `name` or a part of it."""
        if type(value) is tuple or _is_list(value):
            return self._parts_of_sequence(value if type(value) is tuple else list(value), reached)
        if isinstance(value, GENERATOR_TYPES) and not self._counts_generators:
            return [type(value)]
        reached.is_verbatim &= type(value) is not torch.nn.Parameter
        if isinstance(value, set | frozenset):
            if name is None and not all(map(is_plain, value)):
                return [len(value)]  # within another set, it may lead back to that one
            return sorted(self._hash(Reached(member, "object"), None) for member in value)  # their order varies
        if isinstance(value, FunctionType) and value.__code__ is DISPATCHER_CODE:
            own = [pair for pair in vars(value)["registry"].items() if is_user_code(inspect.unwrap(pair[1]))]
            reached.is_verbatim &= not own
            return [*parts_of_value(value), *own]
        if is_report(value) and name is not None:
            metrics = value.to_dict() if hasattr(value, "to_dict") else {"rows": value.rows}
            for key, metric in metrics.items():  # one by one, because a new version may add one
                self._queue_part(f"{name}.to_dict()[{key!r}]", metric)
        if type(value) is partial:
            self._named_keys.update(value.keywords)
            if not self._names_keywords:
                self._unnamed.add(id(value.keywords))
        entries = dict(value) if type(value) is MappingProxyType else entries_of(value)
        if entries is None:
            return parts_of_value(value, with_private=not self._is_probed)
        if self._is_probed and _is_active(value) and not is_user_code(type(value)):
            entries = without_private_values(entries)
        is_small = len(reached.references) + len(entries) <= MAX_NAMED_ENTRIES
        if name is not None and _is_active(value) and (is_small or value is reached.value):
            reached.is_verbatim = False
            return self._parts_of_active_object(value, entries, reached, name)
        members = [pair[1:] for pair in members_of_instance(type(value), entries)]
        reached.is_verbatim &= type(value) is dict
        if name is None or not is_small or id(value) in self._unnamed or set(map(type, entries)) != {str}:
            return [*members, tuple(entries), tuple(entries.values())]
        reached.is_verbatim = False
        pattern = "{}[{!r}]" if type(value) is dict and value is reached.value else "{}.{}"
        names = [self._queue_part(pattern.format(name, key), x, name) for key, x in entries.items()]
        reached.references += names
        self._entries += zip(entries, names, strict=True)
        return [*members, sorted(zip(entries, names, strict=True))]

    def _parts_of_sequence(self, items: list[Any] | tuple[Any, ...], reached: Reached) -> list[Any]:
        kinds = set(map(type, items))
        if kinds == {float}:
            return [FloatValues(items, repr(items))]
        may_have_paths = self._is_probed and reached.kind != "code" and str in kinds
        if kinds <= PRIMITIVE_TYPES and not (may_have_paths and any(os.path.isabs(str(x)) for x in items)):
            return [repr(items)]
        return list(items)

    def _parts_of_active_object(self, value: Any, attributes: dict[str, Any], reached: Reached, name: str) -> list[Any]:
        """Queue the attributes and methods of a layer, or of another object that runs, and return its structure.

        Its plain values, tensors and layers always count. The rest counts if a library or the user's code names it.
        """
        kind = type(value)
        libraries = [base for base in kind.__mro__ if not is_user_code(base)]
        named_by_library = frozenset().union(*map(names_in_library, libraries))
        hooks = pop_hooks(attributes)
        held = {key: x for registry in MODULE_REGISTRIES for key, x in attributes.pop(registry, {}).items()}
        for key, x in (attributes | held).items():
            always = key in held or is_plain(x) or key in named_by_library or not is_user_code(kind)
            if not always:
                self._unreached.append((f"{name}.{key}", key, x))
            elif id(x) not in self._known:
                reached.references.append(self._queue_part(f"{name}.{key}", x))
                self.by_name[reached.references[-1]].is_attribute = True
        overrides = []
        for base, key, member in members_of_instance(kind, attributes):
            if key.startswith("__") or key in named_by_library or any(hasattr(x, key) for x in base.__mro__[1:]):
                overrides.append(self._queue(f"{base.__qualname__}.{key}", member))
            else:
                self._unreached.append((f"{base.__qualname__}.{key}", key, member))
        # A new version of a library may add attributes to its classes, or move these.
        own_keys = sorted(attributes.keys() - named_by_library) if is_user_code(kind) else []
        shapes = [(key, tuple(x.shape) if isinstance(x, torch.Tensor) else x is None) for key, x in held.items()]
        return [kind.__name__, libraries[0].__name__, own_keys, shapes, overrides, hooks]


def _is_active(value: Any) -> bool:
    """Return whether an object runs code, instead of only holding settings. Layers and losses are callable."""
    return isinstance(value, ACTIVE_TYPES) or (callable(value) and not isinstance(value, dict))


def _is_list_of_plain_values(value: Any) -> bool:
    return _is_list(value) and all(map(is_plain, value))


def _is_list(value: Any) -> bool:
    return type(value) is list or type(value).__module__ == "omegaconf.listconfig"


def _is_immutable(value: Any) -> bool:
    return is_plain(value) or isinstance(value, tuple | frozenset)


def _is_same(one: Any, other: Any) -> bool:
    """Compare numbers and texts by value, because a copy in another process may or may not share them."""
    return one is other or (is_plain(one) and is_plain(other) and repr(one) == repr(other))


def _is_cell_for_closure(operation: str, key: str, function: FunctionType) -> bool:
    """From Python 3.13, LOAD_FAST also passes a variable on to an inner function, whose own reads are found too."""
    return "FAST" in operation and key in function.__code__.co_freevars
