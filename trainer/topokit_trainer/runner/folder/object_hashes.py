"""Hash functions, classes and other objects as they are in memory, with the variables that their code reads.

Source text would not do: a notebook has none for classes, and a closure's values are not in it. Pickles would not
either, because they hold file names and line numbers, which change whenever a cell runs again.

Topokit's own functions and objects count by their public names and values, so that a new version changes no hash.
An object that cannot be pickled, such as a generator, counts only by its class. Run folders store the hashes, so the
way they are computed must not change.

Bytecode differs between versions of Python. `make hashes` tests this file on each of them, without its imports.
"""

from __future__ import annotations

import copyreg
import dis
import hashlib
import inspect
import random
import re
import site
import sys
import sysconfig
from argparse import Namespace
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cache, cached_property, partial, singledispatch
from importlib.util import resolve_name
from itertools import pairwise
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from topokit.schedule import Schedule
from topokit.schedule.recipe import hash_of_inputs, is_hashed_by_request
from topokit_trainer.runner.config.train_config import TrainConfig

LIBRARY_FOLDERS = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
PRIMITIVE_TYPES = {type(None), bool, int, float, complex, str, bytes}
CACHED_FUNCTION_TYPE = type(cache(len))
DISPATCHER_CODE = cast("FunctionType", singledispatch(len)).__code__
MAX_SEARCHED_ITEMS = 100  # a longer container holds samples, and is not searched for code
INITIAL_WEIGHTS_KEY = "initial weights"  # the name of the hash of all trainable parameters
# Python adds these operations for the sake of line numbers, or of long jumps.
IGNORED_OPCODES = {"NOP", "NOT_TAKEN", "EXTENDED_ARG"}
UNCONDITIONAL_JUMPS = {"JUMP", "JUMP_NO_INTERRUPT"}
INVERSE_JUMPS = {"POP_JUMP_IF_TRUE": "POP_JUMP_IF_FALSE", "POP_JUMP_IF_NOT_NONE": "POP_JUMP_IF_NONE"}
EXIT_OPCODES = {"RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"}
POPPING_OPCODES = {"STORE_FAST", "POP_TOP"}
CLASS_METADATA_NAMES = {"__firstlineno__", "__static_attributes__"}  # what Python stores in the body of a class
# Python 3.14's functions, which read the class's whole namespace.
ANNOTATION_FUNCTIONS = {"__annotate__", "__annotate_func__"}

ATTRIBUTE_OPCODES = {"LOAD_ATTR", "LOAD_METHOD"}
ENTRY = "LOAD_ENTRY"  # stands for a subscript with a constant
COMPUTED_ENTRY = "LOAD_ANY_ENTRY"  # stands for one with a variable
LOOKUP_METHODS = {"get", "pop"}
LOOKUP_CALL = "CALL_LOOKUP"  # follows an entry that one of them reads
VARIABLE_OPCODES = {"LOAD_FAST", "LOAD_GLOBAL", "LOAD_DEREF"}
# These read all attributes of some object, and the next ones all entries of the mapping before them.
ALL_ATTRIBUTES_NAMES = {"vars", "__dict__", "asdict", "astuple", "to_container", "to_object"}
ALL_ENTRIES_NAMES = {"DICT_MERGE", "DICT_UPDATE", "GET_ITER", "items", "values", "keys", "copy"}


