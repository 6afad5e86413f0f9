"""One node's parameters, which its gradient loop and its averaging threads change concurrently.

A²CiD² mixes x and x~ continuously, at a rate that fits the schedule's averagings per gradient. A real node may average
far less often: its network is slow, its neighbours are busy, or it evaluates. If x and x~ still mixed by the wall
clock, each averaging would overshoot, and a ring of 16 nodes or more could diverge. So a node measures time by its own
averagings: each is followed by a fixed time, which `acid.mixing_interval` derives from the schedule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Lock

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.common.averaging.acid import AcidDynamics, AcidState
from topokit_trainer.common.mixing.consensus import accumulation_dtype, cached_blocks
from topokit_trainer.common.mixing.operators import cpu_kernels

GPU_BLOCKS = 2  # on a GPU, the temporary difference has the size of half a model
MIN_KERNEL_VALUES = 1 << 20  # for fewer values, the compiled kernel is not worth loading


def differences_on_cpu(sent: Sequence[Tensor], received: Sequence[Tensor]) -> list[Tensor]:
    """Return `sent` minus `received`, in at least float32."""
    differences = [values.to("cpu", accumulation_dtype(values.dtype), copy=True) for values in sent]
    for difference, theirs in zip(differences, received, strict=True):
        difference.sub_(theirs.cpu())
    return differences


class NodeState:
    """One node's parameters x and its second A²CiD² copy x~. Every method is thread-safe.

    Half-precision parameters are kept in float32, so that rounding loses neither steps nor averagings.

    Two earlier values of x may still be needed: the one from which the model's step has started, and the one that is
    being sent. Neither is copied. Instead, a change writes the new x into a buffer that is not needed. Two buffers
    suffice, because a step ends the need for the first value, and an averaging the need for the second.

    Parameters
    ----------
    interval : float
        The time for which x and x~ mix after each averaging, in gradients.

    Attributes
    ----------
    inbox : list of Tensor
        Buffers on the CPU for a partner's values.
    """

    def __init__(self, start: Sequence[Tensor], dynamics: AcidDynamics, interval: float) -> None:
        self.interval = interval
        self._dtypes = [values.dtype for values in start]
        x = [values.detach().to(accumulation_dtype(values.dtype), copy=True) for values in start]
        lead = [torch.zeros_like(values) for values in x] if dynamics.accelerated else []
        self._pair = AcidState(dynamics, x, lead, np.ones(1))
        self._buffers = [x, [torch.empty_like(values) for values in x]]
        self._step_start: Sequence[Tensor] = x
        self._being_sent: Sequence[Tensor] | None = None
        self.inbox = [torch.empty(values.shape, dtype=values.dtype, device="cpu") for values in start]
        for values in x:
            preload_difference_kernel(values)
        self._lock = Lock()
        self.device = x[0].device
        self._last_use_event: torch.cuda.Event | None = None
        if x[0].is_cuda:
            self._last_use_event = torch.cuda.Event()
            self._last_use_event.record()

    @contextmanager
    def _lock_pair(self) -> Iterator[AcidState]:
        """Lock x and x~, and yield them.

        On a GPU, a CUDA event makes the threads' kernels run in the order in which the threads took the lock.
        """
        with self._lock:
            if self._last_use_event is not None:
                torch.cuda.current_stream(self.device).wait_event(self._last_use_event)
            yield self._pair
            if self._last_use_event is not None:
                self._last_use_event.record(torch.cuda.current_stream(self.device))

    def _buffer_other_than(self, *needed: Sequence[Tensor] | None) -> Sequence[Tensor]:
        """Return where to write the next x: if possible, in place. The lock must be held."""
        for buffer in (self._pair.x, *self._buffers):
            if not any(buffer is other for other in needed):
                return buffer
        return [torch.empty_like(values) for values in self._pair.x]  # x is replaced during a step and an exchange

    def _in_model_dtypes(self, x: Sequence[Tensor]) -> list[Tensor]:
        return [values.to(dtype) for values, dtype in zip(x, self._dtypes, strict=True)]

    @property
    def step_start(self) -> list[Tensor]:
        """The values that `add_step` or `start_step` last gave the model. They are valid until the next such call."""
        return self._in_model_dtypes(self._step_start)

    @property
    def has_changed(self) -> bool:
        """Whether x has changed since the model last got it."""
        return self._pair.x is not self._step_start

    def snapshot(self) -> list[Tensor]:
        """Return a copy of x in the model's dtypes."""
        with self._lock_pair() as pair:
            return [values.to(dtype, copy=True) for values, dtype in zip(pair.x, self._dtypes, strict=True)]

    def clone_both_copies(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return copies of the current x and x~. Without acceleration, x~ is empty."""
        with self._lock_pair() as pair:
            tilde = [x.add(lead, alpha=float(pair.scale[0])) for x, lead in zip(pair.x, pair.lead, strict=False)]
            return [values.clone() for values in pair.x], tilde

    def midpoint(self) -> list[Tensor]:
        """Return (x + x~) / 2, or x without acceleration. Only gradient steps change its mean over all nodes."""
        with self._lock_pair() as pair:
            if not pair.lead:
                return [values.clone() for values in pair.x]
            return [x.add(lead, alpha=float(pair.scale[0]) / 2) for x, lead in zip(pair.x, pair.lead, strict=True)]

    @contextmanager
    def sending(self) -> Iterator[list[Tensor]]:
        """Yield x in the model's dtypes, for one exchange at a time. The values stay unchanged until `average`."""
        with self._lock_pair() as pair:
            self._being_sent = pair.x
            sent = self._in_model_dtypes(pair.x)
        try:
            yield sent
        finally:
            self._being_sent = None

    @torch.no_grad()
    def average(self, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        """Apply this node's half of an averaging, given the values that it sent and received."""
        with self._lock_pair() as pair:
            result = self._buffer_other_than(self._step_start)
            alpha = pair.dynamics.alpha
            lead_alpha = (pair.dynamics.alpha_tilde - alpha) / float(pair.scale[0])
            # The leads come first, because `result` may be `sent`.
            for lead, mine, theirs in zip(pair.lead, sent, received, strict=False):
                add_difference(lead, lead_alpha, theirs, mine, out=lead)
            for x, mine, theirs, new_x in zip(pair.x, sent, received, result, strict=True):
                add_difference(x, alpha, theirs, mine, out=new_x)
            pair.x = result
            pair.mix(self.interval)

    @torch.no_grad()
    def average_later(self, differences: Sequence[Tensor]) -> None:
        """Like `average`, at any later time, given the `differences_on_cpu` of the values that were exchanged."""
        on_device = [values.to(self.device) for values in differences]
        with self._lock_pair() as pair:
            self._replace_x(pair.x)
            pair.average(on_device)
            pair.mix(self.interval)

    @torch.no_grad()
    def start_step(self, model: Sequence[Tensor]) -> None:
        """Copy x into the model, and make it the `step_start`."""
        with self._lock_pair() as pair:
            for weights, values in zip(model, pair.x, strict=True):
                weights.copy_(values)
            self._step_start = pair.x

    @torch.no_grad()
    def add_step(self, model: Sequence[Tensor]) -> None:
        """Add the model's change since `step_start` to x and x~, and start the next step in the same pass."""
        with self._lock_pair() as pair:
            result = self._buffer_other_than(self._being_sent)
            for x, weights, start, new_x in zip(pair.x, model, self._step_start, result, strict=True):
                add_difference(x, 1.0, weights, start, out=new_x, copy=weights)
            self._step_start = pair.x = result

    @torch.no_grad()
    def step(self, apply: Callable[[list[Tensor]], None]) -> None:
        """Take a gradient step without a model: ``apply`` changes x in place, and x~ moves by the same amount."""
        with self._lock_pair() as pair:
            self._replace_x(pair.x)
            apply(list(pair.x))

    @torch.no_grad()
    def overwrite_copies(self, x: Sequence[Tensor], tilde: Sequence[Tensor]) -> None:
        """Replace x and x~. If `tilde` is empty, x~ is set to x."""
        with self._lock_pair() as pair:
            self._replace_x(x)
            pair.scale[0] = 1.0
            for lead, start, values in zip(pair.lead, x, tilde or x, strict=False):
                lead.copy_(values - start)

    @torch.no_grad()
    def restart(self, start: Sequence[Tensor]) -> None:
        """Set x, x~ and `step_start` to the same values. No averaging may be in progress."""
        self.overwrite_copies(start, [])
        self._step_start = self._pair.x

    def _replace_x(self, x: Sequence[Tensor]) -> None:
        result = self._buffer_other_than(self._step_start, self._being_sent)
        for new_x, values in zip(result, x, strict=True):
            new_x.copy_(values)
        self._pair.x = result


def add_difference(
    x: Tensor, alpha: float, plus: Tensor, minus: Tensor, out: Tensor, copy: Tensor | None = None
) -> None:
    """Write ``x + alpha * (plus - minus)`` into `out` and `copy`, each of which may be one of the inputs.

    `minus` is first rounded to the dtype of `plus`. The arithmetic has the dtype of `x`.

    Examples
    --------
    >>> x = torch.ones(2)
    >>> add_difference(x, 0.5, torch.tensor([3.0, 5.0]), x, out=x)
    >>> x
    tensor([2., 3.])
    """
    tensors = [x, plus, minus, out] if copy is None else [x, plus, minus, out, copy]
    if all(map(_suits_kernel, tensors)) and (kernels := cpu_kernels()):
        kernels.add_difference(alpha, *(tensor.view(-1).numpy() for tensor in tensors))
        return
    for base, added, subtracted, result, *copies in cached_blocks(*tensors, on_gpu=GPU_BLOCKS):
        torch.add(base, added.to(x.dtype) - subtracted.to(added.dtype), alpha=alpha, out=result)
        for target in copies:
            target.copy_(result)


def preload_difference_kernel(x: Tensor) -> None:
    """Load the kernel if `x` needs it. That takes seconds, for which no peer should have to wait."""
    if _suits_kernel(x) and (kernels := cpu_kernels()):
        kernels.compile_difference_kernel()


def _suits_kernel(x: Tensor) -> bool:
    # With several threads, PyTorch's operations use them all.
    is_worthwhile = x.numel() >= MIN_KERNEL_VALUES and torch.get_num_threads() == 1
    return is_worthwhile and x.is_cpu and x.dtype == torch.float32 and x.is_contiguous()
