"""The options of `topokit design`."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Any, Literal

from topokit_cli.options.formats import ScheduleFormat
from topokit_cli.options.network import NetworkOptions, TimingOptions
from topokit_cli.options.shared import (
    GRAPH,
    HEADER,
    LABEL_COUNTS,
    LINK_FAILURES,
    MAX_DEGREE,
    NODE_FAILURES,
    ROUND_LENGTH,
    ROUNDS_PER_STEP,
    SEED,
    SOLVER_TOLERANCE,
    STEP_TIME,
    SYMMETRIC,
    TIME_LIMIT,
    WEIGHTS_HELP,
    WITHOUT,
    LinkOptions,
    argument,
    option,
    refuse,
)
from topokit_cli.options.sources import is_topology_name
from topokit_trainer.runner.config.settings import option_flag

LEARNED = "learned"  # as in topokit.topologies, which is too slow to import for a usage error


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
        "Number of active nodes for teleportation; see `topokit active-nodes`. 'auto' predicts it from --iterations.",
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
    header: list[str] = HEADER
    round_length: str | None = ROUND_LENGTH
    without: list[str] = WITHOUT
    label_counts: str | None = LABEL_COUNTS
    seed: int = SEED

    max_degree: int | None = MAX_DEGREE
    undirected: bool = SYMMETRIC
    goal: Literal["agreement", "training", "exact-mean"] | None = option(
        None,
        "--for",
        "Rank for fast 'agreement' (the default), for a low loss of the nodes' own models in 'training', or for the "
        "'exact-mean' in few rounds.",
        "GOAL",
    )
    rounds_per_step: int = ROUNDS_PER_STEP
    fewest: Literal["rounds", "messages", "seconds"] | None = option(
        None,
        "--fewest",
        "Rank topologies by 'rounds', 'messages' or 'seconds'; default: 'seconds' if you describe a network, "
        "otherwise 'rounds' on given links, or else 'messages'.",
        "WHAT",
    )
    link_failures: str | None = LINK_FAILURES
    node_failures: str | None = NODE_FAILURES

    weights: str | None = option(None, "--weights", f"Edge weights: {WEIGHTS_HELP}.", "NAME", "Weights")
    method: str | None = option(
        None,
        "--method",
        "Solver for optimal weights: 'auto', 'admm', 'characters', 'closed-form', 'first-order', 'interior-point' "
        "or 'sdp' (needs cvxpy).",
        "NAME",
    )
    width: float | None = SOLVER_TOLERANCE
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
    add_edges: int | None = option(
        None,
        "--add-edges",
        "Keep all links of the graph, and add at most K for the largest spectral gap.",
        "K",
        min=1,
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
        "With --learn, search for a sequence of T rounds instead of one graph; 'auto' finds the shortest sequence that "
        "averages exactly.",
        "T|auto",
    )
    edges: int | None = option(None, "--edges", "Maximum number of edges of a learned graph.", "M", min=1)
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
    waiting: Literal["mixer", "warm", "published"] = TimingOptions.waiting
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

    step_time: str | None = STEP_TIME

    form: ScheduleFormat
    plot: str | None = option(
        None, "--plot", "Also plot the ranking (.png, .svg or .pdf); requires --for training.", "FILE"
    )

    def normalized(self) -> DesignOptions:
        """Return the options with the argument, and any parameters in the topology's name, moved to their flags."""
        if self.source is not None:
            if self.source.isdecimal():
                refuse("NAME|FILE", f"{self.source} is not a topology; did you mean --nodes {self.source}?")
            field = "topology" if is_topology_name(self.source) else "graph"
            if getattr(self, field) is not None:
                refuse(option_flag(field), f"{self.source} is already the {field}: pass only one")
            moved: dict[str, Any] = {"source": None, field: self.source}
            return replace(self, **moved).normalized()
        if self.topology is None:
            return self
        text = ":".join([self.topology, *self.param])
        if self.topology.partition(":")[0] == LEARNED and self._accepts_learn_options(text):
            return self._as_learn_options(text)
        from topokit.building.named import Name
        from topokit.registry import PARAMETER_SEPARATOR

        name = Name.read(self.topology).topology
        parameters = [*PARAMETER_SEPARATOR.split(self.topology[len(name) :])[1:], *self.param]
        options = replace(self, topology=name, param=parameters)
        if any(pair.startswith("graph=") for pair in parameters):
            return options._with_file_as_graph(text)
        return options

    def _with_file_as_graph(self, text: str) -> DesignOptions:
        """Move the file in a name such as ``matcha:graph=edges.csv`` to --graph."""
        from topokit.building.named import Name

        name = Name.read(text)
        if name.entry.takes_graph and self.graph is not None:
            refuse("--graph", f"{text} already has a graph: pass only one")
        if name.graph_file is None:
            return self
        parameters = [f"{key}={value}" for key, value in name.parameters.items() if key != "graph"]
        return replace(self, graph=str(name.graph_file), param=parameters)

    def _accepts_learn_options(self, text: str) -> bool:
        """Return whether the options of --learn apply to a learned name. A ranking uses its graph like any other."""
        from topokit.building.named import Name

        ranks = self.goal in ("training", "exact-mean") or self.fewest is not None
        if self.add_edges:
            return False
        return not ranks and "searches" not in Name.read(text).parameters

    def _as_learn_options(self, text: str) -> DesignOptions:
        """Convert a name such as ``learned:degree=3`` to --learn with that limit."""
        from topokit.building.named import Name
        from topokit.topologies.learned import degree_limit

        name = Name.read(text)
        search = replace(self, topology=LEARNED, param=[], learn=True, seed=name.parameters.get("seed", self.seed))
        if not name.parameters and (self.max_degree or self.edges or self.period or self.graph):
            return replace(search, topology=None)
        if self.max_degree or self.edges:
            limit_flag = "--max-degree" if self.max_degree else "--edges"
            refuse(limit_flag, f"{text} already has a limit: pass only one")
        edges = name.parameters.get("edges")
        return replace(search, max_degree=degree_limit(name.parameters.get("degree"), edges), edges=edges)

    @property
    def links(self) -> LinkOptions:
        """The options for the input. Here, --undirected is also a limit, which needs no graph."""
        directed = None
        if self.directed:
            directed = True
        elif self.undirected and self.graph:
            directed = False
        values = {field.name: getattr(self, field.name) for field in fields(LinkOptions)}
        values["directed"] = directed
        return LinkOptions(**values)
