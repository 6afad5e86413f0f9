"""Resolve whatever names a schedule: a topology with parameters, a learned graph, a file, a graph or matrices."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias, TypeVar, Unpack

from topokit.building.apply_weights import require_node_count
from topokit.building.designer import design_from_facts
from topokit.building.facts import Facts, read_facts
from topokit.building.find_topology import (
    Named,
    is_name,
    name_of,
)
from topokit.building.find_weighting import choose_weighting, find_weighting
from topokit.building.given_graphs import read_as_graph, removed_and_listing_provenance
from topokit.building.inputs import Inputs, Keywords, Reading
from topokit.building.named import Name, design_named_topology
from topokit.errors import InputError
from topokit.graphs.links import Links
from topokit.matrix import Graph, MatrixLike
from topokit.network.losses import LinkFailuresLike
from topokit.registry import PARAMETER_SEPARATOR, Weighting, WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.notes import raise_if_interrupted, warn_if_interrupted
from topokit.system.arguments import checks_keywords, require_integer
from topokit.text.frames import Frame

NAME_WITH_PARAMETERS_PATTERN = re.compile(r"([\w.:-]+):([\w-]+=.+)")

ScheduleLike: TypeAlias = "Schedule | Named | Path | Graph | MatrixLike | Frame | Collection[Any]"
WeightsT = TypeVar("WeightsT", bound=WeightsLike)


@checks_keywords
def as_schedule(
    what: ScheduleLike,
    nodes: int | None = None,
    *,
    weights: WeightsLike | None = None,
    seed: int | None = None,
    **keywords: Unpack[Keywords],
) -> Schedule:
    """Turn anything that describes a schedule into a `Schedule`.

    The `keywords` describe the input, and the other top-level functions take them too.

    Parameters
    ----------
    what : Schedule, str, function, Path, networkx graph, matrix, DataFrame, edges, or sequence of graphs or matrices
        The name of a topology, optionally with parameters (``"ring-lattice:degree=4"``, or
        ``"matcha:graph=edges.csv"`` for rounds on a file's links); your own function
        (see `topokit.design`); a file of a schedule, of matrices or of edges; or a graph or a matrix, or one for each
        round of a period. A matrix of 0 and 1 is an adjacency matrix. In other matrices, W[i, j] is the weight that
        node i gives to the value from node j. `Schedule.notes` says how the input was read and repaired.
        A frame, a list of edges and ``{node: [neighbours]}`` are read like their files. An edge of weight 0 is no link.
        Self-loops without a weight are dropped, as is a first line that counts nodes and edges. Frames are matched by
        name, as they are in `Network.load` and as label counts. A MATLAB cell array of rounds is read column by column.
        Nodes are sorted if all their names are integers, also as text, and otherwise keep their order. Floats such as
        1/3 count as exact fractions if the denominator is at most 10,000; for others, pass `fractions.Fraction`.
        One-way links get ``balanced`` weights, or ``push-sum`` if some round has a link on no cycle.
    nodes : int, optional
        Number of nodes. Required for a name or a function. Other input must have that many.
    weights : str or function, optional
        The rule for the weights of a named topology or a graph, as in `topokit.design`.
    seed : int, optional
        The seed of the failures, of a weight function, and of a random topology, unless its name has one, as in
        ``"erdos-renyi:seed=3"``.
    **keywords
        How to read the input, and what fails. All are optional.

        - ``directed`` (bool): Whether the links of an edge list are one-way. Default: only below the header
          ``sender,receiver``, and for lines such as ``a -> b``.
        - ``header`` (str or list of str): The role of each column of an edge list, such as ``"time,source,target,-"``,
          whether or not the file has a header. The roles are ``source`` and ``target`` (or ``sender`` and
          ``receiver``), ``weight``, ``connected``, ``round``, ``date``, ``time`` (or ``start``), ``end``, ``duration``,
          ``state``, and ``delivery`` or ``loss``, twice if each direction has a column; ``-`` ignores a column. Links
          that never deliver are left out. For a matrix of rates from each row to each column, pass ``"delivery"`` or
          ``"loss"`` alone. A list has one header for each table: the graph, the loss rates and the label counts.
          ``"source=a,target=b"`` names columns by their headings; the others are then read as without `header`. If
          `link_failures` is a table, the last header with rates describes it. A row is no link if ``connected`` is 0,
          false, no or empty. A skipped ``round``, or a row without nodes, is an empty round. A ``time`` is seconds, a
          time of day on its ``date``, or a date and time (by default UTC); ``time_ms`` or ``time[h]`` sets another
          unit. A link exists until just before its ``end``, or forever if that is -1 or empty. With ``state``, it
          exists from ``up`` until ``down``. The ONE simulator's lines need no roles.
        - ``round_length`` (str, float or timedelta): Divides the times of an edge list into rounds of this length, such
          as ``"5min"``. A number means seconds. Rounds start at the first time, and have every link that exists at any
          moment in them. Intervals and events need it; otherwise, each distinct time is by default one round. A trace
          has at most 200,000 rounds and 20 million rounds times nodes. Its intervals may add 5 million links, and it
          cannot have ``laplacian`` or ``sdp`` weights.
        - ``without`` (str or list): Nodes to remove from a graph before it gets weights, or ``"strays"`` for all
          outside its largest part. Label counts and loss rates may still list them.
        - ``link_failures``, ``node_failures``: Failures to add, as in `topokit.with_failures`.

    Returns
    -------
    Schedule
        The schedule, with the failures that you passed. It is meant for the real links, and so does not simulate a
        graph's own loss rates.

    Raises
    ------
    InputError
        If there is no such topology or file, `nodes` is missing or contradicts the input, or a keyword does not apply.
    GraphError
        If a graph is not connected, or the topology does not exist for this number of nodes.
    ScheduleError
        If neither the rows nor the columns of a mixing matrix sum to 1.

    Warns
    -----
    InputWarning
        If `weights` diverge at the graph's loss rates, or need over 1.5 times the rounds of the default weights.
        Above about 1,500 nodes, only a fast divergence is found.

    See Also
    --------
    topokit.design : Create the schedule of a named topology.
    topokit.with_failures : Add failures of links and nodes to a schedule.
    topokit.read_graph : Read a graph from a file.

    Examples
    --------
    >>> as_schedule("random-regular:degree=3", 6).name, as_schedule("learned:degree=3", 6).name
    ('random-regular-6', 'learned-6')
    >>> as_schedule([[0.333] * 3] * 3).claims.exact_averaging
    True
    """
    weighting = choose_weighting(weights, seed)
    source = Source.read_single(what, Inputs.of(keywords), weighting)
    if isinstance(source.content, Name):  # here, None stands for the default seed
        source = replace(source, content=replace(source.content, keeps_own_seed=False))
    schedule, facts = source.design(nodes, seed, weighting)
    if schedule is not source.content:
        warn_if_interrupted(schedule)
    return facts.without_measured_rates().schedules_with_failures(schedule, seed or 0)[0]


@checks_keywords
def with_failures(
    schedule: ScheduleLike,
    nodes: int | None = None,
    *,
    weights: WeightsLike | None = None,
    link_failures: LinkFailuresLike | None = None,
    node_failures: float = 0.0,
    seed: int = 0,
    **reading: Unpack[Reading],
) -> Schedule:
    """Return a random schedule in whose rounds links and nodes fail independently.

    A failed link carries nothing in either direction, and a receiver uses its own value in place of the missing one.
    Symmetric rounds therefore preserve the mean, and directed rounds do not. In a column-stochastic schedule
    (push-sum), the sender keeps the share instead. A failed node loses all its links for that round.

    `topokit.analyze` follows periodic schedules of up to about 1,500 nodes exactly for some seconds. It extrapolates
    the rest if the error falls at a steady rate, and otherwise reports "over N" rounds. Random topologies, push-sum and
    larger schedules are simulated, without a gap. Their 95 % margin is too narrow if rare runs dominate the error.
    The gap holds for the worst initial values. Tables, rankings and costs start from random values, which need fewer
    rounds.

    Predicted costs include lost messages; the bytes of ``topokit train`` do not. Training refuses failures with
    compressed gossip, and with algorithms that need the exact mean or one fixed matrix. On directed rounds, use dsgd.

    Parameters
    ----------
    schedule : Schedule, str, Path, graph, matrix, or sequence of matrices
        Anything that `topokit.as_schedule` accepts.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    link_failures : float, str, Path, DataFrame or array of shape (n, n), optional
        The probability that a link fails in a round, below 1, or each link's own. The default is the rates that
        `schedule` has if it is a table or a graph with a column or an attribute ``delivery`` (also ``pdr`` or ``prr``)
        or ``loss``, and otherwise 0.

        - A file or a frame with the columns ``source``, ``target``, and ``delivery`` or ``loss``, or a square one of
          losses with the nodes' names on both axes. The names are `Schedule.labels`, the graph's ids, or else 0 to
          n - 1; any other name is an error. A rate is a percentage only if its cell or its heading says so.
        - A matrix of losses in the order of the schedule's nodes, or its file. NaN means no rate, and the diagonal is
          ignored. A matrix must be symmetric, unless it is triangular with NaN.

        A link fails in both directions at once. If a table lists any pair in both directions, each row is one
        direction: their delivery rates multiply, and a direction without a row never delivers. The exception is a
        column ``loss`` that is equal in both directions for all links, which gives their rates as they are.
        Every link that the schedule can use needs a loss below 1, and other links are ignored.
    node_failures : float, default 0
        The probability that a node fails in a round, below 1. If nothing fails, the schedule is unchanged.
    seed : int, default 0
        The seed and the round's number determine what fails, so all ranks draw the same failures.
    **reading
        The keywords ``directed``, ``header``, ``round_length`` and ``without`` of `topokit.as_schedule`.

    Returns
    -------
    Schedule
        The schedule with failures. Its ``mixing`` says which sums of the weights are still 1.

    Raises
    ------
    InputError
        For trees, TELEPORTATION, asynchronous pairs, two copies per node, and a schedule that already has failures.

    See Also
    --------
    topokit.analyze : Compute all metrics of a schedule.
    topokit.compare : Compare several schedules in a table.

    Notes
    -----
    ``topokit compare`` applies a table's loss rates to every schedule on the same links, and otherwise shows each row's
    failures. If your ``--weights`` diverge or are slow at these rates, a warning names better ones.

    In a race, a simulated link that fails carries no bytes, so a design that prefers reliable links can show more
    bytes.

    Examples
    --------
    >>> [with_failures(name, 8, link_failures=0.1).mixing for name in ("ring", "one-peer-exponential")]
    ['doubly-stochastic', 'row-stochastic']
    """
    inputs = Inputs.of({**reading, "link_failures": link_failures, "node_failures": node_failures})
    base, facts = resolve_schedule(schedule, nodes, choose_weighting(weights, seed), inputs)
    return facts.schedules_with_failures(base, seed)[0]


def resolve_schedule(
    what: ScheduleLike, nodes: int | None, weighting: Weighting | None, inputs: Inputs
) -> tuple[Schedule, Facts]:
    """Read and design the argument of a function that takes one schedule. No failures are added yet."""
    return Source.read_single(what, inputs, weighting).design(nodes, None, weighting)


@dataclass(frozen=True, eq=False)
class Source:
    """An argument that describes a schedule: its name in messages, its parsed content, and the input keywords.

    A topology on a file, such as ``pairwise:graph=edges.csv``, also has that file's links as its `graph`.
    """

    text: str
    content: Name | Links | Schedule
    inputs: Inputs
    graph: Links | None = None

    @classmethod
    def read(cls, what: Any, inputs: Inputs, weights: WeightsLike | None = None) -> Source:
        """Read one of several arguments, for `reconcile_sources`. A rule for `weights` implies a graph."""
        if is_name(what):
            name = Name.read(what)
            graph = read_as_graph(name.graph_file, inputs) if name.graph_file else None
            return cls(name_of(what), name, inputs, graph)
        content = inputs.read(what, weights)
        text = str(what) if isinstance(what, str | Path) else content.name
        return cls(text, content, inputs)

    @classmethod
    def read_single(cls, what: Any, inputs: Inputs, weights: WeightsLike | None = None) -> Source:
        """Read the argument of a function that takes one schedule, and check that the inputs apply to it."""
        return reconcile_sources([cls.read(what, inputs, weights)])[0]

    @property
    def given(self) -> Links | Schedule | None:
        """The user's links or schedule, which determine the nodes. None for a topology that only needs their number."""
        return self.graph if isinstance(self.content, Name) else self.content

    @cached_property
    def facts(self) -> Facts | None:
        """What is known about the nodes that are `given`."""
        if self.given is None:
            return None
        return read_facts(self.given, self.inputs)

    @property
    def nodes(self) -> int | None:
        """The number of nodes that remain, or None for a topology."""
        if self.facts is None:
            return None
        return self.facts.names.nodes

    @property
    def is_graph(self) -> bool:
        """Whether it has only links, and no mixing weights of its own."""
        if isinstance(self.content, Name):
            return self.content.entry.leaves_weights
        return isinstance(self.content, Links)

    @property
    def takes_weights(self) -> bool:
        """Whether a rule can choose the weights, of the graph itself or of TELEPORTATION's inner graph."""
        name = self.content
        if isinstance(name, Name) and name.entry.passes_weights and "inner" in name.parameters:
            return Source.read(name.parameters["inner"], Inputs()).takes_weights
        return self.is_graph

    def accepts(self, weights: WeightsLike | None) -> bool:
        """Return whether a weighting applies. Optimal weights also replace those of a built-in sequence."""
        if weights is None or self.takes_weights:
            return True
        has_optimisable_period = isinstance(self.content, Name) and self.content.entry.has_optimisable_period
        return has_optimisable_period and find_weighting(weights).optimises_periods

    def applicable_weights(self, weightings: Sequence[WeightsT | None]) -> list[WeightsT | None]:
        """Return the weightings that it `accepts`. One None, for its own weights, stands for all others."""
        accepted = [weights for weights in weightings if self.accepts(weights)]
        if len(accepted) == len(weightings) or None in accepted:
            return accepted
        return [None, *accepted]

    def require_nodes(self, nodes: int | None) -> None:
        """Refuse a number of nodes that the input contradicts. It may count the nodes of ``without``, or not."""
        if self.given is None or nodes is None:
            return
        if require_integer("the number of nodes", nodes) != self.nodes:
            require_node_count(self.text, self.given.nodes, nodes)

    def design(
        self,
        nodes: int | None = None,
        seed: int | None = None,
        weights: WeightsLike | None = None,
        weight_options: Mapping[str, Any] | None = None,
    ) -> tuple[Schedule, Facts]:
        """Return the schedule, to which no failures were added yet, and the facts about its nodes."""
        weighting = choose_weighting(weights, seed)
        if isinstance(self.content, Name) and self.facts is None:
            if nodes is None and self.inputs.label_counts is not None:
                nodes = self.inputs.label_counts.nodes
            if nodes is None:
                raise InputError(f"{self.text} is a topology: specify the number of nodes, for instance nodes=8")
            weighting = choose_weighting(weighting, self.content.parameters.get("seed"))
            built = design_named_topology(self.content, nodes, weighting, weight_options, seed)
            return raise_if_interrupted(built.schedule), built.facts(self.inputs)
        assert self.facts is not None
        self.require_nodes(nodes)
        if isinstance(self.content, Name):
            return _design_on_graph(self.content, self.facts, weighting, weight_options, seed), self.facts
        if isinstance(self.content, Links):
            return design_from_facts(self.facts, weighting, weight_options), self.facts
        if weighting is not None and weighting.name != "given":
            raise InputError(
                "weights= applies only to graphs and named topologies; schedules and matrices have their own"
            )
        return self.content, self.facts


def _design_on_graph(
    name: Name, facts: Facts, weighting: Weighting | None, options: Mapping[str, Any] | None, seed: int | None
) -> Schedule:
    """Build a topology such as MATCHA on the user's links, after nodes were removed from them."""
    assert facts.links is not None
    on_graph = replace(name, parameters={**name.parameters, "graph": facts.links.graph})
    schedule = raise_if_interrupted(
        design_named_topology(on_graph, facts.names.nodes, weighting, options, seed).schedule
    )
    notes = list(dict.fromkeys([*facts.links.notes, *schedule.notes]))  # the first ones say how the file was read
    if notes:
        schedule = schedule.recording(notes=notes)
    return schedule.recording(**removed_and_listing_provenance(facts.names))


def removed_node_names(sources: Iterable[Source]) -> list[int | str]:
    """Return the names of the nodes that were removed from any of the sources."""
    return [name for source in sources if source.facts for name in source.facts.names.removed]


def reconcile_sources(sources: Sequence[Source]) -> list[Source]:
    """Refuse inputs that apply to none of the sources. Topologies get the nodes that ``without`` leaves of a graph."""
    if not sources:
        return []
    contents = [source.given for source in sources if source.given is not None]
    sources[0].inputs.check_keywords_apply(contents, sources[0].text)
    given = [source for source in sources if source.given is not None]  # graphs, matrices and schedules
    is_mixed_with_topologies = 0 < len(given) < len(sources)
    if not is_mixed_with_topologies:
        return list(sources)
    first = given[0]
    if not first.inputs.without or first.facts is None:
        return list(sources)
    topology_inputs = replace(first.inputs, without=(), label_counts=first.facts.label_counts)
    return [source if source in given else replace(source, inputs=topology_inputs) for source in sources]


def name_in_words(text: str) -> str:
    """Write a topology's name with parameters as a paper would. Other text stays as it is.

    Examples
    --------
    >>> name_in_words("random-regular:degree=4"), name_in_words("ours: k=4")
    ('random-regular (degree 4)', 'ours: k=4')
    """
    match = NAME_WITH_PARAMETERS_PATTERN.fullmatch(text)
    if match is None:
        return text
    return f"{match[1]} ({parameters_in_words(text)})"


def label_with_parameters(name: str, source: Source) -> str:
    """Return a schedule's default label: its name, and the parameters that the user has given its topology.

    Examples
    --------
    >>> label_with_parameters("random-matching-20", Source.read("random-matching:peers=2", Inputs()))
    'random-matching-20 (peers 2)'
    """
    parameters = parameters_in_words(source.text) if isinstance(source.content, Name) else ""
    return f"{name} ({parameters})" if parameters else name


def parameters_in_words(text: str) -> str:
    """Return the parameters of a topology's name in words, or an empty string if it has none.

    Examples
    --------
    >>> parameters_in_words("random-regular:degree=4"), parameters_in_words("ring")
    ('degree 4', '')
    """
    match = NAME_WITH_PARAMETERS_PATTERN.fullmatch(text)
    if match is None:
        return ""
    return ", ".join(pair.replace("=", " ") for pair in PARAMETER_SEPARATOR.split(match[2]))
