"""The list of commands. Each is imported when it is first needed, so that one command does not load the others."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, NamedTuple

import typer
from typer.main import get_command

from topokit_cli.options.help import Command, Commands
from topokit_cli.options.shared import with_fields

WORKFLOW = "Design, analyse and train"
CLUSTERS = "Clusters and sites"


class Entry(NamedTuple):
    """Where a command is defined, and how the help lists it.

    Attributes
    ----------
    module, function : str
        A module of this package, and the function in it that runs the command.
    heading : str
        The command's group in the help.
    short_help : str or None
        The line in the help; by default, the first sentence of the function's docstring.
    command_class : str or None
        The module's subclass of `Command`, if it has one.
    """

    module: str
    function: str
    heading: str
    short_help: str | None = None
    command_class: str | None = None


# The help lists the commands in this order, which follows a typical workflow.
COMMANDS = {
    "design": Entry("design.command", "design", WORKFLOW, "Create a mixing schedule.", "DesignCommand"),
    "analyze": Entry("analyze", "analyze", WORKFLOW, "Report the spectral gap, and check exact averaging."),
    "compare": Entry("compare.command", "compare", WORKFLOW),
    "plot": Entry("plot", "plot", WORKFLOW),
    "active-nodes": Entry("active_nodes.command", "active_nodes", WORKFLOW),
    "export": Entry("export", "export", WORKFLOW),
    "train": Entry("train.command", "train", WORKFLOW, "Train a model with a decentralized algorithm.", "TrainCommand"),
    "compare-runs": Entry("compare_runs", "compare_runs", WORKFLOW, "Compare finished or running training runs."),
    "list": Entry("list_names", "list_names", WORKFLOW),
    "measure": Entry("measure", "measure", CLUSTERS, "Measure the network between the ranks."),
    "plan": Entry("plan.command", "plan", CLUSTERS),
    "lighthouse": Entry("lighthouse", "lighthouse", CLUSTERS),
    "sites": Entry("sites", "sites", CLUSTERS, "Show the sites of an elastic run, and their speed."),
    "replay": Entry("replay", "replay", CLUSTERS),
}


def load_command(name: str) -> Any:
    """Import a command's module, and let Typer build its options."""
    entry = COMMANDS[name]
    module = import_module(f"topokit_cli.commands.{entry.module}")
    command_class = Command
    if entry.command_class is not None:
        command_class = getattr(module, entry.command_class)
    # Typer builds all commands of an application at once, so each command has an application of its own.
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    register = app.command(name, cls=command_class, short_help=entry.short_help, rich_help_panel=entry.heading)
    register(with_fields(getattr(module, entry.function)))
    return get_command(app)


class LazyCommands(Mapping[str, Any]):
    """All commands by name. Listing the names imports nothing."""

    def __init__(self) -> None:
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            self._loaded[name] = load_command(name)
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)


class LazyGroup(Commands):
    """The application, with the commands of `COMMANDS`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = LazyCommands()  # type: ignore[assignment]  # nothing adds a command later

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return a command, or None for an unknown name."""
        # `Mapping.get` would report a KeyError in the command's module as an unknown name.
        if cmd_name not in COMMANDS:
            return None
        return self.commands[cmd_name]
