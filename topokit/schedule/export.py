"""Export schedules for other programs: CSV, node-link JSON, GraphML, NumPy, SciPy, lists of messages, and permutations.

These formats do not preserve exact fractions or the claims. Rounds of any kind can also be exported as a cyclic
schedule, which preserves the fractions. If `rounds` is not given, one period is exported. Trees that were designed for
a graph or a network with missing links are exported as rounds on its links; see `with_trees_as_rounds`.
"""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Literal

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import InputError, ScheduleError
from topokit.graphs.permutations import decompose_into_permutations
from topokit.kinds import Kind, Teleport
from topokit.matrix import FloatArray, Graph, MixingMatrix
from topokit.matrix.tree_mean import tree_mean_rounds
from topokit.readers.matrix_files import format_csv_header
from topokit.schedule.model import Schedule, with_period_as_step
from topokit.system.sizes import DENSE_FILE_ENTRIES_LIMIT
from topokit.text.files import write_bytes

__all__ = [
    "FORMATS",
    "export",
    "materialise",
    "render",
    "to_csv",
    "to_graphml",
    "to_node_link",
    "to_npz",
    "to_permutations",
    "to_send_receive",
]


def with_trees_as_rounds(schedule: Schedule) -> Schedule:
    """Replace trees by rounds whose product is the mean, if their own matrix would use links that do not exist.

    The rounds send whole vectors along the shallowest tree. Other schedules are returned unchanged.

    Examples
    --------
    >>> from topokit.kinds.trees import Tree, Trees
    >>> path = {"graph_links": {"source": [0, 1, 2], "target": [1, 2, 3]}}
    >>> with_trees_as_rounds(Schedule.of(Trees([Tree(1, (-1, 0, 1, 2))]), provenance=path)).period
    3
    """
    if schedule.trees is None or _has_all_links(schedule):
        return schedule
    parents = min(schedule.trees, key=lambda tree: tree.depth).parents
    remaining = nx.Graph((child, parent) for child, parent in enumerate(parents) if parent >= 0)
    broadcast: list[dict[int, int]] = []
    while len(remaining) > 2:  # removing the leaves ends at the centre, from which the fewest rounds reach all nodes
        leaves = {node: next(iter(remaining[node])) for node, degree in remaining.degree if degree == 1}
        broadcast.insert(0, leaves)
        remaining.remove_nodes_from(leaves)
    provenance = {key: value for key, value in schedule.provenance.items() if key not in ("packing", "parameters")}
    rounds = Schedule.cyclic(
        tree_mean_rounds(schedule.nodes, list(remaining), broadcast),
        mixing="row-stochastic",
        provenance=provenance | {"topology": "tree-mean"},
        placement=schedule.placement,
    )
    return with_period_as_step(rounds)


def _has_all_links(schedule: Schedule) -> bool:
    """Return whether any two nodes are linked in the graph or the network for which trees were designed."""
    if len(schedule.graph_links):
        return len(schedule.graph_links) == schedule.nodes * (schedule.nodes - 1) // 2
    return schedule.origin.all_pairs_linked or not schedule.origin.is_packed


def to_node_link(W: MixingMatrix, *, directed: Literal[True] | None = True) -> dict[str, Any]:
    """Return one round as node-link data, as ``networkx.node_link_graph(data, edges="edges")`` reads it.

    An edge goes from the node that sends to the node that receives and carries its ``weight``; self weights are loops.
    See `MixingMatrix.to_graph` for ``directed=None`` and for the node attribute ``label``.

    Examples
    --------
    >>> from topokit import design
    >>> data = to_node_link(design("ring", 4).round(0))
    >>> data["directed"], len(data["nodes"]), len(data["edges"])
    (True, 4, 12)
    """
    data: dict[str, Any] = nx.node_link_data(_graph_with_self_weights(W, directed), edges="edges")
    return data


def to_graphml(W: MixingMatrix, *, directed: Literal[True] | None = True) -> bytes:
    """Return one round as GraphML, as ``networkx.read_graphml(path, node_type=int)`` reads it.

    Edges are as in `to_node_link`; their ``weight`` is a double.
    """
    buffer = io.BytesIO()
    nx.write_graphml_xml(_graph_with_self_weights(W, directed), buffer, named_key_ids=True)
    return buffer.getvalue() + b"\n"


