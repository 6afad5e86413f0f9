"""The request for a design, and its form: the kind of request that its options amount to."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import Flag, StrEnum, auto
from functools import cached_property
from numbers import Integral
from typing import Any, Literal, get_args

import networkx as nx

from topokit.building.apply_weights import design_links
from topokit.building.designer import design
from topokit.building.facts import Facts, read_facts, with_names_from_counts
from topokit.building.find_topology import is_name, user_function_path
from topokit.building.find_weighting import choose_weighting
from topokit.building.given_graphs import graph_of_first_round, without_edge_values
from topokit.building.inputs import Inputs, Keywords
from topokit.building.named import Name, design_named_topology
from topokit.building.source import ScheduleLike, as_schedule
from topokit.errors import InputError
from topokit.graphs.links import Links
from topokit.graphs.provenance import node_names_of
from topokit.graphs.strays import node_labels_or_numbers
from topokit.kinds.failing import LinkLosses
from topokit.kinds.steps import check_rounds_per_step
from topokit.matrix import Graph, IntArray
from topokit.network import Network, parse_seconds
from topokit.network.cost import require_same_node_count
from topokit.network.losses import LossTable
from topokit.network.model import require_network
from topokit.network.names import has_default_host_names, match_nodes_to_network, node_names, without_removed_hosts
from topokit.network.steps import Waiting
from topokit.node_names import NodeNames
from topokit.registry import Topology, Weighting, WeightsLike
from topokit.request.caller import Caller
from topokit.request.given_links import as_links, renumber_links
from topokit.request.ranking import Fewest, max_peers_per_round
from topokit.schedule import Schedule
from topokit.skew import LabelCounts, LabelCountsLike
from topokit.system import sizes
from topokit.system.arguments import require_integer
from topokit.topologies.learned import LEARNED
from topokit.topologies.tree_packing import TREE_PACKING

SEARCH_TIME_SHARE = 0.8  # share of the time limit for a search, if optimal weights or a placement follow
SEQUENCE_WEIGHTS = ("fmmc", "fdla")  # nonnegative weights, and weights of any sign
Goal = Literal["agreement", "training", "exact-mean"]


@dataclass(frozen=True, eq=False)
class Request:
    """What to design. Create it with `of`, and pass it to `topokit.request.answer`.

    The attributes are the arguments of `topokit.recommend`, and the options of ``topokit design`` under their names.

    Attributes
    ----------
    links, topology, parameters
        The user's links; the name of a topology, and its parameters in the form ``"degree=4"``.
    goal : {"agreement", "training", "exact-mean"}, optional
        Without a goal, links or a named graph that fit the limits get their default weights, and nothing is ranked.
        Label counts imply "training", unless `learn` or `place` uses them.
    all_hosts : Network, optional
        The network of a links file before any hosts were left out. Its names identify the machines for `keep`.

    Examples
    --------
    >>> request = Request.of("grid", 9, max_degree=1)
    >>> request.form.ranks, request.graph.number_of_edges()
    (True, 12)
    """

    # The nodes or the links that exist, and the goal.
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
    # The user's own choice of weights, or of TELEPORTATION's active nodes.
    weights: WeightsLike | None = None
    method: str | None = None
    width: float | None = None
    max_weight: float | None = None
    no_self_loops: bool = False
    active: int | str | None = None
    iterations: int | None = None
    # The user's own search for one graph, or for a sequence of rounds. `searches` or `new_links` runs it.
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
    # Which machine gets which node. `placing` decides that after the design.
    place: bool = False
    keep: Schedule | None = None
    pin: Sequence[int | str] = ()
    all_hosts: Network | None = None

    caller: Caller = field(default_factory=Caller)
    is_measured: bool = False  # whether `link_failures` are the rates that came with the links

    @classmethod
    def of(
        cls,
        what: int | ScheduleLike | Links | None = None,
        nodes: int | None = None,
        *,
        label_counts: LabelCountsLike | None = None,
        **options: Any,
    ) -> Request:
        """Read the nodes or the links, and match label counts, loss rates and the network's hosts to the nodes' names.

        `what` is a number of nodes, the name of a topology, or any graph that `topokit.as_schedule` reads. The
        `options` include that function's keywords for the input.
        """
        if nodes is not None:
            require_integer("the number of nodes", nodes)
        if options.get("network") is not None:
            require_network(options["network"])
        input_keywords = {name: options.pop(name) for name in Keywords.__optional_keys__ & set(options)}
        inputs = Inputs.of(input_keywords, label_counts)
        links = None
        if isinstance(what, Integral | int):
            if nodes is not None:
                raise InputError(f"got two numbers of nodes, {what} and {nodes}; for a limit, pass max_degree={nodes}")
            nodes = int(what)
        elif isinstance(what, str) and is_name(what):
            options["topology"] = what
        elif what is not None:
            link_inputs = replace(inputs, directed=False) if options.get("undirected") else inputs
            links = as_links(what, nodes, link_inputs)
        if links is None:
            inputs.check_keywords_apply([])
            return cls.from_facts(None, nodes, inputs, **options)
        inputs.check_keywords_apply([links])
        return cls.from_facts(read_facts(links, inputs), nodes, inputs, **options)

    @classmethod
    def from_facts(cls, facts: Facts | None, nodes: int | None, inputs: Inputs, **options: Any) -> Request:
        """Like `of`, with the facts about a graph. Without one, the `inputs` are matched with the other options."""
        if options.get("keep") is not None:
            options["keep"] = as_schedule(options["keep"])
        if facts is not None:
            if options.get("network") is not None:
                options["network"] = without_removed_hosts(options["network"], facts.names.removed)
            request = cls(facts.names.nodes, facts.links, **options)
        else:
            if nodes is None:
                sized_inputs = (options.get("network"), inputs.label_counts)
                nodes = next((each.nodes for each in sized_inputs if each is not None), None)
            if nodes is None:
                raise InputError("pass the number of nodes, or a graph, as in recommend(8) or recommend('grid', 36)")
            request = cls(nodes, **options)
            facts = request._read_facts_without_graph(inputs)
        # Arrays have the user's order of the nodes, so they are matched before a network renumbers the graph.
        return request._with_facts(facts)._renumber_to_match_hosts()

    def __post_init__(self) -> None:
        if self.nodes < 2:
            raise InputError(f"a topology needs at least 2 nodes, got {self.nodes}")
        if self.max_degree is not None and self.max_degree < 1:
            raise InputError(
                f"max_degree must be at least 1, got {self.max_degree}: a node that sends nothing cannot reach "
                "consensus"
            )
        if self.goal not in (None, *get_args(Goal)):
            raise InputError("the argument 'goal' must be 'agreement', 'training' or 'exact-mean'")
        if self.fewest not in (None, *get_args(Fewest)):
            raise InputError(f"the argument 'fewest' is {self.fewest!r}; expected one of {', '.join(get_args(Fewest))}")
        if self.waiting not in get_args(Waiting):
            raise InputError(f"waiting is {self.waiting!r}; expected one of {', '.join(get_args(Waiting))}")
        check_rounds_per_step(self.rounds_per_step, self.caller.name("rounds_per_step"))
        parse_seconds(self.step_seconds or 0, "the time of a step")
        if self.network is not None:
            require_same_node_count(self.nodes, self.network)
        self.form.size_limit.check(self.nodes)

    def _read_facts_without_graph(self, inputs: Inputs) -> Facts:
        """Match the label counts and the loss rates with the nodes of a topology, or with nodes that have no links."""
        are_free = self.topology is None or self.learn or self.place
        # Finding the names may call the user's function, so that is avoided unless they are needed.
        needs_names = inputs.label_counts is not None or inputs.has_failures
        names = self.node_names if needs_names else NodeNames(self.nodes)
        facts = read_facts(names, inputs, are_free=are_free)
        if inputs.link_failures:
            return facts
        loss_rates = self._loss_rates_of_own_function()
        if loss_rates is None:
            return facts
        return read_facts(self.node_names, inputs, are_free=are_free).with_measured_rates(loss_rates)

    def _loss_rates_of_own_function(self) -> LossTable | None:
        """Return the loss rates on the graph that the user's function returns, if it has any."""
        name = self.named_topology
        if name is None or not user_function_path(name.topology):
            return None
        return design_named_topology(name, self.nodes, seed=self.seed, parameters=self.given_parameters).measured

    @cached_property
    def weighting(self) -> Weighting | None:
        """The rule that `weights` names, with the request's seed."""
        return choose_weighting(self.weights, self.seed)

    @property
    def optimises(self) -> bool:
        """Whether the user chose optimal weights."""
        return self.weighting is not None and self.weighting.optimise is not None

    @property
    def has_own_weighting(self) -> bool:
        """Whether the weights come from a user's function."""
        return self.weighting is not None and self.weighting.is_own

    def _merged_links(self) -> Links | None:
        """Return the links. A search or a topology uses those of all rounds."""
        links = self.links
        if links is None:
            return None
        graph = links.as_one_graph()
        graph.name = links.name
        if self.learn or self.topology:
            for note in graph.graph["notes"]:
                if note in links.notes_for_built_in_rules and self.has_own_weighting:
                    continue
                self.caller.note(f"{self.caller.origin('graph')}: {note}")
            links = replace(links, graph=graph, rounds=())
        return links

    def _with_facts(self, facts: Facts) -> Request:
        if self.learn or self.add_edges or self.renumbers:  # they change the links
            facts.refuse_loss_rates("a search for links or for a placement")
            facts = facts.without_measured_rates()
        return replace(
            self,
            links=self._merged_links(),
            label_counts=facts.label_counts,
            link_failures=facts.link_failures[0],
            node_failures=facts.node_failures[0],
            is_measured=facts.measured is not None,
        )

    def _renumber_to_match_hosts(self) -> Request:
        """Give the nodes of the user's graph the numbers of their hosts in the network."""
        if self.network is None or self.links is None or self.links.rounds:
            return self
        host_numbers = match_nodes_to_network(self.network, node_names_of(self.links), is_start=self.place)
        links = renumber_links(self.links, host_numbers)
        losses = self.link_failures
        counts = self.label_counts
        if isinstance(losses, LinkLosses):
            losses = losses.renumbered(host_numbers, node_labels_or_numbers(links))
        if counts is not None and host_numbers != sorted(host_numbers):
            counts = counts.of_nodes(self.nodes, node_names_of(links))
        return replace(self, links=links, link_failures=losses, label_counts=counts)

    @cached_property
    def form(self) -> Form:
        """The kind of this request."""
        return Form(self)

    @property
    def node_names(self) -> NodeNames:
        """What the nodes are called: in the user's links or function, or else in the network or the label counts."""
        if self.links is not None:
            return with_names_from_counts(self.label_counts, node_names_of(self.links))
        if self.topology is not None and user_function_path(self.topology):
            names = self.named().names
            if names.has_names:
                return names
        if self.network is not None and not has_default_host_names(self.network):
            hosts = node_names(self.network)
            avoided = sorted(set(node_names(self.all_hosts or self.network)).difference(hosts))
            return NodeNames(self.nodes, hosts, removed=avoided)
        names_in_counts = None if self.label_counts is None else self.label_counts.names
        return NodeNames(self.nodes, names_in_counts)

    @property
    def names(self) -> Sequence[int | str] | None:
        """The name of each node, if the user has named them or passed a graph."""
        labels = self.node_names.labels
        if labels:
            return labels
        if self.links is None:
            return None
        return list(range(self.nodes))

    @cached_property
    def named_topology(self) -> Name | None:
        """The topology that was named. With `learn`, the name "learned" only sets how long the search is."""
        if self.topology is None or (self.learn and self.topology == LEARNED):
            return None
        return Name.read(self.topology)

    @property
    def entry(self) -> Topology | None:
        """The family of the named topology."""
        return None if self.named_topology is None else self.named_topology.entry

    def named(self, **arguments: Any) -> Schedule:
        """Design the named topology with its parameters."""
        assert self.topology is not None
        assert self.entry is not None
        keeps_own_seed = self.seed == 0 and Name.read(self.topology).own_seed != 0
        seed = None if keeps_own_seed else self.seed
        given: dict[str, Any] = {"seed": seed, **self.given_parameters, **arguments}  # a name may have a seed
        return design(self.topology, self.nodes, **given)

    @property
    def given_parameters(self) -> dict[str, Any]:
        """The parameters of the named topology. ``active="auto"`` is not among them, because it needs a search."""
        if self.entry is None:
            return {}
        parameters = list(self.parameters)
        if self.active not in (None, "auto"):
            parameters.append(f"active={self.active}")
        return self.entry.read_parameters(parameters)

    @cached_property
    def plain(self) -> Schedule | None:
        """The user's links or named graph with the default weights, if the user left the weights open."""
        if self.learn or self.weights is not None or self.active is not None:
            return None
        if self.entry is None:
            if self.links is None or self.links.rounds:
                return None
            return design_links(self.links)
        if self.entry.kind != "static" or self.packs_trees:
            return None
        return self.named()

    @cached_property
    def graph(self) -> Graph | None:
        """The links on which a ranking may use any rounds, with the nodes 0 to n - 1 and no values on the edges."""
        if self.plain is None or self.plain.period != 1 or self.plain.mixing == "push-pull":
            return None
        sizes.LINKS_RANKING_NODES_LIMIT.check(self.nodes)
        graph = graph_of_first_round(self.plain) if self.links is None else self.links.as_one_graph()
        return without_edge_values(graph, str(self.plain.origin.topology))

    @cached_property
    def possible_peers(self) -> int:
        """The most peers that a node can have, if it uses all its links."""
        graph = self.graph
        if graph is None:
            return self.nodes - 1
        views = (graph.in_degree, graph.out_degree) if isinstance(graph, nx.DiGraph) else (graph.degree,)
        return int(max(degree for view in views for _, degree in view))

    @property
    def failures(self) -> tuple[float | LinkLosses, float]:
        """How often links and nodes fail."""
        return self.link_failures, self.node_failures

    @property
    def edge_limits(self) -> dict[str, int | None]:
        """The limits on the edges, which only apply to one graph."""
        return {"edges": self.edges, "min_edges": self.min_edges, "host_edges": self.host_edges}

    @property
    def renumbers(self) -> bool:
        """Whether the nodes get other numbers after the design."""
        return self.place or self.keep is not None

    @property
    def packs_trees(self) -> bool:
        """Whether the topology is tree-packing, which is designed for a network."""
        return self.topology == TREE_PACKING

    @property
    def omits_hosts(self) -> bool:
        """Whether hosts of the network were left out."""
        return self.all_hosts is not None and self.all_hosts.nodes > self.nodes

    @property
    def design_time_limit(self) -> float | None:
        """The seconds for the design. If it searches, it leaves a share of the time limit to a placement."""
        if self.time_limit is not None and self.place and (self.learn or self.form.ranks or self.optimises):
            return SEARCH_TIME_SHARE * self.time_limit
        return self.time_limit

    @property
    def placement_time_limit(self) -> float | None:
        """The seconds for the placement after the design."""
        limit = self.time_limit
        if limit is None or limit == self.design_time_limit:
            return limit
        return (1 - SEARCH_TIME_SHARE) * limit

    @property
    def weight_options(self) -> dict[str, Any]:
        """The solver's options for the optimal weights that the user chose. A search sets their time limit itself."""
        if not self.optimises:
            return {}
        options = {
            "progress": self.caller.progress,
            "time_limit": None if self.learn else self.design_time_limit,
            "width": self.width,
            "upper": self.max_weight,
            "self_loops": False if self.no_self_loops else None,
            "method": self.method,
        }
        return {name: value for name, value in options.items() if value is not None}

    def facts(self) -> set[str]:
        """Return the names of the options that are set, and texts also as ``name=value``."""
        values = {part.name: getattr(self, part.name) for part in fields(self)}
        values |= {"parameters": self.parameters or None, "pin": self.pin or None}
        texts = [f"{name}={value}" for name, value in values.items() if isinstance(value, str)]
        return {*options_that_are_set(**values), *texts}


