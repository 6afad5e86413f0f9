"""The list of commands. Each is imported when it is first needed, so that one command does not load the others."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, NamedTuple

import typer
from typer.main import get_command

from topokit_cli.options.help import Command, CommandGroup
from topokit_cli.options.shared import expand_dataclass_options

WORKFLOW_HEADING = "Design, analyse and train"
CLUSTERS_HEADING = "Clusters and sites"


class CommandEntry(NamedTuple):
    """Where a command is defined, and how the help lists it.

    Attributes
    ----------
    module, function : str
        A module of this package, and the function in it that runs the command.
    heading : str
        The command's group in the help.
    short_help : str or None
        The line in the help; by default, the first sentence of the function's docstring.
    """

    module: str
    function: str
    heading: str
    short_help: str | None = None


# The help lists the commands in this order, which follows a typical workflow.
COMMANDS = {
    "design": CommandEntry("design.command", "design", WORKFLOW_HEADING, "Create a mixing schedule."),
    "analyze": CommandEntry(
        "analyze", "analyze", WORKFLOW_HEADING, "Report the spectral gap, and check exact averaging."
    ),
    "compare": CommandEntry("compare.command", "compare", WORKFLOW_HEADING),
    "plot": CommandEntry("plot", "plot", WORKFLOW_HEADING),
    "active-nodes": CommandEntry("active_nodes.command", "active_nodes", WORKFLOW_HEADING),
    "export": CommandEntry("export", "export", WORKFLOW_HEADING),
    "train": CommandEntry("train.command", "train", WORKFLOW_HEADING, "Train a model with a decentralized algorithm."),
    "compare-runs": CommandEntry(
        "compare_runs", "compare_runs", WORKFLOW_HEADING, "Compare finished or running training runs."
    ),
    "list": CommandEntry("list_names", "list_names", WORKFLOW_HEADING),
    "measure": CommandEntry("measure", "measure", CLUSTERS_HEADING, "Measure the network between the ranks."),
    "plan": CommandEntry("plan.command", "plan", CLUSTERS_HEADING),
    "lighthouse": CommandEntry("lighthouse", "lighthouse", CLUSTERS_HEADING),
    "sites": CommandEntry("sites", "sites", CLUSTERS_HEADING, "Show the sites of an elastic run, and their speed."),
    "replay": CommandEntry("replay", "replay", CLUSTERS_HEADING),
}


def load_command(name: str) -> Any:
    """Import a command's module, and let Typer build its options."""
    entry = COMMANDS[name]
    module = import_module(f"topokit_cli.commands.{entry.module}")
    # Typer builds all commands of an application at once, so each command has an application of its own.
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    register = app.command(name, cls=Command, short_help=entry.short_help, rich_help_panel=entry.heading)
    register(expand_dataclass_options(getattr(module, entry.function)))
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


class LazyGroup(CommandGroup):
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
