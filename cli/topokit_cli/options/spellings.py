"""Let each command accept the ways in which the other commands name a topology, a graph or an option.

An option that takes a list may also be repeated.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

FLAG_SYNONYMS = {"--output": "--out", "--steps": "--iterations", "--iterations": "--steps", "-T": "--steps"}
FLAG_SYNONYMS |= {"--help-all": "--help"}
SOURCE_FLAGS = ("--topology", "-t", "--graph")
PARAMETER_FLAGS = ("--param", "-p")


class ListOption(NamedTuple):
    """An option whose text lists several values."""

    flags: Sequence[str]
    separator: str


def normalize_flags(words: Sequence[str], takes_value: Mapping[str, bool], *, has_sources: bool) -> list[str]:
    """Rewrite the options that a command does not have in the form that it accepts.

    Parameters
    ----------
    takes_value : mapping
        Each flag of the command, and whether a value follows it.
    has_sources : bool
        Whether the command's arguments are topology names or files.

    Examples
    --------
    >>> normalize_flags(["-t", "ring-lattice", "-n", "8", "-p", "degree=4"], {"-n": True}, has_sources=True)
    ['ring-lattice:degree=4', '-n', '8']
    """
    all_flags = dict(takes_value)
    if has_sources:
        for flag in (*SOURCE_FLAGS, *PARAMETER_FLAGS):
            all_flags.setdefault(flag, True)
    synonyms = dict(FLAG_SYNONYMS)
    if "--learn" in words:  # otherwise, --degree could also mean the parameter of a topology
        synonyms["--degree"] = "--max-degree"
    result: list[str] = []
    source_index = None  # the position of the last name or file
    for word, *values in _group_flags_with_values(words, all_flags, synonyms):
        if values and word in SOURCE_FLAGS and word not in takes_value:
            word = values.pop()
        if source_index is not None and word in PARAMETER_FLAGS and "=" in "".join(values):  # train's -p takes a number
            result[source_index] += f":{values[0]}"
            continue
        if has_sources and not word.startswith("-"):
            source_index = len(result)
        result += [word, *values]
    return result


def merge_repeated_options(
    words: Sequence[str], takes_value: Mapping[str, bool], lists: Sequence[ListOption]
) -> list[str]:
    """Rewrite each repeated option that takes a list as one option with all values. The parser would keep the last.

    Examples
    --------
    >>> nodes = ListOption(["--nodes", "-n"], ",")
    >>> merge_repeated_options(["-n", "8", "ring", "--nodes=16,32"], {"-n": True, "--nodes": True}, [nodes])
    ['-n', '8,16,32', 'ring']
    """
    groups = list(_group_flags_with_values(words, takes_value, {}))
    for flags, separator in lists:
        occurrences = [group for group in groups if len(group) == 2 and group[0] in flags]
        if len(occurrences) < 2:
            continue
        values = dict.fromkeys(value for _, value in occurrences)
        occurrences[0][1] = separator.join(values)
        for later in occurrences[1:]:
            later.clear()
    return [word for group in groups for word in group]


def values_of_repeated_options(
    words: Sequence[str], takes_value: Mapping[str, bool], names: Mapping[str, str]
) -> dict[str, list[str]]:
    """Return the distinct values of each option that has several. `names` maps each flag to its option.

    Examples
    --------
    >>> values_of_repeated_options(["-n8", "ring", "-n", "16"], {"-n": True}, {"-n": "nodes"})
    {'nodes': ['8', '16']}
    """
    values: dict[str, dict[str, None]] = {}
    for flag, *rest in _group_flags_with_values(words, takes_value, {}):
        if flag in names and rest:
            values.setdefault(names[flag], {})[rest[0]] = None
    return {name: list(distinct) for name, distinct in values.items() if len(distinct) > 1}


def _group_flags_with_values(
    words: Sequence[str], takes_value: Mapping[str, bool], synonyms: Mapping[str, str]
) -> Iterator[list[str]]:
    """Yield each option together with its value, and each other word alone. Synonyms are replaced."""
    rest = list(words)
    while rest and rest[0] != "--":
        word = rest.pop(0)
        if word.startswith("--"):
            flag, equals, value = word.partition("=")
        else:
            flag, equals, value = word, "", ""
        if takes_value.get(word[:2]) and len(word) > 2:  # as in -n8
            yield [word[:2], word[2:]]
            continue
        if flag not in takes_value and synonyms.get(flag) in takes_value:
            flag = synonyms[flag]
        if takes_value.get(flag) and equals:
            yield [flag, value]
        elif takes_value.get(flag) and rest:
            yield [flag, rest.pop(0)]
        else:
            yield [flag + equals + value]
    if rest:
        yield rest
