"""The one rule that decides which node a row, a link, a host or a rank is.

Names decide if both sides have them, and a graph's ids count as well as its labels. Positions decide only if one side
has no names, with a note if the other side has, which for a user's graph is a warning. Names that count up, such as
client_0 and client_1, need no note. Names that match in part are an error, and so are positions for the named nodes of
an edge list, which has no order.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from numbers import Integral
from typing import Any, NamedTuple, TypeAlias
from unicodedata import normalize

from topokit.errors import InputError, did_you_mean, join_with_and
from topokit.system.pickling import PickledWithoutCaches

Name: TypeAlias = int | str
NamePair: TypeAlias = tuple[Name, Name]
# Float columns write integers as "1.0"; "07" is a name, not an integer.
INTEGER_PATTERN = re.compile(r"(-?(?:0|[1-9][0-9]{0,17}))(?:\.0+)?")
SCIENTIFIC_INTEGER_PATTERN = re.compile(r"[0-9](\.[0-9]+)?[eE]\+0[0-9]")  # as numpy.savetxt writes integers
PREFIX_AND_NUMBER_PATTERN = re.compile(r"([^0-9]*)([0-9]{1,18})")
MAX_NAMES_IN_MESSAGE = 4  # the most names that a message lists
NAME_WITH_ID = "{name} (id {id})"
ID_BEFORE_NAME = "{id}: {name}"  # for pictures, which cut off the end of a long name


class RowMatch(NamedTuple):
    """The row of each node, and the text for a warning if positions decided although one side has names."""

    rows: list[int]
    note: str = ""


@dataclass(frozen=True)
class NodeNames(PickledWithoutCaches):
    """What the nodes 0 to n - 1 of a graph or a schedule are called.

    Attributes
    ----------
    labels
        The name of each node. Without labels, the nodes are called by their numbers.
    aliases
        A second name for each name, such as the ids of a graph whose nodes have labels too.
    removed
        The names of the nodes that were removed from the graph. Other inputs may still list them.
    listing
        The names in the order of the user's networkx graph, if the nodes were sorted into another order, or if the
        numbers in names such as gpu0, gpu2 and gpu1 have another. The graph of a file has no listing.
    is_given
        Whether the nodes are those of a user's graph. The numbers of a built-in topology mean no particular machines.
    stored_ids
        The id of each node in a graph whose labels repeat; see `ids`.
    is_unordered
        Whether the nodes only have the order in which the lines of an edge list happen to mention them.

    Examples
    --------
    >>> names = NodeNames(3, ["oslo", "lima", "pune"], aliases={"oslo": 10, "lima": 20, "pune": 30})
    >>> names.match(["pune", "oslo", "lima"], "label counts").rows, names.find(["30", "20"], "loss rates")
    ([1, 2, 0], [2, 1])
    >>> names.match(None, "label counts").note
    'label counts: matched by position, because only one side has names: 0 is oslo, 1 is lima and 2 is pune'
    """

    nodes: int
    labels: Sequence[Name] | None = None
    aliases: Mapping[str, Name] = field(default_factory=dict)
    removed: Sequence[Name] = ()
    listing: Sequence[Name] = ()
    is_given: bool = False
    stored_ids: Sequence[Name] = ()
    is_unordered: bool = False

    @classmethod
    def of(cls, provenance: Mapping[str, Any], nodes: int) -> NodeNames:
        """Read the names from a schedule's provenance, which may hold anything if it comes from a file."""

        def typed_entry(key: str, kind: type) -> Any:
            value = provenance.get(key)
            return value if isinstance(value, kind) else kind()

        labels = typed_entry("labels", list)
        is_built = "topology" not in provenance or "parameters" in provenance or "search" in provenance
        return cls(
            nodes,
            labels=labels if len(labels) == nodes else None,
            aliases=typed_entry("aliases", dict),
            removed=typed_entry("removed", list),
            listing=typed_entry("listing", list),
            is_given="graph_links" in provenance or not is_built,
            stored_ids=typed_entry("ids", list),
            is_unordered=bool(typed_entry("columns", dict).get("unordered")),
        )

    @cached_property
    def ids(self) -> Sequence[Name]:
        """A name for each node that no other has: its label, or its id in the user's graph if labels repeat there."""
        if len(self.stored_ids) == self.nodes:
            return self.stored_ids
        if self.labels and not have_repeats(self.labels):
            return self.labels
        return range(self.nodes)

    def display_names(self, template: str = NAME_WITH_ID) -> list[str]:
        """Return the name of each node for a picture or a table. A label that several nodes share gets the id.

        Examples
        --------
        >>> NodeNames(3, ["Relay", "Oslo", "Relay"]).display_names()
        ['Relay (id 0)', 'Oslo', 'Relay (id 2)']
        """
        labels = list(map(str, self.labels or range(self.nodes)))
        times = Counter([*labels, *map(str, self.removed)])
        named = zip(labels, self.ids, strict=True)
        return [template.format(name=label, id=node_id) if times[label] > 1 else label for label, node_id in named]

    @cached_property
    def name_lists(self) -> list[list[str]]:
        """The complete lists of the nodes' names: the labels or numbers, and then the aliases if they are distinct."""
        names = list(map(canonical_name, self.labels or range(self.nodes)))
        aliases = {canonical_name(name): canonical_name(alias) for name, alias in self.aliases.items()}
        second_names = [aliases.get(name, name) for name in names]
        if second_names != names and len(set(second_names)) == self.nodes:
            return [names, second_names]
        return [names]

    @property
    def has_names(self) -> bool:
        """Whether the nodes are called anything other than their numbers."""
        return bool(self.labels or self.aliases) and self.name_lists != [list(map(str, range(self.nodes)))]

    def were_numbered(self, nodes: int) -> bool:
        """Return whether the nodes are what remains of a graph with the nodes 0 to ``nodes - 1``."""
        return bool(self.removed) and {*(self.labels or ()), *self.removed} == set(range(nodes))

    def find(self, names: Iterable[Name], what: str) -> list[int]:
        """Return the node that each name stands for, or -1 for a removed one. `what` has these names.

        Raises
        ------
        InputError
            Unless all names are labels, or all are aliases that cannot be mistaken for labels.
        """
        given = list(map(canonical_name, names))
        own_names = max(self.name_lists, key=lambda spelling: len(set(spelling).intersection(given)))
        uses_aliases = own_names is not self.name_lists[0]
        removed = self.removed
        if uses_aliases:
            removed = [self.aliases.get(str(name), name) for name in removed]
        node_of = dict.fromkeys(map(canonical_name, removed), -1)
        node_of |= {name: node for node, name in enumerate(own_names)}
        if unknown := [name for name in dict.fromkeys(given) if name not in node_of]:
            advice = ""
            if len(unknown) == 1 and unknown[0][:1].isalpha():  # it may be a typo
                unused = [name for name in own_names if name not in set(given)]
                advice = did_you_mean(unknown[0], unused)
            raise InputError(
                f"{what}: no node is called {_format_name_list(unknown)}; "
                f"the nodes are {_format_name_list(own_names)}; {advice or 'use the same names in both'}"
            )
        if uses_aliases and _names_conflict(own_names, _strip_common_prefix(self.name_lists[0])):
            raise InputError(
                f"{what}: the names could be the graph's ids, or the numbers in its labels, which differ; "
                f"use the labels {_format_name_list(self.name_lists[0])}"
            )
        return [node_of[name] for name in given]

    def match(self, names: Sequence[Name] | None, what: str) -> RowMatch:
        """Match the nodes with the rows of `what`. `names` are the rows' distinct names, or None for one row per node.

        The names 0 to n - 1, and 1 to n, count as positions if the other side has other names. Rows whose names are
        numbers are then sorted.

        Raises
        ------
        InputError
            If a node has no row, if the names match in part, or if positions would give a row such as 7 to another
            node than client_7.
        """
        if names is None:
            self._require_order(what)
            return self._match_unnamed_rows(what)
        rows = list(map(canonical_name, names))
        if (by_position := self._try_match_by_position(rows, what)) is not None:
            self._require_order(what)
            return by_position
        row_of = {node: row for row, node in enumerate(self.find(rows, what))}
        if missing := [name for node, name in enumerate(self.name_lists[0]) if node not in row_of]:
            raise InputError(f"{what}: there is no row for {_format_name_list(missing)}; expected one for every node")
        return RowMatch([row_of[node] for node in range(self.nodes)])

    def _require_order(self, what: str) -> None:
        if self.is_given and self.is_unordered:
            raise InputError(
                f"{what}: the rows have no names, and an edge list does not order its nodes "
                f"({_format_name_list(self.name_lists[0])}); name each row like its node, as in a first column node"
            )

    def _match_unnamed_rows(self, what: str) -> RowMatch:
        """Match rows without names by position, with a note if that may be wrong. Raise if the order is ambiguous."""
        rows = list(range(self.nodes))
        own_names = self.name_lists[0]
        if self._keeps_graphs_order():
            order = f"the graph's order ({_format_name_list(own_names)}), and not with the numbers in these names"
            return RowMatch(rows, f"{what}: matched by position with {order}; name the rows to be sure")
        # The arrays that networkx makes of a graph have its order. Nothing shows the order of a file's nodes.
        were_sorted = bool(self.listing) and all(isinstance(name, int) for name in self.listing)
        if self.is_given and are_numbered_out_of_order(own_names) and not were_sorted:
            raise InputError(
                f"{what}: the rows have no names, and could follow the numbers in the nodes' names, or the graph's "
                f"order ({_format_name_list(own_names)}); name each row like its node"
            )
        if were_sorted:
            order = f"the sorted nodes, although the graph lists them as {_format_name_list(self.listing)}"
            return RowMatch(rows, f"{what}: matched by position with {order}; name the rows to be sure")
        if not self.has_names or all(map(_count_up, self.name_lists)):
            return RowMatch(rows)
        labels_or_aliases = own_names if self.labels else self.name_lists[-1]
        return RowMatch(rows, _matched_by_position_note(what, rows, labels_or_aliases))

    def _keeps_graphs_order(self) -> bool:
        """Return whether the nodes still have the order in which a networkx graph lists names such as gpu0, gpu2."""
        if not self.listing or isinstance(self.listing[0], int):
            return False
        remaining = [canonical_name(name) for name in self.listing if name not in self.removed]
        return remaining == self.name_lists[0]

    def _try_match_by_position(self, rows: list[str], what: str) -> RowMatch | None:
        """Match the rows if one side is only numbered, and no name contradicts the positions."""
        own_names = self.name_lists[0]
        if len(rows) != self.nodes or any(set(each) == set(rows) for each in self.name_lists):
            return None
        are_only_numbered = _are_consecutive_numbers(own_names) and len(self.name_lists) == 1
        if not (_are_consecutive_numbers(rows) or are_only_numbered):
            return None
        nodes = _argsort_if_numeric(own_names) if _are_consecutive_numbers(own_names) else range(self.nodes)
        order = [row for _, row in sorted(zip(nodes, _argsort_if_numeric(rows), strict=True))]
        ordered_rows = [rows[row] for row in order]
        # The nodes of a built-in topology are no particular machines, so no id can contradict their numbers.
        are_free_ids = not (self.is_given or self.has_names) and _are_numeric_ids(rows)
        if not are_free_ids:
            row_names = _strip_common_prefix(ordered_rows) if self.is_given else ordered_rows
            if _names_conflict(row_names, _strip_common_prefix(own_names)):
                return None
        do_numbers_agree = list(_strip_common_prefix(ordered_rows)) == list(_strip_common_prefix(own_names))
        do_both_count_up = _count_up(ordered_rows) and _count_up(own_names) and not self.listing
        if do_numbers_agree or do_both_count_up:  # no other matching is plausible
            return RowMatch(order)
        return RowMatch(order, _matched_by_position_note(what, ordered_rows, own_names))


