"""Matrices of measured bandwidths and latencies, written as the tables of a links file."""

from __future__ import annotations

import re

from topokit.errors import InputError
from topokit.files import Row, matrix_rows
from topokit.network.quantities import RATES, TIMES


def without_matrices(rows: list[Row], notes: list[str]) -> list[Row]:
    """Replace the matrices among the rows of a links file by a table of links, each from its row to its column."""
    others: list[Row] = []
    names: list[str] = []
    links: dict[tuple[str, str], tuple[int, dict[str, str]]] = {}
    k = 0
    while k < len(rows):
        line, (corner, *above) = rows[k]
        unit = next((word for word in re.split(r"[\s()\[\]]+", corner) if word in RATES | TIMES), "")
        matrix = matrix_rows(rows, k)
        if not matrix:
            beside = [cells[0] for _, cells in rows[k + 1 : k + 1 + len(above)]]
            if unit and {*beside} & {*above}:
                odd = (name for name in above + beside if not above.count(name) == beside.count(name) == 1)
                rule = "a matrix has the same names above and beside it, each once"
                raise InputError(f"line {line}: {rule}; see {next(odd, unit)!r}")
            others.append(rows[k])
            k += 1
            continue
        if others and len(others[-1][1]) == 1:
            notes.append(f"what stands above the header in line {line} was left out")
            others.pop()
        names = names or above
        for below, (source, *cells) in matrix:
            for target, cell in zip(above, cells, strict=False):
                if cell and target != source:
                    text = cell + unit if cell[-1].isdigit() else cell
                    what = "latency" if text.lstrip("0123456789.,eE+- ") in TIMES else "bandwidth"
                    links.setdefault((source, target), (below, {}))[1][what] = text
        k += 1 + len(matrix)
    if not links:
        return others
    given = {what for _, found in links.values() for what in found}
    if "bandwidth" not in given:
        raise InputError("a matrix of latencies needs one of bandwidths below it, with Mbit/s in its first cell")
    if "latency" not in given:
        notes.append("latencies were taken for 0; a second matrix, with ms in its first cell, gives them")
    if not all(map(str.isdecimal, names)) and not any(cells[0].lower() == "host" for _, cells in others):
        others += [(0, ["host", "nodes"]), *((0, [name, str(node)]) for node, name in enumerate(names))]
    others.append((0, ["from", "to", "bandwidth", "latency"]))
    return others + [
        (line, [*pair, found.get("bandwidth", ""), found.get("latency", "0s")]) for pair, (line, found) in links.items()
    ]
