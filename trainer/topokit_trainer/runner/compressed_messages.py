"""Compressed messages between the nodes of a run, for the built-in algorithms and for a user's own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.channels import ChannelPlans, require_symmetric_rounds
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.replicas import Replicas, require_memory_for_estimates
from topokit_trainer.common.batches import group_by
from topokit_trainer.common.compression import Codec, CompressorFactory, make_compressor
from topokit_trainer.common.compression.codec import Piece, WholeModelCodec, one_piece_per_stack
from topokit_trainer.common.compression.function import CompressorFunction
from topokit_trainer.common.specs import as_compressor_text, name_of_function
from topokit_trainer.runner.local.models.stacks import NodeStacks

DECLARED_BITS_NOTE = (
    "tables and plots count the bits that your compressor declares; ranks send full tensors, which "
    "bytes_on_the_wire counts"
)


class CompressedMessages:
    """One kind of compressed message of a user's algorithm. `Nodes.compressed_messages` creates it."""

    def __init__(
        self,
        engine: RoundEngine,
        stacks: NodeStacks,
        compressor: str | Callable[..., Any],
        *,
        estimates: str | None,
        by: str,
        seed: int,
        is_resumed: bool,
    ) -> None:
        text = as_compressor_text(compressor)
        _require_valid_arguments(text, estimates, by)
        assert isinstance(engine.rounds, Schedule)  # no rank is lost before the first step
        self._schedule = engine.rounds
        require_symmetric_rounds(self._schedule, "compressed_messages")
        self.declares_bits = bool(name_of_function(text))
        self._stacks = stacks
        self._has_estimates = estimates is not None
        self._needs_remote_estimates = self._has_estimates and is_resumed
        self._last_round = -1
        is_first_process = engine.world.process == 0
        make = compressor_for_nodes(text, stacks, by, must_contract=self._has_estimates, warns=is_first_process)
        start = stacks.start()
        if estimates != "model":
            start = [torch.zeros_like(x) for x in start]
        self.replicas = create_replicas(engine, self._schedule, codec_for_stacks(stacks, make, by, seed), start)

    def changes(self, round_number: int, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Send compressed tensors to the neighbours of a round, and return W P - P. All ranks must call this.

        P is what the neighbours now have of the tensors: C(x), or the updated estimate.

        Parameters
        ----------
        round_number : int
            It also seeds a random compressor, so it must then grow from call to call.
        tensors : sequence of Tensor
            One for each tensor of ``nodes.parameters``, with its shape, dtype and device. They are not changed.
        """
        replicas = self.replicas
        self._require_like_parameters(tensors)
        self._require_new_draws(round_number)
        if self._needs_remote_estimates:  # the checkpoint is read only after `prepare`
            restore_remote_estimates(replicas)
            self._needs_remote_estimates = False
        if not self._has_estimates:  # an estimate of zero becomes C(x)
            for estimate in (*replicas.own, *replicas.remote):
                estimate.zero_()
        changes = [torch.zeros_like(x) for x in self._stacks.stacks]
        for _ in replicas.exchange([x.detach() for x in tensors], round_number, totals=changes):
            pass  # each block is added to `changes`
        return changes

    def public(self) -> list[Tensor]:
        """Return a copy of P: what the neighbours have of this rank's tensors after the last call of `changes`.

        Error feedback needs it. The schedule must have the same matrix in every round.
        """
        schedule = self._schedule
        if schedule.period != 1:
            raise InputError(
                f"public needs the same matrix in every round, because on {schedule.name} a node's neighbours get "
                "different messages, or none; use a fixed graph, such as 'ring'"
            )
        return [x.clone() for x in self.replicas.own]

    def _require_like_parameters(self, tensors: Sequence[Tensor]) -> None:
        expected = [_describe(x) for x in self._stacks.stacks]
        found = [_describe(x) for x in tensors] if isinstance(tensors, Sequence) else _describe(tensors)
        if found != expected:
            raise InputError(f"changes needs a list of tensors like nodes.parameters, {expected}; got {found}")

    def _require_new_draws(self, round_number: int) -> None:
        is_random = any(segment.compressor.random for segment in self.replicas.codec.segments)
        if is_random and round_number <= self._last_round:
            raise InputError(
                f"changes got round {round_number} after round {self._last_round}, so the compressor would repeat its "
                "random draws; count the rounds upwards, and call compressed_messages once for each kind of message"
            )
        self._last_round = round_number


def _require_valid_arguments(compressor: object, estimates: str | None, by: str) -> None:
    if not isinstance(compressor, str):
        raise InputError(f"the compressor must be a name such as 'sign', or a function; got {compressor!r}")
    if estimates not in ("model", "zeros", None):
        raise InputError(f"estimates must be 'model', 'zeros' or None; got {estimates!r}")
    if by not in ("tensor", "model"):
        raise InputError(f"compress_by must be 'tensor' or 'model'; got {by!r}")
    require_suitable_pieces(compressor, by)


def _describe(x: object) -> str:
    if isinstance(x, Tensor):
        return f"{tuple(x.shape)} in {x.dtype} on {x.device}"
    return type(x).__name__


def require_suitable_pieces(text: str, by: str) -> None:
    """Raise `InputError` if a compressor of matrices would get the whole model as one vector."""
    if by == "model" and not name_of_function(text) and make_compressor(text)((1,), torch.float32).needs_matrices:
        raise InputError("--compressor low-rank works on the matrices of a model: it needs --compress-by tensor")


def split_for_compression(stacks: NodeStacks, by: str) -> list[Piece]:
    """Return what is compressed separately: each parameter ``"tensor"``, or each stack of the ``"model"``."""
    if by == "model":
        return one_piece_per_stack(stacks.stacks)
    return stacks.layout().pieces([stack.dtype for stack in stacks.stacks])


def compressor_for_nodes(
    text: str, stacks: NodeStacks, by: str, *, must_contract: bool = True, warns: bool = True
) -> CompressorFactory:
    """Return the factory of a run's compressor. A user's function is first checked on the model's shapes."""
    if not name_of_function(text):
        return make_compressor(text)
    function = CompressorFunction(text, "--compressor", must_contract=must_contract)
    if by == "model":  # one vector for each dtype
        by_dtype = group_by(stacks.stacks, lambda stack: stack.dtype)
        kinds = [(torch.Size([sum(stack.shape[1] for stack in same)]), same[0].dtype) for same in by_dtype]
    else:
        kinds = [(piece.shape, piece.dtype) for piece in split_for_compression(stacks, by)]
    function.check(kinds, stacks.stacks[0].device, warns=warns)
    return function


def codec_for_stacks(stacks: NodeStacks, make: CompressorFactory, by: str, seed: int) -> Codec:
    """Return the codec of a model. As one vector, its parameters keep the model's order, whatever their groups."""
    position = {name: k for k, (name, _) in enumerate(stacks.template.named_parameters())}
    slots = sorted(stacks.slots, key=lambda slot: position[slot.name])
    has_groups = len(set(stacks.group_of)) > 1
    if by == "model" and (has_groups or slots != stacks.slots):
        pieces = [Piece(s.stack, s.columns, s.shape, stacks.stacks[s.stack].dtype) for s in slots]
        return WholeModelCodec(pieces, make, seed)
    return Codec(split_for_compression(stacks, by), make, seed)


def create_replicas(
    engine: RoundEngine, schedule: Schedule, codec: Codec, start: Sequence[Tensor], *, triggered: bool = False
) -> Replicas:
    """Return the public estimates of this rank's nodes and their neighbours, which all begin at `start`."""
    require_memory_for_estimates(schedule, engine.world, start)
    return Replicas(ChannelPlans(schedule, engine.world), codec, engine, start, triggered)


def estimates_by_node(replicas: Replicas) -> tuple[Callable[[], list[Tensor]], list[slice], int]:
    """Return the fields of an `AlgorithmState` for the local nodes' own estimates."""
    count = len(replicas.plans.local)
    return lambda: replicas.own, [slice(row, None, count) for row in range(count)], replicas.own_bytes


def restore_remote_estimates(replicas: Replicas) -> None:
    """In a resumed run, get the estimates of the neighbours on other ranks. All ranks must call this."""
    exchange = replicas.engine.exchange
    sent = exchange.bytes_sent
    replicas.fetch_remote_estimates()
    exchange.bytes_sent = sent  # a resumed run must report the same traffic as an uninterrupted run
