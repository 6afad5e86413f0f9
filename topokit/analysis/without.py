"""The option ``without`` in an analysis, which has two meanings.

Other commands remove the nodes from the graph, and then design a schedule. An analysis instead designs it for all
nodes if it can, and shows how the trainer would continue after those nodes have failed.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import topokit
from topokit.analysis.fields import shown_gap
from topokit.analysis.metrics import Metrics
from topokit.analysis.node_loss import NodeLoss, reweight_remaining_links
from topokit.analysis.report import Report
from topokit.building.find_weighting import with_seed
from topokit.errors import CheckError, GraphError, InputError, warn_user
from topokit.facts import Facts
from topokit.graphs.links import Links
from topokit.graphs.messages import require_connected
from topokit.graphs.provenance import node_names_of
from topokit.graphs.strays import (
    STRAYS_KEYWORD,
    are_already_removed,
    find_node_by_name_or_rank,
    find_stray_nodes,
    remove_named_nodes,
    split_removals_into_names,
)
from topokit.names import Name, Source
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.survivors import SurvivorRounds, remove_lost_nodes

if TYPE_CHECKING:
    import topokit.trees

MAX_NODES_FOR_REMAINING_GAP = 20_000  # above this, the gap of the remaining links can take minutes


def postpone_node_removal(sources: Sequence[Source]) -> list[Source]:
    """Clear ``without`` in each source that can be designed with all its nodes.

    `schedule_after_node_loss` later removes the nodes from its schedule. The other sources are returned unchanged, and
    lose the nodes before their design.
    """
    if not sources[0].inputs.without:
        return list(sources)
    removed_now = [source for source in sources if _must_remove_before_design(source)]
    if removed_now:  # a named topology takes its size from the reduced graph, so it must not lose the nodes again
        removed_now += [source for source in sources if isinstance(source.content, Name)]
    result = []
    for source in sources:
        if source in removed_now:
            result.append(source)
        else:
            result.append(replace(source, inputs=replace(source.inputs, without=())))
    return result


def _must_remove_before_design(source: Source) -> bool:
    """Return whether the nodes must be removed from the source itself, instead of from its schedule.

    This holds with failures or label counts, and for a graph that has stray nodes or loss rates. It also holds for a
    trace that stays connected, and for a schedule that was saved without these nodes.
    """
    content = source.content
    inputs = source.inputs
    if inputs.has_failures or inputs.label_counts is not None:
        return True
    if not isinstance(content, Links):
        return isinstance(content, Schedule) and are_already_removed(inputs.without, content.names)
    if (
        STRAYS_KEYWORD in split_removals_into_names(inputs.without, node_names_of(content))
        or find_stray_nodes(content)
        or content.losses
    ):
        return True
    if content.rounds:
        with suppress(GraphError):  # then the report shows the parts, and the links that would join them
            require_connected(remove_named_nodes(content, inputs.without).graph)
            return True
    return False


def schedule_after_node_loss(
    schedule: Schedule,
    source: Source,
    without: Sequence[Hashable],
    must_connect: bool = False,
    weights: WeightsLike | None = None,
    facts: Facts | None = None,
) -> tuple[Schedule, NodeLoss | None]:
    """Return the schedule with which the trainer continues after losing nodes, and how its links differ.

    If the user has chosen the schedule's `weights`, the remaining links get their weights by the same rule. That rule
    may read the links' attributes, which come from `facts`.
    """
    names: Sequence[int | str] = schedule.labels or range(schedule.nodes)
    if not without:
        return schedule, None
    if source.inputs.without:
        removed = tuple(schedule.names.removed)
        if not removed:
            return schedule, None
        return schedule, NodeLoss(removed, connected=True, parts=(tuple(names),), added_links=(), is_repaired=False)
    lost = [
        find_node_by_name_or_rank(schedule.names, word) for word in split_removals_into_names(without, schedule.names)
    ]
    _warn_of_names_that_are_other_ranks(lost, names)
    if schedule.mixing != "doubly-stochastic" and schedule.copies == 1 and len(set(lost)) < schedule.nodes:
        loss = NodeLoss.between(schedule, None, lost)
        error_class = CheckError if must_connect and not loss.connected else InputError
        raise error_class(
            f"{loss.sentence()}; new weights need doubly stochastic rounds, but {schedule.name} is {schedule.mixing}"
        )
    remaining = SurvivorRounds(schedule, lost)
    if schedule.trees is not None:  # trees are redesigned for the remaining nodes
        after = topokit.trees.trees_among(schedule, list(remaining.living))
    elif must_connect and len(remaining.connected_components()) > 1:
        raise CheckError(f"{schedule.name}: {remaining.sentence()}")
    else:
        after = remove_lost_nodes(schedule, remaining.lost)
    # The survivors keep their numbers as names, or the report would seem to speak of a lost node.
    after = replace(after, provenance={"labels": list(remaining.living), **after.provenance})
    loss = NodeLoss.between(schedule, after, remaining.lost)
    given = (facts.links or facts.topology_links) if facts else None
    weights = with_seed(weights, schedule.origin.weights_seed)
    return after, _with_remaining_gap(loss, schedule, remaining.lost, weights, given)


def _warn_of_names_that_are_other_ranks(lost: Sequence[int], names: Sequence[int | str]) -> None:
    for node in lost:
        if names.count(names[node]) > 1:  # it was found by its id, or there was a warning
            continue
        name = names[node]
        if isinstance(name, int) and name != node and 0 <= name < len(names):  # the user may have meant a rank
            warn_user(f"the lost node with the name {name} has the rank {node}; for rank {name}, pass {names[name]}")


def _with_remaining_gap(
    loss: NodeLoss, before: Schedule, lost: Sequence[int], weights: WeightsLike | None, given: Links | None
) -> NodeLoss:
    """Add the spectral gap of the links that remain."""
    if not loss.connected:
        return replace(loss, remaining_gap=0.0)
    if before.kind == "cyclic" and before.nodes <= MAX_NODES_FOR_REMAINING_GAP:
        with suppress(InputError):  # one node is left, or the period exceeds the limits of a trace
            remaining = reweight_remaining_links(before, lost, weights, given)
            gap = Metrics(remaining.rule).shown_gap
            return replace(loss, remaining_gap=gap, remaining_weights=remaining.origin.weights)
    return loss


def with_node_loss(report: Report, loss: NodeLoss | None) -> Report:
    """Add the lost nodes to a report. It says "not connected" if the remaining nodes need new links to connect."""
    if loss is not None and not loss.is_repaired:
        loss = replace(loss, remaining_gap=shown_gap(report), remaining_weights=report.weighting or "given")
    if loss is None or loss.connected:
        return report.having(without=loss)
    return report.having(without=loss, connected=False, faults={**report.faults, "connected": loss.sentence()})
