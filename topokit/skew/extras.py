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

from topokit.errors import InputError, join_with_and, warn_user
from topokit.matrix import FloatArray
from topokit.readers.table_extras import is_mean_label, is_total_label
from topokit.skew.tables import RawLabelCounts
from topokit.text.columns import HEADING_PATTERNS, IGNORED_ROLE, format_header_option

WEAK_EVIDENCE = 1  # leads to an error
STRONG_EVIDENCE = 2  # leads to leaving out
HEADING_EVIDENCE = 4  # the evidence of a heading that cannot mean a class
MAX_EXTRA_COLUMNS_PER_SIDE = 3  # the most columns at each end of a table that are tested together
MIN_ADDITIONS_FOR_SUM = 4  # a sum that holds over this many additions of nonzero numbers is no coincidence
MAX_ROUNDING_ERROR = 0.1  # the largest relative error of a sum of rounded shares
MAX_RATIO_SPREAD = 0.05  # the largest relative range of a ratio that counts as constant
MIN_NODE_SPREAD = 0.2  # the smallest range of shares, or relative range of sizes, that counts as a real difference

# A heading names a size if it has only these words, and either a size word, or a count word with a dataset word.
SIZE_WORDS = {"total", "totals", "sum", "size", "amount", "samples", "examples", "images", "instances", "len"}
COUNT_WORDS = {"n", "num", "number", "count"}
DATASET_WORDS = {"train", "test", "val", "data", "dataset", "sample", "classes", "labels"}
FILLER_WORDS = {"of", "all", "grand", "row", "per", "local", "client", "node", "class", "label"}
INDEX_HEADING_PATTERN = re.compile(r"unnamed: \d+|#|([a-z]+[\W_])?(c?id|idx|index)")
DATA_HEADING_PREFIXES = {"column": re.compile("class|label"), "row": re.compile("node|client")}


class _SuspectedExtra(NamedTuple):
    """A column that may not be a class, or a row that may not be a node."""

    place: int
    why: str
    evidence: int


def drop_totals_and_indices(raw: RawLabelCounts) -> RawLabelCounts:
    """Return the counts without the rows and columns that are totals, sizes or indices, and with notes on those.

    Examples
    --------
    >>> counts = np.array([[9.0, 1, 10], [2, 5, 7], [3, 3, 6], [1, 8, 9]])
    >>> drop_totals_and_indices(RawLabelCounts(counts, classes=["cat", "dog", "Menge"])).notes
    ['the column Menge was left out, because it is the sum of the others']
    """
    raw = _drop_all_suspected_extras(raw)
    # The columns of a transposed file are the rows of the counts.
    axis, headings = ("row", raw.names or ()) if _is_transposed(raw) else ("column", raw.classes)
    odd_places = _find_odd_headings(headings, axis)
    if axis == "row":  # "server" may be a node, but a column such as "seed" has one value for all classes
        odd_places = [place for place in odd_places if not np.ptp(raw.counts[place])]
    header_advice = _advise_header(_remove_places(raw, odd_places, axis))
    if raw.doubt:
        raise InputError(raw.doubt + header_advice)
    if not odd_places:
        return raw
    odd_headings = join_with_and([headings[place][:40] for place in odd_places], most=4)
    others, advice = "classes", "if a column is a class, begin its name with class_; otherwise remove it"
    if axis == "row":  # with another name, a node would no longer match that of the graph
        others, advice = "nodes", "if a column is not a node, remove it"
    note = (
        f"unlike the other {others} of the label counts, {odd_headings} {'is' if len(odd_places) == 1 else 'are'} not "
        f"numbered; {advice}{header_advice}"
    )
    warn_user(note)
    return raw._replace(notes=[*raw.notes, note])


def _is_transposed(raw: RawLabelCounts) -> bool:
    """Return whether the user's file has one row per class."""
    return any(column.role == "label" for column in raw.columns)


def _find_odd_headings(headings: Sequence[str], axis: str) -> list[int]:
    """Find the headings such as "seed" beside class_0 and class_1. They stay, because "other" would be a class."""
    stem = _common_heading_prefix(headings)
    if stem is None:
        return []
    return [
        place
        for place, heading in enumerate(headings)
        if _strip_trailing_number(heading) != stem and not DATA_HEADING_PREFIXES[axis].match(heading.casefold())
    ]


