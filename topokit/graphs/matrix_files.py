"""Read square matrices from text, and from the files of NumPy, SciPy, MatrixMarket and MATLAB. Nothing is unpickled."""

from __future__ import annotations

import gzip
import io
import re
import subprocess
import sys
import zipfile
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from fractions import Fraction
from math import isfinite, prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from topokit.errors import InputError, count
from topokit.files import Row, Table, as_text, matrix_rows, read_table
from topokit.sizes import DENSE, PERIOD, SCHEDULE, UNPACKED

DECIMAL_COMMA = re.compile(r"[-+]?(?![1-9][0-9]{0,2},[0-9]{3}$)[0-9]*,[0-9]+(?:[eE][-+]?[0-9]+)?")  # not "1,000"
FRACTION = re.compile(r"[-+]?[0-9]+/[0-9]+")
NUMBER = re.compile(r"[-+0-9.,/eE]+")
TITLES = 3  # the most lines that are skipped above a matrix
TRY_MAT = "import io, sys, scipy.io; scipy.io.loadmat(io.BytesIO(sys.stdin.buffer.read()))"
TEXT = (".csv", ".tsv", ".txt", ".dat")


class Matrices(NamedTuple):
    """The square matrices in a file, dense or sparse, with the names of their rows and notes on how they were read."""

    rounds: Sequence[Any]
    names: Sequence[str] | None = None
    notes: Sequence[str] = ()


def suffix_of(path: str | Path) -> str:
    """Return the suffix that names a file's format, in lower case and without ``.gz``."""
    return Path(Path(path).name.lower().removesuffix(".gz")).suffix


