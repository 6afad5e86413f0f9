"""Superseded import paths, names and keywords. They keep working, and give a `DeprecationWarning`."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from operator import attrgetter
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type)
Value = TypeVar("Value")


def warn_deprecated(old: str, new: str) -> None:
    """Warn that `old` is superseded. The warning names the line that called the caller of this function."""
    warnings.warn(f"{old} is deprecated; use {new}", DeprecationWarning, stacklevel=3)


def getattr_for_moved_names(module: str, homes: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for a module whose names have moved. `homes` maps each name to its present module."""

    def __getattr__(name: str) -> Any:  # noqa: N807
        if name not in homes:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn_deprecated(f"{module}.{name}", f"{homes[name]}.{name}")
        return getattr(import_module(homes[name]), name)

    return __getattr__


def deprecated_property(old: str, *new: str) -> property:
    """Return a property that reads the attribute that replaced it, or a tuple of several."""

    def read(self: object) -> Any:
        warn_deprecated(f"{type(self).__name__}.{old}", " and ".join(new))
        return attrgetter(*new)(self)

    return property(read)


def with_deprecated_keys(values: dict[str, Value], renamed: Mapping[str, str]) -> dict[str, Value]:
    """Return a dict that also finds `values` under superseded keys. `renamed` maps these to the present keys."""
    if not renamed:
        return values
    result = _DictWithDeprecatedKeys(values)
    result.renamed = renamed
    return result


class _DictWithDeprecatedKeys(dict[str, Any]):
    renamed: Mapping[str, str]

    def __missing__(self, key: str) -> Any:
        present = self.renamed[key]
        warn_deprecated(f"the key {key!r}", repr(present))
        return self[present]


def accepts_deprecated_keywords(convert: Callable[..., None], instead: str) -> Callable[[Class], Class]:
    """Let a class also accept the keyword-only parameters of `convert`.

    If one of them is passed, ``convert(init, instance, *args, **kwargs)`` replaces the constructor ``init``.
    """
    parameters = inspect.signature(convert).parameters
    old = {name: parameter for name, parameter in parameters.items() if parameter.kind is parameter.KEYWORD_ONLY}

    def decorate(cls: Any) -> Any:
        init = cls.__init__

        @wraps(init)
        def __init__(self: Any, *args: Any, **kwargs: Any) -> None:  # noqa: N807
            passed = ", ".join(f"{name}=" for name in old if name in kwargs)
            if passed:
                warn_deprecated(f"{cls.__name__}({passed})", instead)
                convert(init, self, *args, **kwargs)
            else:
                init(self, *args, **kwargs)

        signature = inspect.signature(init)
        vars(__init__)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), *old.values()])
        cls.__init__ = __init__
        return cls

    return decorate


def init_plan_from_old_keywords(
    init: Callable[..., None],
    plan: Any,
    *args: Any,
    algorithm: str | None = None,
    options: Mapping[str, Any] | None = None,
    steps: float | None = None,
    optimizer: str | None = None,
    **kwargs: Any,
) -> None:
    """Construct a `topokit.Plan` from keywords that are now fields of its ``method`` and its ``task``."""
    init(plan, *args, **kwargs)
    parts: dict[str, dict[str, Any]] = {
        "method": {"algorithm": algorithm, "options": options},
        "task": {"known_factor": steps, "optimizer": optimizer},
    }
    for part, values in parts.items():
        passed = {name: value for name, value in values.items() if value is not None}
        vars(plan)[part] = getattr(plan, part)._replace(**passed)


def init_plans_from_old_keywords(
    init: Callable[..., None], ranking: Any, considered: Any = (), *args: Any, plans: Any = (), **kwargs: Any
) -> None:
    """Construct `topokit.Plans` whose ranked ``plans`` are chosen by hand."""
    init(ranking, considered or plans, *args, **kwargs)
    if plans:
        vars(ranking)["plans"] = plans
