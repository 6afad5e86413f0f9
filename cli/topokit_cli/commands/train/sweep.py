"""Expand options with several values into runs: one per combination, with only the options that apply."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

import topokit
from topokit.errors import InputError, listed
from topokit_cli.commands.train.row_names import row_label, row_name
from topokit_cli.commands.train.sweep_values import values_of
from topokit_cli.options.shared import TableOptions, refuse
from topokit_cli.options.sources import Source, check_reading, is_name, noted
from topokit_cli.printing.output import out
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import ASYNCHRONOUS, TrainConfig, config_from_arguments, readers
from topokit_trainer.runner.config_file import FAILURES, READING, SCHEDULE, overridden
from topokit_trainer.runner.settings import flag

if TYPE_CHECKING:
    from topokit.matrix import Graph
    from topokit.schedule import Schedule

MAX_RUNS = 10_000
CURVE_POINTS = 20
FIRST = ("schedule", "nodes", "weights", "algorithm")  # runs are sorted and named by these options first
LAST = ("lr", "seed")  # runs that differ only in these options share one row of the results table


@dataclass(frozen=True, eq=False)
class Run:
    """One training run of a ``topokit train`` command: its names, its schedule and its configuration."""

    name: str  # in a sweep, this is also the name of the run's folder
    method: str  # the name of the run's row in the results table
    source: str  # the topology or file that was passed
    schedule: Schedule
    config: TrainConfig
    search: str = ""  # in a sweep, a key that the runs of a search for active nodes share
    label: str = ""  # the method in words, for tables and legends


@dataclass(frozen=True)
class MethodSweep:
    """A set of runs to sweep over, given as the list of values of each option.

    It comes from one ``[methods.LABEL]`` table of a settings file, or from the whole command if there are no such
    tables.
    """

    label: str
    values: dict[str, list[Any]]
    own: Collection[str] = ()  # the options that come from this method's own table

    def combinations(self) -> Iterator[dict[str, Any]]:
        """Yield every combination of the options' values."""
        between = [name for name in self.values if name not in FIRST + LAST]
        names = [name for name in (*FIRST, *between, *LAST) if name in self.values]
        for chosen in product(*(self.values[name] for name in names)):
            yield dict(zip(names, chosen, strict=True))

    def varies(self, name: str) -> bool:
        """Return whether an option has several values."""
        return len(self.values.get(name, ())) > 1

    def distinguishing(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options that name a row: the swept ones, and without a label the schedule and the algorithm."""
        names = {name for name in options if self.varies(name) and name not in LAST}
        if not self.label:
            names |= {"schedule"} if options.get("algorithm", "auto") == "auto" else {"schedule", "algorithm"}
        return {name: value for name, value in options.items() if name in names}


def methods_of(file: Mapping[str, Any], given: Mapping[str, Any]) -> list[MethodSweep]:
    """Merge a settings file with the command-line options, and return one `MethodSweep` per ``[methods]`` table.

    The command line overrides a method's table, which overrides the rest of the file. A file without such tables gives
    a single method.
    """
    shared = {name: value for name, value in file.items() if name != "methods"}
    methods = []
    for label, own in (file.get("methods") or {"": {}}).items():
        merged = overridden(overridden(shared, own), given)
        values = {name: values_of(name, value) for name, value in merged.items()}
        if "data" not in values and _holds_mnist(values.get("data_path", ())):
            values["data"] = ["mnist"]
        methods.append(MethodSweep(label, values, own.keys() - given.keys()))
    total = sum(prod(map(len, method.values.values())) for method in methods)
    if total > MAX_RUNS:
        raise InputError(f"these options have {total:,} combinations; one command runs at most {MAX_RUNS:,}")
    return methods


def _holds_mnist(folders: Sequence[str]) -> bool:
    """Return whether `folders` is not empty, and each folder has MNIST image files that ``--data mnist`` would find."""
    places = ("*-images*", "raw/*-images*", "MNIST/raw/*-images*")
    return bool(folders) and all(any(any(Path(folder).glob(place)) for place in places) for folder in folders)


def _table(options: Mapping[str, Any]) -> TableOptions:
    return TableOptions(*map(options.get, READING))


class Schedules:
    """A cache of the schedules of a sweep, so that each is read or designed only once."""

    def __init__(self) -> None:
        self._sources: dict[tuple[str, TableOptions], Source] = {}
        self._made: dict[tuple[Any, ...], Schedule] = {}

    def source(self, options: Mapping[str, Any]) -> Source:
        """Return what the name or the file of a run was read as."""
        key = (options["schedule"], _table(options))
        if key not in self._sources:
            self._sources[key] = Source.read(*key, options.get("weights"))
        return self._sources[key]

    def of(self, options: Mapping[str, Any]) -> Schedule:
        """Return the schedule for a run's options.

        For an asynchronous algorithm, a named graph becomes a pairwise schedule on that graph's edges.
        """
        pairs = options.get("algorithm") in ASYNCHRONOUS and self.source(options).takes_weights
        key = (pairs, *map(options.get, SCHEDULE))
        if key not in self._made:
            self._made[key] = self._make(options, pairs)
        return self._made[key]

    def _make(self, options: Mapping[str, Any], pairs: bool) -> Schedule:
        if failures := {name: options[name] for name in FAILURES if name in options}:
            reliable = self.of({name: value for name, value in options.items() if name not in FAILURES})
            return topokit.with_failures(reliable, **failures)
        source = self.source(options)
        check_reading([source], _table(options))
        weights = options.get("weights")
        if pairs and weights is not None:
            refuse("--weights", f"{options['algorithm']} averages in pairs, and has no mixing weights")
        schedule = noted(source.schedule(options.get("nodes"), weights), source.text)
        return _in_pairs(source.text, schedule) if pairs else schedule


def _in_pairs(source: str, schedule: Schedule) -> Schedule:
    import networkx as nx

    from topokit.designer import design
    from topokit.names import Name

    name = Name.read(source) if is_name(source) else None
    if name is not None and (name.entry.directed or not (name.parameters or name.learned or ":" in name.topology)):
        return design("pairwise", schedule.nodes, graph=name.topology)  # `design` raises an error for a directed graph
    if schedule.period != 1:
        raise InputError(f"the links of {source} change by round, but pairwise averaging needs one fixed graph")
    matrix = schedule.round(0)
    links = {(i, j) for i, j in zip(matrix.source.tolist(), matrix.target.tolist(), strict=True) if i != j}
    if any((j, i) not in links for i, j in links):
        raise InputError(f"{source} is directed, but pairwise averaging needs an undirected graph")
    graph: Graph = nx.Graph(name=source)
    graph.add_nodes_from(range(schedule.nodes))
    graph.add_edges_from(sorted(links))
    return design("pairwise", schedule.nodes, graph=graph)


def plan(methods: Sequence[MethodSweep], *, plotted: bool = False) -> list[Run]:
    """Expand the methods into runs, with one run per distinct combination of option values.

    Runs that will be `plotted` are evaluated often enough for a curve, unless they set their own interval.
    """
    schedules = Schedules()
    combinations = [(method, options) for method in methods for options in method.combinations()]
    # If any method is tuned, all runs hold out validation data, so that they train on the same data.
    validate = any(method.varies("lr") for method in methods)
    if len(combinations) > 1:
        combinations = _distributed(combinations, schedules)
        validate |= any(options.get("search_active", False) for _, options in combinations)
    runs: dict[str, Run] = {}
    for method, options in combinations:
        config = config_from_arguments(options | ({"validate": True} if validate else {}))
        if plotted and "eval_every" not in options:
            config = replace(config, eval_every=_interval_for_curves(config))
        row = row_name(method.label, method.distinguishing(options))
        words = [row, f"lr{config.lr:g}"] if method.varies("lr") else [row]
        name = re.sub(r"[^\w.=+-]+", "-", "-".join([*words, f"seed{config.seed}"]))
        label = row_label(method.label, method.distinguishing(options))
        run = Run(name, row, options["schedule"], schedules.of(options), config, label=label)
        earlier = runs.setdefault(name, run)  # combinations that differed only in an ignored option become one run
        if earlier.config != config or earlier.schedule is not run.schedule:
            raise InputError(f"two of the runs would have the same name, {name}: rename a file or a method")
    if len(runs) == 1:
        return list(runs.values())
    return _in_folders(_with_searches(list(runs.values())))


def _interval_for_curves(config: TrainConfig) -> int:
    """Return a shorter interval between evaluations. It spans whole rounds, or the curves would zigzag."""
    per_round = config.canonical().outer_every or config.canonical().local_steps
    rounds = max(1, config.steps // (CURVE_POINTS * per_round))
    return min(config.eval_every, rounds * per_round)


def _with_searches(runs: Sequence[Run]) -> list[Run]:
    """Replace each search for active nodes by its runs. The table chooses among their candidates."""
    if not any(run.config.search_active for run in runs):
        return list(runs)
    from topokit_trainer.runner.search import plan_search, settings_of_runs

    found = []
    notes: dict[str, None] = {}
    for run in runs:
        if not run.config.search_active:
            found.append(run)
            continue
        config = settings_of_runs(run.config)
        search = plan_search(run.schedule)
        notes |= dict.fromkeys(search.notes)
        for part, schedule in search.runs.items():
            name = re.sub(r"(-lr[\d.e+-]+)?-seed\d+$", rf"-{part}\g<0>", run.name)
            found.append(replace(run, name=name, schedule=schedule, config=config, search=search.together.content_hash))
    out.notes("note", notes)
    return found


Combination = tuple[MethodSweep, dict[str, Any]]


def _distributed(combinations: Sequence[Combination], schedules: Schedules) -> list[Combination]:
    """Remove from each combination the options that it would ignore.

    An option that every combination would ignore is kept, so that it raises the same error as in a single run.
    """

    def scope(method: MethodSweep, name: str) -> tuple[str | None, str]:
        return (method.label if name in method.own else None), name

    ignored = [_ignored(options, schedules) for _, options in combinations]
    used: set[tuple[str | None, str]] = set()
    for (method, options), names in zip(combinations, ignored, strict=True):
        used.update(scope(method, name) for name in options.keys() - names)
    result = []
    left_out: dict[str, dict[str, None]] = {}  # maps each dropped option to the table rows that ignore it
    for (method, options), names in zip(combinations, ignored, strict=True):
        dropped = [name for name in options if name in names and scope(method, name) in used]
        kept = {name: value for name, value in options.items() if name not in dropped}
        if "alpha" in names and "alpha" in kept and method.varies("alpha"):
            raise InputError("--alpha only applies to --partition dirichlet; other partitions would ignore it")
        for name in dropped:
            if options[name] != getattr(TrainConfig, name, None):
                left_out.setdefault(name, {})[row_name(method.label, method.distinguishing(kept))] = None
        result.append((method, kept))
    for name, rows in left_out.items():
        out.note(f"note: {flag(name)} does not apply to {listed(list(rows))}")
    return result


def _ignored(options: Mapping[str, Any], schedules: Schedules) -> set[str]:
    """Return the options that have no effect in this combination, such as ``momentum`` with AdamW."""

    def value(name: str) -> Any:
        return options.get(name, getattr(TrainConfig, name))

    source = options["schedule"]
    found = schedules.source(options)
    read_as = getattr(found.content, "provenance", {}) if found.takes_weights else {}
    has = {
        "nodes": is_name(source),
        "weights": found.takes_weights and value("algorithm") not in ASYNCHRONOUS,
        "directed": not is_name(source),
        "header": "columns" in read_as,
        "round_length": "trace" in read_as,
        "alpha": value("partition") == "dirichlet",
        "data_path": value("data") != "digits",
        "momentum": value("optimizer") == "sgd",
        "nesterov": value("optimizer") == "sgd" and value("momentum") > 0,
        "beta2": value("optimizer") != "sgd",
        "scale_beta2": value("optimizer") != "sgd",
    }
    ignored = {name for name in options if not has.get(name, True)}
    of_algorithms = {name for name in options if readers(name)}
    if of_algorithms:
        read = _read_by_algorithm({name: options[name] for name in options.keys() - ignored}, schedules)
        if "outer_step" not in read and not value("outer_every"):
            read -= {"outer_lr", "outer_momentum"}
        ignored |= of_algorithms - read
    return ignored


def _read_by_algorithm(options: Mapping[str, Any], schedules: Schedules) -> set[str]:
    """Return the options that the algorithm of a combination declares."""
    from topokit_trainer.runner.algorithms import algorithm_for, own_class

    algorithm = TrainConfig(algorithm=options.get("algorithm", "auto")).algorithm  # TrainConfig rejects unknown names
    if algorithm == "auto":
        algorithm = "teleportation" if options.get("search_active") else algorithm_for(schedules.of(options))
    return set(ALGORITHMS[algorithm].options if algorithm in ALGORITHMS else own_class(algorithm).options)


def _in_folders(runs: list[Run]) -> list[Run]:
    """Assign each run of a sweep its own subfolder of ``--out``."""
    from topokit_trainer.runner.record.telemetry import refuse_search

    folder = runs[0].config.out
    if folder is None:
        return runs
    refuse_search(folder)
    if (folder / "metrics.jsonl").exists():
        raise InputError(f"{folder} already holds a single run; pass a different --out for a sweep")
    return [replace(run, config=replace(run.config, out=folder / run.name)) for run in runs]