def options_that_are_set(**options: object) -> list[str]:
    """Return the names of the options that are set. The number 0 counts as set."""
    return [name for name, value in options.items() if value is not None and value is not False]


class Task(Flag):
    """What a request optimizes."""

    AGREEMENT = auto()
    TRAINING = auto()
    TRAINING_ON_NETWORK = auto()
    EXACT_MEAN = auto()
    LEARN = auto()


class Scope(Flag):
    """What the candidates of a ranking may use."""

    ANY_LINKS = auto()  # any node may talk to any other
    GIVEN_LINKS = auto()  # any rounds on `Request.graph`
    OWN_CHOICE = auto()  # only the schedule that the user chose


class Search(StrEnum):
    """What `learn` searches for: a sequence of rounds, or one graph for one of three objectives."""

    SEQUENCE = "sequence"
    FOR_SECONDS = "for-seconds"
    FOR_DATA = "for-data"
    FOR_GAP = "for-gap"


class Form:
    """The kind of a request. Refusals, sources and judges ask this class, and do not work it out from the options.

    The attributes follow from the options alone. `scope` and `ranks` may design the user's graph, so they are computed
    on first use, after the request was checked.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        # Whether any node may talk to any other, and the user has chosen no topology and no search.
        self.is_free = request.links is None and request.topology is None and not request.learn
        has_data = request.label_counts is not None and not (request.learn or request.place)
        self.for_training = request.goal == "training" or (request.goal is None and has_data)
        self.search = self._choose_search_kind() if request.learn else None
        self.task = self._choose_task()
        self.size_limit = self._choose_size_limit()

    def _choose_task(self) -> Task:
        request = self._request
        if request.learn or request.add_edges:
            return Task.LEARN
        if self.for_training:
            return Task.TRAINING if request.network is None else Task.TRAINING_ON_NETWORK
        if request.goal == "exact-mean":
            return Task.EXACT_MEAN
        return Task.AGREEMENT

    def _choose_size_limit(self) -> sizes.SizeLimit:
        if self._request.add_edges:
            return sizes.ADDED_EDGES_NODES_LIMIT
        if self.task is Task.LEARN:
            return sizes.SEARCH_NODES_LIMIT
        if self.task is Task.TRAINING_ON_NETWORK:
            return sizes.NETWORK_RANKING_NODES_LIMIT
        if self.task is Task.TRAINING:
            return sizes.TRAINING_RANKING_NODES_LIMIT
        if self._request.place:
            return sizes.PLACEMENT_NODES_LIMIT
        if self.is_free:
            return sizes.RANKING_NODES_LIMIT
        return sizes.SCHEDULE_NODES_LIMIT

    def _choose_search_kind(self) -> Search:
        request = self._request
        is_timed = request.network is not None and request.objective in (None, "seconds")
        # With one peer per node, a single graph is disconnected.
        if request.period is not None or (is_timed and request.max_degree == 1):
            return Search.SEQUENCE
        if is_timed:
            return Search.FOR_SECONDS
        uses_data = request.label_counts is not None and request.objective in (None, "disagreement")
        return Search.FOR_DATA if uses_data else Search.FOR_GAP

    @cached_property
    def scope(self) -> Scope:
        """What the candidates of a ranking may use."""
        if self.is_free:
            return Scope.ANY_LINKS
        if self._request.graph is None:
            return Scope.OWN_CHOICE
        return Scope.GIVEN_LINKS

    @cached_property
    def ranks(self) -> bool:
        """Whether the answer is the best of a ranking, and not the schedule that the user chose."""
        request = self._request
        if self.task is Task.LEARN:
            return False
        if self.is_free or self.for_training or self.task is Task.EXACT_MEAN or request.fewest is not None:
            return True
        uses_network = request.optimises or request.renumbers or request.packs_trees or request.omits_hosts
        if request.network is not None and not uses_network:
            return True  # only a ranking would use the network
        if request.goal is not None:
            return request.nodes <= sizes.LINKS_RANKING_NODES_LIMIT.most and self.scope is Scope.GIVEN_LINKS
        if request.max_degree is None or request.plain is None:
            return False
        return max_peers_per_round(request.plain) > request.max_degree and self.scope is Scope.GIVEN_LINKS
