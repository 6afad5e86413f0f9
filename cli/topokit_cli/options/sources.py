"""Read and write schedules, graphs and plots: by name, as files, or on standard input and output."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import topokit
from topokit.errors import GraphError, InputError, count
from topokit.text.tables import OWN_WEIGHTS_LABEL, as_plain_label, make_labels_unique
from topokit_cli.options.shared import (
    GRAPH,
    NODES,
    SEED,
    SEVERAL_WEIGHTS,
    SOURCES,
    LinkOptions,
    refuse,
)
from topokit_cli.options.spellings import require_graph_file
from topokit_cli.printing.output import ProgressPrinter, out, spinner

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from topokit.building.facts import Facts
    from topokit.building.inputs import Inputs
    from topokit.building.source import Source
    from topokit.graphs.links import Links
    from topokit.registry import TopologyRegistry, Weighting

NUMBERS_PATTERN = r"[0-9.,]*[0-9](e-?[0-9]+)?,?"


def topology_registry() -> TopologyRegistry:
    """Return the registry of topologies. It is imported lazily, to keep ``--help`` fast."""
    import topokit.building.designer  # noqa: F401
    from topokit.registry import TOPOLOGIES

    return TOPOLOGIES


def weighting_registry() -> Mapping[str, Weighting]:
    """Return the registry of weightings."""
    import topokit.building.designer  # noqa: F401
    from topokit.registry import WEIGHTS

    return WEIGHTS


def uses_solver(weights: str) -> bool:
    """Return whether a value of ``--weights`` runs a solver. An unknown value raises an error."""
    from topokit.building.find_weighting import find_weighting

    return find_weighting(weights).optimise is not None


def solver_options(weights: str | None, **options: Any) -> dict[str, Any]:
    """Return the solver options that are set. Raise a usage error if the weighting has no solver."""
    given = {name: value for name, value in options.items() if value is not None}
    if weights is not None and uses_solver(weights):
        return {"progress": ProgressPrinter(), **given}
    if given:
        name = next(iter(given))
        reason = "it only applies to optimal weights (--weights sdp, fdla, fmmc or auto)"
        if name == "time_limit":
            reason += ", or to `topokit design` with --learn or --place"
        refuse(f"--{name.replace('_', '-')}", reason)
    return {}


def read_schedule(source: str) -> topokit.Schedule:
    """Read a schedule file or a file of matrices, or read a schedule from standard input if `source` is ``-``."""
    from topokit.schedule.notes import without_reading_notes

    if source == "-":
        with spinner.paused():  # the command that writes to the pipe shows its own progress
            data = sys.stdin.buffer.read()
        return without_reading_notes(topokit.Schedule.loads(data, origin="standard input"))
    return print_input_notes(topokit.as_schedule(Path(source)), source)


def print_input_notes(schedule: topokit.Schedule, source: str) -> topokit.Schedule:
    """Print how the user's input was read and repaired, and return the schedule."""
    out.notes(source, schedule.notes)
    return schedule


def is_topology_name(source: str) -> bool:
    """Return whether a source is a topology name. If a file of that name exists, the source is the file."""
    if source == "-" or Path(source).is_file():
        return False
    if source and Path(source).is_dir() and not topology_registry().knows(source):
        return False  # treat a folder as a file, so that reading it raises an error that says it is a folder
    return isinstance(name_or_file(source), str)


def needs_node_count(source: str) -> bool:
    """Return whether a source is a topology name that has no file to take its nodes from."""
    from topokit.building.named import Name

    return is_topology_name(source) and Name.read(source).graph_file is None


def read_source(text: str, inputs: Inputs, weights: str | None = None) -> Source:
    """Read a topology name, a file or ``-``."""
    from topokit.building.source import Source

    if is_topology_name(text):
        return Source.read(text, inputs)
    out.status(f"reading {text}")
    schedule_or_path = read_schedule(text) if text == "-" else Path(text)
    return Source(text, inputs.read(schedule_or_path, weights), inputs)


def design_source(source: Source, nodes: int | None, weights: str | None, seed: int) -> tuple[topokit.Schedule, Facts]:
    """Call `Source.design`, with usage errors for ``--nodes`` and ``--weights``, and with progress."""
    from topokit.schedule.notes import raise_if_interrupted

    if source.nodes is not None:
        _check_node_count(source.text, source.nodes, nodes)
    elif nodes is None:
        refuse("--nodes' / '-n", f"pass the number of nodes for {source.text}")
    if isinstance(source.content, topokit.Schedule):
        if weights not in (None, "given"):
            refuse("--weights", f"it only applies to graphs; {source.text} already has weights")
        return source.design()
    if source.nodes is not None:
        out.status(f"computing and checking the weights of {source.text}")
    schedule, facts = source.design(nodes, seed, weights, solver_options(weights) or None)
    return raise_if_interrupted(schedule), facts


