"""Average the gradient buckets of DistributedDataParallel in the background, with error feedback.

DDP rebuilds its buckets after the first step, so compression errors move with their parameters. Only their sum over the
ranks matters, and not along which tree a value has travelled.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, pairwise
from math import inf, isfinite, nan
from typing import NamedTuple

import torch
from torch import Tensor, nn

from topokit_trainer.common.averaging.header import WithHeader, header_block
from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock
from topokit_trainer.common.averaging.pipeline import Pipeline
from topokit_trainer.common.batches import joined
from topokit_trainer.common.mixing.consensus import sum_type
from topokit_trainer.common.parameters.layout import Fragment, Layout, ParameterEntry, Roles
from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.common.transport.background import Background
from topokit_trainer.common.transport.interface import Transport

SPIKE = 100  # times the last step's norm; from here on, even the error of 4 bits is ten times a usual gradient


class BucketPart(NamedTuple):
    """A block of a bucket, with its errors but without values, and how many values of each parameter it covers."""

    block: ExchangeBlock
    sizes: list[int]


class BucketMean:
    """Replaces buckets of gradients by their mean over the ranks.

    Parameters
    ----------
    has_unused : bool
        Whether some steps may not use all parameters.
    """

    def __init__(self, averaging: Averaging, background: Background, model: nn.Module, *, has_unused: bool) -> None:
        self.turn = 0  # the number of buckets so far, which seeds random compressors
        self._averaging = averaging
        self._with_header = WithHeader(averaging) if has_unused else None
        self._background = background
        self._roles = Roles(model)
        size = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
        self._whole_model = Fragment([], Layout([]), size)
        self._errors: dict[Tensor, list[Tensor]] = {}  # each parameter's views into the errors of the blocks
        self._parts: dict[tuple[int, ...], list[BucketPart]] = {}  # by the ids of a bucket's parameters
        self._seen: set[int] = set()  # the ids of the parameters in this step's buckets
        self._squares: list[Tensor] = []  # the squared norm of each block's mean in this step
        self._last_norm: Tensor | float = inf

    def error_of(self, parameter: Tensor) -> Tensor:
        """Return what compression has left out of a parameter's gradients so far, as a vector."""
        if parameter in self._errors:
            return joined(self._errors[parameter])
        values = real_values(parameter)
        return values.new_zeros(1, dtype=sum_type(values.dtype)).expand(values.numel())

    def replace_errors(self, errors: Mapping[Tensor, Tensor]) -> None:
        """Set the errors of some parameters, and clear those of the others."""
        self._errors = {parameter: [x.to(self.error_of(parameter), copy=True)] for parameter, x in errors.items()}
        self._parts = {}

    def start(self, bucket: Tensor, parameters: Sequence[Tensor]) -> torch.futures.Future[Tensor]:
        """Start averaging a vector with the gradients of `parameters` in place."""
        ids = tuple(map(id, parameters))
        if not self._seen.isdisjoint(ids):  # DDP marks no bucket as the last in the first step of a static graph
            self.end_step()
        self._seen.update(ids)
        if ids not in self._parts:
            self._parts = {key: parts for key, parts in self._parts.items() if set(ids).isdisjoint(key)}
            self._parts[ids] = list(self._split(bucket, parameters))
        for part in self._parts[ids]:
            (gradients,) = part.block.shape.of([bucket.detach().view(1, -1)])
            self._background.submit(partial(self._average_, gradients, part, self.turn))
        self.turn += 1
        return self._background.future(bucket)

    def end_step(self) -> None:
        """Wait for the buckets. If the mean is not finite, or is a spike, clear all errors.

        After an overflow, a gradient scaler skips the step and lowers its scale. The errors from before that step would
        be too large for the new scale, so they are not restored. A script can clip a spike, but not its errors, which
        would dominate the next gradients.
        """
        self._background.wait()
        if self._squares:
            norm = torch.stack(self._squares).sum().sqrt()
            is_spike = norm > SPIKE * self._last_norm
            errors = [error for parts in self._parts.values() for part in parts for error in part.block.errors]
            _fill_unless_finite_(errors, norm.masked_fill(is_spike, nan), 0.0)
            self._last_norm = norm
        self._squares = []
        self._seen = set()

    def _split(self, bucket: Tensor, parameters: Sequence[Tensor]) -> Iterator[BucketPart]:
        averaging = self._averaging
        bounds = pairwise(accumulate((real_values(parameter).numel() for parameter in parameters), initial=0))
        entries = [
            self._roles.entry(parameter, 0, slice(*bound), real_values(parameter))
            for parameter, bound in zip(parameters, bounds, strict=True)
        ]
        whole = Fragment([slice(0, len(bucket))], Layout(entries), len(bucket))
        # Taking the errors out frees the blocks of earlier buckets one by one.
        earlier = {entry: self.error_of(entry.parameter) for entry in entries if averaging.feedback and entry.size}
        self._errors.update({entry.parameter: [] for entry in earlier})
        for number, shape in enumerate(whole.blocks(averaging.unit == "tensors", averaging.shares)):
            pieces = averaging.pieces(shape, self._whole_model)
            yield self._with_errors(ExchangeBlock(0, number, shape, [sum_type(bucket.dtype)], pieces), earlier)

    def _with_errors(self, block: ExchangeBlock, earlier: Mapping[ParameterEntry, Tensor]) -> BucketPart:
        """Copy the `earlier` errors in a block's columns into one tensor, which the block then updates in place."""
        (columns,) = block.shape.columns
        covered = {
            entry.parameter: error[max(columns.start - entry.columns.start, 0) : columns.stop - entry.columns.start]
            for entry, error in earlier.items()
            if max(entry.columns.start, columns.start) < min(entry.columns.stop, columns.stop)
        }
        sizes = [len(error) for error in covered.values()]
        if covered:
            errors = torch.cat(list(covered.values()))
            block.errors = [errors.view(1, -1)]
            for parameter, view in zip(covered, errors.split(sizes), strict=True):
                self._errors[parameter].append(view)
        return BucketPart(block, sizes)

    def _average_(self, gradients: Tensor, part: BucketPart, turn: int, transport: Transport) -> None:
        values = gradients.to(part.block.dtypes[0])
        block = replace(part.block, turn=turn, values=[values])
        if block.errors:
            self._average_compressed_(block, part.sizes, transport)
        else:
            Pipeline(self._averaging, transport, [block]).advance(1.0)
        gradients.copy_(values)

    def _average_compressed_(self, block: ExchangeBlock, sizes: list[int], transport: Transport) -> None:
        (values,) = block.values
        if self._averaging.hides_overflow:  # the gradient scalers of all ranks must see it
            _fill_unless_finite_([values], values.sum(), nan)
        if self._with_header is None:
            Pipeline(self._averaging, transport, [block]).advance(1.0)
        else:
            gradients = values[0].split(sizes)
            used = torch.stack([gradient.abs().sum() != 0 for gradient in gradients]).float()
            Pipeline(self._with_header, transport, [header_block(used.view(1, -1)), block]).advance(1.0)
            _keep_unused_(gradients, block.errors[0][0].split(sizes), used == 0)
        self._squares.append(values[0].dot(values[0]))


def _keep_unused_(means: Sequence[Tensor], errors: Sequence[Tensor], is_unused: Tensor) -> None:
    """Move the means of parameters that no rank has used back into the errors, because DDP would discard them."""
    for mean, error, unused in zip(means, errors, is_unused, strict=True):
        if not unused.is_cpu or unused:  # reading the flag would wait for a GPU
            error.add_(mean * unused)
            mean.mul_(~unused)


def _fill_unless_finite_(tensors: Sequence[Tensor], number: Tensor, value: float) -> None:
    if number.is_cpu and isfinite(number.item()):  # on a GPU, reading the number would wait for the device
        return
    overflow = ~number.isfinite()
    for tensor in tensors:
        tensor.masked_fill_(overflow, value)