def name_as_integer(name: object) -> int | None:
    """Return the integer that a node's name stands for, such as 7 for "7" and for 7.0, or None."""
    if isinstance(name, Integral):
        return int(name)
    text = str(name)
    if match := INTEGER_PATTERN.fullmatch(text):
        return int(match[1])
    if SCIENTIFIC_INTEGER_PATTERN.fullmatch(text) and float(text).is_integer():
        return int(float(text))
    return None


def canonical_name(name: object) -> str:
    """Spell a node's name as the readers of graphs do, for which 7 and "7.0" are the same node."""
    number = name_as_integer(name)
    if number is not None:
        return str(number)
    return normalize("NFC", str(name))


def have_repeats(names: Sequence[Name]) -> bool:
    """Return whether two of the names are written alike."""
    return len(set(map(str, names))) < len(names)


def describe_node(name: object, node_id: object) -> str:
    """Write a node's name, and its id if that is another; see `NodeNames.ids`."""
    return str(name) if name == node_id else NAME_WITH_ID.format(name=name, id=node_id)


def describe_links(names: Iterable[NamePair], ids: Iterable[NamePair]) -> list[str]:
    """Write links so that each node can be identified.

    Examples
    --------
    >>> describe_links([("a", "b"), ("Relay", "Relay")], [("a", "b"), (3, 4)])
    ['a - b', 'Relay (id 3) - Relay (id 4)']
    """
    return [" - ".join(map(describe_node, pair, pair_ids)) for pair, pair_ids in zip(names, ids, strict=True)]


