"""The base classes of all commands: the layout of the help, alternative option names, and the progress line."""

from __future__ import annotations

import inspect
import os
import re
import shlex
import sys
from collections import defaultdict
from collections.abc import Collection
from textwrap import fill
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from topokit.text.tables import is_terminal
from topokit_cli.options.spellings import ListOption, merge_repeated_options, normalize_flags
from topokit_cli.printing.output import out, spinner

SHOW_ALL_KEY = "topokit.help.all"  # key in the context of a command: whether rare options are shown
BRIEF_HELP_KEY = "topokit.help.brief"  # likewise: whether only the common options are explained
COMMANDS_WITHOUT_SPINNER = ("lighthouse", "sites")  # commands that wait for others, and therefore show no progress
COMMANDS_WITH_BRIEF_HELP = (
    "design",
    "compare",
    "plan",
)  # commands with so many options that only --help-all explains them all
MAX_NAME_WIDTH = 30  # after a name that is longer than this, the explanation starts on the next line
FIRST_HEADINGS = ("Arguments", "Common options")
COMMON_PARAMETERS = {  # the parameters that the help shows first, for commands with many options
    "design": (
        *("nodes", "topology", "graph", "weights", "max_degree", "goal", "learn"),
        *("model_size", "bandwidth", "links", "out", "everything"),
    ),
    "plan": (
        *("nodes", "model_size", "bandwidth", "latency", "links"),
        *("step_time", "optimizer", "heterogeneity", "iterations", "out", "everything"),
    ),
    "analyze": ("nodes", "weights", "goal", "html", "plot", "json", "everything"),
    "compare": ("nodes", "weights", "goal", "columns", "seeds", "plot", "csv", "latex", "everything"),
    "train": ("nodes", "steps", "out", "model", "lr", "algorithm", "correct_drift", "processes"),
}
# The parameters whose text lists several values, with the character between them. Repeating one adds to its list.
SHARED_LIST_SEPARATORS = {"link_failures": ",", "node_failures": ",", "speeds": ",", "train_options": " "}
LIST_SEPARATORS_BY_COMMAND = {"active-nodes": {"seed": ",", "lr": ","}, "compare-runs": {"columns": ","}}
EXAMPLES_PATTERN = re.compile(r"Examples:\n(?:  .*\n?)+")
# Typer appends bounds such as x>=2 to the help of a number. They are removed, because the error for an out-of-range
# value states the bounds.
BOUNDS_PATTERN = r"(?:[\d.]+<=)?x[<>]=[\d.]+"


