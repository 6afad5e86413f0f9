"""Average the gradient buckets of DistributedDataParallel in the background, with error feedback.

DDP rebuilds its buckets after the first step, so compression errors move with their parameters. Only their sum over the
ranks matters, and not along which tree a value has travelled.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, pairwise
from math import inf, isfinite, nan
from typing import TypeAlias

import torch
from torch import Tensor, nn

from topokit.kinds.trees import Tree
from topokit.matrix import IntArray
from topokit.network.tree_cost import piece_count
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.four_bit_mean import FourBitMean, FourBitPlan, TileShare, divide_tiles
from topokit_trainer.common.averaging.header import WithHeader, header_block
from topokit_trainer.common.averaging.interface import ExchangeBlock
from topokit_trainer.common.averaging.pipeline import Pipeline
from topokit_trainer.common.averaging.tree_routes import advance_stages, is_all_to_all, plan_tree_route
from topokit_trainer.common.averaging.trees import TreeMean, connect_to_tree_neighbours
from topokit_trainer.common.batches import cat_or_single
from topokit_trainer.common.compression.four_bits.tile_layout import (
    group_matrices_into_blocks,
    matrices_of,
    message_bytes,
    tiles_of,
)
from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.parameters import layout
from topokit_trainer.common.parameters.layout import Fragment, Layout, MatrixClassifier
from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import Transport
from topokit_trainer.common.transport.background import BackgroundExchanges
from topokit_trainer.common.transport.distributed import RankTransport

# The columns of a block in its bucket, and a function that averages those gradients, given the turn and a transport.
BlockAverager: TypeAlias = tuple[slice, Callable[[Tensor, int, RankTransport], None]]

# From this multiple of the last step's norm on, even the error of 4 bits is ten times a usual gradient.
GRADIENT_SPIKE_FACTOR = 100
MAX_NCCL_BLOCK_VALUES = 1 << 25  # values; this bounds the memory in DDP's first step, whose bucket is the whole model
# The most pieces of a block; each one adds a stage, and lets more levels of a tree work at the same time.
MAX_PIECES_PER_BLOCK = 8
COMPRESSOR_OF_HALF_DTYPE = {torch.bfloat16: "bf16", torch.float16: "fp16"}


class BucketMean(ABC):
    """Replaces buckets of gradients by their mean over the ranks, block by block."""

    def __init__(self, background: BackgroundExchanges) -> None:
        self.turn = 0  # the number of buckets so far, which seeds random compressors
        self._background = background
        self._errors: dict[Tensor, list[Tensor]] = {}  # each parameter's views into the errors of the blocks
        self._blocks_of_bucket: dict[tuple[int, ...], list[BlockAverager]] = {}  # by the ids of a bucket's parameters
        self._ids_in_step: set[int] = set()  # the ids of the parameters in this step's buckets

    def error_of(self, parameter: Tensor) -> Tensor:
        """Return what compression has left out of a parameter's gradients so far, as a vector."""
        if parameter in self._errors:
            return cat_or_single(self._errors[parameter])
        values = real_values(parameter)
        return values.new_zeros(1, dtype=accumulation_dtype(values.dtype)).expand(values.numel())

    def replace_errors(self, errors: Mapping[Tensor, Tensor]) -> None:
        """Set the errors of some parameters, and clear those of the others."""
        self._errors = {parameter: [x.to(self.error_of(parameter), copy=True)] for parameter, x in errors.items()}
        self._blocks_of_bucket = {}

    def start(self, bucket: Tensor, parameters: Sequence[Tensor]) -> torch.futures.Future[Tensor]:
        """Start averaging a vector with the gradients of `parameters` in place."""
        ids = tuple(map(id, parameters))
        if not self._ids_in_step.isdisjoint(ids):  # DDP marks no bucket as the last in the first step of a static graph
            self.end_step()
        self._ids_in_step.update(ids)
        if ids not in self._blocks_of_bucket:
            self._blocks_of_bucket = {
                key: parts for key, parts in self._blocks_of_bucket.items() if set(ids).isdisjoint(key)
            }
            self._blocks_of_bucket[ids] = list(self._split_into_blocks(bucket, parameters))
        for columns, average_ in self._blocks_of_bucket[ids]:
            self._background.submit(partial(average_, bucket.detach()[columns], self.turn))
        self.turn += 1
        return self._background.future(bucket)

    def end_step(self) -> None:
        """Wait for the buckets."""
        self._background.wait()
        self._ids_in_step = set()

    @abstractmethod
    def _split_into_blocks(self, bucket: Tensor, parameters: Sequence[Tensor]) -> Iterator[BlockAverager]:
        """Divide a new bucket into blocks."""

    def _regroup_errors_by_block(
        self, parameters: Sequence[Tensor], blocks: Sequence[slice], dtype: torch.dtype
    ) -> Iterator[tuple[Tensor, list[int]]]:
        """Yield one tensor of errors for each block of a new bucket, and how many of them each parameter has."""
        # Taking the errors out frees the blocks of earlier buckets one by one.
        old_errors = {parameter: self.error_of(parameter) for parameter in parameters if parameter.numel()}
        self._errors.update({parameter: [] for parameter in old_errors})
        bounds = list(pairwise(accumulate(map(len, old_errors.values()), initial=0)))
        for block in blocks:
            errors_in_block = {}
            for (parameter, error), (start, stop) in zip(old_errors.items(), bounds, strict=True):
                if max(start, block.start) < min(stop, block.stop):
                    errors_in_block[parameter] = error[max(block.start - start, 0) : block.stop - start]
            sizes = [len(error) for error in errors_in_block.values()]
            errors = torch.cat(list(errors_in_block.values())).to(dtype)
            for parameter, view in zip(errors_in_block, errors.split(sizes), strict=True):
                self._errors[parameter].append(view)
            yield errors, sizes


