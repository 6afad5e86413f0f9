"""Refuse arguments that are in the wrong place, and show the call that was probably meant."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable
from functools import wraps
from numbers import Real
from os import PathLike
from typing import Any, ParamSpec, TypeVar

import networkx as nx

from topokit.errors import InputError
from topokit.kinds.kind import found_value
from topokit.registry import WEIGHTS
from topokit.schedule.model import Schedule
from topokit.system.integers import plain
from topokit.system.own_code import is_function
from topokit.text.frames import is_frame

P = ParamSpec("P")
ResultT = TypeVar("ResultT")

SCHEDULES: Any = str | PathLike | Schedule | nx.Graph
# Annotations, with their meaning in words and the test of a value. Classes of higher layers are known only by name.
EXPECTED: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "None": ("", lambda value: value is None),
    "int": ("an integer", lambda value: hasattr(value, "__index__") and not getattr(value, "ndim", 0)),
    "float": ("a number", lambda value: hasattr(value, "__float__")),
    "str": ("a string", lambda value: isinstance(value, str)),
    "WeightsLike": ("a string or a function", lambda value: isinstance(value, str) or is_function(value)),
    "Iterable[int]": ("several", lambda value: isinstance(value, Iterable) and not isinstance(value, SCHEDULES)),
    "GraphLike": ("a graph", lambda value: not isinstance(value, Real | str | Schedule) and not _is(value, "Network")),
}
CLASSES = ("Schedule", "Network", "Limits", "Comparison", "WeightProblem", "TrainConfig")
NO_INPUTS = ("Network", "Limits", "TrainConfig", "Module", "Optimizer")  # often passed beside a schedule or a table
SUBJECTS = {"nodes": "the number of nodes", "what": "the schedule"}


def checks_positions(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Check the arguments that may be passed by position against their annotations, and make NumPy's numbers plain."""
    parameters = inspect.signature(function).parameters
    places = {name: each.annotation for name, each in parameters.items() if each.kind is each.POSITIONAL_OR_KEYWORD}
    call = f"{function.__name__}({', '.join(places)})"
    # A file or a frame is often passed in place of a network, also by keyword.
    expected = places | {name: each.annotation for name, each in parameters.items() if name == "network"}

    @wraps(function)
    def checked(*values: Any, **named: Any) -> ResultT:
        values, named = tuple(map(plain, values)), {name: plain(value) for name, value in named.items()}
        if extra := values[len(places) :]:
            raise TypeError(f"{call} takes no more positional arguments{_advice(extra[0], parameters)}")
        for name, value in (*zip(places, values, strict=False), *named.items()):
            if name in expected and (fault := _fault(value, expected[name])):
                shown = found_value(value) if isinstance(value, str | Real) else type(value).__name__
                advice = _advice(value, parameters, name, expected[name])
                raise InputError(f"{call}: {SUBJECTS.get(name, name)} {fault}, got {shown}{advice}")
        return function(*values, **named)

    return checked


def is_rule(value: object) -> bool:
    """Return whether a value names a rule for weights."""
    return isinstance(value, str) and (value in WEIGHTS or value in WEIGHTS.short_names)


def _is(value: object, class_name: str) -> bool:
    return any(each.__name__ == class_name for each in type(value).__mro__)


def _fault(value: object, annotation: str) -> str | None:
    """Say how a value differs from its annotation. Any other annotation stands for a schedule or a table."""
    kinds = annotation.split(" | ")
    if not all(kind in EXPECTED or kind in CLASSES for kind in kinds):
        is_number = isinstance(value, Real) and not ("int" in kinds and EXPECTED["int"][1](value))
        is_wrong = is_number or any(_is(value, kind) for kind in NO_INPUTS if kind not in kinds)
        return "has the wrong type" if is_wrong else None
    if any(_is(value, kind) if kind in CLASSES else EXPECTED[kind][1](value) for kind in kinds):
        return None
    words = (f"a {kind} object" if kind in CLASSES else EXPECTED[kind][0] for kind in kinds)
    return f"must be {' or '.join(filter(None, words))}"


def _advice(value: object, parameters: Collection[str], place: str = "", annotation: str = "") -> str:
    """Say where a value belongs, if its kind shows that."""
    if is_rule(value):
        return f"; pass weights={value!r}{'' if 'weights' in parameters else ' to topokit.as_schedule first'}"
    if isinstance(value, float) and value < 1 and "link_failures" in parameters:
        return f"; for a probability, pass link_failures={value}"
    if isinstance(value, int) and "iterations" in parameters and place == "inner":
        return f"; for the number of steps, pass iterations={value}"
    if isinstance(value, int) and "nodes" in parameters:
        return f"; for the number of nodes, pass nodes={value}"
    if place == "network" and (isinstance(value, PathLike) or is_frame(value)):
        return "; read it with topokit.network.Network.load"
    if annotation == "Schedule" and isinstance(value, SCHEDULES):
        return "; convert it with topokit.as_schedule"
    if place == "nodes" and annotation == "int | None" and "label_counts" in parameters and isinstance(value, Iterable):
        return "; for label counts, pass label_counts="
    if place in ("nodes", "name") and place != next(iter(parameters)) and isinstance(value, SCHEDULES | Iterable):
        return "; for several, use topokit.compare or a plot, and pass several schedules as a list, as in [a, b]"
    return ""
