"""Read pandas frames by their names, without importing pandas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Protocol

from topokit.errors import InputError
from topokit.text.cells import Table, split_rows
from topokit.text.files import decode_text


class Frame(Protocol):
    """A pandas DataFrame."""

    def to_csv(self) -> str:
        """Return the frame as CSV."""


def is_frame(what: object) -> bool:
    """Return whether `what` is a pandas DataFrame."""
    return hasattr(what, "columns") and hasattr(what, "iloc")


def refuse_schedule(what: object, expected: str) -> None:
    """Raise `InputError` for a `Schedule` where an array is `expected`. NumPy would convert it to its matrix."""
    first = what
    if isinstance(what, list | tuple) and what:
        first = what[0]
    if getattr(first, "FORMAT", None) == "topokit-schedule":  # the class is in a higher layer
        raise InputError(f"expected {expected}, got a schedule; schedule.round(t) is the mixing matrix of its round t")


def is_default_index(axis: Any) -> bool:
    """Return whether the rows or the columns of a frame are 0, 1, 2, ..., as they are by default."""
    return list(axis) == list(range(len(axis)))


def index_matches_columns(frame: Any) -> bool:
    """Return whether the rows have the names of the columns, in any order. The names 1 and "1" are equal."""
    return len(frame.index) == len(frame.columns) and set(map(str, frame.index)) == set(map(str, frame.columns))


def table_of_frame(frame: Any) -> Table:
    """Return the table that `csv_of_frame` writes."""
    return table_of_csv(csv_of_frame(frame))


def csv_of_frame(frame: Any) -> bytes:
    """Return the file that ``to_csv`` writes. An unnamed index of integers is left out."""
    while frame.columns.nlevels > 1 and len(frame.columns.unique(0)) == 1:  # `unstack` puts the values' name on top
        frame = frame.droplevel(0, axis=1)
    if frame.columns.nlevels > 1:
        raise InputError("the frame's columns have several levels; select one, or use frame.droplevel(0, axis=1)")
    with_index = frame.index.dtype.kind not in "iu" or frame.index.name is not None or index_matches_columns(frame)
    return str(frame.to_csv(index=with_index)).encode()


def table_of_csv(data: bytes) -> Table:
    """Read the result of `csv_of_frame`, whose first row is known to be the header."""
    return Table(split_rows(decode_text(data).split("\n"), ","), ",", [], header_rows=1)


def frame_node_names(matrix: Any) -> list[str] | None:
    """Return the names of the nodes, if a matrix is a frame that has any: those of its columns, or else of its rows."""
    if not is_frame(matrix):
        return None
    # Rows with other numbers than the columns are not their names: a pivot table omits nodes that only send or receive.
    has_row_names = matrix.index.dtype.kind not in "iu" and not index_matches_columns(matrix)
    if not is_default_index(matrix.columns):
        return list(map(str, matrix.columns))
    if has_row_names and not is_default_index(matrix.index):
        return list(map(str, matrix.index))
    return None


def align_frames_by_name(matrices: Sequence[Any]) -> list[Any]:
    """Convert square frames to arrays with the order of nodes of the first one. Other matrices stay as they are."""
    names = None
    arrays = list(matrices)
    for k, frame in enumerate(matrices):
        refuse_schedule(frame, "a matrix")
        if is_frame(frame) and len(frame.index) == len(frame.columns):
            column_names = frame_node_names(frame) or list(map(str, frame.columns))
            names = names or column_names
            is_unnamed = is_default_index(frame.index) and frame.index.name is None
            rows_follow_columns = is_unnamed and not index_matches_columns(frame)
            row_names = column_names if rows_follow_columns else list(map(str, frame.index))
            ordered = frame.iloc[_positions_of_names(names, row_names), _positions_of_names(names, column_names)]
            arrays[k] = ordered.to_numpy(na_value=0)  # as in a file, an empty cell is 0
    return arrays


def _positions_of_names(names: list[str], axis_names: list[str]) -> list[int]:
    """Return the position of each of the `names` along an axis, which must have each of them once, and no other."""
    occurrences = Counter(axis_names)
    wrong = [name for name in names if occurrences[name] != 1] or sorted(occurrences.keys() - names)
    if wrong:
        raise InputError(
            "a matrix needs the same names for its rows and columns, each once, in all rounds; "
            f"see {wrong[0][:40]!r}; "
            "use frame.reindex(index=nodes, columns=nodes), or frame.to_numpy() to ignore the names"
        )
    position = {name: k for k, name in enumerate(axis_names)}
    return [position[name] for name in names]
