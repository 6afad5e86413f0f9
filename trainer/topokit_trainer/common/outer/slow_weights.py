"""The outer steps of some nodes, for all entry points: the mixers, their callbacks, and ``topokit train``.

The model is streamed: a block of a few megabytes goes through subtraction, compression, the network and the update
while the next ones follow. Only an exchange that overlaps local steps holds a whole fragment.

Fragments of the model are exchanged in rotation, each once in `every` local steps, so a message holds one fragment.
When an overlapped exchange ends, the progress of the local steps during the overlap is added to its result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.system.garbage import release_freed_memory
from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock
from topokit_trainer.common.averaging.pipeline import Pipeline
from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.mixing.finite import finite_rows
from topokit_trainer.common.outer.isotropy import make_isotropic_
from topokit_trainer.common.outer.step import OuterStep
from topokit_trainer.common.parameters.layout import BLOCK_VALUES, Fragment, Layout

# After an exchange of fewer blocks, too little memory is free to pay for the page faults of its next use.
MIN_BLOCKS_TO_RELEASE = 16


@dataclass
class BlockTensors:
    """The tensors of one block during an exchange. Each list has one tensor per stack, or is empty if unused.

    Attributes
    ----------
    values : list of Tensor
        The weights or the outer gradient. They are averaged in place.
    momentum : list of Tensor
        The outer momentum, if it is averaged too.
    sent : list of Tensor
        A copy of `values` from before the averaging, if the outer optimizer needs it.
    before : list of Tensor
        The parameters at the start of the exchange, if local steps overlap the exchange.
    """

    values: list[Tensor] = field(default_factory=list)
    momentum: list[Tensor] = field(default_factory=list)
    sent: list[Tensor] = field(default_factory=list)
    before: list[Tensor] = field(default_factory=list)


@dataclass
class PendingExchange:
    """An exchange in progress. `steps` is the number of local steps that had been taken when it began."""

    steps: int
    fragment: int
    messages: list[BlockTensors]
    pipeline: Pipeline | None  # None if it was loaded, as all of its messages have arrived then


class OuterSteps:
    """Holds the slow weights of this rank's nodes, and runs their exchanges and outer steps.

    Parameters
    ----------
    every : int
        The number of local steps between two exchanges of the same fragment.

    Attributes
    ----------
    averaging : Averaging
        How the next exchange averages. An elastic run replaces it for each quorum, with one of the same kind.
    pace : int
        The number of local steps between two consecutive exchanges: `every` divided by the number of fragments.
    slow, kept : list of Tensor
        The slow weights and the outer optimizer's state, in float32 or wider.
    errors : list of Tensor
        The accumulated compression error. Empty without error feedback.
    fragments : list of Fragment
        The parts of the rows that are exchanged in rotation.
    rounds : int
        The number of completed exchanges.
    """

    def __init__(
        self, step: OuterStep, every: int, stacks: Sequence[Tensor], averaging: Averaging, layout: Layout
    ) -> None:
        step.check(every)
        self.step = step
        self.averaging = averaging
        self.layout = layout
        self.pace = every // step.fragments
        self.rounds = 0
        self.momentum_floor = 0.0  # see `momentum_for`
        self._choose_optimizer(averaging.members.living, averaging.effective_nodes, turn=0)
        self._devices = [stack.device for stack in stacks]
        self._under_way: PendingExchange | None = None
        # The stack, the first column and the end of each parameter that is held.
        self._frozen_ranges: list[list[int]] = []
        by_tensor = step.is_isotropic or averaging.unit == "tensors"
        self.fragments = layout.fragments([stack.shape[1] for stack in stacks], step.fragments, by_tensor)
        self._blocks = [fragment.blocks(by_tensor, averaging.shares) for fragment in self.fragments]
        self.slow = [self._allocate_state_like(stack) for stack in stacks]
        if self._optimizer.has_state:
            self.kept = [self._allocate_state_like(stack) for stack in stacks]
        else:
            self.kept = [self._allocate_state_like(stack[:, :0]) for stack in stacks]
        self.errors = [
            torch.empty_like(stack, dtype=accumulation_dtype(stack.dtype)) for stack in stacks if averaging.feedback
        ]
        self.reset_slow_weights(stacks)

    def _choose_optimizer(self, nodes: int, effective_nodes: float, turn: int) -> None:
        """Set the rule of the present exchange, which may depend on its nodes and on its fragment's earlier turns."""
        self.nodes = nodes
        self._effective_nodes = effective_nodes
        self._optimizer = self.step.optimizer(
            effective_nodes, turn, self.pace * self.step.fragments, self.momentum_floor
        )

    def _turn_and_fragment(self, steps: int) -> tuple[int, int]:
        """Return how often the fragment that is due after these local steps has been exchanged, and its index."""
        return divmod(steps // self.pace - 1, self.step.fragments)

    def _allocate_state_like(self, stack: Tensor) -> Tensor:
        """Allocate state in at least float32, because updates are tiny relative to the weights. Pin it if offloaded."""
        offloaded = self.step.offload and stack.is_cuda
        device = "cpu" if offloaded else stack.device
        return torch.empty(stack.shape, dtype=accumulation_dtype(stack.dtype), device=device, pin_memory=offloaded)

    @torch.no_grad()
    def reset_slow_weights(self, stacks: Sequence[Tensor]) -> None:
        """Make `stacks` the new slow weights. Discard any exchange in progress, the momentum and the error buffers."""
        self._drop_exchange()
        for slow, kept, stack in zip(self.slow, self.kept, stacks, strict=True):
            slow.copy_(stack)
            self._optimizer.reset_(slow, kept)
        for error in self.errors:
            error.zero_()

    @torch.no_grad()
    def copy_state_from(self, other: OuterSteps) -> None:
        """Copy the state of the parameters that `other` also has, for example after a layer was unfrozen."""
        other.wait_for_device()
        self.rounds = other.rounds
        old_entries = {entry.parameter: entry for entry in other.layout.entries}
        for own, theirs in ((self.slow, other.slow), (self.kept, other.kept), (self.errors, other.errors)):
            if not own:
                continue
            for entry in self.layout.entries:
                old = old_entries.get(entry.parameter)
                if old is not None:
                    own[entry.stack][:, entry.columns] = theirs[old.stack][:, old.columns]

    # Layers that are no longer trained

    def unchanged_parameters(self, parameters: Collection[Tensor], stacks: Sequence[Tensor]) -> set[Tensor]:
        """Return those of some mixed parameters that equal their slow weights. This waits for a GPU only once."""
        entries = [entry for entry in self.layout.entries if entry.parameter in parameters]
        pairs = ((stacks[e.stack][:, e.columns], self.slow[e.stack][:, e.columns]) for e in entries)
        are_equal = torch.stack([(fast == slow.to(fast)).all() for fast, slow in pairs]).tolist()
        return {entry.parameter for entry, is_equal in zip(entries, are_equal, strict=True) if is_equal}

    def clear_state_of_frozen(self, parameters: Collection[Tensor]) -> None:
        """Drop the momentum and the compression errors of `unchanged_parameters`. Call this before each exchange.

        Gossip still averages these parameters. With an exact mean, all nodes must pass the same ones.
        """
        entries = [entry for entry in self.layout.entries if entry.parameter in parameters]
        self._frozen_ranges = [[entry.stack, entry.columns.start, entry.columns.stop] for entry in entries]
        if entries:
            self.wait_for_device()
        for stack, start, stop in self._frozen_ranges:
            self._optimizer.reset_(self.slow[stack][:, start:stop], self.kept[stack][:, start:stop])
            if self.errors:
                self.errors[stack][:, start:stop] = 0

    def _zero_frozen_gradients(self, block: BlockSelector, gradients: Sequence[Tensor]) -> None:
        """Zero the mean outer gradient of the parameters that are held, as compressors such as sign keep no zeros."""
        for stack, start, stop in self._frozen_ranges:
            first = block.fragment.columns[stack].start + block.shape.columns[stack].start
            gradients[stack][:, max(start - first, 0) : max(stop - first, 0)] = 0

    # Exchanges

    @property
    def under_way(self) -> bool:
        """Whether an exchange has begun that is not complete."""
        return self._under_way is not None

    def is_due(self, steps: int) -> bool:
        """Return whether an exchange must begin, advance or end after local step number `steps`."""
        if steps % self.pace == 0:
            return True
        if self._under_way is None:
            return False
        return self.averaging.stages > 1 or steps - self._under_way.steps >= self.step.overlap

    @torch.no_grad()
    def reset_non_finite_rows(self, stacks: Sequence[Tensor]) -> list[int]:
        """Reset the rows that are not finite to their slow weights, and return their numbers."""
        are_finite = finite_rows(stacks)[:, 0].tolist()  # on a GPU this waits, once in many steps
        broken = [row for row, is_finite in enumerate(are_finite) if not is_finite]
        for row in broken:
            self.undo_update(stacks, row)
        return broken

    @torch.no_grad()
    def undo_update(self, stacks: Sequence[Tensor], row: int) -> None:
        """Reset one node's parameters to its slow weights."""
        for stack, slow in zip(stacks, self.slow, strict=True):
            stack[row].copy_(slow[row])
        for block, message in self._blocks_under_way():
            # Measure the progress during the overlap from the row's restored values.
            for before, now in zip(message.before, block(stacks), strict=True):
                before[row].copy_(now[row])

    def squared_update(self, stacks: Sequence[Tensor]) -> float:
        """Return the squared distance of the parameters from the slow weights, over all fragments."""
        return _sum_of_squares(
            fast - slow.to(fast.device, non_blocking=True).to(fast.dtype)
            for stack, whole in zip(stacks, self.slow, strict=True)
            for fast, slow in zip(stack.split(BLOCK_VALUES, dim=1), whole.split(BLOCK_VALUES, dim=1), strict=True)
        )

    def squared_weights(self) -> float:
        """Return the squared norm of the slow weights."""
        self.wait_for_device()
        return _sum_of_squares(part for slow in self.slow for part in slow.split(BLOCK_VALUES, dim=1))

    def after(self, steps: int, stacks: Sequence[Tensor]) -> None:
        """Begin, advance or end an exchange after local step `steps`, counted from 1; `stacks` change in place."""
        if self._under_way is not None:
            self.advance(steps - self._under_way.steps, stacks)
        if steps % self.pace == 0:
            self.finish(stacks)  # a run that has resumed with another `every` may still have an exchange in progress
            self._begin_exchange(steps, stacks, self.step.overlap)

    def begin(self, stacks: Sequence[Tensor]) -> None:
        """Begin the next exchange now, regardless of the step count. Use this instead of `after`, and call `finish`."""
        self._begin_exchange((self.rounds + 1) * self.pace, stacks, overlap=1)

    @torch.no_grad()
    def advance(self, steps: int, stacks: Sequence[Tensor]) -> None:
        """Advance the exchange in progress, which began `steps` local steps ago. Finish it if the overlap is over."""
        if steps >= self.step.overlap:
            self.finish(stacks)
        else:
            self._advance_pipeline(steps / self.step.overlap)

    @torch.no_grad()
    def wait_for_messages(self) -> None:
        """Complete all communication of the exchange in progress. Its result is applied only by `finish`."""
        self._advance_pipeline(1.0)

    def _advance_pipeline(self, share: float) -> None:
        if self._under_way is not None and self._under_way.pipeline is not None:
            self._under_way.pipeline.advance(share)

    def wait_for_device(self) -> None:
        """Wait until offloaded state can be read on the CPU."""
        if self.step.offload and self._devices[0].type == "cuda":
            torch.cuda.current_stream(self._devices[0]).synchronize()

    @torch.no_grad()
    def finish(self, stacks: Sequence[Tensor]) -> None:
        """Wait for the exchange under way, and apply its result."""
        if self._under_way is None:
            return
        self.wait_for_messages()
        for block, message in self._blocks_under_way():
            self._apply_averaged_values(block, message, stacks)
        fragment = self._under_way.fragment
        self._under_way = None
        self._end_exchange(fragment)

    def _end_exchange(self, fragment: int) -> None:
        self.rounds += 1
        # glibc spreads the blocks' temporary tensors over up to half a model of memory, and keeps it once it is free.
        if self._devices[0].type == "cpu" and len(self._blocks[fragment]) >= MIN_BLOCKS_TO_RELEASE:
            release_freed_memory()

    def _drop_exchange(self) -> None:
        self.wait_for_messages()  # peers still need this rank's messages
        self._under_way = None

    def _blocks_under_way(self) -> Iterator[tuple[BlockSelector, BlockTensors]]:
        if self._under_way is not None:
            fragment = self._under_way.fragment
            for shape, message in zip(self._blocks[fragment], self._under_way.messages, strict=True):
                yield BlockSelector(self.fragments[fragment], shape), message

    @torch.no_grad()
    def _begin_exchange(self, steps: int, stacks: Sequence[Tensor], overlap: int) -> None:
        turn, index = self._turn_and_fragment(steps)
        fragment = self.fragments[index]
        self._choose_optimizer(self.averaging.members.living, self.averaging.effective_nodes, turn)
        self.wait_for_device()
        state = [x for tensors in (stacks, self.slow, self.kept, self.errors) for x in fragment.views_of(tensors)]
        transport = self.averaging.members.transport(state)
        dtypes = [x.dtype for x in self.slow]
        shapes = self._blocks[index]
        blocks = [
            ExchangeBlock(turn, k, shape, dtypes, self.averaging.pieces(shape, fragment))
            for k, shape in enumerate(shapes)
        ]
        messages = [BlockTensors() for _ in shapes]

        def prepare(block: ExchangeBlock) -> None:
            selection = BlockSelector(fragment, block.shape)
            message = messages[block.number]
            if overlap:
                message.before = [x.to(accumulation_dtype(x.dtype), copy=True) for x in selection(stacks)]
            self._compute_values_to_average(selection, message, stacks)
            block.values = [*message.values, *message.momentum]
            block.errors = selection(self.errors)

        def apply(block: ExchangeBlock) -> None:
            block.values = []
            self._apply_averaged_values(BlockSelector(fragment, block.shape), messages[block.number], stacks)

        if overlap:
            for block in blocks:
                prepare(block)
            pipeline = Pipeline(self.averaging, transport, blocks, overlap)
            self._under_way = PendingExchange(steps, index, messages, pipeline)
            pipeline.advance(0.0)
        else:
            Pipeline(self.averaging, transport, blocks, before=prepare, after=apply).advance(1.0)
            self._end_exchange(index)

    # The arithmetic of one block

    def _slow_weights_and_state(self, block: BlockSelector) -> tuple[list[Tensor], list[Tensor]]:
        """Return the slow weights and the optimizer's state, on the device of the parameters."""
        slow = [x.to(device, non_blocking=True) for x, device in zip(block(self.slow), self._devices, strict=False)]
        kept = [x.to(device, non_blocking=True) for x, device in zip(block(self.kept), self._devices, strict=False)]
        return slow, kept

    def _compute_values_to_average(self, block: BlockSelector, message: BlockTensors, stacks: Sequence[Tensor]) -> None:
        """Compute what is averaged: the outer gradient for an exact mean, and otherwise weights."""
        slow, kept = self._slow_weights_and_state(block)
        fast = [_upcast_to_slow_dtype(x, phi) for x, phi in zip(block(stacks), slow, strict=True)]
        isotropic = self.step.kind.isotropy == "own"
        if self.averaging.exact or isotropic:
            message.values = [phi - theta for phi, theta in zip(slow, fast, strict=True)]
            if isotropic:
                self._make_isotropic(block, message, slow, kept)
            if self.averaging.exact:
                return
            steps = list(map(self._optimizer.descend, slow, message.values, kept))
        else:
            steps = list(map(self._optimizer.message, slow, fast, kept))
        # Averaging changes the values in place, so they must not be the parameters themselves.
        message.values = [x.clone() if x is theta else x for (x, _), theta in zip(steps, fast, strict=True)]
        for target, (_, state) in zip(block(self.kept), steps, strict=True):
            target.copy_(state, non_blocking=True)
            if self.step.mix_momentum:
                message.momentum.append(state)
        if self._optimizer.needs_sent:
            message.sent = [x.clone() for x in message.values]

    def _make_isotropic(
        self, block: BlockSelector, message: BlockTensors, slow: Sequence[Tensor], kept: Sequence[Tensor]
    ) -> None:
        if self.step.kind.halfway:
            make_isotropic_(message.values, block.shape.layout, kept, slow)
        else:
            make_isotropic_(message.values, block.shape.layout)

    def _apply_averaged_values(self, block: BlockSelector, message: BlockTensors, stacks: Sequence[Tensor]) -> None:
        """Update slow weights, state and parameters with the averaged values, and free those."""
        slow, kept = self._slow_weights_and_state(block)
        if self.averaging.exact:
            self._zero_frozen_gradients(block, message.values)
            if self.step.makes_mean_isotropic(self.nodes):
                self._make_isotropic(block, message, slow, kept)
            steps = map(self._optimizer.descend, slow, message.values, kept)
        else:
            sent = message.sent or message.values
            steps = map(self._optimizer.result, slow, sent, message.values, message.momentum or kept)
        targets = zip(block(self.slow), block(self.kept), block(stacks), steps, strict=True)
        for number, (slow_target, kept_target, fast, (weights, state)) in enumerate(targets):
            slow_target.copy_(weights, non_blocking=True)
            kept_target.copy_(state, non_blocking=True)
            if message.before:  # keep the progress of the local steps during the overlap
                fast.copy_(weights + (fast - message.before[number]))
            else:
                fast.copy_(weights)
        for tensors in vars(message).values():
            tensors.clear()

    # Checkpoints

    def state_dict(self, copy: bool = True) -> dict[str, Any]:
        """Return what a run needs to resume, with copies on the CPU. This waits for the messages under way."""
        self.wait_for_messages()
        self.wait_for_device()
        tensors = {"slow": self.slow, "kept": self.kept, "errors": self.errors}
        state: dict[str, Any] = {}
        for name, stacks in tensors.items():
            if copy:
                state[name] = [stack.to("cpu", copy=True) for stack in stacks]
            else:
                state[name] = list(stacks)
        return state | {"rounds": self.rounds, "under way": self._exchange_state_dict()}

    def _exchange_state_dict(self) -> dict[str, Any] | None:
        """Join the blocks to a whole fragment, so that a state does not depend on the size of blocks."""
        if self._under_way is None:
            return None
        fragment = self.fragments[self._under_way.fragment]
        saved: dict[str, Any] = {"steps": self._under_way.steps, "fragment": self._under_way.fragment}
        saved["still"] = self._frozen_ranges
        saved["nodes"] = self.nodes
        saved["effective nodes"] = self._effective_nodes
        for name, used in vars(self._under_way.messages[0]).items():
            saved[name] = []
            if used:
                saved[name] = [torch.zeros_like(x, device="cpu") for x in fragment.views_of(self.slow)]
            for block, message in self._blocks_under_way():
                for target, x in zip(block.shape.views_of(saved[name]), getattr(message, name), strict=True):
                    target.copy_(x)
        return saved

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state. An exchange in progress first completes its communication, and is then discarded."""
        errors = state["errors"]
        if len(errors) != len(self.errors):
            raise InputError("the state was saved with another compressor; use the compressor of the saved run")
        self._drop_exchange()
        self.wait_for_device()
        self.rounds = state["rounds"]
        for own, saved in zip(self.slow + self.kept + self.errors, state["slow"] + state["kept"] + errors, strict=True):
            if own.shape[1] and saved.shape[1]:
                own.copy_(saved)
            else:  # only one of the two runs has momentum
                own.zero_()
        if state["under way"] is not None:
            self._load_exchange(state["under way"])

    def _load_exchange(self, saved: dict[str, Any]) -> None:
        turn, _ = self._turn_and_fragment(saved["steps"])
        self._frozen_ranges = saved["still"]
        turn = max(turn, 0)  # `every` may have grown since
        self._choose_optimizer(saved["nodes"], saved["effective nodes"], turn)
        messages = []
        for shape in self._blocks[saved["fragment"]]:
            message = BlockTensors()
            for name, tensors in vars(message).items():
                pairs = zip(shape.views_of(saved[name]), self._devices, strict=False)
                tensors += [x.to(device, copy=True) for x, device in pairs]
            messages.append(message)
        self._under_way = PendingExchange(saved["steps"], saved["fragment"], messages, None)


@dataclass(frozen=True)
class BlockSelector:
    """Selects a block of a fragment from whole stacks."""

    fragment: Fragment
    shape: Fragment

    def __call__(self, stacks: Sequence[Tensor]) -> list[Tensor]:
        """Return views of the block."""
        return self.shape.views_of(self.fragment.views_of(stacks))


def _sum_of_squares(tensors: Iterable[Tensor]) -> float:
    """Return the sum of all squared values. This waits for a GPU only once."""
    norms = torch.stack([torch.linalg.vector_norm(x, dtype=accumulation_dtype(x.dtype)) for x in tensors])
    return float(sum(norms.cpu().double().square()))


def _upcast_to_slow_dtype(fast: Tensor, slow: Tensor) -> Tensor:
    """Return parameters in the dtype of the slow weights, restoring the digits that their own dtype rounded off.

    Otherwise the rounding error would act as an outer gradient, and half-precision weights would keep drifting.
    """
    if fast.dtype == slow.dtype:
        return fast
    return slow + (fast.to(slow.dtype) - slow.to(fast.dtype))
