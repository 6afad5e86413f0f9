"""Compressed gossip (CHOCO-SGD) for a user's training loop.

x_i is the model of rank i, hat x_i the public estimate of that model, C the compressor, and gamma the consensus step
size:

    hat x_i += C(x_i - hat x_i),  x_i += gamma sum_j w_ij (hat x_j - hat x_i)

See `topokit_trainer.runner.algorithms.compressed` for the references and for related algorithms.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from topokit.schedule import Schedule
from topokit_trainer.common.averaging.channels import ChannelPlans, require_symmetric_rounds
from topokit_trainer.common.averaging.consensus_step import tuned_step
from topokit_trainer.common.averaging.drift_gain import tuned_step_and_gain, with_rotated_signs
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.replicas import (
    MeasureSquaredNorms,
    Replicas,
    require_memory_for_estimates,
    squared_norms,
)
from topokit_trainer.common.compression import Codec, CompressorFactory, make_compressor
from topokit_trainer.common.compression.codec import Piece
from topokit_trainer.common.compression.function import CompressorFunction
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.mixing.finite import finite_rows, replace_nonfinite_rows
from topokit_trainer.common.parameters.rows import ParameterRows
from topokit_trainer.common.specs import name_of_function


def compressor_for_rows(text: str, rows: ParameterRows, *, warns: bool) -> CompressorFactory:
    """Return the factory of a mixer's compressor. A user's function is first checked on the shapes of `rows`."""
    if not name_of_function(text):
        return make_compressor(text, "compressor")
    function = CompressorFunction(text, "compressor")
    function.check([(slot.place.shape, slot.place.dtype) for slot in rows.slots], rows.stacks[0].device, warns=warns)
    return function


class CompressedRounds:
    """Runs the rounds of compressed gossip (CHOCO-SGD) for a mixer.

    Each rank has a public estimate of its model (`Replicas`), and the rank's peers hold copies of that estimate.

    Parameters
    ----------
    in_sync : bool
        Whether all ranks start from the same weights. If not, they exchange their public estimates before the first
        round.
    wide : bool
        Whether to store the public estimates in at least float32, like the slow weights of outer steps.
    triggered : bool
        Whether a rank skips its message if its model is close to its public estimate; see `mix`.
    corrects_drift : bool
        Whether to tune `gain` too, and to rotate signs.

    Attributes
    ----------
    gamma : float
        The consensus step size.
    gain : float
        The gain of the drift correction, or 0 without one.
    """

    def __init__(
        self,
        schedule: Schedule,
        engine: RoundEngine,
        rows: ParameterRows,
        compressor: str,
        consensus_step: float | None,
        *,
        in_sync: bool,
        wide: bool = False,
        triggered: bool = False,
        corrects_drift: bool = False,
    ) -> None:
        require_symmetric_rounds(schedule, "compressed gossip")
        self._engine = engine
        self._stores_float32 = wide
        self._triggered = triggered
        is_first = engine.world.rank == 0
        self._passed_step = None if consensus_step is None else float(consensus_step)
        gain = 0.0
        if corrects_drift:
            compressor = with_rotated_signs(compressor)
        with engine.world.raising_on_all_ranks():  # a user's function may fail on one rank only
            self._make_compressor = compressor_for_rows(compressor, rows, warns=is_first)
            require_memory_for_estimates(schedule, engine.world, [stack[0] for stack in rows.gather()])
            self.change_schedule(schedule)
            self.restart(rows)
            if corrects_drift and is_first:
                consensus_step, gain = tuned_step_and_gain(schedule, self._replicas.codec, 0, self._passed_step)
            elif consensus_step is None and is_first:
                consensus_step = tuned_step(schedule, self._replicas.codec, self._make_compressor, 0)
        self._in_sync = in_sync
        if is_first and (name := name_of_function(compressor)):
            logger.info(f"ranks send the results of the compressor {name} as full tensors, so it saves no traffic")
        self.gamma = float(engine.world.value_of_rank_0(consensus_step))
        self.gain = float(engine.world.value_of_rank_0(gain)) if corrects_drift else 0.0
        if self._passed_step not in (None, self.gamma):
            warn(
                f"rank {engine.world.process} has consensus_step={consensus_step}, but uses rank 0's {self.gamma:g}, "
                "because different steps would change the mean of the models; pass the same value on all ranks"
            )

    def change_schedule(self, schedule: Schedule) -> None:
        """Use another schedule from the next `restart` on."""
        self._plans = ChannelPlans(schedule, self._engine.world)

    def restart(self, rows: ParameterRows) -> None:
        """Start new public estimates at the values of `rows`. The ranks exchange them before the next round."""
        if self._stores_float32:
            start = [stack[0].to(accumulation_dtype(stack.dtype)) for stack in rows.gather()]
        else:
            start = [stack[0] for stack in rows.gather()]
        pieces = []
        for slot in rows.slots:
            strides = None if slot.place.is_contiguous() else slot.place.stride()
            pieces.append(Piece(slot.stack, slot.columns, slot.place.shape, start[slot.stack].dtype, strides))
        self._replicas = Replicas(
            self._plans, Codec(pieces, self._make_compressor, seed=0), self._engine, start, self._triggered
        )
        self._in_sync = False

    def mix(
        self,
        stacks: Sequence[Tensor],
        round_number: int,
        limit: float = 0.0,
        measure: MeasureSquaredNorms = squared_norms,
        totals: Sequence[Tensor] = (),
    ) -> Tensor:
        """Run one round of compressed gossip in place, and return whether the model was finite before the round.

        A model with NaN or Inf is first reset to its public estimate. `limit`, `measure` and `totals` are those of
        `Replicas.exchange`.
        """
        is_finite = finite_rows(stacks)
        for stack, own in zip(stacks, self._replicas.own, strict=True):
            stack.copy_(replace_nonfinite_rows(stack, is_finite, own[:1]))
        replicas, gamma = self.replicas_and_step_size()
        for block, change in replicas.exchange(stacks, round_number, limit, measure, totals):
            block.add_(change.mul_(gamma))
        return is_finite

    def replicas_and_step_size(self) -> tuple[Replicas, float]:
        """Return the public estimates and the consensus step size. Ranks first exchange estimates if needed."""
        if not self._in_sync:
            self._replicas.fetch_remote_estimates()
            self._in_sync = True
        return self._replicas, self.gamma

    def reset_estimates(self, stacks: Sequence[Tensor], *, in_sync: bool) -> None:
        """Reset the public estimates to the newly loaded weights in `stacks`. All ranks must call this."""
        for own, remote, stack in zip(self._replicas.own, self._replicas.remote, stacks, strict=True):
            own.copy_(stack)
            remote.copy_(stack)
        self._in_sync = in_sync

    def state_dict(self) -> dict[str, Any]:
        """Return the consensus step size and this rank's public estimates."""
        state = {"gamma": self.gamma, "replicas": [own.to("cpu", copy=True) for own in self._replicas.own]}
        if self.gain:
            state["gain"] = self.gain
        if isinstance(self._make_compressor, CompressorFunction):
            state["errors of function"] = dict(self._make_compressor.checked_errors)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state. In the next round, each rank sends its public estimates to its peers.

        The run keeps its saved consensus step size, with a warning if the user has passed another one. Only a run
        that begins to correct its drift takes the step size for which its gain was tuned.
        """
        if not self.gain:
            self.gamma = state["gamma"]
        elif "gain" in state:
            self.gamma = state["gamma"]
            self.gain = state["gain"]
        if self._passed_step not in (None, self.gamma):
            warn(
                f"the run resumes with its saved consensus step {self.gamma}, not with consensus_step="
                f"{self._passed_step}; to change the step, load only the model and start a new mixer"
            )
        if isinstance(self._make_compressor, CompressorFunction):
            self._make_compressor.warn_if_changed(state.get("errors of function", {}))
        self._in_sync = False
        for own, saved in zip(self._replicas.own, state["replicas"], strict=True):
            own.copy_(saved)