@dataclass
class NamesInCode:
    """The names by which code can reach the attributes and entries of an object such as ``args``.

    Attributes
    ----------
    attributes, texts : set of str
        The attributes that it reads, and its strings.
    ends : set of str
        Those of both after which it reads no further attribute or entry, as ``model`` in ``build(cfg.model)``.
    indirect : set of str
        Those of both that it does not read straight from a global or enclosed variable, as in ``self.args.width``.
    unpacked, tables : set of str
        The variables whose entries it unpacks or iterates over, and those in which it looks up a variable key.
    entries : set of str
        The keys that it looks up, as in ``cfg["width"]`` or ``cfg.get("width")``.
    read_from : set of pairs
        Each variable with an attribute or a key that it reads from it. They show which object a parameter stands for.
    reads_all_attributes : bool
        Whether it has a call such as ``vars(args)``.
    """

    attributes: set[str] = field(default_factory=set)
    texts: set[str] = field(default_factory=set)
    ends: set[str] = field(default_factory=set)
    indirect: set[str] = field(default_factory=set)
    unpacked: set[str] = field(default_factory=set)
    tables: set[str] = field(default_factory=set)
    entries: set[str] = field(default_factory=set)
    read_from: set[tuple[str, str]] = field(default_factory=set)
    reads_all_attributes: bool = False

    def add_code(self, instructions: list[tuple[str, Any]], variables: Collection[str]) -> None:
        """Add the names in a function, which reads these global and enclosed `variables`."""
        steps = _with_lookups_as_steps(instructions)
        for (before, owner), (operation, argument), (following, next_argument) in zip(
            steps, steps[1:], steps[2:], strict=False
        ):
            if not operation.startswith("LOAD"):
                continue
            if not isinstance(argument, str):
                self.add_texts(argument)
                continue
            self.reads_all_attributes |= argument in ALL_ATTRIBUTES_NAMES
            next_name = next_argument if following in ATTRIBUTE_OPCODES else following
            if next_name in ALL_ENTRIES_NAMES:
                self.unpacked.add(argument)
            elif following == COMPUTED_ENTRY:
                self.tables.add(argument)
            if operation in ATTRIBUTE_OPCODES:
                self.attributes.add(argument)
            elif operation in ("LOAD_CONST", ENTRY):
                self.texts.add(argument)
            else:
                continue
            if operation == ENTRY:
                self.entries.add(argument)
            if operation != "LOAD_CONST" and isinstance(owner, str):
                self.read_from.add((owner, argument))
            is_argument = operation == "LOAD_CONST" and following not in ("COPY", "STORE_SUBSCR")
            is_argument |= following == LOOKUP_CALL
            if is_argument or before not in ("LOAD_GLOBAL", "LOAD_DEREF") or owner not in variables:
                self.indirect.add(argument)
            if following not in (*ATTRIBUTE_OPCODES, ENTRY) or next_name in ALL_ENTRIES_NAMES:
                self.ends.add(argument)

    def add_texts(self, value: object) -> None:
        """Add a string, or a short list of them, which may become the argument of ``getattr``."""
        is_short_list = isinstance(value, list | tuple | set | frozenset) and len(value) <= MAX_SEARCHED_ITEMS
        items: Any = value if is_short_list else [value]
        texts = {item for item in items if isinstance(item, str)}
        self.texts |= texts
        self.ends |= texts
        self.indirect |= texts

    def joined_with(self, others: Iterable[NamesInCode]) -> NamesInCode:
        """Add what other code names, because one part may read ``model.args``, which another part has stored."""
        joined = deepcopy(self)
        for other in others:
            joined.attributes |= other.attributes
            joined.texts |= other.texts
            joined.ends |= other.ends
            joined.indirect |= other.indirect
            joined.entries |= other.entries
        return joined

    def unpacks(self, variable: str, options: Mapping[str, Any]) -> bool:
        """Return whether the code may read any entry of a mapping, which it may have under the name of a parameter."""
        aliases = {owner for owner, key in self.read_from if key in options}
        return variable in self.tables or not self.unpacked.isdisjoint({variable, *aliases})

    def select(self, options: Mapping[str, Any], *, has_attributes: bool = True) -> dict[str, Any]:
        """Return the options that are named, or all of them if none is."""
        selected = {}
        for key, value in options.items():
            if key in self.texts or (has_attributes and key in self.attributes):
                is_passed_through = type(value) is dict and key not in self.ends
                selected[key] = self.select(value, has_attributes=has_attributes) if is_passed_through else value
        return selected or dict(options)


