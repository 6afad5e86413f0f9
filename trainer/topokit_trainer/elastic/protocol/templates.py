"""The names, shapes and sizes that a joining site expects in its downloads, and checks before it allocates memory.

The contents of the user's ``state`` and of the modules' extra state are not checked, because the joiner cannot know
them: its own optimizer has no state before its first step.
"""

from __future__ import annotations

from typing import Any

from topokit_trainer.common.parameters.rows import ALIGNMENT_BYTES, real_values
from topokit_trainer.elastic.site.state import RunState
from topokit_trainer.elastic.transfers.encoding import AtMost

EXCHANGE_COPIES = 4  # an exchange in progress has at most this many copies of the rows; see `slow_weights.Message`
MESSAGE_GROWTH = 4  # bounds the size of a message relative to its float32 values; top-k also sends indices


class Templates:
    """Templates for `encoding.read`, for a run that has unfrozen the parameters with the indices `unfrozen`."""

    def __init__(self, state: RunState, unfrozen: list[int]) -> None:
        self._objects = [None] * len(state.objects)
        self._buffers = state.replica.buffers()
        values = [real_values(parameter) for parameter in state.replica.mixed_parameters(unfrozen)]
        self._row_bytes = sum(x.numel() * max(x.element_size(), 4) + 2 * ALIGNMENT_BYTES for x in values)
        self._model: Any = [*state.replica.stacks(), *self._buffers]
        self._slow: Any = list(state.outer.slow)
        self._kept: Any = list(state.outer.kept)
        if unfrozen != state.replica.unfrozen:  # the rows get their new shapes only when the snapshot is loaded
            self._model = AtMost(self._row_bytes + sum(buffer.nbytes for buffer in self._buffers))
            self._slow = self._kept = AtMost(self._row_bytes)

    def snapshot(self) -> dict[str, Any]:
        """Return the template of the donor's training state."""
        outer = {"slow": self._slow, "kept": self._kept, "under way": AtMost(EXCHANGE_COPIES * self._row_bytes)}
        return {"model": self._model, "outer": outer, "state": self._objects, "extra": None}

    def trained(self) -> dict[str, Any]:
        """Return the template of the model and the user's objects."""
        return {"model": self._model, "state": self._objects, "extra": None}

    def update(self) -> dict[str, Any]:
        """Return the template of the update that follows a slow download."""
        return {"slow": self._slow, "buffers": self._buffers, "state": self._objects, "extra": None}

    def result(self, sites: int) -> dict[str, Any]:
        """Return the template of a round's result, which has at most one compressed message from each site."""
        return {"messages": AtMost(sites * MESSAGE_GROWTH * self._row_bytes)}
