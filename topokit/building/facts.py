"""What is known about the user's nodes. Every command and top-level function gets it from `read_facts`."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import product

import numpy as np

from topokit.building.inputs import Inputs
from topokit.errors import InputError, prefixing_errors
from topokit.graphs.links import Links
from topokit.graphs.provenance import graph_provenance, node_names_of, read_stored_positions
from topokit.graphs.strays import are_already_removed, remove_named_nodes
from topokit.kinds.failing import Failing, LinkLosses, check_failure_probability, links_of_round
from topokit.matrix import FloatArray, IntArray
from topokit.network.losses import LossTable, as_link_failures, measured_losses
from topokit.node_names import NodeNames
from topokit.schedule import Schedule
from topokit.schedule.claims import compute_claims
from topokit.schedule.unused_links import unused_link_provenance
from topokit.skew import LabelCounts

FAILURE_FREE_PROVENANCE_KEYS = ("optimality", "search")  # these parts of the provenance hold only without failures
REMOVAL_NEEDS_GRAPH_MESSAGE = "only the nodes of a graph can be removed; pass its links, or pass fewer nodes"
RELIABLE_LINKS_ADVICE = "to assume reliable links, pass --link-failures 0 (in Python, link_failures=0)"


@dataclass(frozen=True, eq=False)
class Facts:
    """What is known about the nodes 0 to n - 1, and how they train. All attributes have the same order of the nodes.

    Attributes
    ----------
    names : NodeNames
    links : Links or None
        The user's graph, without the nodes that were removed. A schedule or a number of nodes has none.
    positions : ndarray of shape (n, 2), or None
    link_failures, node_failures : tuple
        The probability that a link fails, or each link's own, and the probability that a node fails. Each has one
        value, unless several are compared.
    measured : LossTable or None
        The rates that came with the links, if they are the `link_failures` because no others were passed.
    label_counts : LabelCounts or None
    memory, rounds_per_step
        As in `Inputs`.
    topology_links : Links or None
        The graph of a named topology, if a user's function gave it weights.
    """

    names: NodeNames
    links: Links | None
    positions: FloatArray | None
    link_failures: tuple[float | LinkLosses, ...]
    node_failures: tuple[float, ...]
    measured: LossTable | None
    label_counts: LabelCounts | None
    memory: float | None = None
    rounds_per_step: int | None = None
    topology_links: Links | None = None

    def schedules_with_failures(self, schedule: Schedule, seed: int = 0) -> list[Schedule]:
        """Return a schedule of these nodes with each combination of their failures."""
        if schedule.kind == "pairwise":
            self.refuse_loss_rates("asynchronous pairs")
        combinations = product(self.link_failures, self.node_failures)
        return [add_failures(schedule, link_rates, node_rate, seed) for link_rates, node_rate in combinations]

    def without_measured_rates(self) -> Facts:
        """Drop the measured loss rates, for a result that is about the links or their weights, such as a schedule."""
        if self.measured is None:
            return self
        return replace(self, link_failures=(0.0,), measured=None)

    def refuse_loss_rates(self, subject: str, advice: str = RELIABLE_LINKS_ADVICE) -> None:
        """Raise `InputError` if the links lose messages, for a `subject` that could only ignore that."""
        if self.measured is not None and any(rate for *_, rate in self.measured.rows):
            raise InputError(f"{self.measured.origin} has loss rates, which {subject} cannot use; {advice}")

    def with_measured_rates(self, rates: LossTable) -> Facts:
        """Return the facts with the rates of another graph, whose nodes have the same names."""
        return replace(self, link_failures=(rates.of_nodes(self.names),), measured=rates)


def read_facts(nodes: Links | Schedule | NodeNames, inputs: Inputs, *, are_free: bool = False) -> Facts:
    """Remove the nodes of ``without``, and match the loss rates and the label counts with the others by name.

    Parameters
    ----------
    nodes : Links, Schedule or NodeNames
        The user's graph or schedule, as `Inputs.read` returns it, or only the names of the nodes.
    inputs : Inputs
    are_free : bool
        Whether a search will choose each node's place, so that label counts simply name unnamed nodes.

    Examples
    --------
    >>> import networkx as nx
    >>> graph = nx.Graph([("a", "b", {"loss": 0.1}), ("b", "c", {"loss": 0.3})])
    >>> inputs = Inputs.of({"without": "a"}, label_counts={"c": [1, 4], "b": [7, 2], "a": [0, 0]})
    >>> facts = read_facts(inputs.read(graph), inputs)
    >>> facts.names.labels, facts.link_failures[0].loss.tolist(), facts.label_counts.counts.tolist()
    (['b', 'c'], [0.3], [[7.0, 2.0], [1.0, 4.0]])
    """
    if isinstance(nodes, Links):
        nodes = links = remove_named_nodes(nodes, inputs.without, _nodes_in_counts_and_rates(inputs))
        names = node_names_of(links)
        positions = read_stored_positions(graph_provenance(links.graph), links.nodes)
    elif isinstance(nodes, Schedule):
        links = None
        names = nodes.names
        positions = nodes.positions
        if not are_already_removed(inputs.without, names):
            raise InputError(f"{nodes.name}: {REMOVAL_NEEDS_GRAPH_MESSAGE}")
    else:
        links = None
        names = nodes
        positions = None
        if not are_already_removed(inputs.without, names):
            raise InputError(REMOVAL_NEEDS_GRAPH_MESSAGE)

    counts = inputs.label_counts
    if counts is not None:
        error_context = nullcontext() if isinstance(nodes, NodeNames) else prefixing_errors(nodes.name)
        with error_context:
            counts = counts.of_free_nodes(names) if are_free else counts.of_nodes(names.nodes, names)

    # Rates that the user passed replace those that came with the graph.
    measured = None if inputs.link_failures else measured_losses(links)
    link_rates: tuple[float | LinkLosses, ...]
    if measured is not None:
        link_rates = (measured.of_nodes(names),)
    else:
        known_links: IntArray | tuple[()] = ()
        if names.listing and inputs.link_failures:
            known_links = _known_link_pairs(nodes)
        given_rates = inputs.link_failures or (0,)
        link_rates = tuple(
            as_link_failures(rates, with_names_from_counts(counts, names), known_links) for rates in given_rates
        )
    node_rates = tuple(check_failure_probability(rate, "node") for rate in inputs.node_failures or [0])
    return Facts(
        with_names_from_counts(counts, names),
        links,
        positions,
        link_rates,
        node_rates,
        measured,
        counts,
        inputs.memory,
        inputs.rounds_per_step,
    )


def with_names_from_counts(counts: LabelCounts | None, names: NodeNames) -> NodeNames:
    """Give numbered nodes the names of their rows of label counts. They keep their numbers as aliases."""
    if counts is None or not counts.names or names.has_names:
        return names
    numbers = dict(zip(counts.names, range(names.nodes), strict=True))
    return replace(names, labels=counts.names, aliases=numbers)


def add_failures(schedule: Schedule, link_rates: float | LinkLosses, node_rate: float, seed: int) -> Schedule:
    """Return the schedule in whose rounds links and nodes fail; see `topokit.with_failures`."""
    if link_rates == 0 and node_rate == 0:
        return schedule
    with prefixing_errors(schedule.name):
        rule = Failing(schedule.rule, link_rates, node_rate, seed)
    provenance = {key: value for key, value in schedule.provenance.items() if key not in FAILURE_FREE_PROVENANCE_KEYS}
    provenance |= unused_link_provenance(schedule, link_rates)
    return Schedule(rule, provenance, compute_claims(rule), schedule.placement)


def _nodes_in_counts_and_rates(inputs: Inputs) -> set[object]:
    """Return the nodes in the label counts and the loss rates, which the graph may lack."""
    names: set[object] = set()
    if inputs.label_counts is not None:
        names.update(inputs.label_counts.row_names or ())
    for table in inputs.loss_tables:
        for source, target, *_ in table.rows:
            names.update((source, target))
    return names


def _known_link_pairs(nodes: Links | Schedule | NodeNames) -> IntArray:
    """Return the known links, shape (m, 2), which can show that a matrix of rates has another order."""
    if isinstance(nodes, Schedule):
        links_by_round = (links_of_round(W)[2] for W in nodes.rule.connections() or ())
        return np.concatenate([nodes.graph_links, *links_by_round])
    if isinstance(nodes, Links):
        return np.array(nodes.as_one_graph().edges)
    return np.array(())