class Command(TyperCommand):
    """A command whose help starts with its examples and its most common options.

    The docstring up to the end of its "Examples:" block is printed above the options, and the rest below them.
    An option with a ``rich_help_panel`` starts a group of that name, which also holds the options after it.
    """

    rare: Collection[str] = ()
    """Parameters that only `show_full_help` shows."""
    unlisted: Collection[str] = ()
    """Parameters that the help never shows."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the words after the command's name, which may use the options of other commands."""
        out.command = shlex.join(["topokit", str(self.name), *args])
        ctx.meta[BRIEF_HELP_KEY] = self.name in COMMANDS_WITH_BRIEF_HELP and ("-h" in args or "--help" in args)
        options: list[Any] = [p for p in self.get_params(ctx) if p.param_type_name == "option"]
        flags = {flag: not option.is_flag for option in options for flag in option.opts}
        has_sources = "--param" not in flags and any("NAME|FILE" in (p.metavar or "") for p in self.params)
        words = normalize_flags(args, flags, has_sources=has_sources)
        separators = self.list_separators()
        lists = [ListOption(option.opts, separators[option.name]) for option in options if option.name in separators]
        return super().parse_args(ctx, merge_repeated_options(words, flags, lists))

    def list_separators(self) -> dict[str, str]:
        """Return the parameters whose text lists several values, each with the character between them."""
        return SHARED_LIST_SEPARATORS | LIST_SEPARATORS_BY_COMMAND.get(self.name or "", {})

    def invoke(self, ctx: Any) -> Any:
        """Run the command, with a progress line on a terminal. Under torchrun, only rank 0 shows the line."""
        has_terminal = sys.stderr.isatty() and is_terminal(sys.stderr)
        is_rank_zero = os.environ.get("RANK", "0") == "0"
        if out.quiet or self.name in COMMANDS_WITHOUT_SPINNER or not is_rank_zero or not has_terminal:
            return super().invoke(ctx)
        with spinner.showing(out.command):
            return super().invoke(ctx)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words after the command's name in the usage line."""
        pieces = ["[OPTIONS]"]
        for parameter in self.params:
            if parameter.param_type_name != "argument":
                continue
            placeholder: Any = parameter.metavar or parameter.name
            if not parameter.required:
                placeholder = f"[{placeholder.strip('[]')}]"
            pieces.append(placeholder)
        return pieces

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        """Write the summary and the examples."""
        _write_paragraphs(formatter, self._split_help()[0])

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Write the part of the docstring that follows the examples."""
        _write_paragraphs(formatter, self._split_help()[1])

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the common options, and then the other options by group."""
        groups = self._help_rows_by_heading(ctx)
        first_groups = {heading: groups.pop(heading) for heading in FIRST_HEADINGS if heading in groups}
        # Each of the first groups has its own column width, so that long names elsewhere do not make its lines wrap.
        for heading, rows in first_groups.items():
            _write_option_groups(formatter, {heading: rows})
        if not ctx.meta.get(BRIEF_HELP_KEY):
            _write_option_groups(formatter, groups)
            return
        with formatter.section(f"More options, which `topokit {self.name} --help-all` explains"):
            for heading, rows in groups.items():
                flags = " ".join(re.findall(r"--[\w-]+", " ".join(name for name, _ in rows)))
                text = f"  {heading}: {flags}"
                formatter.write(fill(text, formatter.width, subsequent_indent=" " * 4, break_on_hyphens=False) + "\n")

    def _split_help(self) -> tuple[str, str]:
        text = inspect.cleandoc(self.help or "")
        examples = EXAMPLES_PATTERN.search(text)
        end = examples.end() if examples else len(text)
        return text[:end].strip("\n"), text[end:].strip("\n")

    def _help_rows_by_heading(self, ctx: Any) -> dict[str, list[tuple[str, str]]]:
        """Return the name and the explanation of each visible parameter, by heading."""
        common = COMMON_PARAMETERS.get(self.name or "", ())
        hidden = () if SHOW_ALL_KEY in ctx.meta else self.rare
        groups = defaultdict(list)
        heading = "Other options" if common else "Options"
        for parameter in self.get_params(ctx):
            heading = getattr(parameter, "rich_help_panel", None) or heading
            record = parameter.get_help_record(ctx)
            if record is None or parameter.name in hidden or parameter.name in self.unlisted:
                continue
            name, text = simplify_help_record(record)
            if parameter.param_type_name == "argument":
                # The usage line already shows whether an argument is required.
                groups["Arguments"].append((parameter.metavar or name, text.removesuffix("  [required]")))
            elif parameter.name in common:
                groups["Common options"].append((name, text))
            else:
                groups[heading].append((name, text))
        return groups


class CommandGroup(TyperGroup):
    """The application, whose help lists each command under its ``rich_help_panel``."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the commands by group."""
        summary_width = formatter.width - max(map(len, self.commands)) - 4  # two spaces on each side of the name
        groups = defaultdict(list)
        for name, command in self.commands.items():
            groups[getattr(command, "rich_help_panel", "Commands")].append(
                (name, command.get_short_help_str(summary_width))
            )
        _write_option_groups(formatter, groups)


def simplify_help_record(record: tuple[str, str]) -> tuple[str, str]:
    """Simplify an option's (name, help text) pair from Typer, by removing list types and numeric bounds."""
    name, text = record
    name = name.replace("<list[", "<").replace("]>", ">")
    text = re.sub(rf"  \[{BOUNDS_PATTERN}\]$", "", text)
    return name, re.sub(rf"{BOUNDS_PATTERN}; |; {BOUNDS_PATTERN}", "", text)


def _write_paragraphs(formatter: Any, text: str) -> None:
    if text:
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(text)


def _write_option_groups(formatter: Any, groups: dict[str, list[tuple[str, str]]]) -> None:
    """Write groups of options, with all explanations in one column."""
    width = min(MAX_NAME_WIDTH, max((len(name) for rows in groups.values() for name, _ in rows), default=0))
    for heading, rows in groups.items():
        with formatter.section(heading):
            formatter.write_dl([(name.ljust(width), text) for name, text in rows])


def show_full_help(context: typer.Context, requested: bool) -> None:
    """Print the help including rare options, and exit. This is the callback of ``--help-all``."""
    if requested:
        context.meta[SHOW_ALL_KEY] = True
        out.data(context.get_help() + "\n")
        raise typer.Exit
