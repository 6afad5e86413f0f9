"""Read each link's loss rate from a table, a frame or a matrix, and match its nodes with those of a schedule."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse

from topokit import readers
from topokit.errors import InputError, count, join_with_and, prefixing_errors, warn_user
from topokit.graphs.links import Links
from topokit.graphs.strays import node_labels_or_numbers
from topokit.kinds.failing import LinkLosses, check_failure_probability
from topokit.matrix import FloatArray, IntArray
from topokit.node_names import NodeNames, canonical_name
from topokit.text.cells import Row, Table
from topokit.text.columns import (
    IGNORED_ROLE,
    LINK_EVENT_WORDS,
    LOSS_TABLE_ROLES,
    RATE_ROLES,
    ColumnTable,
    InputColumn,
    apply_header_roles,
    assign_roles,
    describe_column_roles,
    format_header_with_role,
    header_test_for,
    is_header_by_name,
    offer_header_names,
    parse_on_off,
    read_columns,
    require_headings_for_all_cells,
)
from topokit.text.files import decode_text, read_bytes, read_number
from topokit.text.frames import Frame, index_matches_columns, is_default_index, is_frame, table_of_frame
from topokit.text.pairs import (
    assign_roles_by_position,
    count_data_columns,
    has_named_columns,
    is_edge_header,
    may_mean_no_link,
    read_link_states,
    with_endpoint_roles,
)

if TYPE_CHECKING:
    from topokit.readers.rate_matrices import RateMatrix
    from topokit.readers.rates import MeasuredDelivery, NodePair

RATES_DESCRIPTION = "loss rates"
DEFAULT_COLUMNS = ["source", "target", "loss"]
STATE_ROLES = ("connected", "state")
MEASURED_FAILURES_NOTE = "its links fail at the measured rates; pass --link-failures 0 for reliable links"


@dataclass(frozen=True)
class LossTable:
    """Loss rates between named nodes, as rows of two nodes and a rate, or else a `matrix` in the nodes' order."""

    origin: str
    rows: tuple[tuple[Any, Any, float], ...] = ()
    notes: tuple[str, ...] = ()
    matrix: FloatArray | None = None

    def of_nodes(self, names: NodeNames, links: ArrayLike = ()) -> LinkLosses:
        """Match the rates with the nodes. The known `links`, shape (m, 2), can show that a matrix has another order."""
        if self.matrix is not None:
            return _losses_from_matrix(self.matrix, names, links)
        end_names = (name for source, target, _ in self.rows for name in (source, target))
        ends = np.reshape(names.find(end_names, self.origin), (-1, 2))
        remain = (ends >= 0).all(axis=1)
        source, target = ends[remain].T
        rates = np.array([rate for _, _, rate in self.rows])[remain]
        with prefixing_errors(self.origin):
            return LinkLosses(names.nodes, source, target, rates, names.labels)


LinkFailuresLike: TypeAlias = "float | str | Path | Frame | ArrayLike | LossTable | LinkLosses"


def as_link_failures(what: LinkFailuresLike, names: NodeNames, links: ArrayLike = ()) -> float | LinkLosses:
    """Convert the argument ``link_failures`` of `topokit.with_failures`; see `LossTable.of_nodes`.

    Examples
    --------
    >>> names = NodeNames(2)
    >>> as_link_failures(0.1, names), as_link_failures([[0, 0.2], [0.2, 0]], names).rates([0], [1]).tolist()
    (0.1, [0.2])
    """
    if isinstance(what, LinkLosses):
        return what
    if not has_per_link_rates(what):
        return check_failure_probability(what, "link")
    if isinstance(what, str | os.PathLike):
        what = read_losses(what)
    elif is_frame(what) and not (names.has_names and _is_unlabelled_square_frame(what)):
        what = _table_from_frame(what)
    if isinstance(what, LossTable):
        return what.of_nodes(names, links)
    return _losses_from_matrix(what, names, links)


