"""Decide what a user's file, graphs or matrices mean. All commands and functions read them with `read_input`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import InputError, ScheduleError, by_name, count, prefixing_errors
from topokit.graphs.adjacency import graph_of_edges
from topokit.graphs.links import (
    ADJACENCY_DIRECTION_NOTE,
    Links,
    add_node_aliases,
    is_zero_weight,
    ordered_node_labels,
    relabel_with_attributes,
)
from topokit.graphs.provenance import node_order_provenance
from topokit.kinds import Cyclic
from topokit.kinds.faults import find_asymmetry, find_mixing_violation
from topokit.kinds.kind import is_matrix, rounds_of
from topokit.kinds.rounding import detect_mixing, notes_on_rounding, notes_on_sums, undo_rounding
from topokit.matrix import Graph, MixingMatrix
from topokit.node_names import name_as_integer
from topokit.readers import matrix_files
from topokit.readers.edge_rows import ReadOptions
from topokit.readers.edge_tables import read_table_with_comment_header
from topokit.readers.edges_or_matrix import has_edge_header, is_clearly_edge_list
from topokit.readers.edges_or_matrix import is_matrix as is_matrix_table
from topokit.readers.files import READERS, links_of_file, links_of_object
from topokit.readers.matrix_files import Matrices, decompress_if_gzip, format_suffix, is_matrix_file, read_matrices
from topokit.readers.objects import (
    SAMPLE_ROWS,
    is_sequence_of_rows,
    is_table_or_edge_data,
    refuse_ambiguous_small_matrix,
    to_table_or_graph,
)
from topokit.readers.rate_matrices import is_rate_matrix_header, read_rate_matrix
from topokit.readers.rates import DELIVERY_HEADER_ADVICE, has_loss_rates
from topokit.readers.round_attributes import find_round_attributes
from topokit.readers.traces import links_of_graphs
from topokit.registry import TOPOLOGIES, Weighting
from topokit.schedule.model import Schedule
from topokit.schedule.notes import without_reading_notes
from topokit.schedule.recipe import is_part_of_topokit
from topokit.system.arguments import describe_value
from topokit.system.own_code import is_function
from topokit.text.cells import Table
from topokit.text.files import decode_text, read_bytes, read_json
from topokit.text.frames import frame_node_names, is_frame
from topokit.text.pairs import is_marked_absent
from topokit.text.times import RoundLength
from topokit.version import __version__

OTHER_FORMATS_HINT = (
    "expected a schedule, a matrix or an edge list; pass bandwidths and latencies with --links FILE, or name the "
    "columns of an edge list as in --header source,target,-; for a matrix of rates, pass --header delivery"
)
GIVEN_WEIGHTS_HINT = "if the ones are mixing weights, pass --weights given (in Python, weights='given')"
MAX_ROUNDED_SUM_ERROR = 0.1  # twenty weights with two decimals can miss the sum of 1 by this much
MAX_SNIFFED_CHARACTERS = 100_000  # a matrix may be huge, so its first lines decide what a file holds
PICKLE_SUFFIXES = (".pt", ".pth", ".pkl", ".pickle", ".gpickle")
NODE_LINK_PATTERN = re.compile(rb'"nodes"\s*:\s*\[\s*\{')  # in a schedule file, "nodes" is a number


def read_input(
    what: Any,
    *,
    directed: bool | None = None,
    header: str | None = None,
    round_length: RoundLength | None = None,
    weighting: Weighting | None = None,
    as_graph: bool = False,
) -> Schedule | Links:
    """Read anything but the name of a topology: as a schedule if it has mixing weights, and otherwise as links.

    Parameters
    ----------
    what, directed, header, round_length
        As in `topokit.as_schedule`. The last two affect only tables; see `check_edge_list_options`.
    weighting : Weighting, optional
        The rule that the user asked for. It is not applied here, but it shows that ambiguous input is a graph.
    as_graph : bool
        Whether to read only the links of a file, even if it is a mixing matrix.

    Examples
    --------
    >>> read_input([[0, 1], [1, 0]]).form, read_input([[0.5, 0.5], [0.5, 0.5]]).period
    ('adjacency matrix', 1)
    """
    is_own_rule = weighting is not None and not is_part_of_topokit(weighting)
    is_graph = as_graph or weighting is not None
    as_weights = weighting is not None and weighting.name == "given"
    reading = ReadOptions(directed, header, round_length, is_graph=is_graph, keeps_attributes=is_own_rule)
    result = _read_by_type(what, reading, as_weights, as_graph)
    if directed is False and isinstance(result, Links) and result.directed:
        raise InputError(
            f"{result.name} has one-way links, and only an edge list can be read as undirected; add the reverse links, "
            "or omit the option"
        )
    return result


def read_allowing_disconnected(what: Any) -> Schedule | Links:
    """Like `read_input`, but accept one disconnected doubly stochastic matrix, such as a single round."""
    return _read_by_type(what, ReadOptions(may_be_apart=True), as_weights=True, as_graph=False)


def _read_by_type(what: Any, reading: ReadOptions, as_weights: bool, as_graph: bool) -> Schedule | Links:
    if isinstance(what, Schedule | Links):
        return what
    if isinstance(what, nx.Graph):
        return _read_graph(what, reading)
    if isinstance(what, str | os.PathLike):
        result = _read_file(os.fspath(what), reading, as_weights, as_graph)
        if isinstance(result, Links):
            return replace(result, name=_file_stem(os.fspath(what)))
        return result
    if is_function(what):
        raise InputError("expected a graph or matrices here, but got a function; call it with the number of nodes")
    if not is_collection(what):
        raise InputError(
            f"expected a schedule, a graph, matrices, a file or the name of a topology, got {describe_value(what)}"
        )
    if isinstance(what, Iterator):
        what = list(what)
    return _read_collection(what, reading, as_weights)


def _read_graph(graph: Graph, reading: ReadOptions) -> Links:
    if is_clean_graph(graph):
        numbered = relabel_with_attributes(graph)
        add_node_aliases(numbered, graph)
        links = Links(numbered)
    else:
        links = links_of_object(graph, reading)
    # The arrays that networkx makes of the graph have its own order.
    if list(ordered_node_labels(graph)) == list(graph):
        listing = node_order_provenance(links.graph)
    else:
        listing = {"listing": list(map(name_as_integer, graph))}
    return replace(links, name=str(graph.name or "graph"), provenance={**links.provenance, **listing})


def _read_collection(what: Any, reading: ReadOptions, as_weights: bool) -> Schedule | Links:
    """Read a table, edges, neighbours, a list of graphs, or matrices."""
    if reading.header and is_rate_matrix_header(reading.header):
        return links_of_object(read_rate_matrix(what, reading.header), reading)
    has_roles = reading.header is not None
    if is_table_or_edge_data(what) or (has_roles and (is_frame(what) or is_sequence_of_rows(what))):
        _refuse_pairs_with_schedules(what)
        return _read_table_or_graph(to_table_or_graph(what, reading.directed, has_roles), reading, as_weights)
    if isinstance(what, Mapping):
        raise InputError(
            "a dictionary must have the form {node: [neighbours]} or {node: {neighbour: weight}}; for that of a "
            "multigraph, pass networkx.MultiGraph(dictionary), and for several schedules, use topokit.compare"
        )
    if reading.is_graph:  # otherwise, its sums decide
        refuse_ambiguous_small_matrix(what)
    items = [what] if is_matrix(what) else list(what)
    if is_list_of_graphs(items):
        links = links_of_graphs(items)
        return replace(links, provenance=node_order_provenance(links.graph))
    _refuse_non_matrices(items)
    names = next((frame_node_names(item) for item in items if is_frame(item)), None)
    return _read_matrices(Matrices(items, names), "matrix", reading, as_weights)


def _refuse_non_matrices(items: Sequence[Any]) -> None:
    """Refuse a list of schedules, of neighbours or of edge lists, and say how to pass it."""
    if any(isinstance(item, Schedule | str | os.PathLike | nx.Graph) or is_function(item) for item in items):
        raise InputError("expected one schedule and one number of nodes; for several, use topokit.compare")
    if items and isinstance(items[0], Mapping) and not is_table_or_edge_data(items[0]):
        raise InputError("if item i holds the neighbours of node i, pass dict(enumerate(items))")
    if items and is_table_or_edge_data(items[0]):
        raise InputError("for one graph per round, pass [networkx.Graph(edges), ...]; for several, use topokit.compare")


def _refuse_pairs_with_schedules(what: Any) -> None:
    """Refuse a list such as ``[("ring", 8), ("star", 8)]`` or ``[("a", graph)]``, which would pass for edges."""
    if not isinstance(what, list | tuple) or not is_sequence_of_rows(what):
        return
    columns = list(zip(*what[:SAMPLE_ROWS], strict=False))
    for cells in columns[:2]:
        are_topologies = all(isinstance(cell, str) and TOPOLOGIES.knows(cell) for cell in cells)
        if are_topologies or any(isinstance(cell, Schedule | nx.Graph | MixingMatrix | np.ndarray) for cell in cells):
            raise InputError(
                "a list of pairs is read as edges; for several schedules, pass [a, b] or {label: schedule} to "
                "topokit.compare or a plot, and for a graph with such nodes, pass networkx.Graph(edges)"
            )


def _read_table_or_graph(what: Table | Graph, reading: ReadOptions, as_weights: bool) -> Schedule | Links:
    if isinstance(what, Table) and reading.header is None and is_matrix_table(what):
        return _read_matrices(matrix_files.matrices_from_table(what), "matrix", reading, as_weights)
    return links_of_object(what, reading)


def is_clean_graph(graph: Graph) -> bool:
    """Return whether a graph has no rates, rounds, parallel edges, absent links or loops without a weight."""
    if graph.is_multigraph() or has_loss_rates(graph):
        return False
    if find_round_attributes([data for *_, data in graph.edges(data=True)]):
        return False
    if any(u != v and is_zero_weight(data.get("weight")) for u, v, data in graph.edges(data=True)):
        return False
    if any(is_marked_absent(data) for *_, data in graph.edges(data=True)):
        return False
    return all("weight" in data for *_, data in nx.selfloop_edges(graph, data=True))


def is_collection(what: object) -> bool:
    """Return whether `what` can hold matrices, edges or graphs."""
    return isinstance(what, Iterable | MixingMatrix) or hasattr(what, "__array__") or sparse.issparse(what)


def is_list_of_graphs(what: object) -> bool:
    """Return whether `what` is a list of networkx graphs."""
    return isinstance(what, list | tuple) and bool(what) and all(isinstance(item, nx.Graph) for item in what)


def _file_stem(path: str) -> str:
    return Path(path.removesuffix(".gz")).stem


def _read_file(path: str, reading: ReadOptions, as_weights: bool, as_graph: bool) -> Schedule | Links:
    if Path(path).suffix == ".py":
        module = path if Path(path).parent.parts else Path(path).stem
        raise InputError(f"{path} is a module: name its function, as in {module}:NAME")
    data = read_bytes(path)
    if format_suffix(path) in PICKLE_SUFFIXES:
        raise InputError(
            f"{path} is a pickle, which is not loaded because it could run code; save the matrices with "
            "numpy.save('weights.npy', W), which also accepts a tensor on the CPU"
        )
    is_edges = is_graph_file(path, data, has_roles=reading.header is not None)
    if is_edges:
        return links_of_file(path, data, reading, is_edges=True)
    if not is_matrix_file(path, data):
        if as_graph and Schedule.FORMAT.encode() not in data:
            return links_of_file(path, data, reading, is_edges=False)
        return without_reading_notes(Schedule.load(path))
    if is_rate_matrix_header(reading.header):
        return links_of_file(path, data, reading)
    try:
        matrices = read_matrices(decompress_if_gzip(data), format_suffix(path))
    except InputError as error:
        if reading.is_graph:
            return links_of_file(path, data, reading)
        raise ScheduleError(f"{path}: {error} ({OTHER_FORMATS_HINT})") from None
    if as_graph and not is_adjacency(matrices.rounds):
        return links_of_file(path, data, reading)
    if as_graph:
        as_weights = False
    with prefixing_errors(path, ScheduleError):
        return _read_matrices(matrices, _file_stem(path), reading, as_weights, is_file=True)


def is_graph_file(path: str, data: bytes, has_roles: bool = False) -> bool:
    """Return whether a file can only be meant as a graph, and not as a schedule or as matrices."""
    suffix = format_suffix(path)
    if suffix in READERS and suffix not in (*matrix_files.TEXT_SUFFIXES, ".json"):
        return suffix not in matrix_files.BINARY_READERS
    if suffix == ".json" and not is_matrix_file(path, data):
        if Schedule.FORMAT.encode() in data:
            return False
        return bool(NODE_LINK_PATTERN.search(data)) or _holds_json_graph(data)
    if suffix not in READERS and data.startswith(b"\x1f\x8b") and not has_roles:  # it may be a huge schedule
        return False
    with suppress(InputError):  # the reader of matrices reports it
        text = decode_text(decompress_if_gzip(data))
        if not matrix_files.NESTED_LIST_PATTERN.match(text) and len(text) > MAX_SNIFFED_CHARACTERS:
            text = text[:MAX_SNIFFED_CHARACTERS].rpartition("\n")[0]
        if text.lstrip().startswith("{"):
            return False
        table = read_table_with_comment_header(text)
        is_table = suffix in READERS or has_edge_header(table)
        return has_roles or (is_table and is_clearly_edge_list(table))
    return False


def _holds_json_graph(data: bytes) -> bool:
    """Return whether a JSON file holds neighbours or the records of edges."""
    with suppress(InputError):  # the reader of schedules reports it
        return is_table_or_edge_data(read_json(decode_text(decompress_if_gzip(data)), finite=False))
    return False


def _read_matrices(
    matrices: Matrices, name: str, reading: ReadOptions, as_weights: bool, is_file: bool = False
) -> Schedule | Links:
    rounds = rounds_of(matrices.rounds)
    first = matrices.rounds[0]
    is_links = is_adjacency(rounds, has_rule=reading.is_graph, as_weights=as_weights)
    if isinstance(first, MixingMatrix) or not is_links:
        notes = list(matrices.notes)
        if is_file and len(rounds) > 1:
            notes.append(f"the matrices were read as a period of {count(len(rounds), 'round')}")
        return _schedule_of_weights(rounds, name, matrices.names, notes, reading)
    if detect_mixing(rounds) is not None:
        matrices = matrices._replace(notes=[*matrices.notes, GIVEN_WEIGHTS_HINT])
    return _links_of_matrices(matrices, rounds, reading, is_file)


def _links_of_matrices(
    matrices: Matrices, rounds: Sequence[MixingMatrix], reading: ReadOptions, is_file: bool
) -> Links:
    if len(rounds) == 1 and sparse.issparse(matrices.rounds[0]) and not is_file:  # it may be too large for networkx
        adjacency = rounds[0].to_csr()
        without_loops = sparse.csr_array(sparse.triu(adjacency, 1) + sparse.tril(adjacency, -1))
        had_self_loops = bool(adjacency.diagonal().any())
        return Links(without_loops, form="adjacency matrix", notes=matrices.notes, had_self_loops=had_self_loops)
    if len(rounds) == 1:
        return links_of_object(matrices._replace(rounds=[rounds[0].to_csr()]), reading)
    directed = any(map(find_asymmetry, rounds))
    graphs = [graph_of_edges(A.nodes, np.stack((A.target, A.source), axis=1), directed=directed) for A in rounds]
    nx.set_node_attributes(graphs[0], dict(enumerate(matrices.names or ())), "label")
    notes = list(matrices.notes)
    if directed:
        notes.append(ADJACENCY_DIRECTION_NOTE)
    return replace(links_of_graphs(graphs), form="list of adjacency matrices", notes=notes)


def is_adjacency(matrices: Any, *, has_rule: bool = False, as_weights: bool = False) -> bool:
    """Return whether matrices say only which nodes are linked.

    `has_rule` says that the user named a rule for the weights; the values then need not be 0 and 1. With `as_weights`,
    all matrices with sums of 1 are mixing matrices.
    """
    rounds = rounds_of(matrices)
    only_ones = all((W.weight == 1).all() for W in rounds)
    if not (only_ones or has_rule) or not any(W.messages for W in rounds):
        return False
    if detect_mixing(rounds) is None:
        return True
    # The sums of a directed ring and of a perfect matching are also 1, but as weights, they would never average.
    return only_ones and not as_weights and not any((W.target == W.source).any() for W in rounds)


def _schedule_of_weights(
    rounds: Sequence[MixingMatrix], name: str, labels: Sequence[str] | None, notes: Sequence[str], reading: ReadOptions
) -> Schedule:
    """Create the schedule that repeats one matrix or several. Their sums decide which kind of mixing it is."""
    detected_mixing = detect_mixing(rounds)
    mixing = detected_mixing or "doubly-stochastic"
    notes = [*notes, *notes_on_sums(mixing)]
    provenance: dict[str, Any] = {"topology": name, "weights": "given", "topokit": __version__}
    if labels:
        provenance["labels"] = list(labels)
    if notes:
        provenance["notes"] = list(notes)
    rounds = [undo_rounding(W, mixing) for W in rounds]
    try:
        return Schedule.cyclic(rounds, mixing=mixing, provenance=provenance)
    except ScheduleError as error:
        message = by_name(str(error), labels)
    if len(rounds) > 1 or find_mixing_violation(rounds[0], "doubly-stochastic") is not None:
        if detected_mixing is None:
            message += _advice_on_sums(rounds)
        raise ScheduleError(message)
    # The sums of this single matrix are right, so it was refused for being disconnected.
    if not reading.may_be_apart:
        raise ScheduleError(f"{message}; its spectral gap is 0")
    return Schedule(Cyclic(rounds), provenance | {"notes": [*notes, *notes_on_rounding(rounds)]})


def _advice_on_sums(rounds: Sequence[MixingMatrix]) -> str:
    if all(min(W.sum_errors) < MAX_ROUNDED_SUM_ERROR for W in rounds):
        return "; if the weights are rounded, write them with at least four decimals, or as fractions such as 1/3"
    return (
        f"; {DELIVERY_HEADER_ADVICE}; if this is a graph, pass a rule such as --weights metropolis (in Python, "
        "weights=)"
    )