def _with_lookups_as_steps(instructions: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Make one step of ``a["b"]`` and ``a.get("b")``, as ``a.b`` is. Mark ``a[key]`` and ``a.get(key)`` after ``a``."""
    steps: list[tuple[str, Any]] = []
    for operation, argument in instructions:
        last_operation, last_argument = steps[-1] if steps else ("", None)
        is_lookup = last_operation in ATTRIBUTE_OPCODES and last_argument in LOOKUP_METHODS
        if operation == "BINARY_SUBSCR" and last_operation == "LOAD_CONST":
            steps[-1] = ENTRY, last_argument
        elif is_lookup and operation == "LOAD_CONST":
            steps[-1] = ENTRY, argument
            steps.append((LOOKUP_CALL, None))
        elif is_lookup and operation in VARIABLE_OPCODES:
            steps[-1] = COMPUTED_ENTRY, None
            steps.append((operation, argument))
        elif operation == "BINARY_SUBSCR":
            start_of_key = len(steps) - 1
            while steps[start_of_key][0] in (*ATTRIBUTE_OPCODES, ENTRY):
                start_of_key -= 1
            if steps[start_of_key][0] in VARIABLE_OPCODES:
                steps.insert(start_of_key, (COMPUTED_ENTRY, None))
            steps.append((operation, argument))
        else:
            steps.append((operation, argument))
    return steps


class ObjectHash(NamedTuple):
    """The hash of a function, class or variable, and a variable's `id`."""

    digest: str
    identity: int


class BytecodeOp(NamedTuple):
    """An operation of bytecode. The argument of a jump is the offset of its target."""

    offset: int
    operation: str
    argument: Any
    is_jump: bool = False


class FloatValues(NamedTuple):
    """A float, or an array or list of floats, and the value that stands for its exact bits in a hash."""

    values: Any
    bits: object


class _Registrations(list[tuple[type, Any]]):
    """The types and functions that the user has registered with `functools.singledispatch`."""


class _HashAndFloats(NamedTuple):
    """The result of hashing one object."""

    digest: str
    outline: str  # the hash without the values of the floats
    floats: list[Any]


class ObjectHashes:
    """The hashes of an object, and of the user's functions, classes and variables that it reaches.

    With `named`, only those attributes of an object such as ``args`` count that are named there. Without
    `counts_generators`, a generator of random numbers counts only by its class.

    Attributes
    ----------
    by_name : dict
        The hashes by name. The name of the object itself is empty.
    floats : dict
        By the same names: the hash of a variable without the values of its floats, and those floats and their arrays.
    names : NamesInCode
        Those in the code that the object reaches.
    has_options : bool
        Whether it reaches a whole object such as ``args``, so that `named` makes a difference.
    imported : set of str
        The modules that functions import when they are called.
    reads_config : bool
        Whether the object reaches a whole `TrainConfig`, whose hash leaves out the number of steps.
    reads_omegaconf : bool
        Whether it reaches a configuration of Hydra, which topokit 0.17 and earlier hashed in another way.
    """

    def __init__(self, root: object, named: NamesInCode | None = None, *, counts_generators: bool = True) -> None:
        self._named = named
        self._counts_generators = counts_generators
        self.names = NamesInCode()
        self.has_options = False
        self.by_name: dict[str, ObjectHash] = {}
        self.floats: dict[str, tuple[str, list[Any]]] = {}
        self.imported: set[str] = set()
        self.reads_config = False
        self.reads_omegaconf = False
        self._values_by_name: dict[str, Any] = {}
        self._queued_names: deque[str] = deque()
        self._option_groups = 0
        self._weights: list[tuple[str, list[Any]]] = []  # the hash and the floats of each parameter
        self._dispatchers: dict[FunctionType, bool] = {}  # of singledispatch, and whether each has been queued
        self._queue_for_hashing("", root)
        while self._queued_names or self._queue_registrations():
            name = self._queued_names.popleft()
            value = self._values_by_name[name]
            is_code = _is_user_code(value)
            digest, outline, floats = self._hash_object(value, name)
            identity = 0 if is_code or type(value) is _Registrations else id(value)
            self.by_name[name] = ObjectHash(digest, identity)
            if floats and not is_code:  # a constant in code is exact
                self.floats[name] = outline, floats
        if self._weights:
            digests = sorted(digest for digest, _ in self._weights)
            self.by_name[INITIAL_WEIGHTS_KEY] = ObjectHash(self._hash_unnamed(digests), id(root))
            self.floats[INITIAL_WEIGHTS_KEY] = "", [each for _, floats in self._weights for each in floats]

    def _queue_for_hashing(self, name: str, value: object) -> str:
        """Give a value a hash of its own, and return its name, which is numbered if another value has it."""
        unique_name = name
        number = 1
        while self._values_by_name.get(unique_name, value) is not value:
            number += 1
            unique_name = f"{name}#{number}"
        if unique_name not in self._values_by_name:
            self._values_by_name[unique_name] = value
            self._queued_names.append(unique_name)
        return unique_name

    def _queue_registrations(self) -> bool:
        """Queue the user's functions that `functools.singledispatch` may call, and return whether there are new ones.

        They come last, and have hashes of their own, so that the names and hashes of all else do not depend on them.
        """
        for function, is_queued in self._dispatchers.items():
            registry = {} if is_queued else vars(function)["registry"]
            own = _Registrations(pair for pair in registry.items() if _is_user_code(inspect.unwrap(pair[1])))
            if own:
                self._queue_for_hashing(f"the registrations of {function.__qualname__}", own)
        self._dispatchers = dict.fromkeys(self._dispatchers, True)
        return bool(self._queued_names)

    def _hash_unnamed(self, root: Any) -> str:
        """Hash an object that has no name, such as a member of a set."""
        return self._hash_object(root, None).digest

    def _hash_object(self, root: Any, name: str | None) -> _HashAndFloats:
        """Hash an object by a depth-first traversal of its parts."""
        digest = hashlib.sha256()
        outline = hashlib.sha256()
        floats = []
        seen: dict[int, tuple[int, object]] = {}  # it keeps the objects, so that their ids are not reused
        stack = self._definition_parts(root) if _is_user_code(root) else [root]
        while stack:
            value = stack.pop()
            if type(value) is float:
                digest.update(f"{value!a},".encode())
                floats.append(value)
            elif type(value) is FloatValues:
                digest.update(f"{value.bits!a},".encode())
                floats.append(value.values)
            elif type(value) in PRIMITIVE_TYPES:
                text = f"{value!a},".encode()
                digest.update(text)
                outline.update(text)
            elif _is_user_code(value):
                stack.append(self._queue_for_hashing(value.__qualname__, value))
            elif id(value) in seen:
                position, _ = seen[id(value)]
                stack += ["seen", position]
            else:
                if not isinstance(value, tuple | frozenset):  # Python may or may not share equal constants
                    seen[id(value)] = len(seen), value
                parts = self._object_parts(value, name)
                stack += [*parts, len(parts), _type_name(value)]
        return _HashAndFloats(digest.hexdigest()[:16], outline.hexdigest()[:16], floats)

    def _definition_parts(self, value: type | FunctionType) -> list[Any]:
        """Return what defines a class or function of the user."""
        if isinstance(value, type):
            members = [(name, x) for name, x in _user_defined_members(value) if name not in ANNOTATION_FUNCTIONS]
            return [
                *value.__bases__,
                *(self._queue_for_hashing(f"{value.__qualname__}.{name}", x) for name, x in members),
            ]
        instructions = list(_canonical_instructions(value.__code__))
        if not _is_made_by_dataclass(value):  # those methods name all fields
            self.names.add_code(instructions, value.__globals__.keys() | _closure_variables(value).keys())
        read = self._queue_variables_read(value, instructions)
        defaults = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values(), *vars(value).values()]
        self.names.add_texts(defaults)
        return [
            instructions,
            read,
            [self._queue_for_hashing(f"a default of {value.__qualname__}", each) for each in defaults],
        ]

    def _queue_variables_read(self, function: FunctionType, instructions: list[tuple[str, Any]]) -> list[str]:
        """Give each global or enclosed variable that a function reads a hash of its own, and note its imports."""
        cells = _closure_variables(function)
        read = []
        for place, (operation, name) in enumerate(instructions):
            is_global = operation in ("LOAD_GLOBAL", "LOAD_NAME")
            is_enclosed = operation.startswith("LOAD") and operation.endswith("DEREF")
            scope = function.__globals__ if is_global else cells
            if (is_global or is_enclosed) and name in scope:
                self.reads_omegaconf |= _is_omegaconf(scope[name])
                path, value = _follow_attribute_access(name, scope[name], instructions[place + 1 :])
                self.names.add_texts(value)
                read.append(self._queue_for_hashing(path, value))
        self.imported.update(_imported_names(instructions, function.__globals__.get("__package__")))
        return read

    def _queue_options(self, options: dict[str, Any], name_of: Callable[[str], str]) -> list[Any]:
        """Give each simple option a hash of its own."""
        if self._option_groups > MAX_SEARCHED_ITEMS:  # so many namespaces are samples
            return [tuple(options), tuple(options.values())]
        names = {
            key: self._queue_for_hashing(name_of(key), value)
            for key, value in options.items()
            if _is_plain_value(value)
        }
        self._option_groups += 1
        return [tuple(options), tuple((options | names).values())]

    def _named_options(self, options: dict[str, Any], name: str, owner: object) -> dict[str, Any]:
        """Return the attributes or entries of `owner` that count. It is the variable `name`, or a part of it."""
        self.has_options = True
        named = self._named
        variable = name.partition("#")[0].rpartition(".")[2]
        has_attributes = type(owner) is not dict
        if named is None or named.reads_all_attributes:
            return options
        if not _is_namespace(owner) and named.unpacks(variable, options):
            return options
        if not has_attributes and named.entries.isdisjoint(options):  # a table, whose keys may be any other strings too
            return options
        if named.indirect.isdisjoint(options):  # the object is passed on, but not to code that names any: to a library
            return options
        return named.select(options, has_attributes=has_attributes)

    def _object_parts(self, value: Any, name: str | None) -> list[Any]:
        """Return the values that make up an object, which is the variable `name` or a part of it."""
        if name is not None and _is_namespace(value):
            kind = [type(value)] if self._named is None else _members_beside_fields(type(value))
            options = self._named_options(vars(value), name, value)
            return [*kind, *self._queue_options(options, lambda key: f"{name}.{key}".lstrip("."))]
        if name and value is self._values_by_name[name] and _is_dict_of_options(value):
            options = self._named_options(value, name, value)
            return self._queue_options(options, lambda key: f"{name}[{key!r}]")
        if _is_omegaconf(value):
            self.reads_omegaconf = True
            content = _content_of_omegaconf(value)
            is_root = isinstance(content, dict) and value._get_parent() is None  # code has named any other node
            return [self._named_options(content, name or "", value) if is_root else content]
        if not self._counts_generators and _is_generator(value):
            return [type(value)]
        if type(value) is torch.nn.Parameter and value.requires_grad:
            return self._record_weight(value, name)
        if type(value) in (list, tuple):
            return _parts_of_sequence(value)
        if type(value) is _Registrations:
            return list(value)
        if isinstance(value, FunctionType) and value.__code__ is DISPATCHER_CODE:
            self._dispatchers.setdefault(value, False)
        if type(value) in (dict, MappingProxyType):
            return [tuple(value), tuple(value.values())]
        if isinstance(value, set | frozenset):
            return self._parts_of_set(value, name)
        if isinstance(value, TrainConfig):
            self.reads_config = True
        if name is not None and _is_from_topokit(value) and _is_report(value):
            self._queue_metrics(value, name)
        return _parts_of_other_object(value)

    def _queue_metrics(self, report: Any, name: str) -> None:
        """Give the metrics of a report, or of a table that compares schedules, a hash of their own."""
        if hasattr(report, "to_dict"):
            self._queue_for_hashing(f"{name}.to_dict()".lstrip("."), report.to_dict())
        else:
            self._queue_for_hashing(f"{name}.rows".lstrip("."), report.rows)

    def _record_weight(self, parameter: torch.nn.Parameter, name: str | None) -> list[Any]:
        """Add a trainable parameter to the hash of the initial weights. In its owner, only its shape counts."""
        position = 0 if name is None else len(self._weights)  # the members of a set have no order
        digest, _, floats = self._hash_object([position, parameter.detach()], None)
        self._weights.append((digest, floats))
        return [tuple(parameter.shape)]

    def _parts_of_set(self, members: set[Any] | frozenset[Any], name: str | None) -> list[Any]:
        """Return the sorted hashes of a set's members, because their order differs between processes."""
        if name is not None or all(map(_is_plain_value, members)):
            return sorted(map(self._hash_unnamed, members))
        return [len(members)]  # within another set, it may lead back to that one