def are_numbered_out_of_order(names: Sequence[Name]) -> bool:
    """Return whether the numbers in the names count from 0 or 1, but in another order.

    Examples
    --------
    >>> are_numbered_out_of_order(["gpu0", "gpu2", "gpu1"]), are_numbered_out_of_order(["gpu1", "gpu2", "gpu3"])
    (True, False)
    """
    numbers = _strip_common_prefix(list(map(canonical_name, names)))
    return _are_consecutive_numbers(numbers) and _argsort_if_numeric(numbers) != list(range(len(names)))


def names_give_an_order(names: Sequence[Any]) -> bool:
    """Return whether the names are integers, which are sorted, or count up as gpu0, gpu1, gpu2 do.

    Examples
    --------
    >>> [names_give_an_order(names) for names in (["7", "3"], ["gpu1", "gpu2"], ["gpu2", "gpu1"], ["oslo", "lima"])]
    [True, True, False, False]
    """
    if all(name_as_integer(name) is not None for name in names):
        return True
    numbers = _strip_common_prefix(list(map(canonical_name, names)))
    return _are_numeric_ids(numbers) and _argsort_if_numeric(numbers) == list(range(len(names)))


def _count_up(names: Sequence[str]) -> bool:
    """Return whether the numbers in the names are 0, 1, 2, ... or 1, 2, 3, ..., in this order."""
    return _are_consecutive_numbers(_strip_common_prefix(names)) and not are_numbered_out_of_order(names)


