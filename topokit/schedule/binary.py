"""The binary schedule format: a ``.npz`` archive for schedules too large for text.

The array ``header`` holds the JSON text of the schedule without the matrix entries. The entries of all rounds are
concatenated in the arrays ``target`` and ``source``, with ``numerator`` and ``denominator`` for exact weights, or
``weight`` for floating-point weights. Round t has the entries from ``offsets[t]`` to ``offsets[t + 1]``. If a schedule
has both exact and floating-point rounds, all arrays are present, and a denominator of 0 marks the floating-point
entries. Integers are stored in 32 bits if they fit, otherwise in 64.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from topokit.errors import ScheduleError
from topokit.kinds.kind import ROUND_FIELD_SERIALIZERS, RoundEncoder, round_definition, shortened
from topokit.matrix import MixingMatrix
from topokit.schedule.file_models import ScheduleFile, validate_document
from topokit.text.files import read_json

# Returns a schedule's JSON values, using the given encoder for each round.
ContentGetter: TypeAlias = Callable[[RoundEncoder], dict[str, Any]]
# Returns round k of a file, given k and the number of matrix rows.
RoundLoader: TypeAlias = Callable[[int, int], MixingMatrix]
INTEGER_ARRAY_NAMES = ("target", "source", "numerator", "denominator", "offsets")
ARRAY_NAMES = ("header", "weight", *INTEGER_ARRAY_NAMES)  # other arrays of an archive are not read


def encode_npz(content: ContentGetter) -> bytes:
    """Return the bytes of the archive; the same schedule gives the same bytes."""
    rounds: list[MixingMatrix] = []

    def collect_round(W: MixingMatrix) -> dict[str, Any]:
        rounds.append(W)
        return round_definition(W)

    header = json.dumps(content(collect_round), sort_keys=True, allow_nan=False)
    arrays: dict[str, NDArray[Any]] = {"header": np.array(header)}
    if rounds:
        names = ["target", "source"]
        if any(W.is_exact for W in rounds):
            names += ["numerator", "denominator"]
        if not all(W.is_exact for W in rounds):
            names.append("weight")
        for name in names:
            arrays[name] = np.concatenate([_field_or_zeros(W, name) for W in rounds])
        arrays["offsets"] = np.cumsum([0, *(W.nonzeros for W in rounds)])
    buffer = io.BytesIO()
    narrowed: dict[str, Any] = {name: _to_int32_if_fits(array) for name, array in arrays.items()}
    # Allow_pickle is not passed, because NumPy before 2.2 would store it as an array.
    np.savez_compressed(buffer, **narrowed)
    return buffer.getvalue()


def _field_or_zeros(W: MixingMatrix, name: str) -> NDArray[Any]:
    """Return one array of a round. Zeros stand for the numerators and denominators of floating-point weights."""
    values: NDArray[Any] | None = getattr(W, name)
    if values is None:
        return np.zeros(W.nonzeros, dtype=np.int64)
    return values


def _to_int32_if_fits(values: NDArray[Any]) -> NDArray[Any]:
    """Convert an integer array to 32 bits if all values fit, which makes compression twice as fast."""
    if values.dtype.kind == "i" and values.min(initial=0) >= -(2**31) and values.max(initial=0) < 2**31:
        return values.astype(np.int32)
    return values


def decode_npz(data: bytes) -> tuple[ScheduleFile, RoundLoader]:
    """Decode an archive. Return the file model, whose rounds have no entries, and a function that loads a round."""
    try:
        with np.load(io.BytesIO(data), allow_pickle=False) as archive:
            arrays = {name: np.asarray(archive[name]) for name in archive.files if name in ARRAY_NAMES}
        header = str(arrays.pop("header"))
    except Exception as error:  # zipfile, its decompressors and NumPy raise many different exceptions on damaged data
        reason = shortened(" ".join(str(error).split())) or type(error).__name__
        raise ScheduleError(f"the .npz archive is damaged, or is not a schedule: {reason}") from None
    document = read_json(header)
    rounds = _find_rounds_in_header(document)
    for entries in rounds:
        entries.update({name: [] for name in ROUND_FIELD_SERIALIZERS})
    file = validate_document(document)
    if rounds:
        _check_arrays(arrays, len(rounds))

    def load_round(k: int, rows: int) -> MixingMatrix:
        span = slice(*arrays["offsets"][k : k + 2])
        target = arrays["target"][span]
        source = arrays["source"][span]
        if "denominator" in arrays:
            denominator = arrays["denominator"][span]
            if denominator.all():
                return MixingMatrix.from_quotients(rows, target, source, arrays["numerator"][span], denominator)
        return MixingMatrix.from_entries(rows, target, source, arrays["weight"][span])

    return file, load_round


def _find_rounds_in_header(document: Any) -> list[dict[str, Any]]:
    """Return the rounds of a parsed header in order. Malformed entries are left for the validator to report."""
    if not isinstance(document, dict):
        return []
    sections = [document, document.get("base")]
    teams = document.get("teams")
    if isinstance(teams, list):
        sections += teams
    rounds: list[dict[str, Any]] = []
    for section in sections:
        if isinstance(section, dict) and isinstance(section.get("rounds"), list):
            rounds.extend(entries for entries in section["rounds"] if isinstance(entries, dict))
    return rounds


def _check_arrays(arrays: dict[str, NDArray[Any]], num_rounds: int) -> None:
    needed = {"target", "source", "offsets"}
    if "numerator" in arrays or "denominator" in arrays:
        needed |= {"numerator", "denominator"}
    else:
        needed.add("weight")
    if "denominator" in arrays and (arrays["denominator"] == 0).any():
        needed.add("weight")
    if missing := needed - set(arrays):
        raise ScheduleError(f"the array {min(missing)} is missing")
    if "denominator" in arrays and (arrays["denominator"] < 0).any():
        raise ScheduleError("a denominator is negative; expected at least 1, or 0 where only a weight is given")
    for name, array in arrays.items():
        if name in INTEGER_ARRAY_NAMES:
            kind, dtype_description = "i", "integers"
        else:
            kind, dtype_description = "f", "floating-point numbers"
        size = num_rounds + 1 if name == "offsets" else arrays["target"].size
        if array.dtype.kind != kind or array.shape != (size,):
            raise ScheduleError(
                f"{name} has shape {array.shape} and dtype {array.dtype}; expected a list of {size} {dtype_description}"
            )
    offsets = arrays["offsets"].tolist()
    if offsets[0] != 0 or offsets[-1] != arrays["target"].size or offsets != sorted(offsets):
        raise ScheduleError(f"offsets should rise from 0 to {arrays['target'].size}, found {shortened(str(offsets))}")