def _parts_of_sequence(items: list[Any] | tuple[Any, ...]) -> list[Any]:
    kinds = set(map(type, items))
    if kinds == {float}:
        return [FloatValues(items, repr(items))]
    if kinds <= PRIMITIVE_TYPES:
        return [repr(items)]
    return list(items)


def _parts_of_other_object(value: Any) -> list[Any]:
    """Return the parts of an object that is no built-in container."""
    try:
        return (
            _parts_of_topokit_object(value)
            or _parts_of_library_code(value)
            or _parts_of_array_or_config(value)
            or _parts_from_pickling(value)
        )
    except Exception:  # an object may refuse to be pickled with any error
        return [type(value)]


def _type_name(value: object) -> str:
    if _is_from_topokit(value):
        return "topokit"  # a function may get a cache, and a class a metaclass
    return type(value).__name__


def _parts_of_topokit_object(value: Any) -> list[Any]:
    """Return the public parts of one of topokit's objects. The list is empty if it is hashed like any other."""
    is_identified_by_content = isinstance(value, Schedule) and not is_hashed_by_request(value)
    if not _is_from_topokit(value) or isinstance(value, TrainConfig) or is_identified_by_content:
        return []
    return _public_parts(value)


def is_library(namespace: Mapping[str, Any]) -> bool:
    """Return whether these are the globals of an installed module, or of one of topokit."""
    package = str(namespace.get("__name__")).partition(".")[0]
    if package in ("topokit", "topokit_trainer", "torch", "numpy", *sys.builtin_module_names):
        return True
    file = getattr(sys.modules.get(package), "__file__", None) or namespace.get("__file__") or ""
    # Clusters add the packages of other environments through PYTHONPATH or .pth files.
    is_installed = file.startswith(LIBRARY_FOLDERS) or "site-packages" in file or "dist-packages" in file
    return package != "__main__" and is_installed


