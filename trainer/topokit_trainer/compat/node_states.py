"""Convert the state of a node in a checkpoint or a snapshot of ``topokit train``."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any


def upgrade_node_state(state: dict[str, Any], unsaved_names: Collection[str]) -> dict[str, Any]:
    """Move the non-persistent buffers, which topokit 0.16 or earlier saved among the others, to their own entry."""
    if "unsaved buffers" in state:
        return state
    buffers = {}
    changes: dict[str, Any] = {}
    for name, values in state["buffers"].items():
        if name in unsaved_names:
            path, _, attribute = name.rpartition(".")
            change = changes.setdefault(path, {"written": {}, "replaced": {}, "attributes": {}})
            change["replaced"][attribute] = values
        else:
            buffers[name] = values
    return state | {"buffers": buffers, "unsaved buffers": changes}
