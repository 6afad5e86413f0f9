"""The schedules of a sweep. NumPy is imported late, to keep ``--help`` fast."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import topokit
from topokit.errors import InputError
from topokit_trainer.runner.config import ASYNCHRONOUS
from topokit_trainer.runner.config_file import FAILURES, READING, SCHEDULE

if TYPE_CHECKING:
    from topokit.graphs.links import Links
    from topokit.matrix import Graph
    from topokit.names import Name
    from topokit.schedule import Schedule

Content: TypeAlias = "Name | Links | Schedule"


@dataclass(frozen=True, eq=False)
class Labelled:
    """Anything that `topokit.as_schedule` accepts, with the name of its rows in the table."""

    label: str
    what: Any

    def __str__(self) -> str:
        return self.label


class Schedules:
    """A cache of the schedules of a sweep, so that each is read or designed only once."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self._contents: dict[tuple[Any, ...], Content] = {}
        self._made: dict[tuple[Any, ...], Schedule] = {}

    def content(self, options: Mapping[str, Any]) -> Content:
        """Return what the name, the file or the object of a run was read as."""
        key = (options["schedule"], *map(options.get, READING))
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

    def of(self, options: Mapping[str, Any]) -> Schedule:
        """Return the schedule for a run's options.

        For an asynchronous algorithm, a named graph becomes a pairwise schedule on that graph's edges.
        """
        pairs = options.get("algorithm") in ASYNCHRONOUS and self.takes_weights(options)
        key = (pairs, *map(options.get, SCHEDULE))
        if key not in self._made:
            self._made[key] = self._make(options, pairs)
        return self._made[key]

    def _make(self, options: Mapping[str, Any], pairs: bool) -> Schedule:
        if failures := {name: options[name] for name in FAILURES if name in options}:
            reliable = self.of({name: value for name, value in options.items() if name not in FAILURES})
            return topokit.with_failures(reliable, **failures)
        if pairs and options.get("weights") is not None:
            self._refuse_weights(f"{options['algorithm']} averages in pairs, and has no mixing weights")
        source = str(options["schedule"])
        schedule = self._design(options)
        for note in schedule.notes:
            self._note(f"{source}: {note}")
        return _in_pairs(source, self.name(options), schedule) if pairs else schedule

    def _read(self, options: Mapping[str, Any]) -> Content:
        from topokit.names import Name, is_name
        from topokit.schedule.given import read_input

        what = _unlabelled(options["schedule"])
        return Name.read(what) if is_name(what) else read_input(what, **_reading(options))

    def _design(self, options: Mapping[str, Any]) -> Schedule:
        nodes = options.get("nodes")
        what: Any = _unlabelled(options["schedule"]) if self.name(options) else self.content(options)
        schedule = topokit.as_schedule(what, nodes, **_reading(options))
        if nodes not in (None, schedule.nodes):
            raise InputError(f"{options['schedule']} has {schedule.nodes} nodes, but nodes={nodes} was passed")
        return schedule

    def _refuse_weights(self, why: str) -> NoReturn:
        raise InputError(f"{why}; omit weights=")


def _unlabelled(source: Any) -> Any:
    return source.what if isinstance(source, Labelled) else source


def _reading(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: options.get(name) for name in ("weights", *READING)}


def _in_pairs(source: str, name: Name | None, schedule: Schedule) -> Schedule:
    import networkx as nx

    from topokit.designer import design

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