def _is_user_code(value: object) -> bool:
    if isinstance(value, FunctionType):
        return not is_library(value.__globals__)
    if not isinstance(value, type):
        return False
    module = getattr(sys.modules.get(str(value.__module__)), "__dict__", {})
    if not is_library(module):
        return True
    if value.__name__ in module:
        return False
    # A class that `type` or `exec` has made can claim to be from a library, so its methods and bases count too.
    methods = [member for member in vars(value).values() if isinstance(member, FunctionType)]
    return any(map(_is_user_code, [*methods, *value.__bases__]))


def _is_plain_value(value: Any) -> bool:
    """Return whether a value is a path, has a primitive type, or is a list or tuple of primitives."""
    if type(value) in (list, tuple):
        return set(map(type, value)) <= PRIMITIVE_TYPES
    return isinstance(value, Path) or type(value) in PRIMITIVE_TYPES


def _is_namespace(value: object) -> bool:
    kind = type(value)
    if is_dataclass(kind) and kind.__bases__ == (object,):
        return _is_user_code(kind) and hasattr(value, "__dict__")
    return kind in (Namespace, SimpleNamespace)


def _is_made_by_dataclass(member: object) -> bool:
    function = inspect.unwrap(member) if isinstance(member, FunctionType) else None
    return isinstance(function, FunctionType) and function.__code__.co_qualname.startswith("__create_fn__")


