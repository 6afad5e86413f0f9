"""Create schedules from learned graphs and sequences, with the search recorded in the provenance."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from topokit.building.apply_weights import design_plain_graph
from topokit.convergence.self_weights import STABLE_WEIGHTS, unstable_self_weight
from topokit.learned.graphs import LearnedGraph
from topokit.learned.graphs_on_network import NetworkGraph
from topokit.learned.sequences.learned_sequence import LearnedSequence
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.recipe import (
    REQUEST_ATTRIBUTE,
    hash_of_inputs,
    records_recipe,
    with_further_requests,
    with_recipe,
    without_defaults,
)
from topokit.version import __version__


@records_recipe
def graph_schedule(
    found: LearnedGraph | NetworkGraph,
    weights: WeightsLike | None = None,
    *,
    weight_options: Mapping[str, Any] | None = None,
    name: str = "learned",
) -> Schedule:
    """Create a schedule that repeats one round on a learned graph.

    Parameters
    ----------
    weights : str or function, optional
        As in `topokit.design`; by default the weighting that matches the objective, or ``"fmmc"`` if training could
        diverge with that one.
    weight_options : mapping, optional
        Options for optimal weights; see `topokit.design`.
    name : str
        Name of the topology.

    Examples
    --------
    >>> from topokit.learned import Limits, learn
    >>> schedule = graph_schedule(learn(Limits(6, edges=7), searches=1))
    >>> schedule.name, schedule.provenance["weights"], schedule.provenance["search"]["objective"]
    ('learned-6', 'laplacian', 'laplacian')
    """
    graph = found.graph if isinstance(found, NetworkGraph) else found
    schedule = design_plain_graph(graph.adjacency, weights or found.weights, weight_options=weight_options, name=name)
    if weights is None and unstable_self_weight(schedule.rule):
        weights = STABLE_WEIGHTS
        schedule = design_plain_graph(graph.adjacency, weights, weight_options=weight_options, name=name)
    entry = graph.provenance()
    if isinstance(found, NetworkGraph) and weights in (None, found.weights):
        entry |= {"objective": "seconds", "value": found.seconds, "summary": found.sentence()}
    return _with_search_provenance(schedule, entry)


def sequence_schedule(found: LearnedSequence, *, name: str = "learned-sequence") -> Schedule:
    """Create a schedule that repeats a learned sequence of rounds.

    Examples
    --------
    >>> from topokit.learned import learn_sequence
    >>> schedule = sequence_schedule(learn_sequence(6))
    >>> schedule.period, schedule.claims.exact_averaging
    (3, True)
    """
    schedule = Schedule.cyclic(found.rounds, provenance={"topology": name, "topokit": __version__})
    schedule = _with_search_provenance(schedule, found.provenance())
    arguments = without_defaults({"found": found, "name": name}, {"name": "learned-sequence"})
    schedule = with_recipe(schedule, hash_of_inputs("sequence_schedule", arguments))
    return with_further_requests(schedule, getattr(found, REQUEST_ATTRIBUTE, None))


def _with_search_provenance(schedule: Schedule, entry: Mapping[str, Any]) -> Schedule:
    search = {key: value for key, value in entry.items() if value is not None}
    provenance = {**schedule.provenance, "search": search}
    return Schedule.of(schedule.rule, provenance=provenance, claims=schedule.claims, placement=schedule.placement)
