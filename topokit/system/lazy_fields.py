"""Fields of a frozen dataclass that accept a `functools.partial`, and call it when they are first read."""

from __future__ import annotations

from dataclasses import MISSING, Field, field, fields
from functools import partial
from typing import Any, TypeVar

ClassT = TypeVar("ClassT", bound=type)


def lazy_field(**options: Any) -> Any:
    """Declare a lazy field in a class with the decorator `with_lazy_fields`. It takes the options of `field`."""
    return field(metadata={"lazy": True}, **options)


def with_lazy_fields(cls: ClassT) -> ClassT:
    """Make each `lazy_field` of a dataclass work. Write this decorator above ``@dataclass``."""
    for declared in fields(cls):
        if declared.metadata.get("lazy"):
            setattr(cls, declared.name, _LazyAttribute(declared))
    return cls


def unevaluated_fields(instance: Any) -> dict[str, Any]:
    """Return the fields by name, as the constructor takes them. A lazy field that was never read is still a partial."""
    values = {}
    for declared in fields(instance):
        value = vars(instance).get(declared.name, declared.default)
        if isinstance(value, _CachedCall):
            value = value.call_or_result
        values[declared.name] = value
    return values


class _CachedCall:
    """A call that is replaced by its result, which also frees its arguments."""

    def __init__(self, call: partial[Any]) -> None:
        self.call_or_result: Any = call

    def result(self) -> Any:
        if isinstance(self.call_or_result, partial):
            self.call_or_result = self.call_or_result()
        return self.call_or_result


class _LazyAttribute:
    """The descriptor of a lazy field. Only the constructor sets it; reading it leaves the instance unchanged."""

    def __init__(self, declared: Field[Any]) -> None:
        self.name = declared.name
        self.default = None if declared.default is MISSING else declared.default

    def __set__(self, instance: Any, value: Any) -> None:
        instance.__dict__[self.name] = _CachedCall(value) if isinstance(value, partial) else value

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if instance is None:
            return self.default
        value = instance.__dict__[self.name]
        return value.result() if isinstance(value, _CachedCall) else value
