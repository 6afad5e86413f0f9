"""Split a heading into its words, and tell from them whether it names a total."""

from __future__ import annotations

import re

WORD_BOUNDARY_PATTERN = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])")
# These words follow the one that says what a column holds.
NUMBERING_WORDS = {"id", "idx", "index", "no", "nr", "num", "number"}
# With one of these, a heading names a figure about a quantity, as in "bytes_per_round" or "max_latency".
DERIVING_WORDS = {"per", "of", "n", "num", "number", "total", "sum", "first", "last", "max"}
DERIVING_WORDS |= {"std", "stdev", "stddev", "sd", "mdev", "var", "variance", "jitter"}
PERCENTILE_PATTERN = re.compile(r"p[0-9]+")

TOTAL_WORDS = {"total", "totals", "sum", "sums"}
SIZE_WORDS = {"size", "amount", "samples", "examples", "images", "instances", "len"}
COUNTING_WORDS = {"n", "num", "number", "count", "counts", "cnt"}
# What a size counts. Alone, these words may also name a class.
COUNTED_WORDS = {"sample", "example", "image", "instance", "data", "dataset", "classes", "labels", "obs", "entries"}
COUNTED_WORDS |= {noun + ending for noun in ("record", "row", "observation", "item", "point") for ending in ("", "s")}
SIZE_QUALIFIERS = {"grand", "col", "column", "local", "train", "training", "test", "val", "client", "node", "of", "per"}
# Sizes such as "nsamples", whose words are not separated, and "n_train", which has only a qualifier.
SHORT_SIZE_PATTERN = re.compile(
    r"(?i)(total|local|train|test|val|data(set)?|sample|client|node|n|num|number|of){1,4}"
    r"(total|size|amount|samples|examples|images|instances|len)"
    r"|(n|num|number)[\W_]?(of[\W_])?(train|test|val|data|classes|labels)"
)


def heading_words(heading: str) -> list[str]:
    """Return the words of a heading, in lower case.

    Examples
    --------
    >>> heading_words("Total Records"), heading_words("commRound_idx")
    (['total', 'records'], ['comm', 'round', 'idx'])
    """
    return [word.lower() for word in WORD_BOUNDARY_PATTERN.split(heading[:80]) if word]


def main_word(heading: str) -> str:
    """Return the word that says what a column holds: the last one, apart from words such as "id".

    Examples
    --------
    >>> [main_word(heading) for heading in ("comm_round", "global step no", "round_trip", "bytes_per_round")]
    ['round', 'step', 'trip', '']
    """
    words = heading_words(heading)
    while words and words[-1] in NUMBERING_WORDS:
        words.pop()
    if not words or not DERIVING_WORDS.isdisjoint(words) or any(map(PERCENTILE_PATTERN.fullmatch, words)):
        return ""
    return words[-1]


def is_total_heading(heading: str) -> bool:
    """Return whether all words of a heading belong to a total or a size, so that it names no class and no node.

    Examples
    --------
    >>> [is_total_heading(heading) for heading in ("row_total", "sample_count", "train size", "train", "cat_count")]
    [True, True, True, False, False]
    """
    if SHORT_SIZE_PATTERN.fullmatch(heading[:80]):
        return True
    words = set(heading_words(heading))
    if not words <= TOTAL_WORDS | SIZE_WORDS | COUNTING_WORDS | COUNTED_WORDS | SIZE_QUALIFIERS:
        return False
    counts_something = bool(words & COUNTING_WORDS and words & COUNTED_WORDS)
    return counts_something or bool(words & (TOTAL_WORDS | SIZE_WORDS))


def names_a_total(cell: str) -> bool:
    """Return whether a cell such as "Total" or "row_sum" stands for a total where a node's name is expected."""
    return not TOTAL_WORDS.isdisjoint(heading_words(cell)) and is_total_heading(cell)
