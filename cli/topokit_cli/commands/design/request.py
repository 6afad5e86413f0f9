"""Read the options of ``topokit design`` and their files into a `topokit.request.Request`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError
from topokit.request.caller import Caller
from topokit.text.tables import is_terminal
from topokit_cli.commands.design.options import DesignOptions
from topokit_cli.options.shared import header_for_table, refuse
from topokit_cli.options.sources import read_links, read_schedule, refuse_graph_options_for_names
from topokit_cli.printing.output import ProgressPrinter, out
from topokit_trainer.runner.config.settings import option_flag

if TYPE_CHECKING:
    from topokit.building.facts import Facts
    from topokit.building.inputs import Inputs
    from topokit.request import Request

# These options are text for the command, and objects in a request.
CONVERTED_OPTIONS = ("nodes", "links", "label_counts", "link_failures", "node_failures", "network", "keep")
FLAG_BY_REQUEST_FIELD = {
    "goal": "--for",
    "parameters": "--param",
    "message_bytes": "--model-size",
    "step_seconds": "--step-time",
}


class CommandLineCaller(Caller):
    """Names a request's options by their flags, and prints its notes and its progress."""

    def __init__(self, options: DesignOptions) -> None:
        super().__init__(ProgressPrinter(), ProgressPrinter() if is_terminal(sys.stderr) else None)
        self.options = options
        self.flags = FLAG_BY_REQUEST_FIELD | {"network": options.network.given or "--links FILE or --bandwidth"}

    def name(self, option: str, value: str = "") -> str:
        """Return the flag of an option, with the value if there is one."""
        return f"{self.flags.get(option) or option_flag(option)} {value}".strip()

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


def read_request(options: DesignOptions) -> Request:
    """Read the files that the options name, and return the request."""
    from topokit.request import Request

    if "," in (options.weights or ""):
        refuse("--weights", "a schedule has one weighting; the commands compare, analyze and plot accept several")
    arguments = _copied_arguments(options)
    if options.nodes is not None and options.graph is None:
        Request(options.nodes, **arguments)  # refuses too many nodes, before a network of that size is built
    facts, inputs = _read_files(options)
    if facts is None and options.add_edges is not None:
        facts = _facts_of_own_function(options, inputs)
        if facts is not None:  # its graph is treated like that of a file, and so may be disconnected
            arguments |= {"topology": None, "parameters": ()}
            options = replace(options, graph=options.topology)
    nodes = options.nodes
    removed: Sequence[int | str] = ()
    if facts:
        nodes = facts.names.nodes
        removed = facts.names.removed
    if nodes is None and inputs.label_counts is not None and not options.network.avoid:
        nodes = inputs.label_counts.nodes
    has_allowed_pairs = options.add_edges is not None and options.network.links is not None
    if has_allowed_pairs:
        arguments |= _network_arguments(_without_links_file(options), nodes, removed)
    else:
        arguments |= _network_arguments(options, nodes, removed)
    if nodes is None and arguments["network"] is None:
        refuse("--nodes' / '-n", "pass the number of nodes, or --graph FILE")
    keep = None
    if options.keep is not None:
        keep = read_schedule(options.keep)
    request = Request.from_facts(facts, nodes, inputs, keep=keep, caller=CommandLineCaller(options), **arguments)
    if has_allowed_pairs:
        return _with_pairs_of_links_file(request, options)
    return request


def _copied_arguments(options: DesignOptions) -> dict[str, Any]:
    """Return the arguments of `Request` that the options give without reading a file."""
    from topokit.request import Request

    names = [field.name for field in fields(Request) if field.name not in CONVERTED_OPTIONS]
    arguments = {name: getattr(options, name) for name in names if hasattr(options, name)}
    return arguments | {"parameters": options.param, "step_seconds": options.step_time}


def _facts_of_own_function(options: DesignOptions, inputs: Inputs) -> Facts | None:
    """Return the facts about the graph of the user's function, if the topology is one."""
    from topokit.building.facts import read_facts
    from topokit.request.given_links import links_of_own_function

    if options.nodes is None:
        return None
    links = links_of_own_function(options.topology, options.nodes, options.seed, options.param)
    return None if links is None else read_facts(links, inputs)


def _without_links_file(options: DesignOptions) -> DesignOptions:
    """Drop the options that describe the links file. With --add-edges, it is no network, but only lists pairs."""
    if options.network.avoid:
        refuse("--avoid", "--add-edges reads only the pairs of --links: to remove a node, pass --without")
    return replace(options, network=replace(options.network, links=None, bandwidth=None, latency=None))


def _with_pairs_of_links_file(request: Request, options: DesignOptions) -> Request:
    from topokit.request.new_links import with_allowed_pairs

    network = options.network
    assert network.links is not None
    header = header_for_table("links", options.header)
    return with_allowed_pairs(
        request, Path(network.links), bandwidth=network.bandwidth, latency=network.latency, header=header
    )


def _read_files(options: DesignOptions) -> tuple[Facts | None, Inputs]:
    """Return the facts about the graph, if there is one, and the other inputs."""
    from topokit.building.facts import read_facts

    for name, values in options.links.failures.items():
        if len(values) > 1:
            refuse(option_flag(name), "a design is for one probability; `topokit compare` accepts several")
    if options.graph is None:
        refuse_graph_options_for_names([], options.links.directed, options.without)
    try:
        inputs = options.links.read(options.label_counts)
    except InputError as error:
        messages = dict.fromkeys([*_graph_file_errors(options), str(error)])
        raise InputError("\n".join(messages)) from None
    if options.graph is None:
        inputs.check_keywords_apply([])
        return None, inputs
    graph = read_links(options.graph, inputs, options.nodes)
    inputs.check_keywords_apply([graph])
    return read_facts(graph, inputs), inputs


def is_two_way_only_by_option(options: DesignOptions) -> bool:
    """Return whether the graph's file needs the --undirected that was passed, to be read as two-way links."""
    if options.graph is None or options.links.directed is not False:
        return False
    if not Path(options.graph).is_file():  # a pipe can be read only once
        return False
    try:
        return read_links(options.graph, replace(options.links, directed=None).read(), options.nodes).directed
    except InputError:
        return True


def _graph_file_errors(options: DesignOptions) -> list[str]:
    """Return the error in the graph's file, if it has one too, so that the user can fix both files at once."""
    headers = [header for header in options.header if header_for_table("edges", [header])]
    try:
        if options.graph is not None:
            read_links(options.graph, replace(options.links, header=headers).read(), options.nodes)
    except InputError as error:
        return [str(error)]
    return []


def _network_arguments(options: DesignOptions, nodes: int | None, removed: Sequence[int | str]) -> dict[str, Any]:
    network_options = options.network
    nodes_per_host = None
    if options.learn and network_options.given is None:
        # Without a network, a search uses --nodes-per-host to limit the edges between hosts.
        nodes_per_host = network_options.nodes_per_host
        network_options = replace(network_options, nodes_per_host=None)
    network = network_options.read_with_any_size(nodes, removed)
    if network_options.links is None:
        all_hosts = None
    elif network_options.avoid:
        all_hosts = network_options.load_links()
    else:
        all_hosts = network
    return {
        "network": network,
        "message_bytes": network_options.model_size,
        "all_hosts": all_hosts,
        "nodes_per_host": nodes_per_host,
    }
