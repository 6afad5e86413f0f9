"""Refuse arguments that are in the wrong place or have a command's name, and show the call that was probably meant."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable
from functools import wraps
from numbers import Real
from os import PathLike
from typing import Any, NamedTuple, ParamSpec, TypeVar

import networkx as nx

from topokit.errors import InputError
from topokit.kinds.kind import found_value
from topokit.registry import WEIGHTS
from topokit.schedule.model import Schedule
from topokit.system.integers import to_python_number
from topokit.system.own_code import is_function
from topokit.text.frames import is_frame

P = ParamSpec("P")
ResultT = TypeVar("ResultT")

SCHEDULE_LIKE_TYPES: Any = str | PathLike | Schedule | nx.Graph


class _TypeCheck(NamedTuple):
    """How an error message describes a type, and the test of whether a value has it."""

    description: str
    accepts: Callable[[Any], bool]


# The check for each annotation. Classes of higher layers are known only by name.
TYPE_CHECKS = {
    "None": _TypeCheck("", lambda value: value is None),
    "int": _TypeCheck("an integer", lambda value: hasattr(value, "__index__") and not getattr(value, "ndim", 0)),
    "float": _TypeCheck("a number", lambda value: hasattr(value, "__float__")),
    "str": _TypeCheck("a string", lambda value: isinstance(value, str)),
    "WeightsLike": _TypeCheck("a string or a function", lambda value: isinstance(value, str) or is_function(value)),
    "Iterable[int]": _TypeCheck(
        "several", lambda value: isinstance(value, Iterable) and not isinstance(value, SCHEDULE_LIKE_TYPES)
    ),
    "GraphLike": _TypeCheck(
        "a graph", lambda value: not isinstance(value, Real | str | Schedule) and not _has_class_named(value, "Network")
    ),
}
CLASSES_CHECKED_BY_NAME = ("Schedule", "Network", "Limits", "Comparison", "WeightProblem", "TrainConfig")
# These are often passed beside a schedule or a table.
NON_SCHEDULE_CLASSES = ("Network", "Limits", "TrainConfig", "Module", "Optimizer")
ARGUMENT_DESCRIPTIONS = {"nodes": "the number of nodes", "what": "the schedule"}
# The options of commands that functions call differently, with the keywords that a function may have for them.
KEYWORDS_BY_OPTION = {
    "bandwidth": ("network",),
    "figure_width": ("width",),
    "frozen_size": ("frozen_bytes",),
    "graph": ("what",),
    "invite": ("elastic",),
    "latency": ("network",),
    "links": ("network", "allowed"),
    "model_size": ("message_bytes",),
    "pass_time": ("pass_seconds",),
    "sigma": ("noise",),
    "step_time": ("step_seconds",),
    "topology": ("inner", "what", "schedule"),
    "zeta": ("heterogeneity",),
}
NETWORK_ADVICE = ", from topokit.network.Network.load or Network.uniform"


def checks_argument_types(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Check the arguments that may be passed by position against their annotations, and make NumPy's numbers plain."""
    parameters = inspect.signature(function).parameters
    positional = {name: each.annotation for name, each in parameters.items() if each.kind is each.POSITIONAL_OR_KEYWORD}
    call = f"{function.__name__}({', '.join(positional)})"
    annotations = dict(positional)
    if "network" in parameters:  # a file or a frame is often passed in place of a network, also by keyword
        annotations["network"] = parameters["network"].annotation

    @wraps(function)
    def call_with_checks(*args: Any, **kwargs: Any) -> ResultT:
        args = tuple(map(to_python_number, args))
        kwargs = {name: to_python_number(value) for name, value in kwargs.items()}
        refuse_names_of_options(function.__name__, kwargs, parameters)
        if len(args) > len(positional):
            advice = _suggest_argument(args[len(positional)], parameters)
            raise TypeError(f"{call} takes no more positional arguments{advice}")
        for name, value in (*zip(positional, args, strict=False), *kwargs.items()):
            if name not in annotations:
                continue
            fault = _describe_type_mismatch(value, annotations[name])
            if not fault:
                continue
            value_text = type(value).__name__
            if isinstance(value, str | Real):
                value_text = found_value(value)
            advice = _suggest_argument(value, parameters, name, annotations[name])
            raise InputError(f"{call}: {ARGUMENT_DESCRIPTIONS.get(name, name)} {fault}, got {value_text}{advice}")
        return function(*args, **kwargs)

    return call_with_checks


