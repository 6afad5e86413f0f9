"""Average the gradient buckets of DistributedDataParallel in the background, with error feedback.

DDP rebuilds its buckets after the first step, so compression errors are stored by parameter. Only their sum over the
ranks matters, and not along which tree a value has travelled.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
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
from topokit_trainer.common.mixing.consensus import sum_type
from topokit_trainer.common.parameters.layout import Fragment, Layout, Roles
from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.common.torch_private import copy_each_
from topokit_trainer.common.transport.background import Background
from topokit_trainer.common.transport.interface import Transport

SPIKE = 100  # times the last step's norm; from here on, even the error of 4 bits is ten times a usual gradient


class BucketPart(NamedTuple):
    """A block of a bucket, without values, and a view of the error of each parameter that the block overlaps."""

    block: ExchangeBlock
    errors: list[Tensor]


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
        self._errors: dict[Tensor, Tensor] = {}
        self._parts: dict[tuple[int, ...], list[BucketPart]] = {}  # by the ids of a bucket's parameters
        self._seen: set[int] = set()  # the ids of the parameters in this step's buckets
        self._squares: list[Tensor] = []  # the squared norm of each block's mean in this step
        self._last_norm: Tensor | float = inf

    def error_of(self, parameter: Tensor) -> Tensor:
        """Return what compression has left out of a parameter's gradients so far, as a vector."""
        if parameter not in self._errors:
            values = real_values(parameter)
            self._errors[parameter] = values.new_zeros(values.numel(), dtype=sum_type(values.dtype))
        return self._errors[parameter]

    def start(self, bucket: Tensor, parameters: Sequence[Tensor]) -> torch.futures.Future[Tensor]:
        """Start averaging a vector with the gradients of `parameters` in place."""
        ids = tuple(map(id, parameters))
        if not self._seen.isdisjoint(ids):  # DDP marks no bucket as the last in the first step of a static graph
            self.end_step()
        self._seen.update(ids)
        if ids not in self._parts:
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
            _fill_unless_finite_(list(self._errors.values()), norm.masked_fill(is_spike, nan), 0.0)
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
        for number, shape in enumerate(whole.blocks(averaging.unit == "tensors", averaging.shares)):
            (columns,) = shape.columns
            errors = [
                self.error_of(e.parameter)[max(columns.start - e.columns.start, 0) : columns.stop - e.columns.start]
                for e in entries
                if averaging.feedback and e.columns.start < columns.stop and columns.start < e.columns.stop
            ]
            pieces = averaging.pieces(shape, self._whole_model)
            yield BucketPart(ExchangeBlock(0, number, shape, [sum_type(bucket.dtype)], pieces), errors)

    def _average_(self, gradients: Tensor, part: BucketPart, turn: int, transport: Transport) -> None:
        values = gradients.to(part.block.dtypes[0])
        block = replace(part.block, turn=turn, values=[values])
        if part.errors:
            self._average_compressed_(block, part.errors, transport)
        else:
            Pipeline(self._averaging, transport, [block]).advance(1.0)
        gradients.copy_(values)

    def _average_compressed_(self, block: ExchangeBlock, stored: list[Tensor], transport: Transport) -> None:
        (values,) = block.values
        sizes = [len(error) for error in stored]
        errors = torch.cat(stored)
        block.errors = [errors.view(1, -1)]
        # A compressor may leave out a single value that is not finite, but the scalers of all ranks must see it.
        _fill_unless_finite_([values], values.sum(), nan)
        if self._with_header is None:
            Pipeline(self._averaging, transport, [block]).advance(1.0)
        else:
            gradients = values[0].split(sizes)
            used = torch.stack([gradient.abs().sum() != 0 for gradient in gradients]).float()
            Pipeline(self._with_header, transport, [header_block(used.view(1, -1)), block]).advance(1.0)
            _keep_unused_(gradients, errors.split_with_sizes(sizes), used == 0)
        copy_each_(stored, errors.split_with_sizes(sizes))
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
