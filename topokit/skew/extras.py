"""Leave out the totals, sizes and indices that reports print beside the label counts.

A class can equal such a column by chance, so the evidence of its values and of its heading is added up. With enough
evidence, the column is left out with a note. With some, an error asks the user. With less, it stays, with a note.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

import numpy as np

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.readers.table_extras import is_mean, is_total
from topokit.skew.tables import Counted
from topokit.text.columns import HEADINGS

DOUBTFUL = 1  # leads to an error
CERTAIN = 2  # leads to leaving out
NAMED = 4  # the evidence of a heading that cannot mean a class
MARGIN = 3  # the most columns at each end of a table that are tested together
ADDITIONS = 4  # a sum that holds over this many additions of nonzero numbers is no coincidence
MOST_ROUNDING = 0.1  # the largest relative error of a sum of rounded shares
STEADY = 0.05  # the largest relative range of a ratio that counts as constant
VARIED = 0.2  # the smallest range of shares, or relative range of sizes, that counts as a real difference

# A heading names a size if it has only these words, and one of SIZES, or "n" or "num" with one of PARTS.
SIZES = {"total", "totals", "sum", "size", "amount", "samples", "examples", "images", "instances", "len"}
NUMBERS = {"n", "num", "number", "count"}
PARTS = {"train", "test", "val", "data", "dataset", "sample", "classes", "labels"}
FILLERS = {"of", "all", "grand", "row", "per", "local", "client", "node", "class", "label"}
INDEX = re.compile(r"unnamed: \d+|#|([a-z]+[\W_])?(c?id|idx|index)")
DECLARED = {"column": re.compile("class|label"), "row": re.compile("node|client")}


class _Finding(NamedTuple):
    """A column that may not be a class, or a row that may not be a node."""

    place: int
    why: str
    evidence: int


def without_extras(found: Counted) -> Counted:
    """Return the counts without the rows and columns that are totals, sizes or indices, and with notes on those.

    Examples
    --------
    >>> counts = np.array([[9.0, 1, 10], [2, 5, 7], [3, 3, 6], [1, 8, 9]])
    >>> without_extras(Counted(counts, classes=["cat", "dog", "Menge"])).notes
    ['the column Menge was left out, because it is the sum of the others']
    """
    found = _without(found, _named_sizes(found.counts.T, found.names or ()), "row")
    if len(found.counts) < 2:
        return found
    found = _without(found, _indices(found), are_indices=True)
    found = _without(found, _named_sizes(found.counts, found.classes))
    found = _without(found, _named_means(found.counts, found.classes))
    if len(found.counts) > 3:  # two nodes need no topology, so the third of three rows is a node
        found = _without(found, _sums(found.counts.T), "row")
    counts = found.counts
    if counts.shape[1] < 3 or _has_no_skew(counts) or _whole_of(counts):
        return _without(found, _sums(counts))
    return _without(found, _sums(counts) or _sizes(counts) or _several_sizes(counts) or _inexact_sizes(counts))


def _without(found: Counted, findings: Sequence[_Finding], line: str = "column", are_indices: bool = False) -> Counted:
    """Leave out the rows or columns with enough evidence, and add notes. Raise `InputError` for a doubtful one."""
    counts, names, _, classes = found
    headings = classes if line == "column" else names or ()
    meaning = {"column": "class", "row": "node"}[line]
    places, notes = [], list(found.notes)
    for place, why, evidence in findings:
        heading = headings[place] if headings else ""
        called = f"{line} {place + 1} of the numbers"
        if heading:
            called = f"the {line} {heading[:40]}"
        is_declared = DECLARED[line].match(heading.casefold()) and evidence < NAMED
        evidence += _evidence_of_heading(heading, headings)
        if is_declared or evidence < DOUBTFUL:
            notes.append(f"{called} was read as a {meaning}, although it {why}")
        elif evidence < CERTAIN:
            raise InputError(
                f"{called} {why}, so it may not be a {meaning}; remove it, or give it a name that begins with "
                f"{meaning}_ if it is one; or name the columns, as in --header node,count,count,-"
            )
        else:
            places.append(place)
            notes.append(f"{called} was left out, because it {why}")
    kept = [heading for k, heading in enumerate(headings) if k not in places]
    if line == "row":
        return Counted(np.delete(counts, places, axis=0), kept or None, notes, classes)
    if are_indices and places and names is None:
        names = [f"{number:.0f}" for number in counts[:, places[0]]]
    return Counted(np.delete(counts, places, axis=1), names, notes, kept)


def _evidence_of_heading(heading: str, headings: Sequence[str]) -> int:
    """Return 1 if a heading suggests that its column is no class, -1 if it is numbered like the classes, or else 0."""
    if _is_numbered(heading, headings):
        return -1
    is_odd = _common_stem(headings) is not None
    is_number = heading.casefold() in NUMBERS and heading != "N"  # "N" is often a large class: normal, or negative
    is_hint = _is_sum(heading) or is_number or bool(HEADINGS["node"].fullmatch(heading))
    return 1 if is_odd or is_hint else 0


def _stem(heading: str) -> str | None:
    """Return the text before the number that ends a heading, or None if there is no such number."""
    stem = heading.removesuffix(".0").rstrip("0123456789")
    return None if stem == heading else stem


def _common_stem(headings: Sequence[str]) -> str | None:
    """Return the stem of numbered headings such as class0 and class1, if at least half of all are numbered so."""
    stems = Counter(stem for stem in map(_stem, headings) if stem is not None)
    if not stems:
        return None
    stem, times = stems.most_common(1)[0]
    if times > 1 and 2 * times >= len(headings):
        return stem
    return None


def _is_numbered(heading: str, headings: Sequence[str]) -> bool:
    return _stem(heading) is not None and _stem(heading) == _common_stem(headings)


def _is_sum(heading: str) -> bool:
    return is_total(heading) and not is_mean(heading)


def _is_size(heading: str) -> bool:
    """Return whether a heading can only mean a number of samples. "N", "ALL" and "train" are classes in some data."""
    words = {word.casefold() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+|\d+", heading)}
    if not words <= SIZES | NUMBERS | PARTS | FILLERS:
        return False
    return bool(words & SIZES or (words & NUMBERS and words & PARTS))


def _named_sizes(counts: FloatArray, headings: Sequence[str]) -> list[_Finding]:
    """Find the columns with the heading of a size. A word such as "All" counts only above the largest numbers."""
    is_largest = (counts == counts.max(axis=1, keepdims=True, initial=0)).all(axis=0)
    return [
        _Finding(place, "is named like a total or a size", NAMED)
        for place, heading in enumerate(headings)
        if _is_size(heading) or (_is_sum(heading) and is_largest[place])
    ]


def _named_means(counts: FloatArray, headings: Sequence[str]) -> list[_Finding]:
    """Find the columns that are called "Average" or the like, and hold the mean of the others up to rounding."""
    if counts.shape[1] < 3:
        return []
    return [
        _Finding(place, "is the mean of the others", NAMED)
        for place, heading in enumerate(headings)
        if is_mean(heading) and np.abs(counts[:, place] - counts.mean(axis=1)).max() <= _rounding(counts[:, [place]])
    ]


def _indices(found: Counted) -> list[_Finding]:
    """Find the columns that number the rows."""
    counts = found.counts
    headings = found.classes
    # If a total includes all columns, or all nodes have the same size, a column that counts up does so by chance.
    if counts.shape[1] < 3 or _sums(counts) or not np.ptp(counts.sum(axis=1)):
        return []
    steps = np.diff(np.sort(counts, axis=0), axis=0)
    findings = []
    is_distinct = (steps > 0).all(axis=0)
    is_integer = (counts % 1 == 0).all(axis=0)
    for place in np.flatnonzero(is_distinct & is_integer).tolist():
        if headings and INDEX.fullmatch(headings[place].casefold()):
            findings.append(_Finding(place, "is named like an index", NAMED))
            continue
        evidence = _evidence_of_index(found, place)
        if not evidence:
            continue
        if found.names is not None:  # nodes that have names need no index
            evidence -= 1
        findings.append(_Finding(place, "seems to number the nodes", evidence))
    return findings


def _evidence_of_index(found: Counted, place: int) -> int:
    """Return how surely a column of distinct whole numbers is an index."""
    column = found.counts[:, place]
    headings = found.classes
    is_usual_place = place == 0 and found.names is None and not (headings and _is_numbered(headings[0], headings))
    is_gapless = np.ptp(column) == len(column) - 1
    starts_at_0_or_1 = column.min() <= 1
    evidence = DOUBTFUL
    if is_usual_place:
        evidence += 1
    if is_gapless and starts_at_0_or_1 and len(column) > 2 and (np.diff(column) == 1).all():
        return evidence + 1 if len(column) > 3 else evidence
    if is_gapless and len(column) > 4:  # in another order, or from another start
        return evidence + 1 if starts_at_0_or_1 else evidence
    # A first column with its own heading beside numbered classes holds ids, unless it holds sizes.
    is_beside_classes = is_usual_place and headings and all(_is_numbered(name, headings) for name in headings[1:3])
    if is_beside_classes and not _is_size(headings[0]) and not _sizes(found.counts):
        return DOUBTFUL
    return 0


def _rounding(counts: FloatArray) -> float:
    """Return the largest likely error in the sum of a row, if its numbers were rounded to their last digit."""
    unit = next((unit for unit in (1, 0.1, 0.01, 0.001) if np.allclose(counts / unit, np.round(counts / unit))), 1e-4)
    return float(unit * np.sqrt(counts.shape[1]))


def _is_whole(counts: FloatArray) -> bool:
    return not (counts % 1).any()


def _has_no_skew(counts: FloatArray) -> bool:
    """Return whether all rows are proportional. One column is then often the sum of the others, and does no harm."""
    return np.allclose(counts * counts.sum(), np.outer(counts.sum(axis=1), counts.sum(axis=0)))


def _sums(counts: FloatArray) -> list[_Finding]:
    """Find the column that is the sum of all others."""
    if counts.shape[1] < 3 or _has_no_skew(counts):
        return []
    place = int(counts.sum(axis=0).argmax())
    others = np.delete(counts, place, axis=1)
    error = 0 if _is_whole(counts) else _rounding(counts)
    if not np.allclose(others.sum(axis=1), counts[:, place], rtol=0, atol=min(error, MOST_ROUNDING * counts.max())):
        return []
    additions = np.maximum(np.count_nonzero(np.unique(others, axis=0), axis=1) - 1, 0).sum()
    return [_Finding(place, "is the sum of the others", CERTAIN if additions >= ADDITIONS else DOUBTFUL)]


def _whole_of(shares: FloatArray) -> int | None:
    """Return 1 or 100 if all rows have that sum up to rounding, and otherwise None."""
    sums = shares.sum(axis=1)
    error = _rounding(shares)
    for total in (1, 100):
        if np.abs(sums - total).max() <= min(error, MOST_ROUNDING * total):
            return total
    return None


def _evidence_of_shares(shares: FloatArray, beside: FloatArray) -> int:
    """Return how surely some columns are shares or percentages, so that the columns `beside` them are no classes."""
    whole = _whole_of(shares)
    if whole is None or not beside.any():
        return 0
    if whole == 1 or not _is_whole(shares):
        return CERTAIN
    # Whole percentages resemble counts. Similar nodes often have about 100 samples in some of their classes.
    is_skewed = np.ptp(shares, axis=0).max() > 10
    min_size = 50 if is_skewed else 110
    has_column_without_zeros = beside.all(axis=0).any()
    if not has_column_without_zeros or beside.max() < min_size:
        return 0
    if is_skewed and len(np.unique(shares, axis=0)) > 5:
        return CERTAIN
    return DOUBTFUL


def _sizes(counts: FloatArray) -> list[_Finding]:
    """Find the column that has other units than the rest: sizes beside shares, or fractions beside whole counts."""
    rest = counts.sum(axis=1, keepdims=True) - counts
    for whole in (1, 100):
        place = int(np.abs(rest - whole).max(axis=0).argmin())
        evidence = _evidence_of_shares(np.delete(counts, place, axis=1), counts[:, [place]])
        if evidence:
            return [_Finding(place, "stands beside shares that are complete without it", evidence)]
    fractional = np.flatnonzero((counts % 1).any(axis=0))
    if len(fractional) == 1:
        return [_Finding(int(fractional[0]), "has fractions, unlike the others", DOUBTFUL)]
    return []


def _several_sizes(counts: FloatArray) -> list[_Finding]:
    """Find two or more columns at the ends, if those between them are complete shares, or have their sum among them."""
    width = counts.shape[1]
    for left, right in sorted(product(range(MARGIN + 1), repeat=2), key=sum):
        if not 2 <= left + right <= width - 2:
            continue
        places = [*range(left), *range(width - right, width)]
        inner = counts[:, left : width - right]
        outer = counts[:, places]
        if _evidence_of_shares(inner, outer) == CERTAIN:
            return [_Finding(place, "stands beside shares that are complete without it", CERTAIN) for place in places]
        is_sum = (outer == inner.sum(axis=1, keepdims=True)).all(axis=0)
        # Many groups of columns are tried, so only a sum over many rows counts.
        if is_sum.any() and np.count_nonzero(np.unique(inner, axis=0)) >= len(counts) + 2 * ADDITIONS:
            findings = []
            for place, is_row_total in zip(places, is_sum, strict=True):
                if is_row_total:
                    findings.append(_Finding(place, "is the sum of the classes", CERTAIN))
                else:
                    findings.append(_Finding(place, "is not part of the rows' totals", DOUBTFUL))
            return findings
    return []


def _inexact_sizes(counts: FloatArray) -> list[_Finding]:
    """Find a size that is not the sum of the others, because it includes test samples or further classes.

    A majority class can also exceed all others together, so that alone only leads to a note.
    """
    place = int(counts.sum(axis=0).argmax())
    column = counts[:, place]
    others = np.delete(counts, place, axis=1)
    if _is_proportional(column, others):
        return [_Finding(place, "is proportional to the sum of the others", DOUBTFUL)]
    if (column >= others.sum(axis=1)).all():
        return [_Finding(place, "is at least the sum of the others in every row, like a size", 0)]
    return []


def _is_proportional(column: FloatArray, others: FloatArray) -> bool:
    """Return whether a column follows the sums of the others, although the nodes differ in size and in their labels."""
    sums = others.sum(axis=1)
    if len(sums) < 4 or not sums.all():
        return False
    nodes_differ = np.ptp(sums) > VARIED * sums.max() and np.ptp(others / sums[:, None], axis=0).max() > VARIED
    ratios = column / sums
    return bool(nodes_differ and np.ptp(ratios) <= STEADY * ratios.max())
