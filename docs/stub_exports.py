"""A Griffe extension that shows the exports of a package that lists them in its ``__init__.pyi``."""

from typing import Any

import lazy_loader
from griffe import Extension, Module


class StubExports(Extension):
    """The extension that mkdocs.yml names. Without it, the names in a stub would count as private imports."""

    def on_module(self, *, mod: Module, **_: Any) -> None:
        """Give a module the ``__all__`` that it has when it is imported."""
        if mod.is_init_module and mod.filepath.with_suffix(".pyi").exists():
            _, _, mod.exports = lazy_loader.attach_stub(mod.path, str(mod.filepath))
