"""The option ``without`` in an analysis.

As in other commands, a graph loses the nodes before it gets weights. A schedule or a named topology cannot do that, so
the analysis shows how the trainer would continue after those nodes have failed.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import topokit
from topokit.analysis.cells import shown_gap
from topokit.analysis.node_loss import MAX_LISTED_NODES, NodeLoss, reweight_remaining_links
from topokit.analysis.report import Report
from topokit.building.facts import Facts
from topokit.building.find_weighting import choose_weighting
from topokit.building.source import Source
from topokit.errors import CheckError, GraphError, InputError, by_name, join_with_and
from topokit.graphs.links import Links
from topokit.graphs.message_lists import require_connected
from topokit.graphs.provenance import node_names_of
from topokit.graphs.strays import are_already_removed, find_node_to_remove, split_removals_into_names
from topokit.registry import Weighting, WeightsLike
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
        removed_now += [source for source in sources if source.given is None]
    result = []
    for source in sources:
        if source in removed_now:
            result.append(source)
        else:
            result.append(replace(source, inputs=replace(source.inputs, without=())))
    return result


def _must_remove_before_design(source: Source) -> bool:
    """Return whether the nodes must be removed from the source itself, instead of from its schedule.

    This holds for a graph, with failures or label counts, and for a schedule that was saved without these nodes.
    """
    content = source.given
    inputs = source.inputs
    if isinstance(content, Links) or inputs.has_failures or inputs.label_counts is not None:
        return True
    return isinstance(content, Schedule) and are_already_removed(inputs.without, content.names)


def require_connected_without_nodes(source: Source) -> None:
    """Raise `CheckError` if a graph falls apart without the nodes that were removed from it."""
    if source.inputs.without and source.facts is not None and source.facts.links is not None:
        try:
            require_connected(source.facts.links.graph)
        except GraphError as error:
            removed = join_with_and(list(map(str, source.facts.names.removed)), MAX_LISTED_NODES)
            raise CheckError(
                f"{source.text} without {removed}: {by_name(str(error), source.facts.names.labels)}"
            ) from None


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
        loss = NodeLoss(removed, connected=True, parts=(tuple(names),), added_links=(), is_repaired=False)
        return schedule, _with_ids(loss, source)
    lost = [find_node_to_remove(schedule.names, word) for word in split_removals_into_names(without, schedule.names)]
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
    given = facts.topology_links if facts else None
    weights = choose_weighting(weights, schedule.origin.weights_seed)
    return after, _with_remaining_gap(loss, schedule, remaining.lost, weights, given)


def _with_ids(loss: NodeLoss, source: Source) -> NodeLoss:
    """Identify the nodes that were removed from a graph whose labels repeat."""
    if not isinstance(source.given, Links) or source.facts is None:
        return loss
    before = node_names_of(source.given)
    if not before.labels or not before.stored_ids:
        return loss
    remaining = tuple(source.facts.names.ids)
    label_of = dict(zip(before.ids, before.labels, strict=True))
    lost = tuple(node for node in before.ids if node not in remaining)
    by_id = replace(loss, lost=lost, parts=(remaining,))
    return replace(loss, lost=tuple(label_of[node] for node in lost), by_id=by_id)


def _with_remaining_gap(
    loss: NodeLoss, before: Schedule, lost: Sequence[int], weights: Weighting | None, given: Links | None
) -> NodeLoss:
    """Add the spectral gap of the links that remain."""
    if not loss.connected:
        return replace(loss, remaining_gap=0.0)
    if before.kind == "cyclic" and before.nodes <= MAX_NODES_FOR_REMAINING_GAP:
        with suppress(InputError):  # one node is left, or the period exceeds the limits of a trace
            remaining = reweight_remaining_links(before, lost, weights, given)
            gap = shown_gap(Report.of(remaining.rule))
            return replace(loss, remaining_gap=gap, remaining_weights=remaining.origin.weights)
    return loss


def with_node_loss(report: Report, loss: NodeLoss | None) -> Report:
    """Add the lost nodes to a report. It says "not connected" if the remaining nodes need new links to connect."""
    if loss is not None and not loss.is_repaired:
        loss = replace(loss, remaining_gap=shown_gap(report), remaining_weights=report.weighting or "given")
    if loss is None or loss.connected:
        return report.having(without=loss)
    return report.having(without=loss, connected=False, faults={**report.faults, "connected": loss.sentence()})
