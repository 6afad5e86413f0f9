"""Send models as compressed differences from the slow weights, to compute the averaged model cheaply.

If all nodes have the slow weights phi, the mean of their models theta_i is phi + the mean of (theta_i - phi). The
differences are no larger than a round's update, so they can be compressed as that update is. No later round corrects
the error, so the compressor is the finest one that fits into `MEAN_BUDGET_IN_ROUNDS` rounds' bytes: ``int:8`` in a run
with ``int:4``. Nothing here changes the state of the outer steps.

The planner can rely on these bytes. On fixed ranks, an averaged model is one mean of the whole model along the run's
trees, with `compressor_for_mean`, and a few hundred bytes of fingerprints per peer. Relative to the exchanges of
`every` steps, that is 1 without a compressor, 1.89 with ``int:4``, and at most `MEAN_BUDGET_IN_ROUNDS` with ``int:2``
or finer. Sparse outer steps and coarser compressors pay for one mean in ``int:4``. Right after an exchange without
fragments and overlap, only the fingerprints are sent. Sites end with an exchange, so without fragments their ending is
free.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock
from topokit_trainer.common.averaging.pipeline import Pipeline, split_into_blocks
from topokit_trainer.common.averaging.trees import compressed_bytes_per_value
from topokit_trainer.common.compression import Codec, make_compressor
from topokit_trainer.common.compression.codec import one_piece_per_stack
from topokit_trainer.common.compression.four_bits.compressor import four_bit_codec
from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.outer.slow_weights import BlockSelector, OuterSteps
from topokit_trainer.common.outer.step import OuterStep
from topokit_trainer.common.specs import is_four_bits
from topokit_trainer.common.transport import Transport

MEAN_BUDGET_IN_ROUNDS = 1.9  # the rest of two rounds is left for fingerprints and headers
# All keep zeros, so unchanged weights stay as they are.
CANDIDATE_COMPRESSORS = (None, "int:8", "int:7", "int:6", "int:5")
COARSEST_COMPRESSOR = "int:4"
DETERMINISTIC_KEYS = [(0,)]  # the key of one row, for compressors that are not random


def compressor_for_mean(step: OuterStep, compressor: str | None, rounds: float = MEAN_BUDGET_IN_ROUNDS) -> str | None:
    """Return the most accurate compressor whose messages are at most `rounds` times as large as those of a run.

    The result is never coarser than `COARSEST_COMPRESSOR`. Coarser messages drop much of the last steps, and raise
    the loss.

    Examples
    --------
    >>> [compressor_for_mean(OuterStep("auto"), compressor) for compressor in (None, "bf16", "int:4", "sign")]
    [None, 'int:8', 'int:8', 'int:4']
    """
    if step.is_sparse:
        return COARSEST_COMPRESSOR
    make = make_compressor(compressor or "identity", "compressor")
    if make((1,), torch.float32).needs_matrices:
        return COARSEST_COMPRESSOR
    max_bytes = rounds * compressed_bytes_per_value(compressor)
    for candidate in CANDIDATE_COMPRESSORS:
        if compressed_bytes_per_value(candidate) <= max_bytes:
            return candidate
    return COARSEST_COMPRESSOR


def _round_to_dtype_of(slow: Tensor, like: Tensor) -> Tensor:
    """Return slow weights as the parameters `like` hold them, so that unchanged parameters have no difference."""
    return slow.to(like.device).to(like.dtype).to(accumulation_dtype(like.dtype))


@torch.no_grad()
def average_differences_(
    averaging: Averaging, transport: Transport, stacks: Sequence[Tensor], outer: OuterSteps, factor: float
) -> None:
    """Replace `stacks` by their mean over all nodes, block by block. All nodes must have the same slow weights.

    `factor` is this node's weight in the mean, times the number of nodes. If it is 0, `stacks` need not be finite.
    """
    slow = outer.slow

    def subtract_slow_weights(block: ExchangeBlock) -> None:
        pairs = zip(block.shape.views_of(stacks), block.shape.views_of(slow), strict=True)
        differences = [x - _round_to_dtype_of(phi, x) for x, phi in pairs]
        if factor:
            block.values = [x.mul_(factor) for x in differences]
        else:  # 0 times NaN would be NaN
            block.values = [x.zero_() for x in differences]

    def add_slow_weights(block: ExchangeBlock) -> None:
        for x, phi, mean in zip(block.shape.views_of(stacks), block.shape.views_of(slow), block.values, strict=True):
            x.copy_(mean.add_(_round_to_dtype_of(phi, x)))
        block.values = []

    blocks = split_into_blocks(averaging, slow, outer.layout)
    Pipeline(averaging, transport, blocks, before=subtract_slow_weights, after=add_slow_weights).advance(1.0)


class DifferenceCodec:
    """Encodes a model as one message per block, for a node that has the same slow weights."""

    def __init__(self, outer: OuterSteps, compressor: str | None) -> None:
        make = make_compressor(compressor or "identity", "compressor")
        self._blocks = [
            BlockSelector(part, shape) for part in outer.fragments for shape in part.blocks(by_tensor=False)
        ]
        if is_four_bits(compressor):
            dtypes = [x.dtype for x in outer.slow]
            self._codecs = [four_bit_codec(block.shape.matrices, dtypes) for block in self._blocks]
        else:
            self._codecs = [Codec(one_piece_per_stack(block(outer.slow)), make, seed=0) for block in self._blocks]

    def template(self) -> list[Tensor]:
        """Return tensors with the shapes of the messages, and without memory."""
        return [torch.empty((1, codec.size), dtype=torch.uint8, device="meta") for codec in self._codecs]

    @torch.no_grad()
    def encode(self, stacks: Sequence[Tensor], slow: Sequence[Tensor]) -> Iterator[Tensor | None]:
        """Yield the message of each block on the CPU, or None if the block equals the slow weights."""
        for block, codec in zip(self._blocks, self._codecs, strict=True):
            differences = [x - _round_to_dtype_of(phi, x) for x, phi in zip(block(stacks), block(slow), strict=True)]
            if any(x.any() for x in differences):
                yield codec.encode(differences, DETERMINISTIC_KEYS).cpu()
            else:
                yield None

    @torch.no_grad()
    def decode(self, messages: Sequence[Tensor | None], slow: Sequence[Tensor]) -> list[Tensor]:
        """Return the model that `messages` encode. It has the dtypes of `slow`, which must be those of the model."""
        stacks = [phi.clone() for phi in slow]
        for block, codec, message in zip(self._blocks, self._codecs, messages, strict=False):
            if message is not None:
                values = [x.to(accumulation_dtype(x.dtype)) for x in block(stacks)]
                codec.add_(values, None, message, DETERMINISTIC_KEYS)
                for x, value in zip(block(stacks), values, strict=True):
                    x.copy_(value)
        return stacks