class FourBitBuckets(BucketMean):
    """Averages with the codec in `compression.four_bits`, which itself handles spikes, overflow and unused tensors."""

    def __init__(self, background: BackgroundExchanges, world: World, trees: Sequence[Tree]) -> None:
        super().__init__(background)
        self._world = world
        self._trees = trees
        self._routes = [plan_tree_route(tree, world.rank, world.size) for tree in trees]
        connect_to_tree_neighbours(trees, world)

    def _split_into_blocks(self, bucket: Tensor, parameters: Sequence[Tensor]) -> Iterator[BlockAverager]:
        matrices = [matrix for parameter in parameters for matrix in matrices_of(real_values(parameter))]
        # With gloo, one block is encoded while others travel. With NCCL, more blocks would only add launches.
        block_size = MAX_NCCL_BLOCK_VALUES if self._world.backend == "nccl" else layout.BLOCK_VALUES
        blocks = list(group_matrices_into_blocks(matrices, block_size))
        sizes = [sum(rows * columns for rows, columns in block) for block in blocks]
        spans = [slice(*bound) for bound in pairwise(accumulate(sizes, initial=0))]
        block_errors = self._regroup_errors_by_block(parameters, spans, torch.float32)
        for block, span, (errors, _) in zip(blocks, spans, block_errors, strict=True):
            yield span, partial(self._average_block_, self._plan_block(tiles_of(block)), errors)

    def _plan_block(self, tiles: IntArray) -> FourBitPlan:
        """Return one plan for all pieces of a block, so that they share their launches and transfers."""
        trees = self._trees
        depth = max(tree.depth for tree in trees)
        count = min(MAX_PIECES_PER_BLOCK, piece_count(int(message_bytes(tiles).sum()), len(trees), depth))
        if is_all_to_all(trees):
            count = 1
        shares = []
        for piece, tiles_by_tree in enumerate(divide_tiles(tiles, trees, count)):
            for route, tree_tiles in zip(self._routes, tiles_by_tree, strict=True):
                shares.append(TileShare(route, tree_tiles, first=piece))
        return FourBitPlan(shares, self._world.device)

    def _average_block_(
        self, plan: FourBitPlan, errors: Tensor, gradients: Tensor, turn: int, transport: RankTransport
    ) -> None:
        transport.announce(plan.receives)
        values = gradients
        if gradients.is_cpu:
            values = gradients.float()  # or each stage would convert them
        stages = FourBitMean(plan, values[None], errors[None], self._world.size).stages()
        post = next(stages, None)
        while post is not None:
            wait = transport.start(*post)
            post = advance_stages(stages, wait())
            del wait  # it holds the received messages
        if values is not gradients:
            gradients.copy_(values)


