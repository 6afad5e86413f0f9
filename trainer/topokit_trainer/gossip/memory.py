"""The state that a `GossipMixer` keeps between rounds: the slow weights, and CHOCO-SGD's public estimates."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from topokit.schedule import Schedule
from topokit_trainer.averaging.compressed import CompressedRounds
from topokit_trainer.averaging.engine import RoundEngine
from topokit_trainer.mixing.consensus import sum_type
from topokit_trainer.outer import OuterStep, OuterSteps
from topokit_trainer.parameters.fingerprints import digests
from topokit_trainer.parameters.layout import Layout
from topokit_trainer.parameters.loaded_weights import LoadedWeights
from topokit_trainer.parameters.model_tensors import ModelTensors
from topokit_trainer.parameters.rows import ParameterRows
from topokit_trainer.ranks.world import name_ranks


@dataclass(frozen=True)
class Options:
    """The arguments of `GossipMixer` that say how it mixes."""

    every: int
    outer: OuterStep | None
    compressor: str | None
    consensus_step: float | None
    broadcast: bool

    @property
    def need_memory(self) -> bool:
        """Whether the mixer must keep state between rounds, as outer steps and compression do."""
        return self.outer is not None or self.compressor is not None

    @property
    def steps_per_round(self) -> int:
        """The number of optimizer steps between two rounds."""
        return self.every if self.outer is None else self.every // self.outer.fragments


class Memory:
    """The state of a mixer's outer steps and compression. It is reset when new weights are loaded into the model.

    Attributes
    ----------
    is_shared : bool
        Whether the state must be consistent across ranks, so that all ranks have to reset it together.
    is_new : bool
        Whether no step has been taken since the mixer was created, or since its state was loaded.
    """

    def __init__(
        self,
        schedule: Schedule,
        engine: RoundEngine,
        tensors: ModelTensors,
        rows: ParameterRows,
        options: Options,
    ) -> None:
        self._world = engine.world
        self.compressed: CompressedRounds | None = None
        self.outer: OuterSteps | None = None
        self._common_start = False  # whether all ranks need the same slow weights
        stacks = rows.gather()
        outer = options.outer
        compressor = options.compressor
        in_sync = options.broadcast or _all_equal(self._world.gather(digests(stacks)))
        if compressor is not None and (outer is None or outer.packs_weights(compressor, schedule)):
            self.compressed = CompressedRounds(
                schedule, engine, rows, compressor, options.consensus_step, in_sync=in_sync, wide=outer is not None
            )
        if outer is not None:
            packed = None if self.compressed is None else self.compressed.ready
            averaging = outer.averaging(schedule, engine, compressor, packed)
            self._common_start = averaging.exact
            layout = Layout.of_rows(rows, tensors.model)
            self.outer = OuterSteps(outer, options.every, self._slow_weights(stacks, in_sync), averaging, layout)
        self.is_shared = self._common_start or self.compressed is not None
        self.is_new = True
        self.loaded = LoadedWeights(rows, tensors.owner)
        self._rows = rows

    def _slow_weights(self, stacks: list[Tensor], in_sync: bool) -> list[Tensor]:
        if in_sync or not self._common_start:
            return stacks
        return [self._world.sum(x.to(sum_type(x.dtype)) / self._world.size) for x in stacks]

    def follow(self) -> None:
        """Reset the state to any weights that were loaded since the last call. Call this after every step.

        If `is_shared` is true, this is a collective operation in the first step, and whenever weights were loaded.
        """
        stacks = self.loaded.take()
        in_sync = False
        if self.is_shared and (self.is_new or stacks is not None):
            everyone = self._world.gather(None if stacks is None else digests(stacks))
            in_sync = _all_equal(everyone)
            missing = [rank for rank, own in enumerate(everyone) if own is None]
            if stacks is None and not in_sync:
                stacks = self._rows.gather()
            if missing and not in_sync and self._world.rank == 0:
                warnings.warn(
                    f"weights were loaded after the mixer was created, but not on {name_ranks(missing)}; the loaded "
                    "weights will be averaged with the old weights there. Load the weights on all ranks, or on rank 0 "
                    "before the mixer is created",
                    RuntimeWarning,
                    stacklevel=5,
                )
        self.is_new = False
        if stacks is not None:
            self._restart(stacks, in_sync)

    def _restart(self, stacks: list[Tensor], in_sync: bool) -> None:
        if self.outer is not None:
            # Finish the exchange and discard its result, so that it counts as a round, as on the other ranks.
            if self.outer.under_way:
                self.outer.finish([stack.clone() for stack in stacks])
            self.outer.follow(self._slow_weights(stacks, in_sync))
        if self.compressed is not None:
            self.compressed.follow(stacks, in_sync=in_sync)

    def state_dict(self) -> dict[str, Any]:
        """Return this object's entries of `GossipMixer.state_dict`."""
        self.loaded.compare_with_start()
        loaded = self.loaded.peek()
        return {
            "compressed": None if self.compressed is None else self.compressed.state_dict(),
            "outer": None if self.outer is None else self.outer.state_dict(),
            "loaded": None if loaded is None else [stack.to("cpu", copy=True) for stack in loaded],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state from a mixer's state dict. The model may be loaded before or after this call."""
        self.is_new = True
        if self.outer is not None:
            self.outer.load_state_dict(state["outer"])
            # Compressors such as sign also change the padding between parameters. The model's state dict lacks the
            # padding, so restore it here, or it would count as an outer gradient.
            self._rows.fill_gaps(self.outer.slow)
        if self.compressed is not None:
            self.compressed.load_state_dict(state["compressed"])
        if state["steps"]:
            self.loaded.resume(state.get("loaded"))
        else:  # a state from step 0 has no training history, so it can be combined with any weights
            self.loaded.restart()


def _all_equal(values: list[Any]) -> bool:
    return all(value == values[0] for value in values)
