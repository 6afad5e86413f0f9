"""List what the manual documents: commands, options, JSON keys, and the names, members and arguments of the API pages.

In the folder of a release, run ``python tests/support/released/surface.py > tests/data/released/surface.json``.
"""

import inspect
import json
import re
import runpy
from dataclasses import fields, is_dataclass
from functools import cache
from pathlib import Path
from pkgutil import resolve_name

from typer.main import get_command

import topokit
from topokit_cli.main import app

DOCS = Path(topokit.__file__).parents[1] / "docs"


def options_by_command():
    group = get_command(app)
    context = group.make_context("topokit", [], resilient_parsing=True)
    found = {}
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        options = [p for p in command.params if p.param_type_name == "option"]
        found[f"topokit {name}"] = [flag for option in options for flag in (*option.opts, *option.secondary_opts)]
    return found


def keys_by_command():
    """Return the JSON keys that `docs/cli.md` lists."""
    section = (DOCS / "cli.md").read_text(encoding="utf-8").partition("\n## JSON\n")[2]
    lines = re.findall(r"^- `([\w-]+)`(.*)", section, re.MULTILINE)
    return {f"--json of {name}": re.findall(r"`(\w+)`", text) for name, text in lines}


def arguments_of(function, prefix=""):
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # a class that inherits its constructor from a built-in one
        return []
    named = [p.name for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    return [f"{prefix}{name}=" for name in named if name != "self" and not name.startswith("_")]


def members_of(cls):
    """Return the public fields, methods and properties that topokit gives a class, and the methods' arguments."""
    members = [field.name for field in fields(cls)] if is_dataclass(cls) else []
    for base in cls.__mro__:
        if base.__module__.startswith("topokit"):
            members += vars(base)
    members = [name for name in members if not name.startswith("_")]
    arguments = []
    for name in members:
        if inspect.isfunction(method := getattr(cls, name, None)) or inspect.ismethod(method):
            arguments += arguments_of(method, f"{name}.")
    return members + arguments


def objects_of(page):
    """Return the arguments and members of each class, function and constant that an API page shows."""
    generator = api_generator()
    found = {}
    for path, options in generator["DIRECTIVE"].findall(page.read_text(encoding="utf-8")):
        target = resolve_name(path)
        is_module = inspect.ismodule(target)
        if is_module and "members: [" not in options:  # the page also shows the module's constants
            found |= {f"{path}.{name}": [] for name in getattr(target, "__all__", ()) if not name.startswith("_")}
        for name, value in generator["documented_objects"](path, options).items():
            words = arguments_of(value)
            if inspect.isclass(value) and "members: false" not in options:
                words += members_of(value)
            found[f"{path}.{name}" if is_module else path] = words
    return found


@cache
def api_generator():
    return runpy.run_path(str(DOCS / "generate_api.py"))


def documented_surface():
    """Return each command and Python name, with the words that belong to it."""
    surface = options_by_command() | keys_by_command()
    for page in sorted((DOCS / "api").glob("*.md")):
        surface |= objects_of(page)
    return {owner: " ".join(sorted(set(words))) for owner, words in sorted(surface.items())}


if __name__ == "__main__":
    print(json.dumps({"version": topokit.__version__, "surface": documented_surface()}, indent=0))
