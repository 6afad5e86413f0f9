"""Average a few numbers without compression, in the same exchange as compressed values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from topokit_trainer.common.averaging.all_reduce import AllReduce
from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock
from topokit_trainer.common.averaging.trees import TreeMean
from topokit_trainer.common.parameters.layout import Fragment, Layout
from topokit_trainer.common.transport import Receive, Transport


class _HeaderBlock(ExchangeBlock):
    """The block that is not compressed."""


def header_block(row: Tensor) -> ExchangeBlock:
    """Return the block in which `WithHeader` averages a tensor of one row."""
    shape = Fragment([slice(0, row.numel())], Layout([]), row.numel())
    return _HeaderBlock(0, 0, shape, [row.dtype], values=[row])


class WithHeader(Averaging):
    """Averages one `header_block` along the same routes as all other blocks, but without compression."""

    def __init__(self, of_values: Averaging) -> None:
        super().__init__(of_values.members)
        self.stages = of_values.stages
        self.of_values = of_values
        self.of_header: Averaging = AllReduce(self.members, exact=True)
        if isinstance(of_values, TreeMean):
            self.of_header = TreeMean(self.members, of_values.trees, None)

    def _averaging_for(self, block: ExchangeBlock) -> Averaging:
        return self.of_header if isinstance(block, _HeaderBlock) else self.of_values

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Average one piece of a block."""
        return self._averaging_for(block).run(transport, block, piece)

    def receives(self, block: ExchangeBlock, piece: int) -> Sequence[Sequence[Receive]] | None:
        """Return the messages that `run` will receive in each stage."""
        return self._averaging_for(block).receives(block, piece)

    def lag(self, blocks: int, pieces: int, overlap: int) -> int:
        """Return the lag of the values, with room for the header."""
        return self.of_values.lag(blocks - 1, pieces - 1, overlap) + 1
