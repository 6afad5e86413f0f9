"""Read square matrices from text, and from the files of NumPy, SciPy, MatrixMarket and MATLAB. Nothing is unpickled."""

from __future__ import annotations

import csv
import gzip
import io
import re
import subprocess
import sys
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import prod
from pathlib import Path
from string import digits
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from topokit.errors import InputError, count, join_with_and
from topokit.system.sizes import (
    DENSE_FILE_ENTRIES_LIMIT,
    PERIOD_NONZEROS_LIMIT,
    SCHEDULE_NODES_LIMIT,
    UNPACKED_BYTES_LIMIT,
)
from topokit.text.cells import Row, Table, match_rows_to_column_names, read_table, unwrap_numpy_scalars
from topokit.text.columns import (
    MAX_TITLE_ROWS,
    describe_titles,
    find_header,
    is_index_sequence,
    is_number_cell,
    refuse_totals_in_matrix,
)
from topokit.text.files import decode_text, read_number
from topokit.text.tables import escape_spreadsheet_formula

NUMBER_PATTERN = re.compile(r"[-+0-9.,/eE]+")
LOADMAT_TRIAL_SCRIPT = "import io, sys, scipy.io; scipy.io.loadmat(io.BytesIO(sys.stdin.buffer.read()))"
TEXT_SUFFIXES = (".csv", ".tsv", ".txt", ".dat")
# The start of a list of rows: in JSON, or as NumPy and PyTorch print it.
NESTED_LIST_PATTERN = re.compile(r"\s*(\w+\()?\[\s*\[")
# A cell in a list of rows; a name in quotes may contain spaces.
LIST_CELL_PATTERN = re.compile(r"""'[^']*'|"[^"]*"|[^\s,"']+""")
SAVE_MATRIX_ADVICE = "save the matrix alone, as .npy or CSV"


class Matrices(NamedTuple):
    """The square matrices in a file, dense or sparse, with the names of their rows and notes on how they were read."""

    rounds: Sequence[Any]
    names: Sequence[str] | None = None
    notes: Sequence[str] = ()


def format_suffix(path: str | Path) -> str:
    """Return the suffix that names a file's format, in lower case and without ``.gz``."""
    return Path(Path(path).name.lower().removesuffix(".gz")).suffix


