"""The interface of a kind of averaging, and what it needs from the nodes that take part."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeAlias

import torch
from torch import Tensor

from topokit_trainer.parameters.layout import Fragment
from topokit_trainer.ranks.world import World
from topokit_trainer.transport.interface import Receive, Transport

Results: TypeAlias = dict[tuple[int, int], list[Tensor | None]]  # recorded messages, by block and piece

LEAST_LAG = 2  # pieces under way in each stage, so that a link does not idle while one is processed
WINDOW = 8  # blocks that may always be under way at once
WINDOW_SHARE = 16  # of a larger model, one block in this many


class Membership(Protocol):
    """The nodes that take part in a round: the fixed ranks of a process group, or the sites of a quorum.

    world: the rank of this process, and the number of ranks; each holds the same number of nodes
    living: the number of nodes
    """

    world: World
    living: int

    def transport(self, state: Sequence[Tensor]) -> Transport:
        """Return the transport of one exchange, whose messages are computed from `state`."""
        ...

    def count_bytes(self, size: float) -> None:
        """Count bytes that all nodes together have sent, also within a rank."""
        ...


@dataclass
class Block:
    """A few megabytes of the model in one exchange, with one row per local node.

    turn: how often its fragment has been exchanged before
    number: its position in the fragment
    shape: its columns and tensors
    dtypes: the dtype of the values in each stack
    pieces: the number of pieces in which it is pipelined
    values: what is averaged, in place; it exists only while the block is under way
    errors: the accumulated compression error; empty without error feedback
    """

    turn: int
    number: int
    shape: Fragment
    dtypes: Sequence[torch.dtype]
    pieces: int = 1
    values: list[Tensor] = field(default_factory=list)
    errors: list[Tensor] = field(default_factory=list)


class Averaging(ABC):
    """Replaces the values of each node by a weighted mean, block by block.

    exact: whether all nodes end with the same bits. They then average outer gradients, and otherwise weights.
    feedback: whether it needs `Block.errors`
    unit: whether a block may end anywhere, or only between tensors
    stages: how often `run` yields
    shares: the number of shares into which it divides each piece
    """

    exact: bool = False
    feedback: bool = False
    unit: Literal["numbers", "tensors"] = "numbers"
    stages: int = 1
    shares: int = 1

    def __init__(self, members: Membership) -> None:
        self.members = members

    @abstractmethod
    def run(self, transport: Transport, block: Block, piece: int) -> Iterator[None]:
        """Average one of the pieces of a block; yield whenever messages are under way."""

    def pieces(self, block: Fragment, fragment: Fragment) -> int:
        """Return the number of pieces in which a block of a fragment is pipelined."""
        return 1

    def receives(self, block: Block, piece: int) -> Sequence[Sequence[Receive]] | None:
        """Return what `run` will receive in each stage, if it is worth announcing to the transport."""
        return None

    def lag(self, blocks: int, pieces: int, overlap: int) -> int:
        """Return how many of the pieces of an exchange start before the first one enters its next stage."""
        if overlap:
            return pieces  # each stage is then hidden behind its own share of the local steps
        window = max(WINDOW, blocks // WINDOW_SHARE) * pieces // blocks
        return max(window // max(self.stages, 1), LEAST_LAG)
