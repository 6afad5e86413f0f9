"""The pipeline of an exchange, which orders the communication stages of all pieces of the model.

The order depends only on the number of pieces, the number of stages and the lag, and so is the same on all ranks.
Every send therefore comes before the wait for that message, which rules out deadlocks. Sends and receives also match
without tags, so the pipeline works on NCCL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from torch import Tensor

from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock
from topokit_trainer.common.parameters.layout import Fragment, Layout
from topokit_trainer.common.transport import Transport
from topokit_trainer.common.transport.distributed import RankTransport


class _ScheduledStage(NamedTuple):
    """The time at which a piece enters a stage. Tasks run in ascending order."""

    time: int
    stage: int
    piece: int


class Pipeline:
    """Averages blocks piece by piece in a pipeline: piece k enters stage s at time k + s * lag.

    Parameters
    ----------
    overlap : int
        The number of local steps over which the calls of `advance` are spread, or 0 for a blocking exchange.
    before, after : callable
        Called with each block, before its first piece starts and after its last piece ends.
    """

    def __init__(
        self,
        averaging: Averaging,
        transport: Transport,
        blocks: Sequence[ExchangeBlock],
        overlap: int = 0,
        before: Callable[[ExchangeBlock], None] = lambda _: None,
        after: Callable[[ExchangeBlock], None] = lambda _: None,
    ) -> None:
        def run(block: ExchangeBlock, piece: int) -> Iterator[None]:
            if piece == 0:
                before(block)
            yield from averaging.run(transport, block, piece)
            if piece == block.pieces - 1:
                after(block)

        pieces = [(block, piece) for block in blocks for piece in range(block.pieces)]
        self._piece_runs = [run(*piece) for piece in pieces]
        self._lag = max(1, min(averaging.lag(len(blocks), len(pieces), overlap), len(pieces)))
        stages = range(averaging.stages + 1)  # the extra stage processes the last messages
        tasks = (_ScheduledStage(k + stage * self._lag, stage, k) for k in range(len(pieces)) for stage in stages)
        self._pending_tasks = deque(sorted(tasks))
        self._last_window = self._pending_tasks[-1].time // self._lag
        if isinstance(transport, RankTransport) and not overlap:
            receives = []
            for block, piece in pieces:
                receives_by_stage = averaging.receives(block, piece)
                if receives_by_stage is not None:
                    receives.append(receives_by_stage)
            if receives:
                transport.announce(
                    [receives[k][stage] for _, stage, k in self._pending_tasks if stage < averaging.stages]
                )

    def advance(self, share: float) -> None:
        """Run the pipeline up to the fraction `share` (0 to 1) of the exchange. With 0, only start the first sends."""
        until = self._lag * (1 + int(share * self._last_window))
        while self._pending_tasks and self._pending_tasks[0].time < until:
            task = self._pending_tasks.popleft()
            next(self._piece_runs[task.piece], None)


def split_into_blocks(
    averaging: Averaging, stacks: Sequence[Tensor], layout: Layout | None = None
) -> list[ExchangeBlock]:
    """Split whole stacks into blocks, regardless of tensor boundaries. The blocks have no values yet."""
    size = sum(stack.shape[1] for stack in stacks)
    whole = Fragment([slice(0, stack.shape[1]) for stack in stacks], layout or Layout([]), size)
    dtypes = [stack.dtype for stack in stacks]
    return [
        ExchangeBlock(0, number, shape, dtypes, averaging.pieces(shape, whole))
        for number, shape in enumerate(whole.blocks(by_tensor=False, trees=averaging.shares))
    ]


def average_stacks_(averaging: Averaging, stacks: Sequence[Tensor]) -> None:
    """Average whole stacks in place, without an outer step and without error feedback."""
    blocks = split_into_blocks(averaging, stacks)
    for block in blocks:
        block.values = block.shape.views_of(stacks)
    Pipeline(averaging, averaging.members.transport(stacks), blocks).advance(1.0)