def decompress_if_gzip(data: bytes) -> bytes:
    """Decompress the data if it is compressed with gzip."""
    if not data.startswith(b"\x1f\x8b"):
        return data
    # gzip compresses less than 1100-fold. Its last four bytes state the size of the content.
    may_be_too_large = len(data) * 1100 > UNPACKED_BYTES_LIMIT.most
    UNPACKED_BYTES_LIMIT.check(int.from_bytes(data[-4:], "little") if may_be_too_large else 0)
    try:
        data = gzip.GzipFile(fileobj=io.BytesIO(data)).read(UNPACKED_BYTES_LIMIT.most + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise InputError(f"not a readable gzip file: {error}") from None
    UNPACKED_BYTES_LIMIT.check(len(data))
    return data


def is_matrix_file(path: str | Path, data: bytes) -> bool:
    """Return whether a file is one for `read_matrices`. An ``.npz`` archive with a header is a schedule file."""
    if format_suffix(path) == ".json":
        return bool(NESTED_LIST_PATTERN.match(data[:1000].decode("utf-8-sig", errors="ignore")))
    if format_suffix(path) != ".npz":
        return format_suffix(path) in (*TEXT_SUFFIXES, *BINARY_READERS) and not data.lstrip().startswith(b"{")
    with suppress(Exception):  # zipfile raises many different exceptions on damaged data
        return not {"header.npy", "offsets.npy"} & set(zipfile.ZipFile(io.BytesIO(data)).namelist())
    return False


def read_matrices(data: bytes, suffix: str) -> Matrices:
    r"""Read one or more square matrices in the format that `suffix` names.

    Examples
    --------
    >>> read_matrices(b"0,75;0,25\n0,25;0,75\n", ".csv").rounds[0].tolist()
    [[0.75, 0.25], [0.25, 0.75]]
    """
    if suffix not in BINARY_READERS:
        text = decode_text(data)
        lines = text.strip().split("\n")
        DENSE_FILE_ENTRIES_LIMIT.check(
            len(lines) * len(re.findall(r"[^\s,;|]+", lines[-1]))
        )  # before millions of cells are split
        matrices = matrices_from_table(read_table_or_nested_list(text))
        names = [_unescape_node_name(name) for name in matrices.names or ()]
        if names and lines[0].rstrip() == format_csv_header(names):
            return matrices._replace(names=names)
        return matrices
    format_name, read = BINARY_READERS[suffix]
    try:
        return _select_matrices(read(io.BytesIO(data)), is_matlab=suffix == ".mat")
    except InputError:
        raise
    except Exception as error:  # these readers raise many different exceptions on damaged files
        reason = " ".join(str(error).split())[:200] or type(error).__name__
        raise InputError(f"the file is not {format_name}: {reason}") from None


def format_csv_header(names: Sequence[str]) -> str:
    """Return a row of node names, of which none looks like a weight or a formula. `read_matrices` restores them.

    Examples
    --------
    >>> print(format_csv_header(["a", "17"]), format_csv_header(["a", "node 17"]))
    "a","node 17" a,node 17
    """
    cells = [_escape_node_name(name) for name in names]
    # Only a fully quoted row is restored, so names that merely look escaped stay as they are.
    is_reversible = list(map(_unescape_node_name, cells)) == list(names)
    text = io.StringIO()
    csv.writer(text, quoting=csv.QUOTE_ALL if is_reversible else csv.QUOTE_MINIMAL).writerow(cells)
    return text.getvalue().removesuffix("\r\n")


def _escape_node_name(name: str) -> str:
    if read_number(name) is not None:
        return f"node {name}"
    return str(escape_spreadsheet_formula(name))


def _unescape_node_name(cell: str) -> str:
    name = re.sub("^(node |')", "", cell)
    return name if _escape_node_name(name) == cell else cell


def read_table_or_nested_list(text: str) -> Table:
    r"""Read a table, or a list of rows in brackets.

    Examples
    --------
    >>> read_table_or_nested_list("[[0.5 0.5]\n [0.5 0.5]]").rows
    [(1, ['0.5', '0.5']), (2, ['0.5', '0.5'])]
    """
    if not NESTED_LIST_PATTERN.match(text):
        return read_table(text)
    text = unwrap_numpy_scalars(text)
    if "..." in text:
        raise InputError(f"the printed matrix is shortened with '...'; {SAVE_MATRIX_ADVICE}")
    if text.count("[") != text.count("]"):
        raise InputError("the list of rows is incomplete: its brackets do not match")
    rows = []
    line = 1
    position = 0
    for row in re.finditer(r"\[([^\[\]]*)\]", text):
        line += text.count("\n", position, row.start())
        position = row.start()
        cells = [cell.strip("'\"") for cell in LIST_CELL_PATTERN.findall(row[1])]
        if cells:
            rows.append((line, cells))
    return Table(rows, ",", [])


def find_named_matrix_rows(rows: list[Row]) -> list[Row]:
    """Return the rows of a matrix with names for its rows and columns, or an empty list if the table is none."""
    for first in range(min(MAX_TITLE_ROWS, len(rows) - 1)):
        line, header = rows[first]
        below = rows[first + 1 :]
        if all(len(cells) == len(header) + 1 for _, cells in below):  # R writes no cell above the rows' names
            header = ["", *header]
        header = _with_names_of_rows(header, below)
        has_weights = any(0 < (read_number(cell) or 0) < 1 for cell in header)  # a first row of numbers has no names
        if not has_weights:
            named = match_rows_to_column_names([(line, header), *below])
            if len(named) == len(below):
                refuse_totals_in_matrix(header)
                return named
        if len(rows[first][1]) > 1:  # only titles may be above the header
            break
    return []


def _with_names_of_rows(header: list[str], below: list[Row]) -> list[str]:
    """Name the columns like the rows, if only these have names. pandas then writes 0, 1, ..., and R V1, V2, ...."""
    corner, *headings = header
    if corner or len(headings) != len(below):
        return header
    names = [cells[0] for _, cells in below]
    if any(map(is_number_cell, names)) or not is_index_sequence([heading.removeprefix("V") for heading in headings]):
        return header
    return header if set(names) == set(headings) else ["", *names]


def split_matrix_table(table: Table) -> tuple[list[Row], Row | None, list[Row]]:
    r"""Return the titles, the header and the rows of a table of numbers, without row numbers below an empty heading.

    Examples
    --------
    >>> split_matrix_table(read_table(",a,b\n1,0.9,0.1\n2,0.1,0.9"))
    ([], (1, ['a', 'b']), [(2, ['0.9', '0.1']), (3, ['0.1', '0.9'])])
    """
    titles, header, rows = find_header(table, _is_column_number_row, of_numbers=True)
    if header is None or header[1][0] or not _are_row_numbers(header[1][1:], rows):
        return titles, header, rows
    line, headings = header
    return titles, (line, headings[1:]), [(line, cells[1:]) for line, cells in rows]


def _are_row_numbers(headings: Sequence[str], rows: list[Row]) -> bool:
    """Return whether the first cells only number the rows. Beside a square, other numbers would name the nodes."""
    if not all(len(cells) > 1 and cells[0].isdecimal() for _, cells in rows):
        return False
    if len(rows) != len(headings):
        return True
    return is_index_sequence([cells[0] for _, cells in rows]) and not any(map(is_number_cell, headings))


def matrices_from_table(table: Table) -> Matrices:
    """Read a table as a matrix, with or without names, or as several matrices one below the other."""
    named = find_named_matrix_rows(table.rows)
    if named:
        return Matrices([matrix_from_named_rows(named)], [cells[0] for _, cells in named], table.notes)
    titles, header, rows = split_matrix_table(table)
    if all(read_number(cell) is None for _, cells in rows for cell in cells):
        raise InputError("the file has no row of numbers")
    if all(read_number(cells[0]) is None for _, cells in rows):
        raise InputError(f"line {rows[0][0]}: the rows have names, so the line above must name the columns the same")
    size = len(rows[0][1])
    for line, cells in rows:
        if len(cells) != size:
            raise InputError(f"line {line} has {count(len(cells), 'cell')}, but line {rows[0][0]} has {size}")
    numbers = np.array([_parse_number_row(line, cells) for line, cells in rows])
    if len(rows) % size:
        if size == len(rows) + 1 and is_index_sequence([cells[0] for _, cells in rows]):
            raise InputError(
                "a matrix must be square, but column 1 seems to number the rows; delete it, or add a first line that "
                "numbers the columns alike, after an empty cell"
            )
        raise InputError(f"a matrix must be square, but there are {count(len(rows), 'row')} of {count(size, 'number')}")
    names = None
    if header is not None and len(set(header[1])) == len(header[1]) == size:
        _, names = header
    elif header is not None:
        titles = [*titles, header]
    return Matrices(list(numbers.reshape(-1, size, size)), names, [*table.notes, *describe_titles(titles)])


def _is_column_number_row(rows: list[Row], k: int) -> bool:
    """Return whether a row numbers the columns, as pandas does: of a square matrix, or beside the rows' numbers."""
    _, cells = rows[k]
    if cells[:3] == ["", "0", "1"] and is_index_sequence(cells[1:]):
        return all(row[0].isdecimal() for _, row in rows[k + 1 :])
    num_rows_below = len(rows) - k - 1
    return num_rows_below == len(cells) and cells[0].isdecimal() and is_index_sequence(cells)


def matrix_from_named_rows(rows: list[Row]) -> Any:
    """Return the matrix of the numbers that follow the name in each row. Empty cells are 0."""
    matrix = []
    for line, (name, *cells) in rows:
        if len(cells) > len(rows):
            raise InputError(f"line {line}: a matrix must have {len(rows)} numbers beside {name}, not {len(cells)}")
        padding = ["0"] * (len(rows) - len(cells))
        matrix.append(_parse_number_row(line, [cell or "0" for cell in cells] + padding))
    return np.array(matrix)


def _parse_number_row(line: int, cells: Sequence[str]) -> Any:
    with suppress(ValueError):  # the fast way, for plain numbers
        values = np.array(cells, dtype=np.float64)
        if np.isfinite(values).all():
            return values
    numbers = [read_number(cell) for cell in cells]
    if None in numbers:
        raise InputError(f"line {line}: the weight {cells[numbers.index(None)][:40]!r} is not a finite number")
    return np.array(numbers)


def _select_matrices(arrays: dict[str, Any], is_matlab: bool) -> Matrices:
    """Choose the matrices among a file's variables: the only square one, or those that are numbered like W1, W2."""
    non_vectors = {
        name: array for name, array in arrays.items() if array.ndim > 1 and min(array.shape[-2:]) > 1
    } or arrays
    square = [name for name, array in non_vectors.items() if len(set(array.shape)) < array.ndim] or list(non_vectors)
    stems = {name.rstrip(digits) for name in square}
    if len(stems) != 1:
        raise InputError(
            f"expected one matrix, or numbered rounds such as W1 and W2, but the file has the variables {square}; "
            f"{SAVE_MATRIX_ADVICE}"
        )
    names = sorted((name for name in non_vectors if name.rstrip(digits) in stems), key=lambda name: (len(name), name))
    notes = []
    if len(names) > 1:
        notes.append(f"the rounds were read in the order {', '.join(names)}")
    skipped = [name for name in non_vectors if name not in names]
    if skipped:
        notes.append(f"{join_with_and(names, most=4)} was read, and not {join_with_and(skipped, most=4)}")
    rounds = []
    for name in names:
        rounds += _split_into_square_matrices(_move_round_axis_first(non_vectors[name], is_matlab, notes))
    return Matrices(rounds, notes=notes)


def _move_round_axis_first(array: Any, is_matlab: bool, notes: list[str]) -> Any:
    """Give stacked rounds the shape (rounds, n, n). NumPy users write W[t], and MATLAB users W(:, :, t)."""
    if array.ndim != 3 or array.shape[0] != array.shape[1] or array.dtype.kind not in "bifu":
        return array
    if array.shape[1] != array.shape[2]:
        return np.moveaxis(array, -1, 0)
    # With n rounds on n nodes, the sums decide: they are 1 along a round's rows or columns, and seldom across rounds.
    first_sums_to_one = np.allclose(array.sum(axis=0), 1, atol=0.02)
    last_sums_to_one = np.allclose(array.sum(axis=2), 1, atol=0.02)
    sums_decide = first_sums_to_one != last_sums_to_one
    rounds_are_last = first_sums_to_one if sums_decide else is_matlab
    note = "there are as many rounds as nodes; the rounds were read along the"
    if rounds_are_last:
        notes.append(f"{note} last axis, as in W(:, :, t)")
        return np.moveaxis(array, -1, 0)
    notes.append(f"{note} first axis, as in W[t]")
    return array


def _split_into_square_matrices(array: Any) -> list[Any]:
    """Check that an array is one square matrix of real numbers or a stack of them, and return the matrices."""
    if array.ndim not in (2, 3) or array.shape[-1] != array.shape[-2] or 0 in array.shape:
        raise InputError(f"a matrix must be square, got shape {array.shape}; several rounds have shape (rounds, n, n)")
    if array.dtype.kind not in "bifu":
        raise InputError(f"a matrix must contain real numbers, got {array.dtype}")
    SCHEDULE_NODES_LIMIT.check(array.shape[-1])
    if hasattr(array, "check_format"):
        array.check_format()  # indices out of range would crash SciPy
    return list(array) if array.ndim == 3 else [array]


def _read_npy(file: Any) -> dict[str, Any]:
    formats: Any = np.lib.format
    if formats.read_magic(file) == (1, 0):
        shape, _, dtype = formats.read_array_header_1_0(file)
    else:
        shape, _, dtype = formats.read_array_header_2_0(file)
    if dtype.hasobject:
        raise InputError("the array holds pickled objects, which are not loaded; save it as an array of floats")
    DENSE_FILE_ENTRIES_LIMIT.check(prod(shape))
    file.seek(0)
    return {"": formats.read_array(file, allow_pickle=False)}


def _read_npz(file: io.BytesIO) -> dict[str, Any]:
    with zipfile.ZipFile(file) as archive:
        UNPACKED_BYTES_LIMIT.check(sum(member.file_size for member in archive.infolist()))
        if {"format.npy", "shape.npy"} <= set(archive.namelist()):
            return {"": sparse.load_npz(io.BytesIO(file.getvalue()))}
        return {name.removesuffix(".npy"): _read_npy(archive.open(name))[""] for name in archive.namelist()}


def _read_mtx(file: io.BytesIO) -> dict[str, Any]:
    from scipy.io import mmread

    # SciPy allocates what the line of sizes declares, and can crash on a last line without an end.
    text = decode_text(file.getvalue()) + "\n"
    sizes = re.search(r"(?m)^[ \t]*([0-9]+)[ \t]+([0-9]+)(?:[ \t]+([0-9]+))?", text)
    if sizes:
        rows, columns, entries = sizes.groups()
        SCHEDULE_NODES_LIMIT.check(int(rows))
        if entries is None:
            DENSE_FILE_ENTRIES_LIMIT.check(int(rows) * int(columns))
        else:
            PERIOD_NONZEROS_LIMIT.check(int(entries))
        if int(rows) != int(columns) or not int(rows):
            raise InputError(f"a matrix must be square, got shape ({rows}, {columns})")
    return {"": mmread(io.BytesIO(text.encode()))}


def _read_mat(file: Any) -> dict[str, Any]:
    from scipy.io import loadmat, whosmat

    if file.getvalue().startswith((b"MATLAB 7.3", b"# Created by Octave")):
        raise InputError("this version of the .mat format cannot be read; save the matrix with the option -v7")
    for _, shape, kind in whosmat(file):
        if kind != "sparse":
            DENSE_FILE_ENTRIES_LIMIT.check(prod(shape))
    # Some damaged files crash SciPy's reader, so another process tries first. An exception recurs below.
    trial = subprocess.run(
        [sys.executable, "-P", "-c", LOADMAT_TRIAL_SCRIPT], input=file.getvalue(), capture_output=True, check=False
    )
    if trial.returncode not in (0, 1):
        raise InputError("the MATLAB file is damaged")
    variables = {name: value for name, value in loadmat(file).items() if not name.startswith("__")}
    return dict(pair for name, value in variables.items() for pair in _flatten_matlab_variable(name, value))


def _flatten_matlab_variable(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the arrays in a MATLAB variable, with names for the fields of structs and the cells of cell arrays."""
    if value.dtype.names:
        for field in value.dtype.names:
            yield from _flatten_matlab_variable(f"{name}.{field}", value[field])
    elif value.dtype != object:
        yield name, value
    else:
        # MATLAB counts cells down the columns, so that W2 is its W{2}.
        for k, cell in enumerate(value.ravel(order="F"), 1):
            if hasattr(cell, "dtype"):  # the fields of an empty struct are None
                yield from _flatten_matlab_variable(f"{name}{k}" if value.size > 1 else name, cell)


BINARY_READERS: dict[str, tuple[str, Callable[[io.BytesIO], dict[str, Any]]]] = {
    ".npy": ("an array saved by NumPy", _read_npy),
    ".npz": ("an archive saved by NumPy or SciPy", _read_npz),
    ".mtx": ("in MatrixMarket format", _read_mtx),
    ".mat": ("a MATLAB file", _read_mat),
}