def _graph_with_self_weights(W: MixingMatrix, directed: Literal[True] | None) -> Graph:
    """Return the graph of a round. It needs a self-loop to be read back as weights, even if all of those are 0."""
    graph = W.to_graph(directed=directed)
    if not nx.number_of_selfloops(graph):
        graph.add_weighted_edges_from((node, node, 0.0) for node in range(W.nodes))
    return graph


def to_npz(W: MixingMatrix) -> bytes:
    """Return the mixing matrix of one round, as ``scipy.sparse.load_npz`` reads it."""
    buffer = io.BytesIO()
    sparse.save_npz(buffer, W.to_csr())
    return buffer.getvalue()


def to_csv(schedule: Schedule, rounds: Iterable[int] | None = None) -> str:
    """Return the mixing matrices one below the other, at full precision. `topokit.as_schedule` reads them back.

    If the nodes have names, the first row lists them. A name such as 17, which would look like a weight, is written as
    ``node 17``, and read back as 17.

    Examples
    --------
    >>> from topokit import design
    >>> print(to_csv(design("complete", 2)), end="")
    0.5,0.5
    0.5,0.5
    """
    schedule = with_trees_as_rounds(schedule)
    text = io.StringIO()
    if schedule.labels is not None:
        text.write(format_csv_header(list(map(str, schedule.labels))) + "\n")
    rows = _stack_dense_rounds(schedule, _select_round_indices(schedule, rounds), "csv").reshape(-1, schedule.nodes)
    csv.writer(text, lineterminator="\n").writerows(row.tolist() for row in rows)
    return text.getvalue()


def _to_npy(schedule: Schedule, indices: list[int]) -> bytes:
    matrices = _stack_dense_rounds(schedule, indices, "npy")
    buffer = io.BytesIO()
    np.save(buffer, matrices[0] if len(matrices) == 1 else matrices)
    return buffer.getvalue()


def _stack_dense_rounds(schedule: Schedule, indices: list[int], to: str) -> FloatArray:
    """Return the mixing matrices with the shape (rounds, n, n), if the dense format `to` can hold them."""
    _refuse_two_copies(schedule, to)
    cells = len(indices) * schedule.nodes**2
    if cells > DENSE_FILE_ENTRIES_LIMIT.most:
        raise InputError(
            f"{schedule.name} needs {cells:,} cells, but {to} holds at most {DENSE_FILE_ENTRIES_LIMIT.most:,}: "
            "export it as 'npz' or 'sendrecv', which omit the zeros"
        )
    return np.array([schedule.round(t).to_dense() for t in indices])


def to_send_receive(schedule: Schedule, rounds: Iterable[int] | None = None) -> dict[str, Any]:
    """Return what every node keeps, receives and sends in each round. A runtime needs nothing else.

    Returns
    -------
    dict
        ``{"nodes": n, "period": tau, "rounds": [{"round": t, "nodes": [node 0, ...]}]}``; a node is ``{"self": weight,
        "receives": [{"from": j, "weight": w}], "sends": [i, ...]}``: its next value is ``self`` times its own plus the
        received ones times their weights. The period is None for random schedules. With two copies a node is
        ``{"copies": [copy 0, copy 1], "sends": [{"to": i, "copy": c}]}``, and the next value of a copy, ``{"self": [w0,
        w1], "receives": [{"from": j, "copy": c, "weight": w}]}``, is made of the node's own two copies and of received
        ones. Rounds of a teleport schedule also have ``holders``, for each team the nodes that hold its tokens, and
        ``handovers``, the models that move before the mixing: ``{"from": i, "to": j}``. If the nodes have names,
        ``labels`` lists them by number. If only the rows or only the columns sum to 1, ``mixing`` says so. With
        ``"column-stochastic"``, each node must also mix a weight that starts at 1, and divide by it (push-sum).
        Trees on a given graph become several rounds on its links, whose product is the mean: run all in each step.

    Examples
    --------
    >>> from topokit import design
    >>> to_send_receive(design("one-peer-exponential", 4))["rounds"][1]["nodes"][0]
    {'self': 0.5, 'receives': [{'from': 2, 'weight': 0.5}], 'sends': [2]}
    """
    schedule = with_trees_as_rounds(schedule)
    result = _schedule_fields(schedule)
    result["rounds"] = [
        {
            "round": t,
            **_teleport_fields(schedule.rule, t),
            "nodes": _node_send_receive_lists(schedule.round(t), schedule.copies),
        }
        for t in _select_round_indices(schedule, rounds)
    ]
    return result


