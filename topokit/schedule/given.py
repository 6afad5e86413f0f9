"""Create a schedule from a user's mixing matrices, which are arrays or a file."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from topokit import __version__
from topokit.errors import InputError, ScheduleError, by_name, count, located
from topokit.files import read_bytes
from topokit.graphs.matrix_files import holds_matrices, read_matrices, suffix_of, unpacked
from topokit.kinds.kind import rounds_of
from topokit.kinds.rounding import mixing_of, unrounded
from topokit.schedule.model import Schedule

OTHER_FILES = (
    "expected a schedule or a mixing matrix; `topokit design` makes a schedule from a graph (--graph FILE) or for a "
    "network (--links FILE)"
)


def schedule_of_matrices(
    matrices: Any, name: str = "matrix", labels: Sequence[str] | None = None, notes: Sequence[str] = ()
) -> Schedule:
    """Create the schedule that repeats one matrix or several. Their sums decide which kind of mixing it is."""
    rounds = rounds_of(matrices)
    mixing = mixing_of(rounds) or "doubly-stochastic"
    if mixing != "doubly-stochastic":
        notes = [*notes, f"only the {mixing.partition('-')[0]}s sum to 1, so the weights were read as {mixing}"]
    provenance: dict[str, Any] = {"topology": name, "weights": "given", "topokit": __version__}
    provenance |= {key: list(value) for key, value in (("labels", labels), ("notes", notes)) if value}
    try:
        return Schedule.cyclic([unrounded(W, mixing) for W in rounds], mixing=mixing, provenance=provenance)
    except ScheduleError as error:
        is_adjacency = all((W.weight == 1).all() and W.nonzeros > W.nodes for W in rounds)
        advice = "; this is an adjacency matrix, so pass it as a graph to compute weights" if is_adjacency else ""
        raise ScheduleError(by_name(str(error), labels) + advice) from None


def schedule_of_file(path: str | Path) -> Schedule:
    """Read a schedule file, or a file of mixing matrices."""
    if Path(path).suffix == ".py":
        raise InputError(f"{path} is a module: name its function, as in {Path(path).stem}:NAME")
    data = read_bytes(path)
    if not holds_matrices(path, data):
        return Schedule.load(path)
    with located(str(path), ScheduleError):
        try:
            rounds, names, notes = read_matrices(unpacked(data), suffix_of(path))
            if len(rounds) > 1:
                notes = [*notes, f"the matrices were read as a period of {count(len(rounds), 'round')}"]
            return schedule_of_matrices(rounds, Path(Path(path).name.removesuffix(".gz")).stem, names, notes)
        except InputError as error:
            raise InputError(f"{error} ({OTHER_FILES})") from None