def measured_losses(what: object) -> LossTable | None:
    """Return the loss rates that came with a user's links, if `what` is links and has any."""
    if not isinstance(what, Links):
        return None
    losses = what.losses
    if not losses:
        return None
    names = node_labels_or_numbers(what)
    return LossTable(what.name, tuple((names[u], names[v], loss) for u, v, loss in losses))


def has_per_link_rates(what: Any) -> bool:
    """Return whether `what` is a file, a table or a matrix of rates, as opposed to one or several probabilities."""
    if isinstance(what, list | tuple):
        return bool(what) and all(isinstance(row, list | tuple) for row in what)
    if isinstance(what, str):
        return read_number(what.removesuffix("%")) is None
    return isinstance(what, os.PathLike | LossTable | LinkLosses) or getattr(what, "ndim", 0) == 2


def name_of_losses(what: Any) -> str:
    """Name the links' own rates in a table of results: by their file, if they have one."""
    origin = what.origin if isinstance(what, LossTable) else what
    if isinstance(origin, str | os.PathLike):
        return os.fspath(origin)
    return "own rates"


def read_losses(path: str | os.PathLike[str] | Frame | ArrayLike, header: str | None = None) -> LossTable:
    """Read a matrix or a table of rates, whose roles `header` may give. An array needs it, unlike a file or a frame."""
    if not isinstance(path, str | os.PathLike):
        if header and readers.rate_matrices.is_rate_matrix_header(header):
            return _table_from_rate_matrix("the matrix of rates", readers.rate_matrices.read_rate_matrix(path, header))
        if not is_frame(path):
            raise InputError(f"the header of a matrix of rates must be 'delivery' or 'loss', got {header!r}")
        return _table_from_frame(path, header)
    data = readers.matrix_files.decompress_if_gzip(read_bytes(Path(path)))
    origin = os.fspath(path)
    suffix = readers.matrix_files.format_suffix(origin)
    with prefixing_errors(origin):
        if header and readers.rate_matrices.is_rate_matrix_header(header):
            return _table_from_rate_matrix(origin, readers.rate_matrices.read_rate_matrix(data, header, suffix))
        if suffix not in readers.matrix_files.BINARY_READERS:
            table = readers.matrix_files.read_table_or_nested_list(decode_text(data))
            if header is not None or not readers.edges_or_matrix.is_matrix(table):
                return _parse_loss_table(origin, table, header)
        (matrix, *others), names, notes = readers.matrix_files.read_matrices(data, suffix)
        if others:
            raise InputError(f"expected one matrix of loss rates, got {len(others) + 1}")
        rates = np.asarray(sparse.coo_array(matrix).toarray(), dtype=np.float64)
        all_notes = (*notes, f"read as loss rates; {readers.rates.DELIVERY_HEADER_ADVICE}")
        if not names:
            return LossTable(origin, notes=all_notes, matrix=rates)
        rows = tuple((names[u], names[v], rate) for (u, v), rate in np.ndenumerate(rates))
        return LossTable(origin, rows, all_notes)


def _table_from_rate_matrix(origin: str, rate_matrix: RateMatrix) -> LossTable:
    table = _combine_directions(origin, readers.rates.read_delivery_rates(rate_matrix.cells, []), [])
    if not isinstance(rate_matrix.nodes, range):
        return table
    matrix = np.full((len(rate_matrix.nodes),) * 2, np.nan)
    for u, v, loss in table.rows:
        matrix[u, v] = loss
    return LossTable(origin, notes=table.notes, matrix=matrix)


def _is_unlabelled_square_frame(frame: Any) -> bool:
    return frame.shape[0] == frame.shape[1] and is_default_index(frame.index) and is_default_index(frame.columns)


