"""``--without``: remove nodes from a user's links, or lose them from a schedule as the trainer would."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import topokit
from topokit.errors import CheckError, GraphError, InputError
from topokit_cli.options.shared import option, refuse
from topokit_cli.options.sources import Source
from topokit_cli.printing.output import out
from topokit_cli.printing.schedules import LARGE, gap_of

if TYPE_CHECKING:
    from topokit.analysis.node_loss import NodeLoss
    from topokit.graphs.links import Links
    from topokit.network import Network
    from topokit_cli.options.network import NetworkOptions

WITHOUT = option(
    None,
    "--without",
    "Remove these nodes from a graph or a trace: names, numbers, or 'strays' for all outside the largest part.",
    "NODES",
)


def removing(without: str | None, source: Source) -> Source:
    """Remove nodes from a file of links, before they get weights."""
    from topokit.graphs.links import Links

    if without is None:
        return source
    if not isinstance(source.content, Links):
        refuse("--without", f"here, it only applies to files of graphs and traces, and not to {source.text}")
    return replace(source, content=_remaining(source.content, without))


def removing_or_keeping(without: str | None, source: Source) -> Source:
    """Remove nodes from a trace, or a measured or disconnected graph. Other sources keep them until `survivors_of`."""
    from topokit.graphs.links import Links
    from topokit.graphs.messages import require_connected
    from topokit.graphs.strays import STRAYS, strays_of

    content = source.content
    if without is not None and isinstance(content, topokit.Schedule):
        provenance = {key: value for key, value in content.provenance.items() if key != "removed"}  # by another command
        return replace(source, content=replace(content, provenance=provenance))
    if without is None or not isinstance(content, Links):
        return source
    if STRAYS in without.split(",") or strays_of(content) or content.losses:
        return removing(without, source)
    if content.rounds:
        with suppress(GraphError):  # then the report shows the parts, and the links that would join them
            left = _remaining(content, without)
            require_connected(left.graph)
            return replace(source, content=left)
    return source


def _remaining(links: Links, without: str) -> Links:
    from topokit.graphs.strays import without_named

    return without_named(links, without, out.note)


def survivors_of(
    schedule: topokit.Schedule, without: str | None, must_connect: bool
) -> tuple[topokit.Schedule, NodeLoss | None]:
    """Return the schedule with which the trainer continues after losing nodes, and how its links differ."""
    from topokit.analysis.node_loss import NodeLoss
    from topokit.graphs.strays import node_called
    from topokit.schedule.survivors import Survivors, survivors
    from topokit.trees import trees_among

    names = schedule.labels or range(schedule.nodes)
    removed = schedule.provenance.get("removed")
    if without is None or removed == []:
        return schedule, None
    if removed:
        return schedule, NodeLoss(tuple(removed), True, (tuple(names),), (), is_repaired=False)
    lost = [node_called(schedule.names, word.strip(), out.note) for word in without.split(",")]
    for node in lost:
        if isinstance(names[node], int) and names[node] != node:
            out.note(f"the lost node with the name {names[node]} has the rank {node}")
    if schedule.mixing != "doubly-stochastic" and schedule.copies == 1 and len(set(lost)) < schedule.nodes:
        loss = NodeLoss.between(schedule, None, lost)
        error = CheckError if must_connect and not loss.connected else InputError
        raise error(
            f"{loss.sentence()}; new weights need doubly stochastic rounds, but {schedule.name} is {schedule.mixing}"
        )
    left = Survivors(schedule, lost)
    if schedule.trees is not None:  # trees are redesigned for the remaining nodes
        after = trees_among(schedule, list(left.living))
    elif must_connect and len(left.parts()) > 1:
        raise CheckError(f"{schedule.name}: {left.sentence()}")
    else:
        after = survivors(schedule, left.lost)
    # The survivors keep their numbers as names, or the report would seem to speak of a lost node.
    after = replace(after, provenance={"labels": list(left.living), **after.provenance})
    return after, _with_gap(NodeLoss.between(schedule, after, left.lost), schedule, left.lost)


def on_remaining_hosts(
    schedule: topokit.Schedule, loss: NodeLoss | None, options: NetworkOptions
) -> tuple[topokit.Schedule, Network] | None:
    """Return the survivors and their part of the network, if the links file also describes the lost nodes."""
    from topokit.network.names import network_by_name, node_names, of_nodes
    from topokit.node_names import NodeNames

    if loss is None or options.links is None or options.avoid:
        return None
    left = list(schedule.labels or ())
    names = [*left, *loss.lost]
    try:
        options.load_links(schedule.nodes)
    except InputError:
        whole = options.read(len(names))
    else:
        return None
    assert whole is not None
    if all(isinstance(name, int) for name in names):
        names.sort()
    elif set(names) != set(node_names(whole)):
        refuse("--without", f"{options.links} has other names than the graph: pass the lost hosts to --avoid")
    hosts = of_nodes(network_by_name(whole, NodeNames(len(names), names)), [names.index(name) for name in left])
    # Node k now runs on node k of the network, so the names must not be matched again.
    provenance = {key: value for key, value in schedule.provenance.items() if key != "labels"}
    return replace(schedule, provenance=provenance), hosts


def _with_gap(loss: NodeLoss, before: topokit.Schedule, lost: Sequence[int]) -> NodeLoss:
    """Add the spectral gap of the links that remain."""
    from topokit.analysis.node_loss import remaining_schedule

    if not loss.connected:
        return replace(loss, remaining_gap=0.0)
    if before.kind == "cyclic" and before.nodes <= LARGE:
        with suppress(InputError):  # one node is left, or the period exceeds the limits of a trace
            left = remaining_schedule(before, lost)
            return replace(loss, remaining_gap=gap_of(left), remaining_weights=left.origin.weights)
    return loss


def with_loss(report: topokit.Report, loss: NodeLoss | None) -> topokit.Report:
    """Add the lost nodes to a report. Survivors that only added links connect do not count as connected."""
    if loss is not None and not loss.is_repaired:
        loss = replace(loss, remaining_gap=report.gap_per_round, remaining_weights=report.weighting or "given")
    if loss is None or loss.connected:
        return report.having(without=loss)
    return report.having(without=loss, connected=False, faults={**report.faults, "connected": loss.sentence()})
