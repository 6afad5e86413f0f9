"""The attributes of objects, and which of them code reads."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, cached_property
from itertools import pairwise
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

import torch

from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.hashing.user_code import defined_members, is_library, is_user_code
from topokit_trainer.runner.folder.hashing.values import is_from_topokit, without_caches

GETATTR = "GETATTR"  # no opcode of Python: it stands for a call of `getattr` with a constant name
ATTRIBUTE_OPCODES = {"LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", GETATTR}
VALUE_OPCODES = {"LOAD_CONST", "LOAD_SMALL_INT", "LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL"}
MISSING_ENTRY = "<missing>"  # it has a hash, so that adding the entry is a change
CONSTRUCTORS = {"__init__", "__new__", "__post_init__"}  # what they have done is in an object's attributes

Instructions = list[tuple[str, Any]]


def follow_reads(name: str, value: Any, following: Instructions) -> tuple[str, Any]:
    """Follow ``args.lr``, ``args["lr"]`` or ``args.get("lr")`` to the one value that is read, and name that."""
    steps = enumerate(pairwise(following))
    for place, ((operation, key), (next_operation, next_key)) in steps:
        is_subscript = operation == "LOAD_CONST" and next_operation == "BINARY_SUBSCR" and type(key) is str
        is_get = operation in ATTRIBUTE_OPCODES and key == "get" and _length_of_lookup(following[place + 1 :], 0) > 0
        is_mapping = isinstance(value, Mapping) and value is not os.environ
        try:
            if is_subscript and is_mapping and key in value:
                name, value = f"{name}[{key!r}]", value[key]
                next(steps, None)  # the subscript itself
            elif is_get and is_mapping and not is_user_code(type(value).get):
                return f"{name}.get({next_key!r})", value.get(next_key, MISSING_ENTRY)
            elif operation == GETATTR and _is_data_attribute(value, key) and not hasattr(value, key):
                return f"{name}.{key}", MISSING_ENTRY
            elif operation in ATTRIBUTE_OPCODES and _is_data_attribute(value, key):
                name, value = f"{name}.{key}", getattr(value, key)
            else:
                break
        except Exception:  # the code may read it only where it exists
            break
    return name, value


def without_constant_getattr(instructions: Instructions) -> Instructions:
    """Replace ``getattr(args, "lr", default)`` by the reads of ``default`` and of ``args.lr``."""
    result = list(instructions)
    for start in reversed(range(len(result) - 1)):
        if result[start] != ("LOAD_GLOBAL", "getattr") or result[start + 1][0] not in VALUE_OPCODES:
            continue
        key = start + 2
        while result[key][0] == "LOAD_ATTR":
            key += 1
        if length := _length_of_lookup(result[key:], 1):
            owner = result[start + 1 : key]
            default_and_call = result[key + 1 : key + length]
            result[start : key + length] = [*default_and_call, *owner, (GETATTR, result[key][1])]
    return result


def _length_of_lookup(instructions: Instructions, earlier_arguments: int) -> int:
    """Count the instructions that end a call with a constant name and at most a simple default, or return 0."""
    if len(instructions) < 2 or instructions[0][0] != "LOAD_CONST" or type(instructions[0][1]) is not str:
        return 0
    arguments = 2 if instructions[1][0] in VALUE_OPCODES else 1
    call = ("CALL", earlier_arguments + arguments)
    for ending in ([call], [("PRECALL", call[1]), call]):  # the second is that of Python 3.11
        if instructions[arguments : arguments + len(ending)] == ending:
            return arguments + len(ending)
    return 0


def _is_data_attribute(owner: Any, key: str) -> bool:
    """Return whether reading an attribute runs none of the code, such as a method, that may read the others."""
    if isinstance(owner, ModuleType):
        return not is_library(vars(owner))
    member = inspect.getattr_static(owner if isinstance(owner, type) else type(owner), key, None)
    is_computed = hasattr(type(member), "__get__")
    if isinstance(owner, type):
        return is_user_code(owner) and not is_computed and not key.startswith("__")
    if is_from_topokit(owner):
        is_value = not is_computed or isinstance(member, property | cached_property)
        return is_value and not key.startswith("_")
    return not is_computed or isinstance(member, MemberDescriptorType) or key in getattr(type(owner), "_fields", ())


def entries_of(value: Any) -> dict[Any, Any] | None:
    """Return the entries of a dictionary or a configuration, or the attributes of one of the user's objects."""
    if isinstance(value, TrainConfig):
        defaults = TrainConfig().trajectory()  # a new version may add a setting with its default
        return {key: x for key, x in value.trajectory().items() if x != defaults.get(key) or key in ("steps", "seed")}
    if type(value).__module__ == "omegaconf.dictconfig":  # a node's attributes refer to all other nodes
        return {key: _entry_of_omegaconf(value, key) for key in value}
    if isinstance(value, dict):
        return {**getattr(value, "__dict__", {}), **value}
    is_layer = isinstance(value, torch.nn.Module | torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler)
    if not (is_layer or is_user_code(type(value))):
        return None
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return dict(value._asdict())
    if any("__new__" in vars(base) and not is_user_code(base) for base in type(value).__mro__[:-1]):
        return None  # a list, a tensor or an enumeration has more than its attributes
    attributes = without_caches(value, getattr(value, "__dict__", {}))
    for base in type(value).__mro__:
        for key, member in vars(base).items():
            if isinstance(member, MemberDescriptorType) and not key.startswith("__"):
                with suppress(AttributeError):  # the slot is empty
                    attributes[key] = member.__get__(value)
    return attributes


def _entry_of_omegaconf(node: Any, key: Any) -> Any:
    try:
        return node[key]
    except Exception:  # it is missing, or its interpolation cannot be resolved
        return sys.modules["omegaconf"].OmegaConf.to_container(node)[key]


def members_of_instance(kind: type, attributes: Mapping[Any, Any]) -> list[tuple[type, str, Any]]:
    """Return the methods and constants that an object gets from the user's classes, with the class of each."""
    members = []
    for base in filter(is_user_code, kind.__mro__):
        for key, member in defined_members(base):
            function = inspect.unwrap(member) if isinstance(member, FunctionType) else None
            is_generated = isinstance(function, FunctionType) and "__create_fn__" in function.__code__.co_qualname
            # `dataclass` and `NamedTuple` add methods and constants that repeat the fields and their defaults.
            if not (key in CONSTRUCTORS or key in attributes or is_generated or key == "_field_defaults"):
                members.append((base, key, member))
    return members


@cache
def names_in_library(kind: type) -> frozenset[str]:
    """Return the attributes that the methods of a library's class may read."""
    if kind is torch.nn.Module:  # its methods name those of other objects too, such as an exception's `args`
        return frozenset(vars(kind()))
    methods = [inspect.unwrap(member) for key, member in vars(kind).items() if key not in CONSTRUCTORS]
    return frozenset(name for each in methods if isinstance(each, FunctionType) for name in each.__code__.co_names)