def _advise_header(raw: RawLabelCounts) -> str:
    """Return the end of a message, with the ``--header`` that gives these counts. It is empty if none does."""
    ignored = [column.heading[:40] for column in raw.columns if column.role == IGNORED_ROLE]
    if not ignored:
        return ""
    option = format_header_option([column.role for column in raw.columns])
    return f", or ignore {join_with_and(ignored, most=6)} with {option}"


def _drop_all_suspected_extras(raw: RawLabelCounts) -> RawLabelCounts:
    raw = _drop_suspected_extras(raw, _find_sizes_by_heading(raw.counts.T, raw.names or ()), "row")
    if len(raw.counts) < 2:
        return raw
    raw = _drop_suspected_extras(raw, _find_index_columns(raw), are_indices=True)
    raw = _drop_suspected_extras(raw, _find_sizes_by_heading(raw.counts, raw.classes))
    raw = _drop_suspected_extras(raw, _find_means_by_heading(raw.counts, raw.classes))
    if len(raw.counts) > 3:  # two nodes need no topology, so the third of three rows is a node
        raw = _drop_suspected_extras(raw, _find_sum_column(raw.counts.T), "row")
    counts = raw.counts
    if counts.shape[1] < 3 or _rows_are_proportional(counts) or _row_total_if_shares(counts):
        return _drop_suspected_extras(raw, _find_sum_column(counts))
    return _drop_suspected_extras(
        raw,
        _find_sum_column(counts)
        or _find_size_column(counts)
        or _find_several_size_columns(counts)
        or _find_inexact_size_column(counts),
    )


def _drop_suspected_extras(
    raw: RawLabelCounts, findings: Sequence[_SuspectedExtra], axis: str = "column", are_indices: bool = False
) -> RawLabelCounts:
    """Leave out the rows or columns with enough evidence, and add notes.

    A doubtful one is left out too, so that the error about it can advise a header that also ignores later findings.
    """
    headings = raw.classes if axis == "column" else raw.names or ()
    doubt = raw.doubt
    meaning = {"column": "class", "row": "node"}[axis]
    places, notes = [], list(raw.notes)
    for place, why, evidence in findings:
        heading = headings[place] if headings else ""
        subject = f"{axis} {place + 1} of the numbers"
        if heading:
            subject = f"the {axis} {heading[:40]}"
        is_declared = DATA_HEADING_PREFIXES[axis].match(heading.casefold()) and evidence < HEADING_EVIDENCE
        evidence += _evidence_from_heading(heading, headings)
        if is_declared or evidence < WEAK_EVIDENCE:
            notes.append(f"{subject} was read as a {meaning}, although it {why}")
        elif evidence < STRONG_EVIDENCE:
            places.append(place)
            doubt = doubt or (
                f"{subject} {why}, so it may not be a {meaning}; if it is one, give it a name that begins with "
                f"{meaning}_; otherwise remove it"
            )
        else:
            places.append(place)
            notes.append(f"{subject} was left out, because it {why}")
    raw = raw._replace(notes=notes, doubt=doubt)
    if are_indices and places and raw.names is None:
        names = [f"{number:.0f}" for number in raw.counts[:, places[0]]]
        return _remove_places(raw._replace(names=names), places, axis, first_role="node")
    return _remove_places(raw, places, axis)


def _remove_places(
    raw: RawLabelCounts, places: Sequence[int], axis: str, first_role: str = IGNORED_ROLE
) -> RawLabelCounts:
    """Remove rows or columns of the counts, and ignore them in the user's table. The first one gets `first_role`."""
    if not places:
        return raw
    columns = list(raw.columns)
    if _is_transposed(raw) != (axis == "row"):
        columns = []  # a header cannot leave out a row of the table
    count_columns = [k for k, column in enumerate(columns) if column.role == "count"]
    for place, k in enumerate(count_columns):
        if place in places:
            columns[k] = columns[k]._replace(role=first_role if place == places[0] else IGNORED_ROLE)
    if axis == "row":
        names = [name for k, name in enumerate(raw.names or ()) if k not in places]
        return raw._replace(counts=np.delete(raw.counts, places, axis=0), names=names or None, columns=columns)
    classes = [heading for k, heading in enumerate(raw.classes) if k not in places]
    return raw._replace(counts=np.delete(raw.counts, places, axis=1), classes=classes, columns=columns)