def to_permutations(schedule: Schedule, rounds: Iterable[int] | None = None) -> dict[str, Any]:
    """Return each round as self weights and weighted partial permutations, as ``jax.lax.ppermute`` takes them.

    In a partial permutation, each node sends at most one message and receives at most one. A round has as many of them
    as its busiest node has senders or receivers, which is the fewest possible.

    Parameters
    ----------
    schedule : Schedule
        Any schedule except TELEPORTATION and those with two copies per node.
    rounds : iterable of int, optional
        The rounds to export. Default: one period.

    Returns
    -------
    dict
        The keys of `to_send_receive`, but a round is ``{"round": t, "self": [w0, ...], "permutations": [{"pairs":
        [[sender, receiver], ...], "weights": [w, ...]}]}``. A node's next value is its self weight times its own value,
        plus each value that it receives times the weight of that pair.

    Examples
    --------
    >>> from topokit import design
    >>> to_permutations(design("one-peer-exponential", 4))["rounds"][1]["permutations"]
    [{'pairs': [[2, 0], [3, 1], [0, 2], [1, 3]], 'weights': [0.5, 0.5, 0.5, 0.5]}]
    """
    schedule = with_trees_as_rounds(schedule)
    _refuse_handovers(schedule, "permutations")
    _refuse_two_copies(schedule, "permutations")
    indices = _select_round_indices(schedule, rounds)
    return _schedule_fields(schedule) | {"rounds": [{"round": t, **_permutations(schedule.round(t))} for t in indices]}


def _permutations(W: MixingMatrix) -> dict[str, Any]:
    """Return one round in the format of `to_permutations`."""
    is_message = (W.source != W.target) & (W.weight != 0)
    source = W.source[is_message]
    target = W.target[is_message]
    weights = W.weight[is_message]
    pairs = np.column_stack((source, target))
    permutations = [
        {"pairs": pairs[group].tolist(), "weights": weights[group].tolist()}
        for group in decompose_into_permutations(W.nodes, source, target)
    ]
    return {"self": W.to_csr().diagonal().tolist(), "permutations": permutations}


def _schedule_fields(schedule: Schedule) -> dict[str, Any]:
    """Return the keys that precede the rounds in `to_send_receive` and `to_permutations`."""
    fields: dict[str, Any] = {}
    if schedule.labels is not None:
        fields["labels"] = list(schedule.labels)
    if schedule.mixing != "doubly-stochastic" and schedule.copies <= 1:
        fields["mixing"] = schedule.mixing
    return fields | {"nodes": schedule.nodes, "period": schedule.period}


def _refuse_two_copies(schedule: Schedule, to: str) -> None:
    if schedule.copies > 1:
        raise InputError(f"{schedule.name} keeps two copies, which {to} cannot represent: export it as 'sendrecv'")


def _refuse_handovers(schedule: Schedule, to: str) -> None:
    if schedule.kind == "teleport":
        raise InputError(
            f"{schedule.name} hands models over between nodes, which {to} cannot represent: export it as 'sendrecv'"
        )


def _select_round_indices(schedule: Schedule, rounds: Iterable[int] | None) -> list[int]:
    """Return the indices of the rounds to export. The default is one period, which a random schedule does not have."""
    if rounds is None:
        if schedule.period is None:
            raise ScheduleError(
                f"{schedule.name} has random rounds ({schedule.kind}) and no period; specify the rounds, as in "
                "--rounds 0:100 (in Python, rounds=range(100))"
            )
        rounds = range(schedule.period)
    indices = list(rounds)
    if not indices or min(indices) < 0:
        raise InputError(f"expected at least one round to export, numbered from 0; got {indices}")
    return indices


