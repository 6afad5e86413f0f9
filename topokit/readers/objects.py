"""Convert frames, edges and dictionaries of neighbours to the tables and graphs that their files would give."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Set
from datetime import date, timedelta
from itertools import chain
from numbers import Integral, Number
from typing import Any

import networkx as nx
import numpy as np

from topokit.errors import GraphError, InputError
from topokit.graphs.links import is_zero_weight, map_texts_to_equal_numbers
from topokit.matrix import Graph
from topokit.readers.adjacency_lists import describe_name_mismatch
from topokit.readers.edge_tables import find_edge_headings
from topokit.readers.edges_or_matrix import is_clearly_edge_list
from topokit.text.cells import Table
from topokit.text.files import read_number
from topokit.text.frames import index_matches_columns, is_default_index, is_frame, table_of_frame

SAMPLE_ROWS = 1000  # the rows that decide whether a list has edges
EDGE_TUPLES_ADVICE = "if the rows are edges, pass them as tuples"
MATRIX_FRAME_ADVICE = (
    "for the mixing matrix W[i][j], pass pandas.DataFrame.from_dict(W, orient='index'), and for the result of "
    "frame.to_dict(), pass the frame"
)


def is_table_or_edge_data(what: Any) -> bool:
    """Return whether `what` is a table, edges or neighbours, as opposed to matrices or several schedules.

    Examples
    --------
    >>> [is_table_or_edge_data(what) for what in ([(0, 1), (1, 2)], {0: [1], 1: [0]}, [[0, 1], [1, 0]], {"a": "ring"})]
    [True, True, False, False]
    """
    if _is_edge_view(what) or _is_flat_list_of(what, Set) or _are_records(what):
        return True
    if isinstance(what, Mapping):
        return bool(what) and all(_is_neighbour_list(peers, what) for peers in what.values())
    if is_frame(what):
        return not _is_matrix_frame(what)
    return is_sequence_of_rows(what) and (_is_edge_index(what) or _are_edges(what) or _may_be_neighbour_lists(what))


def to_table_or_graph(what: Any, directed: bool | None, has_roles: bool) -> Table | Graph:
    """Convert an object that `is_table_or_edge_data`, or any rows if the user has named the roles of their columns."""
    if _is_edge_view(what):
        if directed is None:
            directed = type(what).__name__.startswith(("Out", "In"))
        edges = list(what() if callable(what) else what)  # the call omits the keys of a multigraph
        return _build_multigraph([(u, v, *rest[-1:]) for u, v, *rest in edges], directed)
    if isinstance(what, Mapping):
        if _has_columns_of_edges(what):
            raise GraphError("this dictionary holds the columns of an edge list; pass pandas.DataFrame(dictionary)")
        return _graph_from_neighbours(what, directed)
    if _is_flat_list_of(what, Set):
        raise GraphError(
            "if each set is an edge, pass list(map(tuple, sets)); if set i holds the neighbours of node i, pass "
            "dict(enumerate(sets))"
        )
    if _are_records(what):
        keys = list(dict.fromkeys(chain.from_iterable(what)))
        values = [[record.get(key) for key in keys] for record in what]
        return _table_from_rows([keys, *values])._replace(header_rows=1)
    if is_frame(what):
        table = table_of_frame(what)
        if is_default_index(what.columns):  # the default column numbers are no header
            return table._replace(rows=table.rows[1:], header_rows=0)
        return table
    rows = _to_list(what)
    if not has_roles:
        _refuse_ambiguous_rows(rows)
        if _is_edge_index(what):  # it lists both directions of a two-way link
            return _table_from_rows([("sender", "receiver"), *zip(*rows, strict=True)])._replace(header_rows=1)
    if all(len(row) == 3 and isinstance(row[2], Mapping) for row in rows):
        return _build_multigraph(rows, bool(directed))
    return _table_from_rows(rows)


def _refuse_ambiguous_rows(rows: list[Any]) -> None:
    """Refuse rows that look like edges, but may be neighbours or a short ``edge_index``."""
    if _may_be_neighbour_lists(rows):
        raise GraphError(f"if row i lists the neighbours of node i, pass dict(enumerate(rows)); {EDGE_TUPLES_ADVICE}")
    if isinstance(rows[0], tuple):
        return
    cell_types = [list(map(type, _to_list(row))) for row in rows[:3]]
    if cell_types == [[int, int, int], [int, int, int]]:
        raise GraphError(f"if the two rows are sources and targets, pass list(zip(*rows)); {EDGE_TUPLES_ADVICE}")


def refuse_ambiguous_small_matrix(what: Any) -> None:
    """Refuse a small adjacency matrix that may as well be two edges, or three with weights."""
    rows = what
    if is_frame(what) and is_default_index(what.columns):
        rows = what.to_numpy()
    if (
        is_sequence_of_rows(rows)
        and len(rows) in (2, 3)
        and _are_edges([tuple(_to_list(row)) for row in _to_list(rows)])
    ):
        raise GraphError(
            f"if the {len(rows)} rows are an adjacency matrix, write it with 0 and 1; {EDGE_TUPLES_ADVICE}"
        )


def is_sequence_of_rows(what: Any) -> bool:
    """Return whether `what` is a dense array with two axes, or a list of rows that begin with a name or a number."""
    if isinstance(what, list | tuple | Set):
        rows = (_to_list(row[:1]) if _is_array_with_ndim(row, 1) else row for row in what)
        return bool(what) and all(
            isinstance(row, list | tuple) and row and _may_be_node_name(row[0], row) for row in rows
        )
    return _is_array_with_ndim(what, 2)


def _is_flat_list_of(what: Any, kind: type) -> bool:
    """Return whether `what` is a list of sets or dictionaries of single values, and not of edges or neighbours."""
    if not isinstance(what, list | tuple | Set) or not what or not all(isinstance(item, kind) for item in what):
        return False
    cells = chain.from_iterable(item.values() if isinstance(item, Mapping) else item for item in what)
    return all(isinstance(cell, str) or not isinstance(cell, Collection) for cell in cells)


def _are_records(what: Any) -> bool:
    """Return whether `what` has one dictionary for each row, such as ``{"source": 0, "target": 1}``."""
    return _is_flat_list_of(what, Mapping) and all(isinstance(key, str) for key in chain.from_iterable(what))


def _may_be_node_name(cell: Any, row: Any) -> bool:
    # The nodes of a grid are tuples, and so are its edges. A list of tuples is a list of edges instead.
    return isinstance(cell, str | Number | date | timedelta) or (isinstance(cell, tuple) and isinstance(row, tuple))


def _is_array_with_ndim(what: Any, axes: int) -> bool:
    return hasattr(what, "tolist") and getattr(what, "ndim", 0) == axes


def _to_list(items: Any) -> list[Any]:
    """Convert an array, a tensor or a collection. A set is sorted, because its order may differ between ranks."""
    if isinstance(items, set | frozenset):
        return sorted(items, key=str)
    if hasattr(items, "tolist"):
        return list(items.tolist())
    return list(items)


def _table_from_rows(rows: list[Any]) -> Table:
    """Convert rows of any values to a table of text. None is an empty cell, and empty rows are dropped."""
    text_rows = []
    for line, row in enumerate(rows, 1):
        cells = ["" if cell is None else str(cell) for cell in _to_list(row)]
        if any(cells):
            text_rows.append((line, cells))
    return Table(text_rows, ",", [], header_rows=0)


def _is_edge_view(what: Any) -> bool:
    return type(what).__module__.startswith("networkx.") and "Edge" in type(what).__name__


def _is_edge_index(what: Any) -> bool:
    """Return whether `what` has two long rows of integers, as in PyTorch Geometric."""
    if len(what) != 2 or isinstance(what, Set):
        return False
    sources, targets = map(_to_list, _to_list(what))
    nodes = sources + targets
    return len(sources) == len(targets) > 3 and all(type(node) is int for node in nodes) and max(nodes) > 1


def _are_edges(what: Any) -> bool:
    """Decide as for a file. Square arrays and square lists of lists of numbers are always matrices."""
    width = len(next(iter(what), ()))
    if width not in (2, 3):
        return False
    rows = _to_list(what if isinstance(what, Set) else what[:SAMPLE_ROWS])
    first = rows[0]
    if isinstance(first[0], tuple):
        return all(map(_is_grid_edge, rows))
    if width == len(rows) and not isinstance(first, tuple):
        return isinstance(first[0], str) and read_number(first[0]) is None
    if width == len(rows) and _is_small_adjacency_matrix(rows):
        return False
    table = _table_from_rows(rows)
    if not table.rows:
        return False
    is_single_tuple = len(rows) == 1 and isinstance(first, tuple)
    return is_single_tuple or is_clearly_edge_list(table)


def _is_grid_edge(row: Any) -> bool:
    """Return whether a row links nodes such as (0, 1), and is not a small matrix that is written with tuples."""
    nodes = [cell for cell in row if isinstance(cell, tuple)]
    return len(nodes) < 3 and all(isinstance(part, Integral | str) for node in nodes for part in node)


def _is_small_adjacency_matrix(rows: list[Any]) -> bool:
    """Return whether two or three rows have only 0 and 1, or a symmetry or a diagonal that edges would hardly have."""
    if not all(len(row) == len(rows) and all(isinstance(cell, Number | np.bool_) for cell in row) for row in rows):
        return False
    matrix = np.array(rows)
    is_symmetric = (matrix == matrix.T).all()
    has_zero_diagonal = not matrix.diagonal().any()
    if np.isin(matrix, (0, 1)).all():
        return True
    if len(rows) == 2:
        return bool(is_symmetric and has_zero_diagonal)
    # Symmetry is not enough: the edges (0, 1, 2), (1, 2, 3), (2, 3, 4) are symmetric too.
    has_constant_diagonal = len(set(matrix.diagonal())) == 1
    return bool(has_zero_diagonal or (is_symmetric and (has_constant_diagonal or matrix.min() < 0)))


def _may_be_neighbour_lists(what: Any) -> bool:
    """Return whether n rows hold the numbers 0 to n - 1, and row i could list the neighbours of node i."""
    first = next(iter(what), ())
    if len(what) < 4 or len(first) >= len(what) or isinstance(first, tuple):
        return False
    rows = list(map(_to_list, _to_list(what)))
    if any(type(cell) is not int for row in rows for cell in row):
        return False
    if set(chain.from_iterable(rows)) != set(range(len(rows))):
        return False
    pairs = {(node, peer) for node, row in enumerate(rows) for peer in row}
    return all(u != v for u, v in pairs) or all((v, u) in pairs for u, v in pairs)


def _is_matrix_frame(frame: Any) -> bool:
    if index_matches_columns(frame) or any(
        isinstance(name, str) and name in frame.columns for name in frame.index[:SAMPLE_ROWS]
    ):
        return True
    if len(frame.index) != len(frame.columns) or any(dtype.kind not in "biuf" for dtype in frame.dtypes):
        return False
    return not find_edge_headings(table_of_frame(frame.iloc[:0]))


def _is_neighbour_list(peers: Any, nodes: Mapping[Any, Any]) -> bool:
    """Return whether a value of a dictionary lists nodes. In `topokit.compare`, it could also be a schedule."""
    if isinstance(peers, str | nx.Graph) or not isinstance(peers, Collection) or getattr(peers, "ndim", 1) != 1:
        return False
    if isinstance(peers, Mapping) and not all(map(_is_edge_data, peers.values())):
        return False
    return all(isinstance(peer, str | Number) or _is_tuple_node(peer, nodes) for peer in _to_list(peers))


def _is_edge_data(data: Any) -> bool:
    if isinstance(data, Mapping):
        return all(isinstance(name, str) and not isinstance(value, Mapping) for name, value in data.items())
    return isinstance(data, Number | np.bool_ | None)


def _is_tuple_node(peer: Any, nodes: Mapping[Any, Any]) -> bool:
    return isinstance(peer, tuple) and all(isinstance(part, str | Number) for part in peer) and peer in nodes


def _has_columns_of_edges(what: Mapping[Any, Any]) -> bool:
    """Return whether the keys "source" and "target" name columns. If they were nodes, they would be neighbours too."""
    ends = {"source", "target"}
    return ends <= what.keys() and ends.isdisjoint(str(peer) for peers in what.values() for peer in _to_list(peers))


def _collect_neighbour_pairs(neighbours: Mapping[Any, Any]) -> tuple[list[Any], dict[tuple[Any, Any], Any]]:
    """Return the nodes that list neighbours, and the weight or the attributes of each listed pair, if it has any."""
    as_number = map_texts_to_equal_numbers({*neighbours, *chain.from_iterable(map(_to_list, neighbours.values()))})
    nodes = [as_number.get(node, node) for node in neighbours]
    pair_data = {}
    for node, peers in zip(nodes, neighbours.values(), strict=True):
        for peer in _to_list(peers):
            pair = (node, as_number.get(peer, peer))
            pair_data[pair] = peers[peer] if isinstance(peers, Mapping) else None
    # A frame's `to_dict` has this form. As there, an empty cell is 0.
    if any(isinstance(data, Number) for data in pair_data.values()):
        for pair, data in pair_data.items():
            if data is None or data != data:  # only NaN differs from itself
                pair_data[pair] = 0
    return nodes, pair_data


def _graph_from_neighbours(neighbours: Mapping[Any, Any], directed: bool | None) -> Graph:
    nodes, pair_data = _collect_neighbour_pairs(neighbours)
    mismatch = describe_name_mismatch(nodes, [peer for _, peer in pair_data])
    if mismatch and directed is None:
        if all(data is None for data in pair_data.values()):
            raise GraphError(mismatch)
        raise GraphError(f"{mismatch}; {MATRIX_FRAME_ADVICE}")
    absent = {pair for pair, data in pair_data.items() if is_zero_weight(_as_edge_attributes(data).get("weight"))}
    edges = {pair: data for pair, data in pair_data.items() if pair not in absent}
    if all(isinstance(data, Number | np.bool_) and data == 1 for data in edges.values()):
        edges = dict.fromkeys(edges)  # as in a file, a matrix of 0 and 1 has no weights
    if not directed:
        edges = _merge_reverse_edges(edges, is_asked=directed is False)
    zeros = [(u, v, 0) for u, v in pair_data if (u, v) in absent and u != v]  # they name nodes, and cause a note
    links = [(u, v, data) for (u, v), data in edges.items()]
    return _build_multigraph(links + zeros, bool(directed), nodes)


def _merge_reverse_edges(edges: dict[tuple[Any, Any], Any], is_asked: bool) -> dict[tuple[Any, Any], Any]:
    """Return each two-way link once. Raise `GraphError` if its two directions differ."""
    links: dict[tuple[Any, Any], Any] = {}
    for (u, v), data in edges.items():
        weight = _as_edge_attributes(data).get("weight")
        reverse_weight = _as_edge_attributes(edges.get((v, u), data)).get("weight")
        if (v, u) not in edges and not is_asked:
            matrix_advice = "" if weight is None else f"; {MATRIX_FRAME_ADVICE}"
            raise GraphError(
                f"{u!s:.40} lists {v!s:.40} as a neighbour, but {v!s:.40} does not list {u!s:.40}; pass --undirected "
                "for two-way links, or --directed if each node sends to those in its list (in Python, directed= of "
                f"topokit.as_schedule){matrix_advice}"
            )
        if weight != reverse_weight:
            raise GraphError(
                f"{u!s:.40} has the weight {weight} for {v!s:.40}, but the reverse weight is {reverse_weight}; "
                f"{MATRIX_FRAME_ADVICE}; if each node sends with its weights, pass --directed (in Python, "
                "directed=True)"
            )
        if (v, u) not in links:
            links[u, v] = data
    return links


def _as_edge_attributes(data: Any) -> dict[Any, Any]:
    return dict(data) if isinstance(data, Mapping) else {"weight": data}


def _build_multigraph(edges: list[Any], directed: bool, nodes: Collection[Any] = ()) -> Graph:
    """Build a multigraph, so that duplicates are checked as in files. An edge may end in its attributes or weight."""
    graph: Graph = nx.MultiDiGraph() if directed else nx.MultiGraph()
    try:
        as_number = map_texts_to_equal_numbers({node for edge in edges for node in edge[:2]})
        graph.add_nodes_from(nodes)
        for edge in edges:
            padded: Any = (*edge, None)  # the data are None if the edge has none
            u, v, data, *_ = padded
            graph.add_edges_from([(as_number.get(u, u), as_number.get(v, v), _as_edge_attributes(data))])
    except (TypeError, ValueError) as error:
        raise InputError(f"a node must be a name or a number: {error}") from None
    return graph
