"""Let each command accept the ways in which the other commands name a topology, a graph or an option.

An option that takes a list may also be repeated.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

FLAG_SYNONYMS = {"--output": "--out", "--steps": "--iterations", "--iterations": "--steps", "-T": "--steps"}
FLAG_SYNONYMS |= {"--help-all": "--help"}
TOPOLOGY_FLAGS = ("--topology", "-t")
GRAPH_FLAG = "--graph"
SOURCE_FLAGS = (*TOPOLOGY_FLAGS, GRAPH_FLAG)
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
    >>> normalize_flags(["--graph", "edges.csv", "-t", "matcha", "-p", "budget=0.3"], {}, has_sources=True)
    ['matcha:budget=0.3:graph=edges.csv']
    """
    all_flags = dict(takes_value)
    if has_sources:
        for flag in (*SOURCE_FLAGS, *PARAMETER_FLAGS):
            all_flags.setdefault(flag, True)
    synonyms = dict(FLAG_SYNONYMS)
    if "--learn" in words:  # otherwise, --degree could also mean the parameter of a topology
        synonyms["--degree"] = "--max-degree"
    groups = list(_group_flags_with_values(words, all_flags, synonyms))
    if has_sources:
        groups = _put_topologies_on_graph(_attach_parameters(groups))
    result: list[str] = []
    for word, *values in groups:
        is_argument = values and word in SOURCE_FLAGS and word not in takes_value
        result += values if is_argument else [word, *values]
    return result


def _is_source(group: list[str]) -> bool:
    """Return whether a group's last word is a name or a file."""
    if len(group) == 1:
        return not group[0].startswith("-")
    return group[0] in SOURCE_FLAGS


def _attach_parameters(groups: list[list[str]]) -> list[list[str]]:
    """Move the value of each ``--param`` into the name before it."""
    result = []
    last_name = None
    for group in groups:
        is_parameter = group[0] in PARAMETER_FLAGS and "=" in "".join(group[1:])  # train's -p takes a number
        if is_parameter and last_name is not None:
            last_name[-1] += f":{group[1]}"
            continue
        if _is_source(group) and group[0] != GRAPH_FLAG:
            last_name = group
        result.append(group)
    return result


def _put_topologies_on_graph(groups: list[list[str]]) -> list[list[str]]:
    """Move the graph into each name that takes one, such as ``matcha``, so that they mean what they do in `design`."""
    sources = list(filter(_is_source, groups))
    graph = _graph_among(sources)
    if graph is None or len(sources) < 2:
        return groups
    from topokit.building.find_topology import is_name, lacks_graph  # late, so that --help does not wait for NumPy

    names = [group for group in sources if group is not graph and lacks_graph(group[-1])]
    if not names:
        return groups
    file = graph[-1]
    require_graph_file(file)
    if is_name(file):  # the file has the name of a topology, or does not exist
        file = os.path.join(os.curdir, file)
    for name in names:
        name[-1] += f":graph={file}"
    return [group for group in groups if group is not graph]


def require_graph_file(file: str) -> None:
    """Refuse ``--graph -``. A graph's format is known only from the name of its file."""
    from topokit.errors import InputError

    if file == "-":
        raise InputError("--graph does not read standard input; save the graph as a file, such as edges.csv")


def _graph_among(sources: list[list[str]]) -> list[str] | None:
    """Return the last ``--graph``, or else the only argument beside ``--topology``, if that is a file."""
    graphs = [group for group in sources if group[0] == GRAPH_FLAG]
    if graphs:
        return graphs[-1]
    arguments = [group for group in sources if group[0] not in TOPOLOGY_FLAGS]
    if len(arguments) != 1:
        return None
    file = arguments[0][0]
    is_settings_file = file.lower().endswith(".toml")
    return arguments[0] if os.path.isfile(file) and not is_settings_file else None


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
