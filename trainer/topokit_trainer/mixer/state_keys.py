"""Give a state fixed keys, so that ``torch.distributed.checkpoint`` restores all of it.

That library flattens dicts and lists of tensors, and reads only the keys of the object into which it loads. It fails
if the file lacks one of these, and ignores the rest of the file. But it treats a tuple as a single value. So every
entry that a new mixer may lack, or may have in another shape, is packed into one tuple.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

KEPT = "kept"  # an entry that always has the same keys and shapes, and stays in its place
MOVED = "(packed)"  # an entry that goes into the tuple, and leaves this text in its place
# An empty dict has no flattened key. It therefore remains when a file without the tuple is loaded into a state.
MARK = "packed"

Keys: TypeAlias = "str | Mapping[str, Keys]"
Moves: TypeAlias = list[tuple[tuple[str, ...], Any]]


def packed(state: dict[str, Any], keys: Mapping[str, Keys], under: str) -> dict[str, Any]:
    """Return a state that has only the nested `keys`, and a tuple of all other entries `under` one more key.

    Examples
    --------
    >>> state = packed({"steps": 3, "outer": {"rounds": 1, "late": {"a": 2}}}, {"outer": {"rounds": KEPT}}, "rest")
    >>> state["outer"], state["rest"]
    ({'rounds': 1}, ((('steps',), 3), (('outer', 'late'), {'a': 2})))
    >>> unpacked(state, "rest")
    {'outer': {'rounds': 1, 'late': {'a': 2}}, 'steps': 3}
    """
    moves: Moves = []
    remains = _move(state, keys, (), moves)
    return {**remains, under: tuple(moves), MARK: {}}


def _move(value: Any, keys: Keys, path: tuple[str, ...], moves: Moves) -> Any:
    """Add the parts of `value` that do not fit `keys` to `moves`, and return what remains."""
    if keys == KEPT:
        return value
    if isinstance(keys, str) or not isinstance(value, dict) or not keys.keys() <= value.keys():
        moves.append((path, value))
        return _placeholders(keys)
    moves.extend(((*path, name), entry) for name, entry in value.items() if name not in keys)
    return {name: _move(value[name], inner, (*path, name), moves) for name, inner in keys.items()}


def _placeholders(keys: Keys) -> Any:
    return MOVED if isinstance(keys, str) else {name: _placeholders(inner) for name, inner in keys.items()}


def unpacked(state: dict[str, Any], under: str = "version") -> dict[str, Any]:
    """Undo `packed`, without changing `state`. A state that was never packed keeps its entries."""
    whole = {name: value for name, value in state.items() if name != MARK}
    if not isinstance(whole.get(under), tuple):
        return whole
    for (*parents, name), value in whole.pop(under):
        place = whole
        for parent in parents:
            place[parent] = dict(place.get(parent, {}))
            place = place[parent]
        place[name] = value
    return whole


def is_excerpt(state: dict[str, Any], under: str) -> bool:
    """Return whether a file that was not packed has been loaded into `state`. The file may have had more entries."""
    return MARK in state and not isinstance(state.get(under), tuple)


def unfilled(state: dict[str, Any]) -> Iterator[str]:
    """Yield the flattened keys of the entries that still have their placeholder, as after a partial load."""
    for name, value in state.items():
        if isinstance(value, dict):
            yield from (f"{name}.{inner}" for inner in unfilled(value))
        elif isinstance(value, str) and value == MOVED:
            yield name
