"""Find the attributes and entries that code names, so that only those of an object such as ``args`` count."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

MAX_SEARCHED_ITEMS = 100  # a longer container holds samples, and is not searched for code
ATTRIBUTE_OPCODES = {"LOAD_ATTR", "LOAD_METHOD"}
ENTRY = "LOAD_ENTRY"  # stands for a subscript with a constant
COMPUTED_ENTRY = "LOAD_ANY_ENTRY"  # stands for one with a variable
LOOKUP_METHODS = {"get", "pop"}
LOOKUP_CALL = "CALL_LOOKUP"  # follows an entry that one of them reads
VARIABLE_OPCODES = {"LOAD_FAST", "LOAD_GLOBAL", "LOAD_DEREF"}
# These read all attributes of some object, and the next ones all entries of the mapping before them.
ALL_ATTRIBUTES_NAMES = {"vars", "__dict__", "asdict", "astuple", "to_container", "to_object"}
ALL_ENTRIES_NAMES = {"DICT_MERGE", "DICT_UPDATE", "GET_ITER", "items", "values", "keys", "copy"}


@dataclass
class NamesInCode:
    """The names by which code can reach the attributes and entries of an object such as ``args``.

    Attributes
    ----------
    attributes, texts : set of str
        The attributes that it reads, and its strings.
    ends : set of str
        Those of both after which it reads no further attribute or entry, as ``model`` in ``build(cfg.model)``.
    indirect : set of str
        Those of both that it does not read straight from a global or enclosed variable, as in ``self.args.width``.
    unpacked, tables : set of str
        The variables whose entries it unpacks or iterates over, and those in which it looks up a variable key.
    entries : set of str
        The keys that it looks up, as in ``cfg["width"]`` or ``cfg.get("width")``.
    read_from : set of pairs
        Each variable with an attribute or a key that it reads from it. They show which object a parameter stands for.
    reads_all_attributes : bool
        Whether it has a call such as ``vars(args)``.
    """

    attributes: set[str] = field(default_factory=set)
    texts: set[str] = field(default_factory=set)
    ends: set[str] = field(default_factory=set)
    indirect: set[str] = field(default_factory=set)
    unpacked: set[str] = field(default_factory=set)
    tables: set[str] = field(default_factory=set)
    entries: set[str] = field(default_factory=set)
    read_from: set[tuple[str, str]] = field(default_factory=set)
    reads_all_attributes: bool = False

    def add_code(self, instructions: list[tuple[str, Any]], variables: Collection[str]) -> None:
        """Add the names in a function, which reads these global and enclosed `variables`."""
        steps = _with_lookups_as_steps(instructions)
        for (before, owner), (operation, argument), (following, next_argument) in zip(
            steps, steps[1:], steps[2:], strict=False
        ):
            if not operation.startswith("LOAD"):
                continue
            if not isinstance(argument, str):
                self.add_texts(argument)
                continue
            self.reads_all_attributes |= argument in ALL_ATTRIBUTES_NAMES
            next_name = next_argument if following in ATTRIBUTE_OPCODES else following
            if next_name in ALL_ENTRIES_NAMES:
                self.unpacked.add(argument)
            elif following == COMPUTED_ENTRY:
                self.tables.add(argument)
            if operation in ATTRIBUTE_OPCODES:
                self.attributes.add(argument)
            elif operation in ("LOAD_CONST", ENTRY):
                self.texts.add(argument)
            else:
                continue
            if operation == ENTRY:
                self.entries.add(argument)
            if operation != "LOAD_CONST" and isinstance(owner, str):
                self.read_from.add((owner, argument))
            is_argument = operation == "LOAD_CONST" and following not in ("COPY", "STORE_SUBSCR")
            is_argument |= following == LOOKUP_CALL
            if is_argument or before not in ("LOAD_GLOBAL", "LOAD_DEREF") or owner not in variables:
                self.indirect.add(argument)
            if following not in (*ATTRIBUTE_OPCODES, ENTRY) or next_name in ALL_ENTRIES_NAMES:
                self.ends.add(argument)

    def add_texts(self, value: object) -> None:
        """Add a string, or a short list of them, which may become the argument of ``getattr``."""
        is_short_list = isinstance(value, list | tuple | set | frozenset) and len(value) <= MAX_SEARCHED_ITEMS
        items: Any = value if is_short_list else [value]
        texts = {item for item in items if isinstance(item, str)}
        self.texts |= texts
        self.ends |= texts
        self.indirect |= texts

    def joined_with(self, others: Iterable[NamesInCode]) -> NamesInCode:
        """Add what other code names, because one part may read ``model.args``, which another part has stored."""
        joined = deepcopy(self)
        for other in others:
            joined.attributes |= other.attributes
            joined.texts |= other.texts
            joined.ends |= other.ends
            joined.indirect |= other.indirect
            joined.entries |= other.entries
        return joined

    def unpacks(self, variable: str, options: Mapping[str, Any]) -> bool:
        """Return whether the code may read any entry of a mapping, which it may have under the name of a parameter."""
        aliases = {owner for owner, key in self.read_from if key in options}
        return variable in self.tables or not self.unpacked.isdisjoint({variable, *aliases})

    def select(self, options: Mapping[str, Any], *, has_attributes: bool = True) -> dict[str, Any]:
        """Return the options that are named, or all of them if none is."""
        selected = {}
        for key, value in options.items():
            if key in self.texts or (has_attributes and key in self.attributes):
                is_passed_through = type(value) is dict and key not in self.ends
                selected[key] = self.select(value, has_attributes=has_attributes) if is_passed_through else value
        return selected or dict(options)


def _with_lookups_as_steps(instructions: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Make one step of ``a["b"]`` and ``a.get("b")``, as ``a.b`` is. Mark ``a[key]`` and ``a.get(key)`` after ``a``."""
    steps: list[tuple[str, Any]] = []
    for operation, argument in instructions:
        last_operation, last_argument = steps[-1] if steps else ("", None)
        is_lookup = last_operation in ATTRIBUTE_OPCODES and last_argument in LOOKUP_METHODS
        if operation == "BINARY_SUBSCR" and last_operation == "LOAD_CONST":
            steps[-1] = ENTRY, last_argument
        elif is_lookup and operation == "LOAD_CONST":
            steps[-1] = ENTRY, argument
            steps.append((LOOKUP_CALL, None))
        elif is_lookup and operation in VARIABLE_OPCODES:
            steps[-1] = COMPUTED_ENTRY, None
            steps.append((operation, argument))
        elif operation == "BINARY_SUBSCR":
            start_of_key = len(steps) - 1
            while steps[start_of_key][0] in (*ATTRIBUTE_OPCODES, ENTRY):
                start_of_key -= 1
            if steps[start_of_key][0] in VARIABLE_OPCODES:
                steps.insert(start_of_key, (COMPUTED_ENTRY, None))
            steps.append((operation, argument))
        else:
            steps.append((operation, argument))
    return steps
