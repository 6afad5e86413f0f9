"""What users can call: names, arguments and options, as plain data that can be kept and compared.

python tests/support/released/surface.py > tests/data/released/surface-COMMIT.json
"""

import dataclasses
import inspect
import json
import re
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

from typer.main import get_command

PLAIN = (bool, int, float, str, tuple, type(None))


def unpacked_keywords(function, parameter):
    """The names that ``**keywords: Unpack[Keywords]`` stands for."""
    unpacked = re.fullmatch(r"Unpack\[(\w+)\]", str(parameter.annotation))
    if not unpacked:
        return []
    return list(getattr(inspect.getmodule(function), unpacked[1]).__annotations__)


def parameters_of(function):
    """Parameters as they stand in a signature, without types: ``["rows", "*", "step=1"]``."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # written in C
        return []
    fields = dataclasses.fields(function) if dataclasses.is_dataclass(function) else ()
    made = {field.name: field.default_factory() for field in fields if callable(field.default_factory)}
    words, named = [], False
    for p in parameters:
        if p.kind in (p.KEYWORD_ONLY, p.VAR_KEYWORD) and not named:
            words.append("*")
            named = True
        stars = {p.VAR_POSITIONAL: "*", p.VAR_KEYWORD: "**"}.get(p.kind, "")
        named |= stars == "*"
        default = made.get(p.name, p.default)
        default = default if isinstance(default, PLAIN) else ...
        words += [f"{name}=None" for name in unpacked_keywords(function, p)]
        words.append(stars + p.name + ("" if p.default is p.empty else f"={default!r}"))
    return words


def entry(value):
    """What is to be known of a public name; of a class also what its instances have."""
    if inspect.isclass(value) and issubclass(value, BaseException):
        return {}
    known = {"takes": parameters_of(value)} if callable(value) else {}
    if inspect.isclass(value):
        fields = {field.name for field in dataclasses.fields(value)} if dataclasses.is_dataclass(value) else set()
        has = {name: getattr(value, name, None) for name in {*fields, *dir(value)} if not name.startswith("_")}
        known["has"] = {
            name: parameters_of(has[name]) if inspect.isroutine(has[name]) else "field" for name in sorted(has)
        }
    return known


def public_names(module):
    """The names in ``__all__``; without it, the classes and functions that the module defines."""
    if hasattr(module, "__all__"):
        return module.__all__
    defined = [name for name, value in vars(module).items() if getattr(value, "__module__", None) == module.__name__]
    return [name for name in defined if not name.startswith("_")]


def options_of(app):
    """Every spelling of every option of each command, and whether it stands alone."""
    found = {}
    for name, command in get_command(app).commands.items():
        options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
        found[name] = {word: option.is_flag for option in options for word in (*option.opts, *option.secondary_opts)}
    return found


def documented_names():
    """The names in the API reference of the imported topokit, by module."""
    reference = Path(import_module("topokit").__file__).parents[1] / "docs" / "api"
    names = {}
    for page in sorted(reference.glob("*.md")):
        for path in re.findall(r"^::: (\S+)", page.read_text(encoding="utf-8"), re.MULTILINE):
            documented = resolve_name(path)
            if inspect.ismodule(documented):
                names.setdefault(path, set()).update(public_names(documented))
            else:
                module, _, name = path.rpartition(".")
                names.setdefault(module, set()).add(name)
    return names


def surface_as_text():
    """Return JSON with one line for each name and each command."""
    from topokit_cli.main import app

    def lines(entries):
        return ",\n".join(f"  {json.dumps(name)}: {json.dumps(value)}" for name, value in entries.items())

    modules = []
    for path, names in sorted(documented_names().items()):
        module = import_module(path)
        entries = {name: entry(getattr(module, name)) for name in sorted(names)}
        modules.append(f' "{path}": {{\n{lines(entries)}\n }}')
    return '{"modules": {\n' + ",\n".join(modules) + '\n}, "commands": {\n' + lines(options_of(app)) + "\n}}"


if __name__ == "__main__":
    print(surface_as_text())