def _node_send_receive_lists(W: MixingMatrix, copies: int) -> list[dict[str, Any]]:
    """Return what each node keeps, receives and sends in one round, in the format of `to_send_receive`."""
    n = W.nodes // copies
    rows: list[dict[str, Any]] = [{"self": [0.0] * copies, "receives": []} for _ in range(W.nodes)]
    sends: list[dict[tuple[int, int], Any]] = [{} for _ in range(n)]  # one message serves all copies of its receiver
    for row, column, weight in zip(W.target.tolist(), W.source.tolist(), W.weight.tolist(), strict=True):
        target = row % n
        copy, source = divmod(column, n)
        if target == source:
            rows[row]["self"][copy] = weight
        elif copies > 1:
            rows[row]["receives"].append({"from": source, "copy": copy, "weight": weight})
            sends[source][target, copy] = {"to": target, "copy": copy}
        else:
            rows[row]["receives"].append({"from": source, "weight": weight})
            sends[source][target, copy] = target
    nodes = []
    for i in range(n):
        messages = list(sends[i].values())
        if copies > 1:
            nodes.append({"copies": rows[i::n], "sends": messages})
        else:
            nodes.append({"self": rows[i]["self"][0], "receives": rows[i]["receives"], "sends": messages})
    return nodes


def _teleport_fields(rule: Kind, t: int) -> dict[str, Any]:
    if not isinstance(rule, Teleport):
        return {}
    source, target, _ = rule.handovers(t)
    moves = [{"from": i, "to": j} for i, j in zip(source.tolist(), target.tolist(), strict=True)]
    return {"holders": [holders.tolist() for holders in rule.holders(t)], "handovers": moves}


def _to_json_bytes(value: Any) -> bytes:
    return (json.dumps(value, sort_keys=True, allow_nan=False) + "\n").encode("ascii")


# The function that serializes one round, for each format that needs a file per round.
_ROUND_SERIALIZERS: dict[str, Callable[[MixingMatrix], bytes]] = {
    "node-link": lambda W: _to_json_bytes(to_node_link(W, directed=None)),
    "graphml": lambda W: to_graphml(W, directed=None),
    "npz": to_npz,
}
FORMATS = (*_ROUND_SERIALIZERS, "npy", "csv", "sendrecv", "schedule", "permutations")


def materialise(schedule: Schedule, rounds: Iterable[int]) -> Schedule:
    """Create a cyclic schedule from selected rounds of any schedule.

    Examples
    --------
    >>> from topokit import design
    >>> materialise(design("one-peer-exponential", 8), range(3, 6)).period
    3
    """
    schedule = with_trees_as_rounds(schedule)
    return schedule.repeating(_select_round_indices(schedule, rounds))


def render(schedule: Schedule, to: str, rounds: Iterable[int] | None = None) -> dict[int | None, bytes]:
    """Return the bytes that `export` would write, as a dict from round number to file content.

    Formats that store all rounds in one file use the single key None.
    """
    if to not in FORMATS:
        raise InputError(f"cannot export to {to!r}; known: {', '.join(FORMATS)}")
    schedule = with_trees_as_rounds(schedule)
    indices = _select_round_indices(schedule, rounds)
    if to != "sendrecv":
        _refuse_handovers(schedule, to)
    if to == "csv":
        return {None: to_csv(schedule, indices).encode("utf-8", "replace")}
    if to == "npy":
        return {None: _to_npy(schedule, indices)}
    if to == "sendrecv":
        return {None: _to_json_bytes(to_send_receive(schedule, indices))}
    if to == "permutations":
        return {None: _to_json_bytes(to_permutations(schedule, indices))}
    if to == "schedule":
        return {None: materialise(schedule, indices).dumps().encode("ascii")}
    return {t: _ROUND_SERIALIZERS[to](schedule.round(t)) for t in indices}


def export(schedule: Schedule, to: str, path: str | Path, rounds: Iterable[int] | None = None) -> list[Path]:
    """Write a schedule in one of `FORMATS`, and return the files written.

    Formats that hold a single round write one file per round: ``ring.graphml`` becomes ``ring.0.graphml`` and so on.
    """
    files = render(schedule, to, rounds)
    path = Path(path)
    paths = [path]
    if len(files) > 1:
        paths = [path.with_name(f"{path.stem}.{t}{path.suffix}") for t in files]
    for file, data in zip(paths, files.values(), strict=True):
        write_bytes(file, data)
    return paths