def _evidence_from_heading(heading: str, headings: Sequence[str]) -> int:
    """Return 1 if a heading suggests that its column is no class, -1 if it is numbered like the classes, or else 0."""
    if _is_numbered_class_heading(heading, headings):
        return -1
    others_are_numbered = _common_heading_prefix(headings) is not None
    is_number = heading.casefold() in COUNT_WORDS and heading != "N"  # "N" is often a large class: normal, or negative
    is_hint = _is_sum_heading(heading) or is_number or bool(HEADING_PATTERNS["node"].fullmatch(heading))
    return 1 if others_are_numbered or is_hint else 0


def _strip_trailing_number(heading: str) -> str | None:
    """Return the text before the number that ends a heading, or None if there is no such number."""
    stem = heading.removesuffix(".0").rstrip("0123456789")
    return None if stem == heading else stem


def _common_heading_prefix(headings: Sequence[str]) -> str | None:
    """Return the stem of numbered headings such as class0 and class1, if at least half of all are numbered so."""
    stems = Counter(stem for stem in map(_strip_trailing_number, headings) if stem is not None)
    if not stems:
        return None
    stem, times = stems.most_common(1)[0]
    if times > 1 and 2 * times >= len(headings):
        return stem
    return None


def _is_numbered_class_heading(heading: str, headings: Sequence[str]) -> bool:
    return _strip_trailing_number(heading) is not None and _strip_trailing_number(heading) == _common_heading_prefix(
        headings
    )


def _is_sum_heading(heading: str) -> bool:
    return is_total_label(heading) and not is_mean_label(heading)