def _members_beside_fields(kind: type) -> list[Any]:
    """Return the methods and constants of a dataclass. The defaults of its fields count only as an object's values."""
    if not is_dataclass(kind):
        return []
    names = {each.name for each in fields(kind)}
    return [pair for pair in _user_defined_members(kind) if pair[0] not in names and not _is_made_by_dataclass(pair[1])]


def _is_generator(value: object) -> bool:
    return isinstance(value, random.Random | torch.Generator | np.random.Generator | np.random.RandomState)


def _is_dict_of_options(value: object) -> bool:
    return type(value) is dict and len(value) <= MAX_SEARCHED_ITEMS and set(map(type, value)) == {str}


def _user_defined_members(owner: type | ModuleType) -> Iterator[tuple[str, Any]]:
    """Yield what the user has defined in a class or module, without Python's own records, such as line numbers."""
    for name, member in sorted(vars(owner).items()):
        if callable(member) or not name.startswith(("__", "_abc_")):
            yield name, member


def imports_in(code: CodeType, package: str | None) -> set[str]:
    """Return the full names of all that code in a package may import. Some may be attributes instead of modules.

    Examples
    --------
    >>> sorted(imports_in(compile("import a.b; from . import c", "", "exec"), "mine"))
    ['a.b', 'mine', 'mine.c']
    """
    return set(_imported_names(list(_canonical_instructions(code)), package))


def _imported_names(instructions: list[tuple[str, Any]], package: str | None) -> Iterator[str]:
    for place, (operation, name) in enumerate(instructions):
        if operation == "IMPORT_NAME":
            (_, level), (_, members) = instructions[place - 2 : place]
            with suppress(ImportError):  # a relative import outside of a package
                module = resolve_name("." * level + name, package)
                yield module
                yield from (f"{module}.{member}" for member in members or ())