def unpacked(data: bytes) -> bytes:
    """Decompress the data if it is compressed with gzip."""
    if not data.startswith(b"\x1f\x8b"):
        return data
    UNPACKED.check(int.from_bytes(data[-4:], "little") if len(data) * 1100 > UNPACKED.most else 0)
    try:
        data = gzip.GzipFile(fileobj=io.BytesIO(data)).read(UNPACKED.most + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise InputError(f"not a readable gzip file: {error}") from None
    UNPACKED.check(len(data))
    return data


def holds_matrices(path: str | Path, data: bytes) -> bool:
    """Return whether a file is one for `read_matrices`. An ``.npz`` archive with a header is a schedule file."""
    if suffix_of(path) != ".npz":
        return suffix_of(path) in (*TEXT, *BINARY) and not data.lstrip().startswith(b"{")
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
    if suffix not in BINARY:
        text = as_text(data)
        lines = text.strip().split("\n")
        DENSE.check(len(lines) * len(re.findall(r"[^\s,;|]+", lines[-1])))  # before millions of cells are split
        return table_matrices(read_table(text))
    what, read = BINARY[suffix]
    try:
        return _chosen(read(io.BytesIO(data)))
    except InputError:
        raise
    except Exception as error:  # these readers raise many different exceptions on damaged files
        reason = " ".join(str(error).split())[:200] or type(error).__name__
        raise InputError(f"the file is not {what}: {reason}") from None


def read_number(text: str) -> Fraction | float | None:
    """Read a finite number, which may be a fraction or have a decimal comma. Return None for any other text."""
    with suppress(ValueError, ZeroDivisionError, OverflowError):
        decimal = text.replace(",", ".") if DECIMAL_COMMA.fullmatch(text) else text
        number = Fraction(text) if FRACTION.fullmatch(text) else float(decimal.replace("\N{MINUS SIGN}", "-"))
        if isfinite(number):
            return number
    return None


def named_rows(rows: list[Row]) -> list[Row]:
    """Return the rows of a matrix with names for its rows and columns, or an empty list if the table is none."""
    for first in range(min(TITLES + 1, len(rows) - 1)):
        line, header = rows[first]
        below = rows[first + 1 :]
        if all(len(cells) == len(header) + 1 for _, cells in below):  # R writes no cell above the rows' names
            header = ["", *header]
        weights = any(0 < (read_number(cell) or 0) < 1 for cell in header)  # a first row of numbers has no names
        if not weights and len(named := matrix_rows([(line, header), *below])) == len(below):
            return named
        if len(rows[first][1]) > 1:  # only titles may be above the header
            break
    return []


def table_matrices(table: Table) -> Matrices:
    """Read a table as a matrix, with or without names, or as several matrices one below the other."""
    if named := named_rows(table.rows):
        return Matrices([named_numbers(named)], [cells[0] for _, cells in named], table.notes)
    above, rows = split_header(table.rows)
    if not rows:
        raise InputError("the file has no row of numbers")
    if all(read_number(cells[0]) is None for _, cells in rows):
        raise InputError(f"line {rows[0][0]}: the rows have names, so the line above must name the columns the same")
    size = len(rows[0][1])
    for line, cells in rows:
        if len(cells) != size:
            raise InputError(f"line {line} has {count(len(cells), 'cell')}, but line {rows[0][0]} has {size}")
    numbers = np.array([_row(line, cells) for line, cells in rows])
    if len(rows) % size:
        raise InputError(f"a matrix must be square, but there are {count(len(rows), 'row')} of {count(size, 'number')}")
    header = above[-1][1] if above else []
    names = header if len(set(header)) == len(header) == size else None
    notes = [f"line {line} was skipped as a title" for line, _ in (above[:-1] if names else above)]
    return Matrices(list(numbers.reshape(-1, size, size)), names, [*table.notes, *notes])


def split_header(rows: list[Row]) -> tuple[list[Row], list[Row]]:
    """Split a table into its titles and column names, and the rows below them."""
    first = 0
    while first < min(TITLES + 1, len(rows)) and all(read_number(cell) is None for cell in rows[first][1]):
        first += 1
    if first < len(rows):
        cells = rows[first][1]
        numbered = cells in ([str(k + start) for k in range(len(cells))] for start in (0, 1))
        first += numbered and len(rows) - first == len(cells) + 1  # pandas numbers the columns
    return rows[:first], rows[first:]


def named_numbers(rows: list[Row]) -> Any:
    """Return the matrix of the numbers that follow the name in each row. Empty cells are 0."""
    matrix = []
    for line, (name, *cells) in rows:
        if len(cells) > len(rows):
            raise InputError(f"line {line}: a matrix must have {len(rows)} numbers beside {name}, not {len(cells)}")
        matrix.append(_row(line, [cell or "0" for cell in cells] + ["0"] * (len(rows) - len(cells))))
    return np.array(matrix)


def _row(line: int, cells: Sequence[str]) -> Any:
    with suppress(ValueError):  # the fast way, for plain numbers
        if np.isfinite(values := np.array(cells, dtype=np.float64)).all():
            return values
    numbers = [read_number(cell) for cell in cells]
    if None in numbers:
        raise InputError(f"line {line}: the weight {cells[numbers.index(None)][:40]!r} is not a finite number")
    return np.array(numbers)


def _chosen(arrays: dict[str, Any]) -> Matrices:
    """Choose the matrices among a file's variables: the only one, or those that are numbered like W1, W2."""
    large = {name: array for name, array in arrays.items() if array.ndim > 1 and min(array.shape[-2:]) > 1} or arrays
    stems = {name.rstrip("0123456789") for name in large}
    if len(stems) != 1:
        raise InputError(
            f"expected one matrix, or numbered rounds such as W1 and W2, but the file has the variables {list(large)}"
        )
    names = sorted(large, key=lambda name: (len(name), name))
    rounds = [matrix for name in names for matrix in _square(large[name])]
    return Matrices(rounds, notes=[f"the rounds were read in the order {', '.join(names)}"] if names[1:] else [])


def _square(array: Any) -> list[Any]:
    if array.ndim not in (2, 3) or array.shape[-1] != array.shape[-2] or 0 in array.shape:
        raise InputError(f"a matrix must be square, got shape {array.shape}; several rounds have shape (rounds, n, n)")
    if array.dtype.kind not in "bifu":
        raise InputError(f"a matrix must contain real numbers, got {array.dtype}")
    SCHEDULE.check(array.shape[-1])
    if hasattr(array, "check_format"):
        array.check_format()  # indices out of range would crash SciPy
    return list(array) if array.ndim == 3 else [array]


def _npy(file: Any) -> dict[str, Any]:
    formats: Any = np.lib.format
    read_header = formats.read_array_header_1_0 if formats.read_magic(file) == (1, 0) else formats.read_array_header_2_0
    shape, _, dtype = read_header(file)
    if dtype.hasobject:
        raise InputError("the array holds pickled objects, which are not loaded; save it as an array of floats")
    DENSE.check(prod(shape))
    file.seek(0)
    return {"": formats.read_array(file, allow_pickle=False)}


def _npz(file: io.BytesIO) -> dict[str, Any]:
    with zipfile.ZipFile(file) as archive:
        UNPACKED.check(sum(member.file_size for member in archive.infolist()))
        if {"format.npy", "shape.npy"} <= set(archive.namelist()):
            return {"": sparse.load_npz(io.BytesIO(file.getvalue()))}
        return {name.removesuffix(".npy"): _npy(archive.open(name))[""] for name in archive.namelist()}


def _mtx(file: io.BytesIO) -> dict[str, Any]:
    from scipy.io import mmread

    # SciPy allocates what the line of sizes declares, and can crash on a last line without an end.
    text = as_text(file.getvalue()) + "\n"
    if sizes := re.search(r"(?m)^[ \t]*([0-9]+)[ \t]+([0-9]+)(?:[ \t]+([0-9]+))?", text):
        rows, columns, entries = sizes.groups()
        SCHEDULE.check(int(rows))
        if entries is None:
            DENSE.check(int(rows) * int(columns))
        else:
            PERIOD.check(int(entries))
        if int(rows) != int(columns) or not int(rows):
            raise InputError(f"a matrix must be square, got shape ({rows}, {columns})")
    return {"": mmread(io.BytesIO(text.encode()))}


def _mat(file: Any) -> dict[str, Any]:
    from scipy.io import loadmat, whosmat

    if file.getvalue().startswith((b"MATLAB 7.3", b"# Created by Octave")):
        raise InputError("this version of the .mat format cannot be read; save the matrix with the option -v7")
    for _, shape, kind in whosmat(file):
        if kind != "sparse":
            DENSE.check(prod(shape))
    # Some damaged files crash SciPy's reader, so another process tries first. An exception recurs below.
    trial = subprocess.run(
        [sys.executable, "-P", "-c", TRY_MAT], input=file.getvalue(), capture_output=True, check=False
    )
    if trial.returncode not in (0, 1):
        raise InputError("the MATLAB file is damaged")
    arrays: dict[str, Any] = {}
    for name, value in loadmat(file).items():
        if name.startswith("__"):
            continue
        if value.dtype == object:  # a cell array
            arrays |= {f"{name}{k}": cell for k, cell in enumerate(value.ravel(), 1)}
        elif value.ndim == 3 and value.shape[0] == value.shape[1]:  # MATLAB's rounds are W(:, :, t)
            arrays[name] = np.moveaxis(value, -1, 0)
        else:
            arrays[name] = value
    return arrays


BINARY: dict[str, tuple[str, Callable[[io.BytesIO], dict[str, Any]]]] = {
    ".npy": ("an array saved by NumPy", _npy),
    ".npz": ("an archive saved by NumPy or SciPy", _npz),
    ".mtx": ("in MatrixMarket format", _mtx),
    ".mat": ("a MATLAB file", _mat),
}
