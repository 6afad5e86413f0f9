"""Let a package import its modules when they are first used."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pkgutil import iter_modules
from typing import Any

import lazy_loader


def attach_lazily(package: str) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` of a package, whose attributes then include all its modules.

    Unlike `lazy_loader.load`, this uses ordinary imports, which are safe in threads.
    """
    modules = [module.name for module in iter_modules(sys.modules[package].__path__)]
    get_attribute, list_attributes, _ = lazy_loader.attach(package, modules)
    return get_attribute, list_attributes


def attach_exports(package: str) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Return the ``__getattr__``, ``__dir__`` and ``__all__`` of a package that lists its exports in ``__init__.pyi``.

    Its modules are attributes too, without being listed.
    """
    get_export, _, exports = lazy_loader.attach_stub(package, sys.modules[package].__file__)
    get_module, list_modules = attach_lazily(package)

    def get_attribute(name: str) -> Any:
        return get_export(name) if name in exports else get_module(name)

    def list_attributes() -> list[str]:
        return sorted({*exports, *list_modules()})

    return get_attribute, list_attributes, exports
