"""Keep NaN and Inf out of gossip, so that one bad batch cannot ruin all nodes.

A rank checks its parameters as it sends them (`Exchange.start`). If any parameter is not finite, the rank sets the
first value of its message to NaN, so that its peers only need to check one number. The peers use their own values in
place of that message, and the sender adopts the mean of its peers. On a GPU the check is asynchronous, so the sender
recovers in a later round.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple

import torch
from torch import Tensor

from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.operators import cpu_kernels
from topokit_trainer.common.mixing.rounding import NO_ROUNDING, Rounding
from topokit_trainer.common.mixing.rounds import RoundPlan

ROUNDS_UNTIL_SECOND_WARNING = 10  # warn a second time after this many consecutive rounds with non-finite parameters


def finite_rows(stacks: Sequence[Tensor]) -> Tensor:
    """Return for each row whether all its values are finite in all stacks, with shape (rows, 1)."""
    device = stacks[0].device
    masks = [_finite_rows_of(stack).to(device) for stack in stacks if not _is_known_finite(stack)]
    if not masks:
        return torch.ones((len(stacks[0]), 1), dtype=torch.bool, device=device)
    return reduce(torch.logical_and, masks)


def _is_known_finite(stack: Tensor) -> bool:
    if not stack.numel():  # a shard may be empty
        return True
    # A finite sum proves that all values are finite; an infinite sum may be a mere overflow.
    return stack.is_cpu and bool(torch.stack([row.sum() for row in stack]).isfinite().all())


def _finite_rows_of(stack: Tensor) -> Tensor:
    if stack.is_cpu:  # aminmax runs at memory speed over a whole tensor, but not with `dim`
        low, high = torch.stack([torch.stack(row.aminmax()) for row in stack]).chunk(2, dim=1)
    else:
        low, high = stack.aminmax(dim=1, keepdim=True)
    return (low > -torch.inf) & (high < torch.inf)


def copy_finite_(copy: Tensor, tensor: Tensor) -> bool:
    """Copy `tensor` into `copy` on a CPU. Return True if all values were verified to be finite during the copy.

    False means that a value is not finite, or that no check was made.
    """
    if (
        torch.get_num_threads() > 1  # PyTorch's copy uses all threads, and is faster then
        or tensor.dtype not in (torch.float32, torch.float64)
        or not tensor.is_contiguous()
        or (kernels := cpu_kernels()) is None
    ):
        copy.copy_(tensor)
        return False
    return bool(kernels.copy_finite(copy.view(-1).numpy(), tensor.view(-1).numpy()))


def mark_nonfinite_rows_(stacks: Sequence[Tensor], copies: Sequence[Tensor], *, known: bool) -> Tensor:
    """Set the first value of non-finite rows, and of their copies, to NaN. Return which rows are finite.

    With `known`, the caller has already verified that all rows are finite.
    """
    if known:
        return torch.ones((len(stacks[0]), 1), dtype=torch.bool, device="cpu")
    is_finite = finite_rows(stacks)
    for x in (*stacks, *copies):
        x[:, :1].masked_fill_(~is_finite, torch.nan)
    return is_finite


def replace_nonfinite_rows(x: Tensor, is_finite: Tensor, other: Tensor) -> Tensor:
    """Select `x` where `is_finite`, of shape (rows, 1), is true, and `other` elsewhere. A GPU overwrites `x`."""
    if x.device.type != "cpu":
        return torch.where(is_finite, x, other, out=x)  # reading `is_finite` would synchronize with the GPU
    if bool(is_finite.all()):
        return x
    return torch.where(is_finite, x, other)


class _PendingCheck(NamedTuple):
    """Whether the parameters were finite before a round. On a GPU, `is_finite` is valid once `event` has completed."""

    round_number: int
    is_finite: Tensor
    event: torch.cuda.Event | None

    def is_ready(self) -> bool:
        return self.event is None or self.event.query()


class NonFiniteGuard:
    """Keeps NaN and Inf out of gossip: ignores non-finite messages, and replaces this rank's non-finite parameters.

    Attributes
    ----------
    replaced : bool
        Whether the last round replaced this rank's parameters.
    """

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.replaced = False
        self._pending_checks: deque[_PendingCheck] = deque()
        self._needs_peers = False
        self._nonfinite_streak = 0  # the number of consecutive rounds in which this rank's parameters were not finite

    @property
    def is_failing(self) -> bool:
        """Whether this rank's parameters were not finite in the last round whose check has ended."""
        return self._nonfinite_streak > 0

    def begin(self, is_finite: Tensor | None, round_number: int) -> None:
        """Start a round, counted from 1. `is_finite` tells whether this rank's parameters are finite."""
        assert is_finite is not None, "the rows were not marked"
        self.record_check(is_finite, round_number)
        # Non-finite parameters are only replaced in `mix_`, and only if a peer sends finite ones.
        self._needs_peers = self.replaced
        self.replaced = False

    def record_check(self, is_finite: Tensor, round_number: int) -> None:
        """Record whether this rank's parameters were finite before a round, and warn if they were not."""
        event = None
        if is_finite.is_cuda:
            stream = torch.cuda.current_stream(is_finite.device)  # which need not be the current device
            is_finite = is_finite.to("cpu", non_blocking=True)
            event = torch.cuda.Event()
            event.record(stream)
        self._pending_checks.append(_PendingCheck(round_number, is_finite, event))
        self.replaced = False
        while self._pending_checks and self._pending_checks[0].is_ready():
            check = self._pending_checks.popleft()
            self.replaced = not bool(check.is_finite)
            if self.replaced:
                self._nonfinite_streak += 1
            else:
                self._nonfinite_streak = 0
            if self._nonfinite_streak in (1, ROUNDS_UNTIL_SECOND_WARNING):
                self._warn_not_finite(check.round_number)

    def _warn_not_finite(self, round_number: int) -> None:
        again = ""
        if self._nonfinite_streak == ROUNDS_UNTIL_SECOND_WARNING:
            again = f", for the {ROUNDS_UNTIL_SECOND_WARNING}th time in a row, so this rank's steps are being lost"
        warn(
            f"the parameters of rank {self.rank} are not finite in round {round_number} of gossip{again}; peers "
            "ignore them. If finite values remain elsewhere, the mixer takes those, and resets this rank's optimizer"
        )

    def mix_(
        self, plan: RoundPlan, target: Tensor, received: Tensor | None, start: Tensor, rounding: Rounding = NO_ROUNDING
    ) -> None:
        """Add ``sum_j w_ij (x_j - start)`` to `target`, skipping messages that are not finite.

        If this rank's own values were not finite, set `target` to the weighted mean of the finite messages instead.
        """
        operator = plan.operator
        if received is None or not target.numel():
            rounding.mix_(plan, target, received, start)
            return
        is_finite = received[:, :1].abs() < torch.inf  # `isfinite` takes four launches on a GPU
        if not self._needs_peers:
            rounding.mix_(plan, target, replace_nonfinite_rows(received, is_finite, start), start)
            return
        # With zeros as the local row, the operator returns the weighted sum of the received rows.
        weight = operator.correction(start.new_zeros(1, 1), is_finite.to(start.dtype))
        if bool(weight > 0):
            values = torch.where(is_finite, rounding.decode(received), 0)
            total = operator.correction(values.new_zeros(target.shape), values)
            target.copy_(total / weight)
            self.replaced = True
            self._pending_checks.clear()  # the pending checks refer to the values that were just replaced
