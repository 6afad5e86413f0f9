"""The layout of every command's help: summary, examples, common options, other options, details."""

from __future__ import annotations

import inspect
import re
from collections import defaultdict
from collections.abc import Collection
from typing import Any

import typer
from typer.core import TyperCommand

from topokit_cli.output import out

ALL = "topokit.help.all"  # key in the context of a command: whether rare options are shown
WIDEST = 30  # after a name that is longer than this, the explanation starts on the next line
FIRST_GROUPS = ("Arguments", "Common options")
COMMON = {  # the parameters that the help shows first, for commands with many options
    "design": (
        *("nodes", "topology", "graph", "weights", "max_degree", "learn"),
        *("model_size", "links", "step_time", "out"),
    ),
    "analyze": ("nodes", "weights", "html", "plot", "json"),
    "compare": ("nodes", "columns", "seeds", "plot", "csv", "latex"),
    "train": ("nodes", "steps", "out", "model", "lr", "algorithm", "processes"),
}
EXAMPLES = re.compile(r"Examples:\n(?:  .*\n?)+")
# Typer appends bounds such as x>=2 to the help of a number. They are removed, because the error for an out-of-range
# value states the bounds.
BOUNDS = r"(?:[\d.]+<=)?x[<>]=[\d.]+"


class Command(TyperCommand):
    """A command whose help starts with its examples and its most common options.

    The docstring up to the end of its "Examples:" block is printed above the options, and the rest below them.
    An option with a ``rich_help_panel`` starts a group of that name, which also holds the options after it.
    """

    rare: Collection[str] = ()
    """Parameters that only `show_all` shows."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words after the command's name in the usage line."""
        words = [(p.metavar or p.name, p.required) for p in self.params if p.param_type_name == "argument"]
        return ["[OPTIONS]", *(word if required else f"[{word.strip('[]')}]" for word, required in words)]

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        """Write the summary and the examples."""
        _write_paragraphs(formatter, self._split_help()[0])

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Write the part of the docstring that follows the examples."""
        _write_paragraphs(formatter, self._split_help()[1])

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the common options, and then the other options by group."""
        groups = self._groups(ctx)
        first = {heading: groups.pop(heading) for heading in FIRST_GROUPS if heading in groups}
        # Each of the first groups has its own column width, so that long names elsewhere do not make its lines wrap.
        for heading, rows in first.items():
            _write_groups(formatter, {heading: rows})
        _write_groups(formatter, groups)

    def _split_help(self) -> tuple[str, str]:
        text = inspect.cleandoc(self.help or "")
        examples = EXAMPLES.search(text)
        end = examples.end() if examples else len(text)
        return text[:end].strip("\n"), text[end:].strip("\n")

    def _groups(self, ctx: Any) -> dict[str, list[tuple[str, str]]]:
        """Return the name and the explanation of each visible parameter, by heading."""
        common = COMMON.get(self.name or "", ())
        hidden = () if ALL in ctx.meta else self.rare
        groups = defaultdict(list)
        heading = "Other options" if common else "Options"
        for parameter in self.get_params(ctx):
            heading = getattr(parameter, "rich_help_panel", None) or heading
            record = parameter.get_help_record(ctx)
            if record is None or parameter.name in hidden:
                continue
            name, text = plain_record(record)
            if parameter.param_type_name == "argument":
                # The usage line already shows whether an argument is required.
                groups["Arguments"].append((parameter.metavar or name, text.removesuffix("  [required]")))
            else:
                groups["Common options" if parameter.name in common else heading].append((name, text))
        return groups


def plain_record(record: tuple[str, str]) -> tuple[str, str]:
    """Simplify an option's (name, help text) pair from Typer, by removing list types and numeric bounds."""
    name, text = record
    name = name.replace("<list[", "<").replace("]>", ">")
    text = re.sub(rf"  \[{BOUNDS}\]$", "", text)
    return name, re.sub(rf"{BOUNDS}; |; {BOUNDS}", "", text)


def _write_paragraphs(formatter: Any, text: str) -> None:
    if text:
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(text)


def _write_groups(formatter: Any, groups: dict[str, list[tuple[str, str]]]) -> None:
    """Write groups of options, with all explanations in one column."""
    width = min(WIDEST, max((len(name) for rows in groups.values() for name, _ in rows), default=0))
    for heading, rows in groups.items():
        with formatter.section(heading):
            formatter.write_dl([(name.ljust(width), text) for name, text in rows])


def show_all(context: typer.Context, wanted: bool) -> None:
    """Print the help including rare options, and exit. This is the callback of ``--help-all``."""
    if wanted:
        context.meta[ALL] = True
        out.text(context.get_help())
        raise typer.Exit
