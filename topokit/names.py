"""Resolve a user's input to a schedule: a file, a topology with parameters, or a learned graph."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from topokit.designer import design, was_interrupted
from topokit.errors import InputError
from topokit.registry import TOPOLOGIES, Topology
from topokit.schedule import Schedule
from topokit.schedule.files import SUFFIXES

if TYPE_CHECKING:
    from topokit.learned import LearnedGraph

LEARNED = "learned"  # the name for the best regular graph that a search finds

ScheduleLike: TypeAlias = Schedule | str | Path


@dataclass(frozen=True)
class Name:
    """A topology with its parameters, such as ``random-regular:degree=6`` or ``learned:degree=3``.

    A learned graph has a limit on its ``degree`` or on its number of ``edges``.
    """

    topology: str
    parameters: Mapping[str, Any]
    learned: bool

    @classmethod
    def read(cls, text: str) -> Name:
        """Parse a name; unknown topologies and parameters raise `InputError`."""
        learned = text.partition(":")[0] == LEARNED
        if learned and "edges" in text:
            edges = text.removeprefix(f"{LEARNED}:edges=")
            if not edges.isdecimal():
                raise InputError(
                    f"a learned graph needs exactly one limit, as in learned:degree=3 or learned:edges=44; got {text}"
                )
            return cls("random-regular", {"edges": int(edges)}, learned)
        topology, parameters = TOPOLOGIES.read(text.replace(LEARNED, "random-regular", 1) if learned else text)
        return cls(topology, parameters, learned)

    @property
    def entry(self) -> Topology:
        """The registry entry of the topology."""
        return TOPOLOGIES.resolve(self.topology)[0]

    def schedule(
        self,
        nodes: int,
        seed: int | None = None,
        weights: str | None = None,
        weight_options: Mapping[str, Any] | None = None,
    ) -> Schedule:
        """Design the schedule; the arguments are those of `topokit.design`."""
        how: dict[str, Any] = {"weights": weights, "weight_options": weight_options}
        if self.learned:
            from topokit.learned import graph_schedule

            schedule = graph_schedule(self._search(nodes, seed or 0), **how)
        else:
            schedule = design(self.topology, nodes, seed=seed, **how, **self.parameters)
        if was_interrupted(schedule):  # a search that Ctrl-C interrupted must not be returned or cached under this name
            _learned_graph.cache_clear()
            raise KeyboardInterrupt
        return schedule

    def _search(self, nodes: int, seed: int) -> LearnedGraph:
        if "edges" in self.parameters:
            return _learned_graph(nodes, None, self.parameters["edges"], seed)
        self.entry.require(nodes, **self.parameters)
        return _learned_graph(nodes, self.entry.arguments(self.parameters)["degree"], None, seed)


@lru_cache(maxsize=1)  # several weightings of the same graph share one search
def _learned_graph(nodes: int, degree: int | None, edges: int | None, seed: int) -> LearnedGraph:
    from topokit.learned import Limits, learn

    return learn(Limits(nodes, max_degree=degree, edges=edges), seed=seed, searches=1)


def as_schedule(what: ScheduleLike, nodes: int | None = None) -> Schedule:
    """Return the schedule for a `Schedule` object, the path of a schedule file, or the name of a topology.

    Examples
    --------
    >>> as_schedule("random-regular:degree=3", 6).name, as_schedule("learned:degree=3", 6).name
    ('random-regular-6', 'learned-6')
    """
    if isinstance(what, Schedule):
        return what
    if isinstance(what, Path) or what.endswith(SUFFIXES):
        return Schedule.load(what)
    name = Name.read(what)
    if nodes is None:
        raise InputError(f"{what} is a topology: specify the number of nodes, for instance nodes=8")
    return name.schedule(nodes)