def _closure_variables(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            variables[name] = cell.cell_contents
    return variables


def _canonical_instructions(code: CodeType) -> Iterator[tuple[str, Any]]:
    """Yield the operations and arguments of code and of the code nested in it, however its lines are wrapped.

    Python lays out branches and jumps by their lines. The operations therefore come in the order of a walk through the
    code, which first takes the path of true conditions, and then the branches and handlers that it has passed.
    """
    steps = _normalize_bytecode(code)
    place_of = partial(bisect_left, [step.offset for step in steps])
    handlers = vars(dis.Bytecode(code))["exception_entries"]
    numbers: dict[int, int] = {}  # of the places that the walk has reached
    branches = deque([(0, 0)])  # each with the number of the operation that leads to it
    yield "header", (code.co_varnames, code.co_argcount)
    while branches:
        origin, place = branches.popleft()
        yield "branch", origin
        jumps = set()  # since the last operation; an empty loop has nothing else
        while place < len(steps) and place not in numbers and place not in jumps:
            offset, operation, argument, is_jump = steps[place]
            if operation in UNCONDITIONAL_JUMPS:
                jumps.add(place)
                place = place_of(argument)
                continue
            jumps.clear()
            number = len(numbers)
            numbers[place] = number
            place = len(steps) if operation in EXIT_OPCODES else place + 1
            if operation not in POPPING_OPCODES:  # these raise no exceptions
                branches += [(number, place_of(each.target)) for each in handlers if each.start <= offset < each.end]
            if is_jump:
                target = place_of(argument)
                if operation in INVERSE_JUMPS:
                    operation = INVERSE_JUMPS[operation]
                    place, target = target, place
                branches.append((number, target))
            if isinstance(argument, CodeType):
                yield from _canonical_instructions(argument)
            elif is_jump:  # its offset depends on the layout
                yield operation, None
            else:
                yield operation, argument
        yield "continue at", numbers.get(place)


def _normalize_bytecode(code: CodeType) -> list[BytecodeOp]:
    """Return the operations of code, without the differences that Python's optimizations within a line make."""
    steps: list[BytecodeOp] = []
    for instruction in dis.get_instructions(code):
        if instruction.opname not in IGNORED_OPCODES:
            steps += _split_fused_instruction(instruction, code)
    for place in reversed(range(len(steps))):
        _, operation, argument, _ = steps[place]
        if operation == "STORE_NAME" and argument in CLASS_METADATA_NAMES:
            steps[place - 1] = BytecodeOp(steps[place - 1].offset, "LOAD_CONST", None)
        elif operation == "SWAP":  # values that are only stored may be stored in another order instead
            first, last = place + 1, place + argument
            if all(step.operation in POPPING_OPCODES for step in steps[first : last + 1]):
                one, other = steps[first], steps[last]
                steps[first] = other._replace(offset=one.offset)
                steps[last] = one._replace(offset=other.offset)
                del steps[place]
    return steps


def _split_fused_instruction(instruction: dis.Instruction, code: CodeType) -> list[BytecodeOp]:
    """Return the operations of an instruction. From Python 3.13, two on the same line may share one."""
    offset = instruction.offset
    operation = re.sub("_BORROW|_FORWARD|_BACKWARD", "", instruction.opname)
    if operation == "KW_NAMES":  # `dis` of Python 3.11 does not show these names
        return [BytecodeOp(offset, operation, code.co_consts[instruction.arg or 0])]
    if instruction.argrepr == "[]":  # Python 3.14 has no operation of its own for it
        return [BytecodeOp(offset, "BINARY_SUBSCR", None)]
    if fused := re.fullmatch("([A-Z]+_FAST)_([A-Z]+_FAST)", operation):
        return [BytecodeOp(offset, *each) for each in zip(fused.groups(), instruction.argval, strict=True)]
    return [BytecodeOp(offset, operation, instruction.argval, instruction.opcode in dis.hasjrel)]


def _is_named_entry(value: Any, key: Any) -> bool:
    return type(value) is dict and type(key) is str and key in value


def _follow_attribute_access(name: str, value: Any, following: list[tuple[str, Any]]) -> tuple[str, Any]:
    """Follow ``args.lr`` or ``args["lr"]`` to the one value that is read, so that ``args.steps`` may change."""
    for (operation, key), (next_operation, _) in pairwise(following):
        attributes = {} if isinstance(value, type) else getattr(value, "__dict__", {})
        if isinstance(value, ModuleType) and is_library(attributes):
            break
        is_subscript = operation == "LOAD_CONST" and next_operation == "BINARY_SUBSCR"
        is_attribute = operation in ATTRIBUTE_OPCODES
        if is_attribute and _is_from_topokit(type(value)):
            if not _is_public_value(value, key):
                break
            try:
                name, value = f"{name}.{key}", getattr(value, key)
            except Exception:  # the code may read a property only where it applies
                break
        elif _is_omegaconf(value) and (is_attribute or is_subscript) and _has_option(value, key):
            name = f"{name}.{key}"
            value = value[key]
        elif is_attribute and key in attributes and not _is_cached_property(value, key):
            name = f"{name}.{key}"
            value = attributes[key]
        elif is_subscript and _is_named_entry(value, key):
            return f"{name}[{key!r}]", value[key]
        else:
            break
    return name, value


def _is_omegaconf(value: object) -> bool:
    return type(value).__module__ in ("omegaconf.dictconfig", "omegaconf.listconfig")


def _has_option(config: Any, key: object) -> bool:
    if not (isinstance(config, Mapping) and isinstance(key, str) and key in config):
        return False
    try:
        config[key]
    except ValueError:  # the code may read an interpolation only where it can be resolved
        return False
    return True


def _content_of_omegaconf(config: Any) -> Any:
    """Return a node of a configuration as plain containers. The node itself refers to all others, such as the steps."""
    to_container = sys.modules["omegaconf"].OmegaConf.to_container
    try:
        return to_container(config, resolve=True)
    except ValueError:  # an interpolation cannot be resolved
        return to_container(config)


def _is_from_topokit(value: Any) -> bool:
    """Return whether a value is a module, a class, a function or an object of topokit."""
    if isinstance(value, ModuleType):
        module = value.__name__
    elif isinstance(value, type | FunctionType | CACHED_FUNCTION_TYPE):
        module = value.__module__
    else:
        module = type(value).__module__
    return str(module).partition(".")[0] in ("topokit", "topokit_trainer")


def _is_report(value: Any) -> bool:
    """Return whether one of topokit's objects has metrics that it may compute when they are read."""
    if type(value).__name__ == "Report":  # by name, so that a run does not import the analysis
        return True
    return is_dataclass(type(value)) and any(each.metadata.get("lazy") for each in fields(value))


def _is_public_value(owner: object, name: str) -> bool:
    """Return whether a name is that of a public field or property, and not of a method."""
    if name.startswith("_"):
        return False
    member = inspect.getattr_static(type(owner), name, None)
    is_computed = inspect.isdatadescriptor(member) or isinstance(member, cached_property)
    return is_computed or name in getattr(owner, "__dict__", {})


def _public_parts(value: Any) -> list[Any]:
    """Return what identifies one of topokit's objects in any version. The list is empty if only pickling shows that."""
    if isinstance(value, ModuleType):
        return ["module"]  # the code has the names that it reads from it
    if isinstance(value, FunctionType) and "<locals>" in value.__qualname__:
        return ["function", *_closure_variables(value).values()]
    if isinstance(value, type | FunctionType | CACHED_FUNCTION_TYPE):
        name = inspect.unwrap(value).__name__
        return ["private" if name.startswith("_") else name]
    if isinstance(value, Schedule):
        return [hash_of_inputs(value)]
    if _is_report(value):
        return [type(value), value.name]  # its metrics have a hash of their own
    if is_dataclass(type(value)):  # a new field has a default
        values = {each.name: getattr(value, each.name) for each in fields(value)}
        for each in fields(value):
            is_simple = _is_plain_value(values[each.name])
            if is_simple and values[each.name] == each.default:
                del values[each.name]
    elif value.__new__ is object.__new__ and hasattr(value, "__dict__"):
        values = {name: each for name, each in vars(value).items() if not _is_cached_property(value, name)}
    else:
        return []
    return [type(value), *(("" if name.startswith("_") else name, each) for name, each in values.items())]


def _parts_of_library_code(value: Any) -> list[Any]:
    """Return the name of a library's code, and whatever it wraps. The list is empty for other objects."""
    if isinstance(value, ModuleType):
        if is_library(vars(value)):
            return [value.__name__]
        return [value.__name__, *_user_defined_members(value)]
    if isinstance(value, type):
        return [value.__module__, value.__qualname__]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, cached_property):
        return [value.func]
    wrapped = []
    if inspect.getattr_static(value, "__wrapped__", None):
        wrapped.append(value.__wrapped__)
    if isinstance(value, FunctionType):
        # A decorator's settings count, but not its machinery, such as the caches of torch.compile.
        cells = [
            cell
            for cell in _closure_variables(value).values()
            if not wrapped or type(cell) in (*PRIMITIVE_TYPES, tuple)
        ]
        return [value.__module__, value.__code__.co_qualname, *wrapped, *cells]
    if _is_user_code(type(value)):
        return []
    return wrapped


