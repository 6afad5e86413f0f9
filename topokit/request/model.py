"""The request for a design: the nodes or the links that exist, the goal, the limits, and what is known."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from numbers import Integral
from typing import Any, Literal, get_args

import networkx as nx

from topokit.designer import design, design_links
from topokit.errors import InputError
from topokit.graphs.links import Links
from topokit.kinds.failing import check_probability
from topokit.kinds.link_losses import LinkLosses
from topokit.matrix import Graph
from topokit.names import LEARNED, ScheduleLike, as_schedule, is_name
from topokit.network import Network, parse_seconds
from topokit.network.losses import LinkFailuresLike, as_link_failures, has_own_rates
from topokit.network.names import are_unnamed, graph_by_name, node_names
from topokit.network.steps import Waiting
from topokit.registry import WEIGHTS, Topology
from topokit.request.caller import Caller
from topokit.request.links import as_links, graph_of, without_values
from topokit.request.ranking import Fewest, most_peers
from topokit.schedule import Schedule
from topokit.skew import LabelCounts, LabelCountsLike, as_label_counts
from topokit.system import sizes
from topokit.topologies.own import find_topology, own_path
from topokit.topologies.tree_packing import TREE_PACKING

Goal = Literal["agreement", "training"]

SEARCH_SHARE = 0.8  # share of the time limit for a search, if optimal weights or a placement follow
SEQUENCE_WEIGHTS = ("fmmc", "fdla")  # nonnegative weights, and weights of any sign


@dataclass(frozen=True, eq=False)
class Request:
    """What to design. Create it with `of`, and pass it to `topokit.request.answer`.

    The attributes are the arguments of `topokit.recommend`, and the options of ``topokit design`` under their names.

    Attributes
    ----------
    links, topology, parameters
        The user's links; the name of a topology, and its parameters in the form ``"degree=4"``.
    goal : {"agreement", "training"}, optional
        Without a goal, links or a named graph that fit the limits get their default weights, and nothing is ranked.
        Label counts imply "training", unless `learn` or `place` uses them.
    all_hosts : Network, optional
        The network of a links file before any hosts were left out. Its names identify the machines for `keep`.

    Examples
    --------
    >>> request = Request.of("grid", 9, max_degree=1)
    >>> request.ranks, request.graph.number_of_edges()
    (True, 12)
    """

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
    # The user's own choice of weights, or of TELEPORTATION's active nodes.
    weights: str | None = None
    method: str | None = None
    width: float | None = None
    max_weight: float | None = None
    no_self_loops: bool = False
    active: int | str | None = None
    iterations: int | None = None
    # The user's own search.
    learn: bool = False
    objective: str | None = None
    period: int | str | None = None
    edges: int | None = None
    min_edges: int | None = None
    host_edges: int | None = None
    nodes_per_host: int | None = None
    workers: int | None = None
    # Which machine gets which node.
    place: bool = False
    keep: Schedule | None = None
    pin: Sequence[int | str] = ()
    all_hosts: Network | None = None

    caller: Caller = field(default_factory=Caller)

    @classmethod
    def of(
        cls,
        what: int | ScheduleLike | Links | None = None,
        nodes: int | None = None,
        *,
        label_counts: LabelCountsLike | None = None,
        link_failures: LinkFailuresLike = 0.0,
        **options: Any,
    ) -> Request:
        """Read the nodes or the links, and match label counts, loss rates and the network's hosts to the nodes' names.

        `what` is a number of nodes, the name of a topology, or any graph that `topokit.as_schedule` reads.
        """
        if isinstance(what, Integral | int):
            if nodes is not None:
                raise InputError(f"got two numbers of nodes, {what} and {nodes}; for a limit, pass max_degree={nodes}")
            nodes = int(what)
        elif isinstance(what, str) and what.partition(":")[0] != LEARNED and is_name(what):
            options["topology"] = what
        elif what is not None:
            options["links"] = as_links(what, nodes, undirected=options.get("undirected", False))
        if options.get("keep") is not None:
            options["keep"] = as_schedule(options["keep"])
        counts = None if label_counts is None else as_label_counts(label_counts)
        sized = (each.nodes for each in (options.get("links"), options.get("network"), counts) if each is not None)
        if nodes is None and (nodes := next(sized, None)) is None:
            raise InputError("pass the number of nodes, or a graph, as in recommend(8) or recommend('grid', 36)")
        request = cls(nodes, **options)
        request = replace(request, links=request._prepared_links())
        counts = None if counts is None else counts.of_nodes(nodes, request.names)
        request = replace(request, label_counts=counts)
        names = request.names if has_own_rates(link_failures) else None  # finding them may call the user's function
        return replace(request, link_failures=as_link_failures(link_failures, nodes, names))

    def __post_init__(self) -> None:
        if self.nodes < 2:
            raise InputError(f"a topology needs at least 2 nodes, got {self.nodes}")
        if self.max_degree is not None and self.max_degree < 1:
            raise InputError(
                f"max_degree must be at least 1, got {self.max_degree}: a node that sends nothing cannot reach "
                "consensus"
            )
        if self.goal not in (None, *get_args(Goal)):
            raise InputError("the argument 'goal' must be 'agreement' or 'training'")
        if self.fewest not in (None, *get_args(Fewest)):
            raise InputError(f"the argument 'fewest' is {self.fewest!r}; expected one of {', '.join(get_args(Fewest))}")
        if self.waiting not in get_args(Waiting):
            raise InputError(f"waiting is {self.waiting!r}; expected one of {', '.join(get_args(Waiting))}")
        parse_seconds(self.step_seconds or 0, "the time of a step")
        check_probability(self.node_failures, "node")
        self._size_limit.check(self.nodes)

    def _prepared_links(self) -> Links | None:
        """Give the links the numbers of the network's hosts. A search or a topology uses those of all rounds."""
        links = self.links
        if links is None:
            return None
        graph = links.merged()
        graph.name = links.name
        if self.learn or self.topology:
            for note in graph.graph["notes"]:
                self.caller.note(f"{self.caller.origin('graph')}: {note}")
            links = replace(links, graph=graph, rounds=())
        if self.network is None or links.rounds:
            return links
        return replace(links, graph=graph_by_name(graph, self.network))

    @property
    def _size_limit(self) -> sizes.SizeLimit:
        if self.learn:
            return sizes.SEARCH
        if self.place:
            return sizes.PLACEMENT
        if self.for_training:
            return sizes.TRAINING_RANKING if self.network is None else sizes.TRAINING_ON_NETWORK
        return sizes.RANKING if self.is_free else sizes.SCHEDULE

    @property
    def names(self) -> Sequence[int | str] | None:
        """The name of each node: in the user's links or function, or else in the network or the label counts."""
        if self.links is not None:
            graph = self.links.merged()
            return [graph.nodes[node].get("label", node) for node in sorted(graph)]
        if self.topology is not None and own_path(self.topology) and (labels := self.named().labels):
            return labels
        if self.network is not None and not are_unnamed(self.network):
            return node_names(self.network)
        return None if self.label_counts is None else self.label_counts.names

    @property
    def is_free(self) -> bool:
        """Whether any node may talk to any other, and the user has chosen no topology and no search."""
        return self.links is None and self.topology is None and not self.learn

    @property
    def entry(self) -> Topology | None:
        """The family of the named topology. The name "learned" stands for a search."""
        return None if self.topology in (None, LEARNED) else find_topology(str(self.topology))[0]

    def named(self, **arguments: Any) -> Schedule:
        """Design the named topology with its parameters."""
        assert self.topology is not None
        assert self.entry is not None
        given: dict[str, Any] = {"seed": self.seed, **self.given_parameters, **arguments}  # a name may have a seed
        return design(self.topology, self.nodes, **given)

    @property
    def given_parameters(self) -> dict[str, Any]:
        """The parameters of the named topology. ``active="auto"`` is not among them, because it needs a search."""
        active = [] if self.active in (None, "auto") else [f"active={self.active}"]
        return {} if self.entry is None else self.entry.read_parameters([*self.parameters, *active])

    @cached_property
    def plain(self) -> Schedule | None:
        """The user's links or named graph with the default weights, if the user left the weights open."""
        if self.learn or self.weights is not None or self.active is not None:
            return None
        if self.entry is None:
            return None if self.links is None or self.links.rounds else design_links(self.links)
        if self.entry.kind != "static" or self.packs_trees:
            return None
        return self.named()

    @cached_property
    def graph(self) -> Graph | None:
        """The links on which a ranking may use any rounds, with the nodes 0 to n - 1 and no values on the edges."""
        if self.plain is None or self.plain.period != 1 or self.plain.mixing == "push-pull":
            return None
        sizes.RANKING_ON_LINKS.check(self.nodes)
        graph = graph_of(self.plain) if self.links is None else self.links.merged()
        return without_values(graph, str(self.plain.provenance["topology"]))

    @cached_property
    def busiest(self) -> int:
        """The most peers that a node can have."""
        graph = self.graph
        if graph is None:
            return self.nodes - 1
        views = (graph.in_degree, graph.out_degree) if isinstance(graph, nx.DiGraph) else (graph.degree,)
        return int(max(degree for view in views for _, degree in view))

    @cached_property
    def ranks(self) -> bool:
        """Whether the answer is the best of a ranking, and not the schedule that the user chose."""
        if self.learn:
            return False
        if self.is_free or self.for_training or self.fewest is not None:
            return True
        if self.network is not None and not (self.optimises or self.renumbers or self.packs_trees or self.avoids):
            return True  # nothing else would use the network
        if self.goal is not None:
            return self.nodes <= sizes.RANKING_ON_LINKS.most and self.graph is not None
        if self.max_degree is None or self.plain is None:
            return False
        return most_peers(self.plain) > self.max_degree and self.graph is not None

    @property
    def for_training(self) -> bool:
        """Whether the goal is training."""
        has_data = self.label_counts is not None and not (self.learn or self.place)
        return self.goal == "training" or (self.goal is None and has_data)

    @property
    def failures(self) -> tuple[float | LinkLosses, float]:
        """How often links and nodes fail."""
        return self.link_failures, self.node_failures

    @property
    def packs_trees(self) -> bool:
        """Whether the topology is tree-packing, which is designed for a network."""
        return self.topology == TREE_PACKING

    @property
    def optimises(self) -> bool:
        """Whether the user chose optimal weights."""
        return self.weights is not None and WEIGHTS[self.weights].optimise is not None

    @property
    def renumbers(self) -> bool:
        """Whether the nodes get other numbers after the design."""
        return self.place or self.keep is not None

    @property
    def avoids(self) -> bool:
        """Whether hosts of the network were left out."""
        return self.all_hosts is not None and self.all_hosts.nodes > self.nodes

    @property
    def search(self) -> Literal["sequence", "for-seconds", "for-data", "for-gap"] | None:
        """Which search `learn` stands for."""
        if not self.learn:
            return None
        is_timed = self.network is not None and self.objective in (None, "seconds")
        # With one peer per node, a single graph is disconnected.
        if self.period is not None or (is_timed and self.max_degree == 1):
            return "sequence"
        if is_timed:
            return "for-seconds"
        return "for-data" if self.label_counts is not None and self.objective in (None, "disagreement") else "for-gap"

    @property
    def shares(self) -> tuple[float | None, float | None]:
        """The split of the time limit: the seconds for the design, and the seconds for the placement after it."""
        if self.time_limit is not None and self.place and (self.learn or self.ranks or self.optimises):
            return SEARCH_SHARE * self.time_limit, (1 - SEARCH_SHARE) * self.time_limit
        return self.time_limit, self.time_limit

    @property
    def weight_options(self) -> dict[str, Any]:
        """The solver's options for the optimal weights that the user chose. A search sets their time limit itself."""
        if not self.optimises:
            return {}
        options = {
            "progress": self.caller.progress,
            "time_limit": None if self.learn else self.shares[0],
            "width": self.width,
            "upper": self.max_weight,
            "self_loops": False if self.no_self_loops else None,
            "method": self.method,
        }
        return {name: value for name, value in options.items() if value is not None}

    def facts(self) -> set[str]:
        """Return what `REFUSALS` asks about: the options that are set, also as ``name=value``, and what follows."""
        facts = set()
        for part in fields(self):
            value = getattr(self, part.name)
            if not (value is None or value is False or (isinstance(value, list | tuple) and not value)):
                facts |= {part.name, f"{part.name}={value}"} if isinstance(value, str) else {part.name}
        derived = {
            "topology": self.entry is not None,
            "graph": self.links is not None,
            "changing-links": self.links is not None and bool(self.links.rounds),
            "own-links": self.entry is not None and not self.entry.takes_graph,
            "goal=training": self.for_training,
            "own-rates": isinstance(self.link_failures, LinkLosses),
            "optimal": self.optimises,
            "other-weights": self.weights not in SEQUENCE_WEIGHTS,
            str(self.search): self.learn,
        }
        return facts - derived.keys() | {fact for fact, holds in derived.items() if holds}
