"""The options of a `Request`, in groups: the problem, the user's own choice, `learn` and `place`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from topokit.graphs.links import Links
from topokit.kinds.link_losses import LinkLosses
from topokit.matrix import IntArray
from topokit.network import Network
from topokit.network.steps import Waiting
from topokit.registry import WeightsLike
from topokit.request.ranking import Fewest
from topokit.schedule import Schedule
from topokit.skew import LabelCounts

Goal = Literal["agreement", "training", "exact-mean"]


@dataclass(frozen=True, eq=False)
class ProblemOptions:
    """The nodes or the links that exist, the goal, the limits, and what is known."""

    nodes: int
    links: Links | None = None
    topology: str | None = None
    parameters: Sequence[str] = ()
    goal: Goal | None = None
    fewest: Fewest | None = None
    seed: int = 0
    time_limit: float | None = None
    # The limits.
    max_degree: int | None = None
    undirected: bool = False
    trees: bool = True
    # What is known.
    label_counts: LabelCounts | None = None
    link_failures: float | LinkLosses = 0.0
    node_failures: float = 0.0
    network: Network | None = None
    message_bytes: str | float | None = None
    step_seconds: str | float | None = None
    waiting: Waiting = "mixer"
    round_time: Callable[[Schedule], float] | None = None
    rounds_per_step: int = field(default=1, kw_only=True)

    @property
    def failures(self) -> tuple[float | LinkLosses, float]:
        """How often links and nodes fail."""
        return self.link_failures, self.node_failures


@dataclass(frozen=True, eq=False)
class ChoiceOptions:
    """The user's own choice of weights, or of TELEPORTATION's active nodes."""

    weights: WeightsLike | None = None
    method: str | None = None
    width: float | None = None
    max_weight: float | None = None
    no_self_loops: bool = False
    active: int | str | None = None
    iterations: int | None = None


@dataclass(frozen=True, eq=False)
class LearnOptions:
    """The user's own search for one graph, or for a sequence of rounds. `searches` or `new_links` runs it."""

    learn: bool = False
    objective: str | None = None
    period: int | str | None = None
    edges: int | None = None
    min_edges: int | None = None
    host_edges: int | None = None
    nodes_per_host: int | None = None
    workers: int | None = None
    # Instead of `learn`: the most links to add to the graph, and the pairs of node numbers that they may join.
    add_edges: int | None = field(default=None, kw_only=True)
    allowed: IntArray | None = field(default=None, kw_only=True)

    @property
    def edge_limits(self) -> dict[str, int | None]:
        """The limits on the edges, which only apply to one graph."""
        return {"edges": self.edges, "min_edges": self.min_edges, "host_edges": self.host_edges}


@dataclass(frozen=True, eq=False)
class PlaceOptions:
    """Which machine gets which node. `placing` decides that after the design."""

    place: bool = False
    keep: Schedule | None = None
    pin: Sequence[int | str] = ()
    all_hosts: Network | None = None

    @property
    def renumbers(self) -> bool:
        """Whether the nodes get other numbers after the design."""
        return self.place or self.keep is not None


def options_that_are_set(**options: object) -> list[str]:
    """Return the names of the options that are set. The number 0 counts as set."""
    return [name for name, value in options.items() if value is not None and value is not False]