class TreeBuckets(BucketMean):
    """Averages with `TreeMean` and any `Compressor`, or none.

    Parameters
    ----------
    has_unused : bool
        Whether some steps may not use all parameters.
    """

    def __init__(
        self,
        background: BackgroundExchanges,
        engine: RoundEngine,
        trees: Sequence[Tree],
        compressor: str | None,
        model: nn.Module,
        *,
        has_unused: bool,
    ) -> None:
        super().__init__(background)
        self._averaging = TreeMean(engine, trees, compressor, engine.tree_seconds_per_byte())
        self._with_header = WithHeader(self._averaging) if has_unused else None
        # Uncompressed gradients in half precision are summed in float32, but travel in their own dtype.
        self._half_precision_means: dict[torch.dtype, TreeMean] = {}
        if not compressor:
            self._half_precision_means = {
                dtype: TreeMean(engine, trees, cast) for dtype, cast in COMPRESSOR_OF_HALF_DTYPE.items()
            }
        self._roles = MatrixClassifier(model)
        size = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
        self._whole_model = Fragment([], Layout([]), size)
        self._norms_and_errors: list[tuple[Tensor, Tensor]] = []  # each block's squared norm and errors in this step
        self._last_norm: Tensor | float = inf

    def end_step(self) -> None:
        """Wait for the buckets. If the mean is not finite, or is a spike, clear all errors.

        After an overflow, a gradient scaler skips the step and lowers its scale. The errors from before that step would
        be too large for the new scale, so they are not restored. A script can clip a spike, but not its errors, which
        would dominate the next gradients.
        """
        super().end_step()
        if self._norms_and_errors:
            squares, errors = zip(*self._norms_and_errors, strict=True)
            norm = torch.stack(squares).sum().sqrt()
            is_spike = norm > GRADIENT_SPIKE_FACTOR * self._last_norm
            _fill_unless_finite_(errors, norm.masked_fill(is_spike, nan), 0.0)
            self._last_norm = norm
        self._norms_and_errors = []

    def _split_into_blocks(self, bucket: Tensor, parameters: Sequence[Tensor]) -> Iterator[BlockAverager]:
        averaging = self._averaging
        bounds = pairwise(accumulate((real_values(parameter).numel() for parameter in parameters), initial=0))
        entries = [
            self._roles.entry(parameter, 0, slice(*bound), real_values(parameter))
            for parameter, bound in zip(parameters, bounds, strict=True)
        ]
        whole_bucket = Fragment([slice(0, len(bucket))], Layout(entries), len(bucket))
        shapes = whole_bucket.blocks(averaging.unit == "tensors", averaging.shares)
        shapes = [shape for shape in shapes if shape.columns[0].start < shape.columns[0].stop]
        dtype = accumulation_dtype(bucket.dtype)
        block_errors = self._regroup_errors_by_block(parameters, [shape.columns[0] for shape in shapes], dtype)
        for number, shape in enumerate(shapes):
            block = ExchangeBlock(0, number, shape, [dtype], averaging.pieces(shape, self._whole_model))
            sizes: list[int] = []
            if averaging.feedback:
                errors, sizes = next(block_errors)
                block.errors = [errors.view(1, -1)]
            yield shape.columns[0], partial(self._average_block_, block, sizes)

    def _average_block_(
        self, block: ExchangeBlock, sizes: list[int], gradients: Tensor, turn: int, transport: Transport
    ) -> None:
        values = gradients.to(block.dtypes[0])
        block = replace(block, turn=turn, values=[values.view(1, -1)])
        if block.errors:
            self._average_compressed_(block, sizes, transport)
        else:
            averaging = self._half_precision_means.get(gradients.dtype, self._averaging)
            Pipeline(averaging, transport, [block]).advance(1.0)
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
            _return_unused_means_to_errors_(gradients, block.errors[0][0].split(sizes), used == 0)
        self._norms_and_errors.append((values[0].dot(values[0]), block.errors[0]))


def _return_unused_means_to_errors_(means: Sequence[Tensor], errors: Sequence[Tensor], is_unused: Tensor) -> None:
    """Move the means of parameters that no rank has used back into the errors, because DDP would discard them."""
    for mean, error, unused in zip(means, errors, is_unused, strict=True):
        if not unused.is_cpu or unused:  # reading the flag would wait for a GPU
            error.add_(mean * unused)
            mean.mul_(~unused)


def _fill_unless_finite_(tensors: Sequence[Tensor], number: Tensor, value: float) -> None:
    """Fill the tensors with `value` if the scalar `number` is NaN or Inf."""
    if number.is_cpu and isfinite(number.item()):  # on a GPU, reading the number would wait for the device
        return
    overflow = ~number.isfinite()
    for tensor in tensors:
        tensor.masked_fill_(overflow, value)
