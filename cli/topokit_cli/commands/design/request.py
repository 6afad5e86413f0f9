"""Read the options of ``topokit design`` and their files into a `topokit.request.Request`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError
from topokit.request.caller import Caller
from topokit.text.tables import is_terminal
from topokit_cli.commands.design.options import DesignOptions
from topokit_cli.commands.plan.options import PlanOptions, TaskOptions
from topokit_cli.options.shared import header_for, refuse
from topokit_cli.options.sources import check_names, read_links, read_schedule
from topokit_cli.printing.output import Ticker, out
from topokit_trainer.runner.settings import flag

if TYPE_CHECKING:
    from topokit.facts import Facts
    from topokit.inputs import Inputs
    from topokit.request import Request

# These options are text for the command, and objects in a request.
READ = ("nodes", "links", "label_counts", "link_failures", "node_failures", "network", "keep")
FLAGS = {"goal": "--for", "parameters": "--param", "message_bytes": "--model-size", "step_seconds": "--step-time"}


class CommandLine(Caller):
    """Names a request's options by their flags, and prints its notes and its progress."""

    def __init__(self, options: DesignOptions) -> None:
        super().__init__(Ticker(), Ticker() if is_terminal(sys.stderr) else None)
        self.options = options
        self.flags = FLAGS | {"network": options.network.given or "--links FILE or --bandwidth"}

    def name(self, option: str, value: str = "") -> str:
        """Return the flag of an option, with the value if there is one."""
        return f"{self.flags.get(option) or flag(option)} {value}".strip()

    def origin(self, option: str) -> str:
        """Return the name of the file that an option names."""
        return str(getattr(self.options, option))

    def note(self, text: str) -> None:
        """Print a note."""
        out.note(text)

    def warn(self, text: str) -> None:
        """Print a warning."""
        out.note(f"warning: {text}")

    def advise(self, purpose: str, command: str) -> None:
        """Print a command to run next."""
        out.advise(purpose, command)


def check_plan_or_design(options: DesignOptions) -> None:
    """Refuse the options of `topokit plan` without --step-time, and the others with it."""
    shared = {field.name for field in fields(PlanOptions)}
    # A plan reads only a links file, and its goal has always been accepted as "agreement".
    if header_for("links", options.header):
        shared.add("header")
    if options.goal == "agreement":
        shared.add("goal")
    own = [name for name in _passed(options) if name not in shared]
    task = [name for name in _passed(options.task) if name != "step_time"]
    caller = CommandLine(options)
    if options.plans and own:
        why = f"it ranks complete training plans, so omit {caller.name(own[0])}"
        refuse("--step-time", f"{why}; you can then pass it with the plan's --topology")
    if task and not options.plans:
        refuse(caller.name(task[0]), "it only applies to training plans: run `topokit plan`")


def _passed(options: DesignOptions | TaskOptions) -> list[str]:
    """Return the options whose values differ from their defaults. Groups of options have no default."""
    names = []
    for field in fields(options):
        declaration: Any = field.default  # Typer's description of the option
        if hasattr(declaration, "default") and getattr(options, field.name) != declaration.default:
            names.append(field.name)
    return names


def read_request(options: DesignOptions) -> Request:
    """Read the files that the options name, and return the request."""
    from topokit.request import Request

    if "," in (options.weights or ""):
        refuse("--weights", "a schedule has one weighting; the commands compare, analyze and plot accept several")
    same = [field.name for field in fields(Request) if hasattr(options, field.name) and field.name not in READ]
    given: dict[str, Any] = {name: getattr(options, name) for name in same} | {"parameters": options.param}
    given["step_seconds"] = options.task.step_time
    if options.nodes is not None and options.graph is None:
        Request(options.nodes, **given)  # refuses too many nodes, before a network of that size is built
    facts, inputs = _read_files(options)
    nodes = options.nodes
    removed: Sequence[int | str] = ()
    if facts:
        nodes = facts.names.nodes
        removed = facts.names.removed
    if nodes is None and inputs.label_counts is not None and not options.network.avoid:
        nodes = inputs.label_counts.nodes
    given |= _network(options, nodes, removed)
    if nodes is None and given["network"] is None:
        refuse("--nodes' / '-n", "pass the number of nodes, or --graph FILE")
    keep = None
    if options.keep is not None:
        keep = read_schedule(options.keep)
    return Request.from_facts(facts, nodes, inputs, keep=keep, caller=CommandLine(options), **given)


def _read_files(options: DesignOptions) -> tuple[Facts | None, Inputs]:
    """Return the facts about the graph, if there is one, and the other inputs."""
    from topokit.facts import read_facts

    for name, values in options.links.failures.items():
        if len(values) > 1:
            refuse(flag(name), "a design is for one probability; `topokit compare` accepts several")
    if options.graph is None:
        check_names([], options.links.directed, options.without)
    try:
        inputs = options.links.read(options.label_counts)
    except InputError as error:
        messages = dict.fromkeys([*_faults_of_graph(options), str(error)])
        raise InputError("\n".join(messages)) from None
    if options.graph is None:
        inputs.require_use([])
        return None, inputs
    graph = read_links(options.graph, inputs, options.nodes)
    inputs.require_use([graph])
    return read_facts(graph, inputs), inputs


def _faults_of_graph(options: DesignOptions) -> list[str]:
    """Return the error in the graph's file, if it has one too, so that the user can fix both files at once."""
    headers = [header for header in options.header if header_for("edges", [header])]
    try:
        if options.graph is not None:
            read_links(options.graph, replace(options.links, header=headers).read(), options.nodes)
    except InputError as error:
        return [str(error)]
    return []


def _network(options: DesignOptions, nodes: int | None, removed: Sequence[int | str]) -> dict[str, Any]:
    described = options.network
    per_host = None
    if options.learn and described.given is None:
        # Without a network, a search uses --nodes-per-host to limit the edges between hosts.
        per_host = described.nodes_per_host
        described = replace(described, nodes_per_host=None)
    network = described.read(nodes, removed)
    if described.links is None:
        hosts = None
    elif described.avoid:
        hosts = described.load_links()
    else:
        hosts = network
    return {"network": network, "message_bytes": described.model_size, "all_hosts": hosts, "nodes_per_host": per_host}