def _losses_from_matrix(what: Any, names: NodeNames, links: ArrayLike) -> LinkLosses:
    nodes = names.nodes
    expected = f"a matrix of loss rates must be a dense array of {nodes} x {nodes} numbers"
    try:
        matrix = np.asarray(what, dtype=np.float64)
    except (TypeError, ValueError):
        raise InputError(
            f"{expected}; for a list of links, pass a frame with the columns source, target, loss"
        ) from None
    is_square = matrix.ndim == 2 and matrix.shape[0] == matrix.shape[1]
    if is_square and names.were_numbered(len(matrix)) and not names.listing:
        rows = ((u, v, rate) for (u, v), rate in np.ndenumerate(matrix) if not np.isnan(rate))
        return LossTable(RATES_DESCRIPTION, tuple(rows)).of_nodes(names)
    if matrix.shape != (nodes, nodes):
        raise InputError(f"{expected}, got the shape {matrix.shape}")
    if len(names.listing) == nodes:
        _refuse_ambiguous_node_order(np.nan_to_num(matrix), names, np.reshape(links, (-1, 2)).astype(np.int64))
    warn_user(names.match(None, RATES_DESCRIPTION).note)
    source, target = np.nonzero(~np.isnan(matrix))
    return LinkLosses(nodes, source, target, matrix[source, target], names.labels)


def _refuse_ambiguous_node_order(matrix: FloatArray, names: NodeNames, links: IntArray) -> None:
    """Refuse a matrix that would give the links other rates in the order of the user's graph, and fits that order."""
    place = np.argsort(names.find(names.listing, RATES_DESCRIPTION))
    as_listed = matrix[np.ix_(place, place)]
    is_link = np.eye(names.nodes, dtype=bool)
    is_link[links[:, 0], links[:, 1]] = is_link[links[:, 1], links[:, 0]] = True
    if not as_listed[~is_link].any() and not np.array_equal(as_listed, matrix):
        raise InputError(
            f"{RATES_DESCRIPTION}: the matrix may have the graph's own order of the nodes "
            f"({join_with_and(names.listing, most=4)}) or the sorted one; pass "
            "networkx.to_pandas_adjacency(graph, weight='loss'), or for the sorted order, "
            "pandas.DataFrame(matrix, sorted(graph), sorted(graph))"
        )


def _table_from_frame(frame: Any, header: str | None = None) -> LossTable:
    origin = "the frame of loss rates"
    with prefixing_errors(origin):
        if header or not index_matches_columns(frame):
            table = table_of_frame(frame)
            if is_default_index(frame.columns):  # the numbers of the columns are no header
                table = table._replace(rows=table.rows[1:], header_rows=0)
            return _parse_loss_table(origin, table, header)
        rated = []
        for v in frame:
            for u, cell in frame[v].dropna().items():
                column = InputColumn("", "loss", cells=[str(cell)])
                rated.append(readers.rates.RateCell(u, v, [column], 0, f"row {u}"))
        rows = readers.rates.read_delivery_rates(rated, [])
        return LossTable(origin, tuple((row.source, row.target, float(1 - row.delivery)) for row in rows))


def _parse_loss_table(origin: str, table: Table, header: str | None) -> LossTable:
    data = read_columns(table, header_test_for(header, is_edge_header))
    rows = data.rows
    if not rows:
        raise InputError("the table has no links; expected rows of source,target,loss")
    columns = _assign_loss_roles(data, header)
    cells = _rate_cells(columns, rows)
    states = [read_link_states(column, rows) for column in columns if column.role in STATE_ROLES]
    working = [cell for cell in cells if all(is_up[cell.row] for is_up in states)]
    is_plain = [column.heading.lower() for column in columns] == DEFAULT_COLUMNS
    notes = list(data.notes)
    notes.append("" if is_plain else describe_column_roles(columns))  # empty notes are dropped later
    may_repeat = bool(header) and any(column.role == IGNORED_ROLE for column in columns)
    measurements = readers.rates.read_delivery_rates(working, notes, may_repeat=may_repeat)
    down_pairs = {(cell.source, cell.target) for cell in cells} - {row.pair for row in measurements}
    return _with_failed_links(_combine_directions(origin, measurements, notes), down_pairs)