def refuse_names_of_options(function: str, passed: Iterable[str], keywords: Collection[str]) -> None:
    """Raise `TypeError` for an argument that has a command's name, if `keywords` has another name for it."""
    for name in passed:
        own = [keyword for keyword in KEYWORDS_BY_OPTION.get(name, ()) if keyword in keywords]
        if own and name not in keywords:
            advice = NETWORK_ADVICE if own[0] == "network" else ""
            raise TypeError(f"{function}() got an unexpected keyword argument {name!r}; pass {own[0]}={advice}")


def is_weighting_name(value: object) -> bool:
    """Return whether a value names a rule for weights."""
    return isinstance(value, str) and (value in WEIGHTS or value in WEIGHTS.short_names)


def _has_class_named(value: object, class_name: str) -> bool:
    return any(each.__name__ == class_name for each in type(value).__mro__)


def _describe_type_mismatch(value: object, annotation: str) -> str | None:
    """Say how a value differs from its annotation. Any other annotation stands for a schedule or a table."""
    type_names = annotation.split(" | ")
    if not all(name in TYPE_CHECKS or name in CLASSES_CHECKED_BY_NAME for name in type_names):
        is_stray_number = isinstance(value, Real) and not ("int" in type_names and TYPE_CHECKS["int"].accepts(value))
        if is_stray_number or any(
            _has_class_named(value, name) for name in NON_SCHEDULE_CLASSES if name not in type_names
        ):
            return "has the wrong type"
        return None
    descriptions = []
    for name in type_names:
        if name in CLASSES_CHECKED_BY_NAME:
            if _has_class_named(value, name):
                return None
            descriptions.append(f"a {name} object")
        else:
            if TYPE_CHECKS[name].accepts(value):
                return None
            descriptions.append(TYPE_CHECKS[name].description)
    return f"must be {' or '.join(filter(None, descriptions))}"


def _suggest_argument(value: object, parameters: Collection[str], argument: str = "", annotation: str = "") -> str:
    """Suggest the argument that a misplaced value was meant for, as a suffix for an error message."""
    if is_weighting_name(value):
        if "weights" in parameters:
            return f"; pass weights={value!r}"
        return f"; pass weights={value!r} to topokit.as_schedule first"
    if isinstance(value, int | float):
        return _suggest_argument_for_number(value, parameters, argument)
    if argument == "network" and (isinstance(value, PathLike) or is_frame(value)):
        return "; read it with topokit.network.Network.load"
    if annotation == "Schedule" and isinstance(value, SCHEDULE_LIKE_TYPES):
        return "; convert it with topokit.as_schedule"
    if (
        argument == "nodes"
        and annotation == "int | None"
        and "label_counts" in parameters
        and isinstance(value, Iterable)
    ):
        return "; for label counts, pass label_counts="
    if (
        argument in ("nodes", "name")
        and argument != next(iter(parameters))
        and isinstance(value, SCHEDULE_LIKE_TYPES | Iterable)
    ):
        if "Iterable[int]" in annotation:
            return "; pass several schedules as a list, as in [a, b]"
        return "; for several, use topokit.compare or a plot, and pass several schedules as a list, as in [a, b]"
    return ""


def _suggest_argument_for_number(value: float, parameters: Collection[str], argument: str) -> str:
    if isinstance(value, float) and value < 1 and "link_failures" in parameters:
        return f"; for a probability, pass link_failures={value}"
    if isinstance(value, int) and "iterations" in parameters and argument == "inner":
        return f"; for the number of steps, pass iterations={value}"
    if isinstance(value, int) and "nodes" in parameters:
        return f"; for the number of nodes, pass nodes={value}"
    return ""
