"""Hash functions, classes and other objects as they are in memory, with the variables that their code reads.

Source text would not do: a notebook has none for classes, and a closure's values are not in it. Pickles would not
either, because they hold file names and line numbers, which change whenever a cell runs again.

Topokit's own functions and objects count by their public names and values, so that a new version changes no hash.
An object that cannot be pickled, such as a generator, counts only by its class. Run folders store the hashes, so the
way they are computed must not change.

`make hashes` tests this file on each version of Python, without NumPy and PyTorch.
"""

from __future__ import annotations

import copyreg
import hashlib
import inspect
import os
import random
import site
import sys
import sysconfig
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cache, cached_property, singledispatch
from itertools import pairwise
from pathlib import Path
from types import FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from topokit.schedule import Schedule
from topokit.schedule.recipe import hash_of_inputs, is_hashed_by_request
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.bytecode import canonical_instructions, imported_names
from topokit_trainer.runner.folder.names_in_code import ATTRIBUTE_OPCODES, MAX_SEARCHED_ITEMS, NamesInCode

LIBRARY_FOLDERS = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
PRIMITIVE_TYPES = {type(None), bool, int, float, complex, str, bytes}
CACHED_FUNCTION_TYPE = type(cache(len))
DISPATCHER_CODE = cast("FunctionType", singledispatch(len)).__code__
INITIAL_WEIGHTS_KEY = "initial weights"  # the name of the hash of all trainable parameters
# Python 3.14's functions, which read the class's whole namespace.
ANNOTATION_FUNCTIONS = {"__annotate__", "__annotate_func__"}


class ObjectHash(NamedTuple):
    """The hash of a function, class or variable, and a variable's `id`."""

    digest: str
    identity: int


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

    With `named`, only those attributes of an object such as ``args`` count that are named there, and the environment
    and the global generators count only by their class. Without `counts_generators`, so does any other generator.

    Attributes
    ----------
    by_name : dict
        The hashes by name. The name of the object itself is empty.
    floats : dict
        By the same names: the hash of a variable without the values of its floats, and those floats and their arrays.
    names : NamesInCode
        Those in the code that the object reaches.
    has_options : bool
        Whether `named` makes a difference, as it does if the object reaches the whole of ``args``.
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
        instructions = list(canonical_instructions(value.__code__))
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
                path, value = self._value_read(name, scope[name], instructions[place + 1 :])
                self.names.add_texts(value)
                read.append(self._queue_for_hashing(path, value))
        self.imported.update(imported_names(instructions, function.__globals__.get("__package__")))
        return read

    def _value_read(self, name: str, variable: Any, following: list[tuple[str, Any]]) -> tuple[str, Any]:
        """Return the part of a variable that the next instructions read. Without `named`, a class counts as a whole."""
        up_to_class = _follow_attribute_access(name, variable, following, enters_classes=False)
        inside_class = _follow_attribute_access(name, variable, following, enters_classes=True)
        self.has_options |= inside_class[0] != up_to_class[0]
        return up_to_class if self._named is None else inside_class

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
        options = self._parts_of_options(value, name)
        if options is not None:
            return options
        if not self._counts_generators and _is_generator(value):
            return [type(value)]
        if _is_state_of_process(value):
            self.has_options = True  # without `named`, the hash stays the one that topokit 0.18 has stored
            if self._named is not None:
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

    def _parts_of_options(self, value: Any, name: str | None) -> list[Any] | None:
        """Return the parts of a namespace, a dictionary of options or a configuration of Hydra, and otherwise None."""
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
        return None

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


def _is_state_of_process(value: object) -> bool:
    """Return whether a value is the environment or a global generator, as after ``from random import random``.

    They differ at each start, and a run seeds those generators itself.
    """
    if not _is_generator(value):
        return type(value) is type(os.environ)
    generators = vars(random)["random"].__self__, vars(np.random)["rand"].__self__, torch.default_generator
    return any(value is generator for generator in generators)


def _is_dict_of_options(value: object) -> bool:
    return type(value) is dict and len(value) <= MAX_SEARCHED_ITEMS and set(map(type, value)) == {str}


def _user_defined_members(owner: type | ModuleType) -> Iterator[tuple[str, Any]]:
    """Yield what the user has defined in a class or module, without Python's own records, such as line numbers."""
    for name, member in sorted(vars(owner).items()):
        if callable(member) or not name.startswith(("__", "_abc_")):
            yield name, member


def _closure_variables(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            variables[name] = cell.cell_contents
    return variables


def _is_named_entry(value: Any, key: Any) -> bool:
    return type(value) is dict and type(key) is str and key in value


def _is_library_module(value: object) -> bool:
    return isinstance(value, ModuleType) and is_library(vars(value))


def _is_stored_attribute(value: object, key: str) -> bool:
    """Return whether an object that is no class holds this attribute itself, and not as a cache."""
    if isinstance(value, type):
        return False
    return key in getattr(value, "__dict__", {}) and not _is_cached_property(value, key)


def _setting_of_class(kind: type, key: str) -> tuple[str, Any] | None:
    """Return a value in a class of the user, such as ``CFG.lr``, with the name that it has in the whole class."""
    owner = next((base for base in kind.__mro__ if key in vars(base)), None)
    if owner is None or key.startswith("__") or not _is_user_code(owner):
        return None
    value = vars(owner)[key]
    if hasattr(type(value), "__get__"):  # a method may read any other setting
        return None
    return f"{owner.__qualname__}.{key}", value


def _follow_attribute_access(
    name: str, value: Any, following: list[tuple[str, Any]], *, enters_classes: bool
) -> tuple[str, Any]:
    """Follow ``args.lr`` or ``args["lr"]`` to the one value that is read, so that ``args.steps`` may change."""
    for (operation, key), (next_operation, _) in pairwise(following):
        if _is_library_module(value):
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
        elif is_attribute and enters_classes and isinstance(value, type):
            return _setting_of_class(value, key) or (name, value)
        elif _is_omegaconf(value) and (is_attribute or is_subscript) and _has_option(value, key):
            name = f"{name}.{key}"
            value = value[key]
        elif is_attribute and _is_stored_attribute(value, key):
            name = f"{name}.{key}"
            value = value.__dict__[key]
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
