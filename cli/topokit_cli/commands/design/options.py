"""The options of `topokit design`, and the checks that they are compatible."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any, Literal

from topokit.system import sizes
from topokit_cli.commands.plan.options import MAX_DEGREE, SYMMETRIC, PlanOptions, TaskOptions
from topokit_cli.options.formats import ScheduleFormat
from topokit_cli.options.network import NetworkOptions
from topokit_cli.options.shared import (
    GRAPH,
    HEADER,
    LABEL_COUNTS,
    LINK_FAILURES,
    NODE_FAILURES,
    ROUND_LENGTH,
    RULES,
    SEED,
    TIME_LIMIT,
    WIDTH,
    LinkOptions,
    argument,
    header_for,
    option,
    refuse,
)
from topokit_cli.options.sources import is_name, topologies, weight_options
from topokit_trainer.runner.settings import flag

LEARNED = "learned"  # as in topokit.names, which is too slow to import for a usage error
SEARCH_SHARE = 0.8  # share of the time limit for the search, if optimal weights or a placement follow
SEARCH_OPTIONS = ("objective", "period", "edges", "min_edges", "host_edges", "workers")
NO_NETWORK = "predicting seconds requires a network: pass --model-size, and --links FILE or --bandwidth"


@dataclass(frozen=True, kw_only=True)
class DesignOptions:
    """The options of `topokit design`, in the order in which the help lists them."""

    source: str | None = argument("The same as --topology NAME, or as --graph FILE.", "NAME|FILE", None)
    nodes: int | None = option(
        None, "--nodes -n", "Number of nodes; default: all in the input file.", "N", "Topology", min=2
    )
    topology: str | None = option(None, "--topology -t", "A name from `topokit list`, or module:function.", "NAME")
    param: list[str] = option(
        [], "--param -p", "A parameter of the topology, such as degree=4; may be repeated.", "NAME=VALUE"
    )
    active: str | None = option(
        None,
        "--active",
        "Number of active nodes for teleportation; 'auto' guesses it from --iterations.",
        "K|auto",
    )
    iterations: int | None = option(
        None, "--iterations -T", "Number of training steps, for '--active auto'.", "T", min=1
    )
    graph: str | None = GRAPH
    directed: bool = option(
        False,
        "--directed",
        "Read a .csv graph as directed, from source to target. Other formats state whether the graph is directed.",
    )
    header: str | None = HEADER
    round_length: str | None = ROUND_LENGTH
    label_counts: str | None = LABEL_COUNTS
    seed: int = SEED

    max_degree: int | None = MAX_DEGREE
    undirected: bool = SYMMETRIC
    goal: Literal["agreement", "training"] = option(
        "agreement", "--for", "Rank topologies for fast 'agreement', or for a low loss in 'training'.", "GOAL"
    )
    fewest: Literal["rounds", "messages", "seconds"] | None = option(
        None,
        "--fewest",
        "Rank topologies by 'rounds', 'messages' or 'seconds'; default: 'seconds' if you describe a network, "
        "otherwise 'messages'.",
        "WHAT",
    )
    link_failures: str | None = LINK_FAILURES
    node_failures: str | None = NODE_FAILURES

    weights: str | None = option(None, "--weights", f"Edge weights: {RULES}.", "NAME", "Weights")
    method: str | None = option(
        None,
        "--method",
        "Solver for optimal weights: 'auto', 'characters', 'closed-form', 'first-order', 'interior-point' or 'sdp' "
        "(needs cvxpy).",
        "NAME",
    )
    width: float | None = WIDTH
    max_weight: float | None = option(
        None, "--max-weight", "Upper limit on each edge's weight, for optimal weights.", "W", min=0
    )
    no_self_loops: bool = option(
        False, "--no-self-loops", "Force the diagonal of the mixing matrix to zero, for optimal weights."
    )
    time_limit: float | None = TIME_LIMIT

    learn: bool = option(
        False, "--learn", "Search for the best graph or sequence of rounds.", heading="Search (--learn)"
    )
    objective: str | None = option(
        None,
        "--objective",
        "What to minimize; see `topokit list objectives`. Default: 'seconds' if you describe a network, "
        "'disagreement' with --label-counts, otherwise the SLEM (second-largest eigenvalue modulus).",
        "NAME",
    )
    period: str | None = option(
        None,
        "--period",
        "Search for a sequence of T rounds instead of one graph; 'auto' finds the shortest sequence that averages "
        "exactly.",
        "T|auto",
    )
    edges: int | None = option(None, "--edges", "Maximum number of edges.", "M", min=1)
    min_edges: int | None = option(None, "--min-edges", "Minimum number of edges.", "M", min=1)
    host_edges: int | None = option(
        None,
        "--host-edges",
        "Maximum number of edges that leave a host; needs --nodes-per-host or --links.",
        "E",
        min=0,
    )
    workers: int | None = option(
        None,
        "--workers",
        "Number of worker processes, which does not affect the result; default: one per core.",
        "P",
        min=1,
    )

    network: NetworkOptions
    place: bool = option(
        False,
        "--place",
        "Renumber the nodes so that rounds take the least time, or so that nodes with --label-counts disagree least.",
    )
    keep: str | None = option(
        None,
        "--keep",
        "Renumber the nodes to reuse the links of the older schedule in FILE.",
        "FILE",
        "After a cluster has changed",
    )
    pin: list[str] = option(
        [],
        "--pin",
        "With --keep or --place, do not renumber this node (or this host of --links); may be repeated.",
        "HOST",
    )

    task: TaskOptions  # hidden: with --step-time, the command is `topokit plan`

    form: ScheduleFormat
    plot: str | None = option(
        None, "--plot", "With --for training, also plot the ranking (.png, .svg or .pdf).", "FILE"
    )

    def spelled_out(self) -> DesignOptions:
        """Return the options with the argument, and any parameters in the topology's name, moved to their flags."""
        if self.source is not None:
            if self.source.isdecimal():
                refuse("NAME|FILE", f"{self.source} is not a topology; did you mean --nodes {self.source}?")
            field = "topology" if is_name(self.source) else "graph"
            if getattr(self, field) is not None:
                refuse(flag(field), f"{self.source} is already the {field}: pass only one")
            moved: dict[str, Any] = {"source": None, field: self.source}
            return replace(self, **moved).spelled_out()
        if self.topology is None:
            return self
        if self.topology.partition(":")[0] == LEARNED:
            return self._as_search(":".join([self.topology, *self.param]))
        from topokit.names import Name
        from topokit.registry import PARAMETERS

        name = Name.read(self.topology).topology
        return replace(self, topology=name, param=[*PARAMETERS.split(self.topology[len(name) :])[1:], *self.param])

    def _as_search(self, text: str) -> DesignOptions:
        """Convert a name such as ``learned:degree=3`` to --learn with that limit."""
        from topokit.names import Name

        name = Name.read(text)
        search = replace(self, topology=LEARNED, param=[], learn=True)
        if not name.parameters and (self.max_degree or self.edges or self.period or self.graph):
            return replace(search, topology=None)
        if self.max_degree or self.edges:
            refuse("--max-degree" if self.max_degree else "--edges", f"{text} already has a limit: pass only one")
        if "edges" in name.parameters:
            return replace(search, edges=name.parameters["edges"])
        return replace(search, max_degree=name.entry.arguments(name.parameters)["degree"])

    def as_plan(self) -> PlanOptions:
        """Return the options that `topokit plan` has too."""
        return PlanOptions(**{field.name: getattr(self, field.name) for field in fields(PlanOptions)})

    @property
    def ranks(self) -> bool:
        """Whether topologies are ranked, which happens without --topology, --graph and --learn."""
        return self.topology is None and self.graph is None and not self.learn

    @property
    def for_training(self) -> bool:
        """Whether topologies are ranked by their steady distance."""
        return self.goal == "training"

    @property
    def failures(self) -> dict[str, Any]:
        """The probabilities that were passed, as arguments of `topokit.with_failures`."""
        given = LinkOptions(link_failures=self.link_failures, node_failures=self.node_failures).failures
        for name, values in given.items():
            if len(values) > 1:
                refuse(flag(name), "a design is for one probability; `topokit compare` accepts several")
        return {name: value for name, (value,) in given.items()}

    @property
    def packs_trees(self) -> bool:
        """Whether the topology is tree-packing, which is designed for a network."""
        return self.topology == "tree-packing"

    @property
    def learns_for_data(self) -> bool:
        """Whether --learn searches for the graph with the least disagreement."""
        one_graph = self.learn and self.period is None
        return one_graph and self.label_counts is not None and self.objective in (None, "disagreement")

    def check(self) -> None:
        """Reject incompatible options before anything is read or computed."""
        self._check_size()
        self._check_data_or_network()
        self._check_goal()
        self._check_plans()
        self._check_needs()
        self._check_topology()
        self._check_active()
        self._check_weights_and_direction()
        self._check_label_counts()
        self._check_network()
        self._check_places()
        for name in self.failures:
            if self.task.step_time or self.learn:
                refuse(flag(name), "--learn and --step-time assume reliable links; use `topokit analyze` on the result")

    def _check_data_or_network(self) -> None:
        if self.label_counts is None or not self.network.given:
            return
        why = f"a search is either for the data or for a network: omit {self.network.given}"
        if self.network.links:
            why += (
                ". To learn a graph on the links that exist, ignoring their speeds, call "
                "learn_for_data(Limits.of_network(Network.load(links), max_degree=2), counts) from topokit.learned "
                "and topokit.network"
            )
        refuse("--label-counts", why)

    def _check_goal(self) -> None:
        if not self.for_training:
            if self.plot is not None:
                refuse("--plot", "it only applies with --for training; to draw a schedule, run `topokit plot`")
            return
        if self.network.given or self.network.model_size or self.task.step_time:
            refuse("--for", "this ranking assumes equally fast links; to train on your network, run `topokit plan`")
        if self.graph is not None:
            refuse("--for", "it ranks topologies; for your links, run `topokit compare FILE --weights metropolis,sdp`")
        if not self.ranks:
            refuse("--for", "it only applies when topologies are ranked: omit --topology and --learn")
        if self.time_limit is not None and self.label_counts is None:
            refuse("--time-limit", "--for training only searches with --label-counts: omit this option")
        for name in _passed(self, ("fewest", "place", "keep")):
            refuse(
                flag(name), "--for training chooses and places the topology by its steady distance: omit this option"
            )

    def _check_plans(self) -> None:
        if self.task.step_time and (self.round_length or header_for("edges", self.header)):
            refuse("--round-length" if self.round_length else "--header", "training plans read no edge list: omit it")
        if self.task.step_time and (not self.ranks or self.place or self.keep or self.fewest):
            why = "it ranks complete training plans, so omit --topology, --graph, --learn, --place, --keep and --fewest"
            refuse("--step-time", why + ("; then pass --keep with the plan's --topology" if self.keep else ""))

    def _check_needs(self) -> None:
        if not self.learn:
            for name in _passed(self, SEARCH_OPTIONS):
                refuse(flag(name), "it only applies with --learn: add --learn")
        if self.task.step_time is None:
            for name in _passed(self.task, [field.name for field in fields(TaskOptions)]):
                refuse(flag(name), "it only applies to training plans: run `topokit plan`")

    def _check_topology(self) -> None:
        if self.topology is None or self.topology == LEARNED:
            if self.param:
                refuse("--param", "parameters require a topology: pass --topology")
            return
        from topokit.topologies.own import find_topology

        entry, _ = find_topology(self.topology)
        if self.learn:
            refuse("--learn", "it cannot be combined with --topology: pass only one of them")
        if self.graph is not None and not entry.takes_graph:
            takers = ", ".join(other.name for other in topologies().values() if other.takes_graph)
            refuse("--graph", f"only {takers} can be designed on a graph: pass either --graph or --topology")
        if self.graph is not None and self.weights:
            refuse("--weights", f"{self.topology} defines its own weights: omit --weights")

    def _check_active(self) -> None:
        if self.active and self.topology != "teleportation":
            refuse("--active", "only teleportation has active nodes")
        if self.active == "auto" and not self.iterations:
            refuse("--active", "auto needs the length of the run: pass --iterations T")
        if self.iterations and self.active != "auto" and not self.task.step_time:
            refuse("--iterations", "it only applies with --active auto, or in `topokit plan`")

    def _check_weights_and_direction(self) -> None:
        if self.weights and self.ranks:
            refuse("--weights", "weights require a graph: pass --topology or --graph")
        if "," in (self.weights or ""):
            refuse("--weights", "a schedule has one weighting; the commands compare, analyze and plot accept several")
        if self.directed and self.graph is None:
            refuse("--directed", "it only applies to a graph file: pass --graph")

    def _check_label_counts(self) -> None:
        if self.label_counts is None:
            if self.objective == "disagreement":
                refuse("--objective", "the disagreement depends on the nodes' data: pass --label-counts FILE")
            return
        if self.keep or not (self.place or self.learns_for_data or self.for_training):
            refuse(
                "--label-counts",
                "pass --place to renumber a schedule, or --learn without --period to find a graph, or --for training "
                "to rank both",
            )
        if self.learns_for_data and self.weights is not None:
            refuse("--weights", "a graph for the data has Metropolis-Hastings or uniform weights: omit --weights")
        if self.learns_for_data and self.place:
            refuse("--place", "--learn already numbers the nodes for the data: pass only one of them")

    def _check_network(self) -> None:
        network = self.network.given
        network_is_used = self.weight_options or self.learn or self.place or self.keep or self.network.avoid
        if network and not (self.ranks or self.packs_trees or network_is_used):
            refuse(
                network,
                "the network would have no effect on this topology: add --weights fmmc or --place, or use `topokit "
                "compare` to predict its seconds",
            )
        if self.fewest and not self.ranks:
            refuse("--fewest", "it only applies when topologies are ranked: omit --topology, --graph and --learn")
        if network:
            return
        if self.fewest == "seconds":
            refuse("--fewest", NO_NETWORK)
        if self.place and self.label_counts is None:
            refuse("--place", f"{NO_NETWORK}; to place the nodes for their data, pass --label-counts FILE")
        if self.network.model_size and not self.task.step_time:
            refuse("--model-size", "it requires a network: pass --bandwidth or --links")

    def _check_places(self) -> None:
        if self.packs_trees and (self.keep or self.place):
            refuse("--keep" if self.keep else "--place", "tree-packing chooses its own links: omit this option")
        if self.keep and self.place:
            refuse("--keep", "--keep and --place both renumber the nodes: pass only one of them")
        if self.keep and self.learn and self.network.given:
            refuse(
                "--keep", "on a network, --learn already assigns nodes to hosts: pass only one of --keep and --learn"
            )
        if self.keep and self.graph is not None:
            refuse("--keep", "--graph already fixes which nodes are linked: pass only one of --keep and --graph")
        if self.pin and not (self.keep or self.place):
            refuse("--pin", "it only applies when nodes are renumbered: pass --keep or --place")

    def _check_size(self) -> None:
        """Reject too many nodes early: the library would first build a network of that size."""
        if self.task.step_time:
            limit = sizes.PLANS
        elif self.learn:
            limit = sizes.SEARCH
        elif self.place:
            limit = sizes.PLACEMENT
        elif self.ranks:
            limit = sizes.TRAINING_RANKING if self.for_training else sizes.RANKING
        else:
            limit = sizes.SCHEDULE
        limit.check(self.nodes or 0)

    @cached_property
    def weight_options(self) -> dict[str, Any]:
        """The solver options for optimal weights; empty for other weights."""
        searched = self.learn or self.place or self.for_training  # their searches use the time limit too
        options = weight_options(
            self.weights,
            time_limit=None if searched else self.time_limit,
            width=self.width,
            upper=self.max_weight,
            self_loops=False if self.no_self_loops else None,
            method=self.method,
        )
        if options and self.place and not self.learn and self.time_limit is not None:
            options["time_limit"] = SEARCH_SHARE * self.time_limit
        return options

    @property
    def shares(self) -> tuple[float | None, float | None]:
        """The split of ``--time-limit``: the seconds for the search, and the seconds for the placement after it."""
        if self.time_limit is not None and self.place and (self.learn or self.ranks or self.weight_options):
            return SEARCH_SHARE * self.time_limit, (1 - SEARCH_SHARE) * self.time_limit
        return self.time_limit, self.time_limit


def _passed(options: DesignOptions | TaskOptions, names: Collection[str]) -> list[str]:
    """Return those of the named options whose values differ from their defaults."""
    declared: dict[str, Any] = {field.name: field.default for field in fields(options)}
    return [name for name in names if getattr(options, name) != declared[name].default]