def _rate_cells(columns: list[InputColumn], rows: list[Row]) -> list[readers.rates.RateCell]:
    """Return the two nodes and the rates of each row."""
    source, target = (next(each.cells for each in columns if each.role == role) for role in ("source", "target"))
    rates = [column for column in columns if column.role in RATE_ROLES]
    pairs = enumerate(zip(map(canonical_name, source), map(canonical_name, target), strict=True))
    # Self-loops are left out.
    return [readers.rates.RateCell(u, v, rates, k, f"line {rows[k][0]}") for k, (u, v) in pairs if not u or u != v]


def _with_failed_links(table: LossTable, pairs: set[NodePair]) -> LossTable:
    """Let the links between these pairs always fail. An exchange needs both directions."""
    if not pairs:
        return table
    failed = pairs | {(v, u) for u, v in pairs}
    rows = [row for row in table.rows if row[:2] not in failed] + [(u, v, 1.0) for u, v in sorted(failed, key=str)]
    note = f"left out {count(len(failed) // 2, 'pair')} without a connection"
    return replace(table, rows=tuple(rows), notes=(*table.notes, note))


def _combine_directions(origin: str, measurements: list[MeasuredDelivery], notes: list[str]) -> LossTable:
    is_repeated = readers.rates.has_symmetric_losses(measurements)  # the rows are then links, so one is enough
    losses, left_out = readers.rates.compute_link_losses(measurements, one_way=is_repeated)
    notes = [*notes, readers.rates.SYMMETRIC_LOSS_NOTE if is_repeated else left_out]
    return LossTable(origin, tuple((u, v, loss) for (u, v), loss in losses.items()), tuple(filter(None, notes)))


def _assign_loss_roles(data: ColumnTable, header: str | None) -> list[InputColumn]:
    """Give the columns their roles. Without a header, three columns are the source, the target and the loss."""
    if header is not None:
        # The header may also describe the table as a graph, whose weights are ignored.
        named = apply_header_roles(data, header, (*LOSS_TABLE_ROLES, "weight"))
        columns = [column._replace(role=IGNORED_ROLE) if column.role == "weight" else column for column in named]
        if is_header_by_name(header):
            columns = [column if column.is_named else _ignore_other_states(column) for column in columns]
    elif has_named_columns(data):
        require_headings_for_all_cells(data)
        by_heading = assign_roles(data.columns, LOSS_TABLE_ROLES)
        columns = with_endpoint_roles([_ignore_other_states(column) for column in by_heading])
    elif count_data_columns(data) == len(DEFAULT_COLUMNS):
        columns = assign_roles_by_position(data, DEFAULT_COLUMNS)
    else:
        columns = []
    roles = {"loss" if column.role in RATE_ROLES else column.role for column in columns}
    if missing := [role for role in DEFAULT_COLUMNS if role not in roles]:
        advice = "pass one role for each column in --header, with - for unused ones"
        if data.headings:
            advice = offer_header_names(data.headings, DEFAULT_COLUMNS)
        raise InputError(
            f"no column has the role {missing[0]}; call the columns source, target, and loss or delivery, or "
            f"{advice}; the loss is the share of messages that do not arrive"
        )
    if (header is None or is_header_by_name(header)) and roles.isdisjoint(STATE_ROLES):
        _refuse_unread_link_states(columns)
    return columns


def _ignore_other_states(column: InputColumn) -> InputColumn:
    """Take the role from a column "state" or "status" that says something else than up and down."""
    if column.role == "state" and not {cell.lower() for cell in column.cells} <= LINK_EVENT_WORDS.keys():
        return column._replace(role=IGNORED_ROLE)
    return column


def _refuse_unread_link_states(columns: list[InputColumn]) -> None:
    for column in columns:
        cells = set(column.cells)
        has_role = column.is_named or column.role != IGNORED_ROLE
        if has_role or not any(may_mean_no_link(column.heading, cell) for cell in cells):
            continue
        advice = "delete the rows of such links"
        if None not in map(parse_on_off, cells):
            advice = f"pass {format_header_with_role(columns, column, 'connected')} to leave out such links"
        raise InputError(
            f"{column.heading!r} may say which links exist; {advice}, or pass "
            f"{format_header_with_role(columns, column, IGNORED_ROLE)} to ignore it"
        )