def _are_consecutive_numbers(names: Sequence[str]) -> bool:
    return any(set(names) == set(map(str, range(start, start + len(names)))) for start in (0, 1))


def _are_numeric_ids(names: Iterable[str]) -> bool:
    return all(name.isdecimal() and len(name) < 10 for name in names)


def _argsort_if_numeric(names: Sequence[str]) -> list[int]:
    """Return the indices that sort the names if they are numbers, and otherwise 0 to n - 1."""
    indices = list(range(len(names)))
    if _are_numeric_ids(names):
        indices.sort(key=lambda k: int(names[k]))
    return indices


def _strip_common_prefix(names: Sequence[str]) -> Sequence[str]:
    """Return the numbers in names such as client_7, if all have the same prefix. Other names stay as they are."""
    matches = [match for match in map(PREFIX_AND_NUMBER_PATTERN.fullmatch, names) if match]
    prefixes = {match[1] for match in matches}
    if len(matches) != len(names) or len(prefixes) != 1:
        return names
    return [str(int(match[2])) for match in matches]


def _names_conflict(one: Sequence[str], other: Sequence[str]) -> bool:
    """Return whether two lists share names at different places, other than by counting from another start."""
    if one == other or set(one).isdisjoint(other):
        return False
    if not all(name.isdecimal() and len(name) < 19 for name in (*one, *other)):
        return True
    offsets = {int(a) - int(b) for a, b in zip(one, other, strict=True)}
    return len(offsets) > 1


def _matched_by_position_note(what: str, rows: Sequence[Name], nodes: Sequence[Name]) -> str:
    pairs = [f"{row} is {node}" for row, node in zip(rows, nodes, strict=True)]
    return f"{what}: matched by position, because only one side has names: {join_with_and(pairs, MAX_NAMES_IN_MESSAGE)}"


def _format_name_list(names: Sequence[Name]) -> str:
    return join_with_and([str(name)[:40] for name in names], MAX_NAMES_IN_MESSAGE)