def _check_node_count(path: str, file_nodes: int, nodes: int | None) -> None:
    if nodes not in (None, file_nodes):
        raise GraphError(
            f"{path} has {file_nodes} nodes, but --nodes asks for {nodes}: omit --nodes, or pass {file_nodes}"
        )


def refuse_graph_options_for_names(sources: Sequence[str], directed: bool | None, without: object) -> None:
    """Refuse the options for graphs if all sources are topology names."""
    if directed is not None and all(map(needs_node_count, sources)):
        why = "it only applies to an edge list; topologies such as ring and directed-ring have their own direction"
        refuse("--directed" if directed else "--undirected", why)
    if without and all(map(needs_node_count, sources)):
        refuse("--without", "it removes nodes from a graph: pass its file, or fewer --nodes; for --links, pass --avoid")


def combine_sources(sources: Sequence[Source]) -> list[Source]:
    """Check that the options apply to the sources, and combine them with `reconcile_sources`."""
    from topokit.building.source import reconcile_sources

    refuse_graph_options_for_names(
        [source.text for source in sources], sources[0].inputs.directed, sources[0].inputs.without
    )
    return reconcile_sources(sources)


def split_weight_names(weights: Sequence[str]) -> list[str]:
    """Return the names in the values of ``--weights``, which may be repeated and may hold commas."""
    return [rule.strip() for value in weights for rule in value.split(",")]


@dataclass(frozen=True, kw_only=True)
class SourceOptions:
    """The options of a command that takes several schedules."""

    sources: list[str] = SOURCES
    nodes: int | None = NODES
    graph: str | None = GRAPH
    weights: list[str] = SEVERAL_WEIGHTS
    links: LinkOptions
    seed: int = SEED

    def read(self, inputs: Inputs) -> list[Source]:
        """Read the arguments and ``--graph``."""
        from topokit.building.source import Source

        if not self.sources and self.graph is None:
            refuse("NAME|FILE...", "pass topology names, schedule files or --graph")
        if self.sources.count("-") > 1:
            raise InputError("standard input ('-') can be read only once, but was passed more than once")
        sources = [read_source(text, inputs, *split_weight_names(self.weights)[:1]) for text in self.sources]
        if self.graph is not None:
            sources.append(Source(self.graph, read_links(self.graph, inputs, self.nodes), inputs))
        return sources

    def design(self, given_sources: Sequence[Source]) -> Iterator[DesignedSchedule]:
        """Yield a schedule for each source, or for each of the `weights`. Weights without a graph are a usage error."""
        rules: Sequence[str | None] = [*split_weight_names(self.weights)] or [None]
        sources = combine_sources(given_sources)
        default_nodes = next(filter(None, (source.nodes for source in sources)), None)  # the default for topology names
        is_any_rule_used = any(source.accepts(rule) for source in sources for rule in rules)
        for given_source, source in zip(given_sources, sources, strict=True):
            # Weights that apply nowhere go to all sources, which refuse them.
            source_rules = source.applicable_weights(rules) if is_any_rule_used else rules
            for rule in source_rules:
                schedule, facts = design_source(source, self.nodes or source.nodes or default_nodes, rule, self.seed)
                origin = source.text
                if rule and len(rules) > 1:
                    origin = rule
                elif len(source_rules) > 1:
                    origin = OWN_WEIGHTS_LABEL
                yield DesignedSchedule(schedule, facts, given_source, origin, rule)


class DesignedSchedule(NamedTuple):
    """A schedule without added failures, and its source. `origin` distinguishes schedules of the same name."""

    schedule: topokit.Schedule
    facts: Facts
    source: Source
    origin: str
    weights: str | None = None  # those that the user chose for it


def name_or_file(name: str) -> str | Path | topokit.Schedule:
    """Classify an argument: return a topology name unchanged, and a file name as a `Path`.

    For ``-``, read and return the schedule on standard input.
    """
    from topokit.building.find_topology import is_name
    from topokit.building.named import Name

    if not name:
        raise InputError("the schedule is empty; pass the name of a topology or a file")
    topology, colon, _ = name.partition(":")
    if colon and os.path.isfile(name):  # Path.is_file raises an error for a name with very many parameters
        return Path(name)
    if re.fullmatch(NUMBERS_PATTERN, name) and not Path(name).is_file():
        raise InputError(f"{name} is neither a topology nor a file; {_advice_on_bare_number(name)}")
    if name != "-" and is_name(name):
        Name.read(name)  # an unknown name raises an error that suggests similar names
        return name
    if colon:
        raise InputError(f"{topology} is a file, and files have no parameters; remove {name[len(topology) :]}")
    if name == "-":
        return read_schedule(name)
    return Path(name)