def _is_size_heading(heading: str) -> bool:
    """Return whether a heading can only mean a number of samples. "N", "ALL" and "train" are classes in some data."""
    words = {word.casefold() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+|\d+", heading)}
    if not words <= SIZE_WORDS | COUNT_WORDS | DATASET_WORDS | FILLER_WORDS:
        return False
    return bool(words & SIZE_WORDS or (words & COUNT_WORDS and words & DATASET_WORDS))


def _find_sizes_by_heading(counts: FloatArray, headings: Sequence[str]) -> list[_SuspectedExtra]:
    """Find the columns with the heading of a size. A word such as "All" counts only above the largest numbers."""
    is_largest = (counts == counts.max(axis=1, keepdims=True, initial=0)).all(axis=0)
    return [
        _SuspectedExtra(place, "is named like a total or a size", HEADING_EVIDENCE)
        for place, heading in enumerate(headings)
        if _is_size_heading(heading) or (_is_sum_heading(heading) and is_largest[place])
    ]


def _find_means_by_heading(counts: FloatArray, headings: Sequence[str]) -> list[_SuspectedExtra]:
    """Find the columns that are called "Average" or the like, and hold the mean of the others up to rounding."""
    if counts.shape[1] < 3:
        return []
    return [
        _SuspectedExtra(place, "is the mean of the others", HEADING_EVIDENCE)
        for place, heading in enumerate(headings)
        if is_mean_label(heading)
        and np.abs(counts[:, place] - counts.mean(axis=1)).max() <= _row_sum_rounding_error(counts[:, [place]])
    ]


def _find_index_columns(raw: RawLabelCounts) -> list[_SuspectedExtra]:
    """Find the columns that number the rows."""
    counts = raw.counts
    headings = raw.classes
    # If a total includes all columns, or all nodes have the same size, a column that counts up does so by chance.
    if counts.shape[1] < 3 or _find_sum_column(counts) or not np.ptp(counts.sum(axis=1)):
        return []
    steps = np.diff(np.sort(counts, axis=0), axis=0)
    findings = []
    is_distinct = (steps > 0).all(axis=0)
    is_integer = (counts % 1 == 0).all(axis=0)
    for place in np.flatnonzero(is_distinct & is_integer).tolist():
        if headings and INDEX_HEADING_PATTERN.fullmatch(headings[place].casefold()):
            findings.append(_SuspectedExtra(place, "is named like an index", HEADING_EVIDENCE))
            continue
        evidence = _evidence_of_index(raw, place)
        if not evidence:
            continue
        if raw.names is not None:  # nodes that have names need no index
            evidence -= 1
        findings.append(_SuspectedExtra(place, "seems to number the nodes", evidence))
    return findings


def _evidence_of_index(raw: RawLabelCounts, place: int) -> int:
    """Return how surely a column of distinct whole numbers is an index."""
    column = raw.counts[:, place]
    headings = raw.classes
    is_usual_place = (
        place == 0 and raw.names is None and not (headings and _is_numbered_class_heading(headings[0], headings))
    )
    is_gapless = np.ptp(column) == len(column) - 1
    starts_at_0_or_1 = column.min() <= 1
    evidence = WEAK_EVIDENCE
    if is_usual_place:
        evidence += 1
    if is_gapless and starts_at_0_or_1 and len(column) > 2 and (np.diff(column) == 1).all():
        return evidence + 1 if len(column) > 3 else evidence
    if is_gapless and len(column) > 4:  # in another order, or from another start
        return evidence + 1 if starts_at_0_or_1 else evidence
    # A first column with its own heading beside numbered classes holds ids, unless it holds sizes.
    is_beside_classes = (
        is_usual_place and headings and all(_is_numbered_class_heading(name, headings) for name in headings[1:3])
    )
    if is_beside_classes and not _is_size_heading(headings[0]) and not _find_size_column(raw.counts):
        return WEAK_EVIDENCE
    return 0


def _row_sum_rounding_error(counts: FloatArray) -> float:
    """Return the largest likely error in the sum of a row, if its numbers were rounded to their last digit."""
    unit = next((unit for unit in (1, 0.1, 0.01, 0.001) if np.allclose(counts / unit, np.round(counts / unit))), 1e-4)
    return float(unit * np.sqrt(counts.shape[1]))


def _are_all_integers(counts: FloatArray) -> bool:
    return not (counts % 1).any()


def _rows_are_proportional(counts: FloatArray) -> bool:
    """Return whether all rows are proportional. One column is then often the sum of the others, and does no harm."""
    return np.allclose(counts * counts.sum(), np.outer(counts.sum(axis=1), counts.sum(axis=0)))


def _find_sum_column(counts: FloatArray) -> list[_SuspectedExtra]:
    """Find the column that is the sum of all others."""
    if counts.shape[1] < 3 or _rows_are_proportional(counts):
        return []
    place = int(counts.sum(axis=0).argmax())
    others = np.delete(counts, place, axis=1)
    error = 0 if _are_all_integers(counts) else _row_sum_rounding_error(counts)
    if not np.allclose(
        others.sum(axis=1), counts[:, place], rtol=0, atol=min(error, MAX_ROUNDING_ERROR * counts.max())
    ):
        return []
    additions = np.maximum(np.count_nonzero(np.unique(others, axis=0), axis=1) - 1, 0).sum()
    return [
        _SuspectedExtra(
            place, "is the sum of the others", STRONG_EVIDENCE if additions >= MIN_ADDITIONS_FOR_SUM else WEAK_EVIDENCE
        )
    ]


def _row_total_if_shares(shares: FloatArray) -> int | None:
    """Return 1 or 100 if all rows have that sum up to rounding, and otherwise None."""
    sums = shares.sum(axis=1)
    error = _row_sum_rounding_error(shares)
    for total in (1, 100):
        if np.abs(sums - total).max() <= min(error, MAX_ROUNDING_ERROR * total):
            return total
    return None


def _evidence_of_shares(shares: FloatArray, beside: FloatArray) -> int:
    """Return how surely some columns are shares or percentages, so that the columns `beside` them are no classes."""
    row_total = _row_total_if_shares(shares)
    if row_total is None or not beside.any():
        return 0
    if row_total == 1 or not _are_all_integers(shares):
        return STRONG_EVIDENCE
    # Whole percentages resemble counts. Similar nodes often have about 100 samples in some of their classes.
    is_skewed = np.ptp(shares, axis=0).max() > 10
    min_size = 50 if is_skewed else 110
    has_column_without_zeros = beside.all(axis=0).any()
    if not has_column_without_zeros or beside.max() < min_size:
        return 0
    if is_skewed and len(np.unique(shares, axis=0)) > 5:
        return STRONG_EVIDENCE
    return WEAK_EVIDENCE


def _find_size_column(counts: FloatArray) -> list[_SuspectedExtra]:
    """Find the column that has other units than the rest: sizes beside shares, or fractions beside whole counts."""
    rest = counts.sum(axis=1, keepdims=True) - counts
    for row_total in (1, 100):
        place = int(np.abs(rest - row_total).max(axis=0).argmin())
        evidence = _evidence_of_shares(np.delete(counts, place, axis=1), counts[:, [place]])
        if evidence:
            return [_SuspectedExtra(place, "stands beside shares that are complete without it", evidence)]
    fractional = np.flatnonzero((counts % 1).any(axis=0))
    if len(fractional) == 1:
        return [_SuspectedExtra(int(fractional[0]), "has fractions, unlike the others", WEAK_EVIDENCE)]
    return []


def _find_several_size_columns(counts: FloatArray) -> list[_SuspectedExtra]:
    """Find two or more columns at the ends, if those between them are complete shares, or have their sum among them."""
    width = counts.shape[1]
    for left, right in sorted(product(range(MAX_EXTRA_COLUMNS_PER_SIDE + 1), repeat=2), key=sum):
        if not 2 <= left + right <= width - 2:
            continue
        places = [*range(left), *range(width - right, width)]
        inner = counts[:, left : width - right]
        outer = counts[:, places]
        if _evidence_of_shares(inner, outer) == STRONG_EVIDENCE:
            return [
                _SuspectedExtra(place, "stands beside shares that are complete without it", STRONG_EVIDENCE)
                for place in places
            ]
        is_sum = (outer == inner.sum(axis=1, keepdims=True)).all(axis=0)
        # Many groups of columns are tried, so only a sum over many rows counts.
        if is_sum.any() and np.count_nonzero(np.unique(inner, axis=0)) >= len(counts) + 2 * MIN_ADDITIONS_FOR_SUM:
            findings = []
            for place, is_row_total in zip(places, is_sum, strict=True):
                if is_row_total:
                    findings.append(_SuspectedExtra(place, "is the sum of the classes", STRONG_EVIDENCE))
                else:
                    findings.append(_SuspectedExtra(place, "is not part of the rows' totals", WEAK_EVIDENCE))
            return findings
    return []


def _find_inexact_size_column(counts: FloatArray) -> list[_SuspectedExtra]:
    """Find a size that is not the sum of the others, because it includes test samples or further classes.

    A majority class can also exceed all others together, so that alone only leads to a note.
    """
    place = int(counts.sum(axis=0).argmax())
    column = counts[:, place]
    others = np.delete(counts, place, axis=1)
    if _is_proportional_to_row_sums(column, others):
        return [_SuspectedExtra(place, "is proportional to the sum of the others", WEAK_EVIDENCE)]
    if (column >= others.sum(axis=1)).all():
        return [_SuspectedExtra(place, "is at least the sum of the others in every row, like a size", 0)]
    return []


def _is_proportional_to_row_sums(column: FloatArray, others: FloatArray) -> bool:
    """Return whether a column follows the sums of the others, although the nodes differ in size and in their labels."""
    sums = others.sum(axis=1)
    if len(sums) < 4 or not sums.all():
        return False
    nodes_differ = (
        np.ptp(sums) > MIN_NODE_SPREAD * sums.max() and np.ptp(others / sums[:, None], axis=0).max() > MIN_NODE_SPREAD
    )
    ratios = column / sums
    return bool(nodes_differ and np.ptp(ratios) <= MAX_RATIO_SPREAD * ratios.max())
