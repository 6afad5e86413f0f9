"""The schedules that the options of runs describe. NumPy is imported late, to keep ``--help`` fast."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from numbers import Real
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import topokit
from topokit.errors import InputError
from topokit_trainer.runner.config import ASYNCHRONOUS, TrainConfig
from topokit_trainer.runner.config_file import FAILURES, READING, SCHEDULE

if TYPE_CHECKING:
    from topokit.graphs.links import Links
    from topokit.matrix import Graph
    from topokit.names import Name
    from topokit.network.losses import LossTable
    from topokit.schedule import Schedule

Content: TypeAlias = "Name | Links | Schedule"


@dataclass(frozen=True, eq=False)
class Labelled:
    """Anything that `topokit.as_schedule` accepts, or a matrix of loss rates, with its name in the table."""

    label: str
    what: Any

    def __str__(self) -> str:
        return self.label


class Schedules:
    """A cache of schedules, so that the runs of a sweep read or design each only once."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = cache(note)  # the draws of a schedule often have the same notes
        self._contents: dict[tuple[Any, ...], Content] = {}
        self._made: dict[tuple[Any, ...], Schedule] = {}

    def content(self, options: Mapping[str, Any]) -> Content:
        """Return what the name, the file or the object of a run was read as."""
        key = (options["schedule"], *(_reading(options)[name] for name in READING))
        if key not in self._contents:
            self._contents[key] = self._read(options)
        return self._contents[key]

    def name(self, options: Mapping[str, Any]) -> Name | None:
        """Return the topology that a run names, or None for a file or an object."""
        from topokit.names import Name

        content = self.content(options)
        return content if isinstance(content, Name) else None

    def takes_weights(self, options: Mapping[str, Any]) -> bool:
        """Return whether ``weights`` can choose the weights of a run's schedule."""
        name = self.name(options)
        return name.entry.leaves_weights if name else not isinstance(self.content(options), topokit.Schedule)

    def of(self, options: Mapping[str, Any], seed: int = 0) -> Schedule:
        """Return the schedule for a run's options, in which `seed` draws whatever a name or a file does not fix.

        For an asynchronous algorithm, a named graph becomes a pairwise schedule on that graph's edges.
        """
        pairs = options.get("algorithm") in ASYNCHRONOUS and self.takes_weights(options)
        name = self.name(options)
        if not (pairs or self._fails(options) or (name and name.is_drawn)):
            seed = 0
        # A matrix of loss rates has no hash. The caller's options keep it alive, so its identity is unique.
        key = (pairs, seed, *(v if isinstance(v, Hashable) else id(v) for v in map(options.get, SCHEDULE)))
        if key not in self._made:
            self._made[key] = self._make(options, pairs, seed)
        return self._made[key]

    def note_unseeded(self, options: Mapping[str, Any]) -> None:
        """Say so if a user's function is random but takes no seed, since all seeds then share one of its results."""
        if name := self.name(options):
            try:
                name.require_repeatable(self.of(options).nodes)
            except InputError as error:
                self._note(f"note: the seeds share one draw of the graph: {error}")

    def _measured(self, options: Mapping[str, Any]) -> LossTable | None:
        """Return the loss rates that came with a run's graph, unless the run has others."""
        from topokit.network.losses import measured_losses

        return measured_losses(self.content(options)) if options.get("link_failures") is None else None

    def _fails(self, options: Mapping[str, Any]) -> bool:
        values = map(options.get, FAILURES)
        return bool(self._measured(options)) or not all(v is None or (isinstance(v, Real) and v == 0) for v in values)

    def _make(self, options: Mapping[str, Any], pairs: bool, seed: int) -> Schedule:
        from topokit_trainer.runner.failing_links import add_failures, edge_header

        if self._fails(options):
            reliable = self.of({**options, "header": edge_header(options), **dict.fromkeys(FAILURES, 0.0)}, seed)
            plain = {name: _unlabelled(value) for name, value in options.items() if name != "schedule"}
            return add_failures(reliable, {**options, **plain}, self._measured(options), seed, self._note)
        if pairs and options.get("weights") is not None:
            self._refuse_weights(f"{options['algorithm']} averages in pairs, and has no mixing weights")
        source = str(options["schedule"])
        if pairs:
            graph = self.of({name: value for name, value in options.items() if name != "algorithm"}, seed)
            return _in_pairs(source, self.name(options), graph, seed)
        schedule = self._design(options, seed)
        for note in schedule.notes:
            self._note(f"{source}: {note}")
        return schedule

    def _read(self, options: Mapping[str, Any]) -> Content:
        from topokit.names import Name, is_name
        from topokit.schedule.given import read_input

        what = _unlabelled(options["schedule"])
        return Name.read(what) if is_name(what) else read_input(what, **_reading(options))

    def _design(self, options: Mapping[str, Any], seed: int) -> Schedule:
        nodes = options.get("nodes")
        what: Any = _unlabelled(options["schedule"]) if self.name(options) else self.content(options)
        schedule = topokit.as_schedule(what, nodes, seed=seed, **_reading(options))
        if nodes not in (None, schedule.nodes):
            raise InputError(f"{options['schedule']} has {schedule.nodes} nodes, but nodes={nodes} was passed")
        return schedule

    def _refuse_weights(self, why: str) -> NoReturn:
        raise InputError(f"{why}; omit weights=")


def schedule_of_run(what: Any, options: Mapping[str, Any], config: TrainConfig) -> Schedule:
    """Return the schedule of a single run. `what` is anything that `topokit.as_schedule` accepts."""
    from topokit_trainer.runner.record.seed_draws import schedule_of_seed

    name = getattr(what, "__name__", None) or getattr(what, "name", None) or "the schedule"
    source = what if isinstance(what, str | PurePath) else Labelled(str(name), what)
    draw = partial(Schedules(lambda note: None).of, {**options, "schedule": source, "algorithm": config.algorithm})
    return schedule_of_seed(draw, config.seed, config.out, config.overwrite)


def _unlabelled(source: Any) -> Any:
    return source.what if isinstance(source, Labelled) else source


def _reading(options: Mapping[str, Any]) -> dict[str, Any]:
    from topokit_trainer.runner.failing_links import edge_header

    return {name: options.get(name) for name in ("weights", *READING)} | {"header": edge_header(options)}


def _in_pairs(source: str, name: Name | None, schedule: Schedule, seed: int) -> Schedule:
    import networkx as nx

    from topokit.designer import design

    if name is not None and (name.entry.directed or not (name.parameters or name.learned or ":" in name.topology)):
        # `design` raises an error for a directed graph.
        return design("pairwise", schedule.nodes, graph=name.topology, seed=seed)
    if schedule.period != 1:
        raise InputError(f"the links of {source} change by round, but pairwise averaging needs one fixed graph")
    matrix = schedule.round(0)
    links = {(i, j) for i, j in zip(matrix.source.tolist(), matrix.target.tolist(), strict=True) if i != j}
    if any((j, i) not in links for i, j in links):
        raise InputError(f"{source} is directed, but pairwise averaging needs an undirected graph")
    graph: Graph = nx.Graph(name=source)
    graph.add_nodes_from(range(schedule.nodes))
    graph.add_edges_from(sorted(links))
    return design("pairwise", schedule.nodes, graph=graph, seed=seed)