def _advice_on_bare_number(number: str) -> str:
    """Say how to pass a number that has no option. After another number, it continues that option's values."""
    word_before = {word: previous for previous, word in pairwise(out.command_words)}.get(number, "")
    follows_number = re.fullmatch(rf"(-n|--[\w-]+=)?{NUMBERS_PATTERN}", word_before)
    if number.replace(",", "").isdecimal() and not follows_number:
        return f"for the number of nodes, pass -n {number}"
    return "separate several values of an option with commas, as in 0.1,0.3 or 8,16"


def read_links(path: str, inputs: Inputs, nodes: int | None = None) -> Links:
    """Read the file of ``--graph``, of which only the links count."""
    from topokit.request.given_links import as_links

    require_graph_file(path)
    links = as_links(Path(path), None, inputs)
    _check_node_count(path, links.nodes, nodes)
    return links


def check_schedule_path(target: str | None) -> None:
    """Check that the schedule file can be written, before any time is spent on computing it."""
    from topokit.schedule.files import check_schedule_suffix

    if target is not None and target != "-":
        check_output_folder(target)
        check_schedule_suffix(Path(target))


def write_schedule(schedule: topokit.Schedule, target: str | None) -> None:
    """Write a schedule to a file, if one was passed, or to standard output where `target` is ``-``."""
    if target == "-":
        out.data(schedule.dumps())
    elif target is not None:
        schedule.save(target)


def note_written_file(target: str | None) -> None:
    """Name the file that `write_schedule` has written, if any."""
    if target not in (None, "-"):
        out.note(f"wrote {target}")


def check_output_folder(target: str | None) -> None:
    """Check that the output file's folder exists, before any time is spent on computing its content."""
    if target is not None and not Path(target).parent.is_dir():
        raise InputError(f"cannot write {target}: the folder {Path(target).parent} does not exist")


def check_figure_path(target: str | None) -> None:
    """Check that the figure can be drawn and saved, before any time is spent on computing it."""
    if target is not None:
        from topokit.pictures.style import check_figure_suffix

        check_output_folder(target)
        check_figure_suffix(target)


def write_figure(figure: Figure, target: str) -> None:
    """Save a figure and print its caption."""
    from topokit.pictures import caption, save_figure
    from topokit.pictures.style import MAX_PNG_PIXELS, PRINT_DPI

    out.status(f"drawing {target}")
    dpi = PRINT_DPI
    if target.lower().endswith(".png"):
        square_inches = figure.get_size_inches().prod()
        dpi = min(int((MAX_PNG_PIXELS / square_inches) ** 0.5), PRINT_DPI)
    save_figure(figure, target, dpi)
    caption_text = caption(figure)
    if caption_text:
        out.note(f"caption for {target}: {caption_text}")
    out.note(f"wrote {target}")


def check_label_count(labels: Sequence[str], schedules: int) -> None:
    """Raise an error unless there is one label per schedule, or none at all."""
    if labels and len(labels) != schedules:
        problem = f"--label is given {count(len(labels), 'time')} for {count(schedules, 'schedule')}"
        raise InputError(f"{problem}; pass it once per schedule, or not at all")


def schedules_for_figure(
    names: Sequence[str], schedules: Sequence[topokit.Schedule], designs: Sequence[DesignedSchedule]
) -> dict[str, topokit.Schedule]:
    """Return the schedules by their default labels: their `names`, with typed parameters and differing weightings."""
    from topokit.building.source import label_with_parameters
    from topokit.pictures.figures import with_weightings_in_labels

    labels = [label_with_parameters(name, each.source) for name, each in zip(names, designs, strict=True)]
    labels = make_labels_unique(labels, [Path(each.origin).name for each in designs], joins_details=True)
    by_label = with_weightings_in_labels(dict(zip(labels, schedules, strict=True)))
    return {as_plain_label(label): schedule for label, schedule in by_label.items()}


def schedules_by_label(
    schedules: Sequence[topokit.Schedule], sources: Sequence[str], labels: Sequence[str] = ()
) -> dict[str, topokit.Schedule]:
    """Return the schedules as a dict by label, or by name if there are no labels.

    Duplicate keys get their source appended.
    """
    check_label_count(labels, len(schedules))
    names = list(labels) or [schedule.name for schedule in schedules]
    return dict(zip(make_labels_unique(names, [Path(source).name for source in sources]), schedules, strict=True))
