"""Read the states that topokit 0.6 or earlier has saved with ``torch.distributed.checkpoint``.

Their keys depend on the course of the run, so ``load`` may read only an excerpt; see `mixer.state_keys`. `read_state`
reads all keys. The files lack empty dicts and the types of keys, which are restored when a mixer loads the state.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from pathlib import Path
from typing import Any

import torch

from topokit.errors import InputError, join_with_and
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import EVERY
from topokit_trainer.mixer.state_keys import unfilled

EMPTY_CHANGE_RECORD: dict[str, Any] = {"seen": {}, "changed in": {}}


def read_state(folder: str | Path, key: str) -> dict[str, Any]:
    """Read a mixer's whole state from a folder of ``torch.distributed.checkpoint``. This call does not communicate.

    Parameters
    ----------
    folder : str or Path
        The ``checkpoint_id`` with which the state was saved.
    key : str
        The mixer's key in the saved dict. Join nested keys with dots, as in ``"app.mixer"``.

    Examples
    --------
    >>> mixer.load_state_dict(read_state("checkpoint", "mixer"))  # doctest: +SKIP
    """
    # These imports take a second.
    from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.metadata import TensorStorageMetadata

    reader = FileSystemReader(folder)
    metadata = reader.read_metadata()
    stored = metadata.state_dict_metadata
    mixers = [name.rpartition(".")[0] for name in stored if name.endswith((".schedule", ".history"))]
    if key not in mixers:
        raise InputError(
            f"{folder} has no mixer's state under {key!r}; its mixers are: {join_with_and(mixers, 8) or 'none'}"
        )
    flat: dict[str, Any] = {}  # empty places, which the reader fills
    for name, entry in stored.items():
        if not name.startswith(f"{key}."):
            continue
        if isinstance(entry, TensorStorageMetadata):
            flat[name] = torch.empty(entry.size, dtype=entry.properties.dtype, device="cpu")
        else:
            flat[name] = None
    planner = DefaultLoadPlanner()
    planner.set_up_planner(flat, metadata)
    reader.set_up_storage_reader(metadata, is_coordinator=True)
    reader.read_data(planner.create_local_plan(), planner).wait()
    entries = {path: flat[name] for name, path in metadata.planner_data.items() if name in flat}
    state: dict[str, Any] = _unflatten(entries, depth=min(map(len, entries)) - 1)
    return state


def _unflatten(entries: dict[tuple[Any, ...], Any], depth: int) -> Any:
    """Return the value that consists of `entries`, whose paths agree in their first `depth` parts."""
    children: dict[Any, dict[tuple[Any, ...], Any]] = {}
    for path, value in entries.items():
        if len(path) == depth:
            return value
        children.setdefault(path[depth], {})[path] = value
    if any(isinstance(name, int) for name in children):  # a gap in a list was an empty dict
        return [_unflatten(children.get(index, {}), depth + 1) for index in range(max(children) + 1)]
    return {name: _unflatten(child, depth + 1) for name, child in children.items()}


def partial_load_advice(missing: str) -> str:
    """Say what was not loaded, and how to load it."""
    return (
        f"torch.distributed.checkpoint has loaded a mixer's state of topokit 0.6 or earlier without {missing}. To load "
        "all of it, import read_state from topokit_trainer.compat.flattened, and load the mixer with "
        "mixer.load_state_dict(read_state(FOLDER, KEY)) instead"
    )


def may_lack_messages(excerpt: dict[str, Any]) -> bool:
    """Return whether plain gossip was saved between two rounds. Only the loop shows whether these overlap its steps."""
    is_plain = "followed" in excerpt and "loaded" not in excerpt
    return is_plain and excerpt["steps"] % excerpt["settings"][EVERY] != 0


def complete_partial_state(excerpt: dict[str, Any], replica: Replica) -> dict[str, Any]:
    """Return a `GossipMixer`'s state with a new record of changes, or raise `InputError` if it lacks more than that."""
    if missing := next(unfilled(excerpt), None):
        raise InputError(partial_load_advice(f"the entry {missing!r}"))
    if "followed" not in excerpt:
        return excerpt
    changes = EMPTY_CHANGE_RECORD | {"first round": excerpt["steps"] // replica.settings.steps_per_round}
    return excerpt | {"followed": excerpt["followed"] | {"changes": changes}}


def restore_empty_dicts(state: dict[str, Any]) -> dict[str, Any]:
    """Restore the empty dicts of a `GossipMixer`'s state."""
    plan: dict[str, Any] = {"counts": {}, "last_work": {}}
    restored: dict[str, Any] = _restore_dicts_and_keys(
        state, {"followed": {"changes": EMPTY_CHANGE_RECORD}, "split": {"plan": plan}}
    )
    return restored


def restore_elastic_checkpoint(checkpoint: dict[str, Any], objects: Sequence[Any]) -> dict[str, Any]:
    """Restore the empty dicts and the keys of an elastic checkpoint, whose ``state`` is that of `objects`."""
    like: dict[str, Any] = {"extra": {}, "fetched": {}, "lost at": {}, "changes": EMPTY_CHANGE_RECORD}
    like["plan"] = {"counts": {}, "last_work": {}}
    like["description"] = {"quantized": {}}
    like["state"] = [one.state_dict() for one in objects]
    restored: dict[str, Any] = _restore_dicts_and_keys({"state": []} | checkpoint, like)
    return restored


def _restore_dicts_and_keys(saved: Any, like: Any) -> Any:
    """Return `saved` with the empty dicts that `like` has, and with the types of its keys."""
    if isinstance(saved, list) and isinstance(like, list):
        # A list has lost the empty dicts at its end.
        lost_at_end = filter(_is_empty_dict, like[len(saved) :])
        return [*map(_restore_dicts_and_keys, saved, like), *saved[len(like) :], *lost_at_end]
    if not isinstance(saved, dict) or not isinstance(like, dict):
        return saved
    if "param_groups" in saved and "state" in like:  # a new optimizer has no state yet, but it has its indices
        like = like | {"state": {index: None for group in saved["param_groups"] for index in group["params"]}}
        saved = {"state": {}} | saved
    keys = {str(key): key for key in like}
    restored = copy(saved)  # a module's state dict has attributes
    restored.clear()
    for name, value in saved.items():
        key = keys.get(name, name)
        restored[key] = _restore_dicts_and_keys(value, like.get(key))
    restored.update({key: {} for key in like if key not in restored and _is_empty_dict(like[key])})
    return restored


def _is_empty_dict(value: Any) -> bool:
    return isinstance(value, dict) and not value