def _parts_of_array_or_config(value: Any) -> list[Any]:
    """Return what identifies an array, a schedule or settings on any machine. The list is empty for other objects."""
    if isinstance(value, torch.Tensor):
        if value.layout != torch.strided:
            sparse = value.detach().to_sparse_coo().coalesce()
            return [tuple(value.shape), sparse.indices(), sparse.values()]
        flat = torch.empty(value.shape, dtype=value.dtype, device="cpu").copy_(value.detach()).view(-1)
        bits = hashlib.sha256(flat.view(torch.uint8).numpy().data).digest()
        is_inexact = value.is_floating_point() and type(value) in (torch.Tensor, torch.nn.Parameter)
        content = FloatValues(value, bits) if is_inexact else bits
        return [tuple(value.shape), str(value.dtype), content]
    if isinstance(value, np.memmap) and value.filename:  # it may be larger than the memory
        return [value.shape, str(value.filename)]
    if type(value) is np.ndarray and not value.dtype.hasobject:
        bits = hashlib.sha256(value.tobytes()).digest()
        content = FloatValues(value, bits) if value.dtype.kind == "f" else bits
        return [value.shape, str(value.dtype), content]
    if isinstance(value, Schedule):
        return [value.content_hash]
    if isinstance(value, TrainConfig):
        settings = value.trajectory() | {"steps": None}
        if value.node_weights == "equal":  # the default is not part of the hash
            del settings["node_weights"]
        return [settings]
    if isinstance(value, torch.device):  # a run may resume on another device
        return ["any"]
    return []


def _parts_from_pickling(value: Any) -> list[Any]:
    """Return the parts from which pickle would rebuild an object, without its cached properties."""
    is_resource = hasattr(type(value), "__exit__") and not callable(value) and not isinstance(value, Path)
    if is_resource and not _is_user_code(type(value)):
        return []  # a file, a lock, a progress bar or a writer of logs
    reducer = copyreg.dispatch_table.get(type(value))
    reduced = reducer(value) if reducer else value.__reduce_ex__(4)
    if isinstance(reduced, str):
        return [getattr(value, "__module__", None), reduced]
    make, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
    if type(value).__module__ == "numpy" and type(value).__name__.startswith("float"):
        dtype, bits = reduced[1]
        arguments = (dtype, FloatValues(value, bits))
    if isinstance(state, dict):
        state = {name: each for name, each in state.items() if not _is_cached_property(value, name)} or None
    return [make, arguments, state, tuple(items or ()), tuple(pairs or ())]


def _is_cached_property(owner: object, name: object) -> bool:
    return isinstance(getattr(type(owner), str(name), None), cached_property)
