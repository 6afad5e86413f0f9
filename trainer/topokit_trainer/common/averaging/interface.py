"""The interfaces of an averaging method (`Averaging`) and of the set of nodes that take part (`Membership`)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import fsum
from typing import Literal, Protocol, TypeAlias

import torch
from torch import Tensor

from topokit_trainer.common.parameters.layout import Fragment
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import Receive, Transport

Results: TypeAlias = dict[tuple[int, int], list[Tensor | None]]  # recorded messages, by block and piece

# The minimum number of pieces in flight per pipeline stage, so that links stay busy during processing.
MIN_PIPELINE_LAG = 2
BLOCKS_IN_FLIGHT = 8  # the number of blocks that may be in flight at once, for a small model
BLOCKS_IN_FLIGHT_DIVISOR = 16  # a larger model may have its number of blocks, divided by this, in flight at once


class Membership(Protocol):
    """The nodes that take part in a round: the fixed ranks of a process group, or the sites of a quorum.

    Attributes
    ----------
    world : World
        The rank of this process and the number of ranks. `World.split` says which nodes each holds.
    living : int
        The number of nodes.
    """

    world: World
    living: int

    def transport(self, state: Sequence[Tensor]) -> Transport:
        """Return the transport of one exchange, whose messages are computed from `state`."""
        ...

    def count_bytes(self, size: float) -> None:
        """Record traffic. `size` is the total that all nodes have sent, including messages within a rank."""
        ...


@dataclass
class ExchangeBlock:
    """A few megabytes of the model during one exchange, with one row per local node.

    Attributes
    ----------
    turn : int
        The number of earlier exchanges of the fragment that contains this block.
    number : int
        The index of the block within its fragment.
    shape : Fragment
        The columns and tensors that the block covers.
    dtypes : sequence of torch.dtype
        The dtype of the values in each stack.
    pieces : int
        The number of pieces into which the block is split for pipelining.
    values : list of Tensor
        The values to average in place. They are allocated only while the block is being exchanged.
    errors : list of Tensor
        The accumulated compression error. Empty without error feedback.
    """

    turn: int
    number: int
    shape: Fragment
    dtypes: Sequence[torch.dtype]
    pieces: int = 1
    values: list[Tensor] = field(default_factory=list)
    errors: list[Tensor] = field(default_factory=list)


class Averaging(ABC):
    """Base class of the methods that replace each node's values by a weighted mean, block by block.

    Attributes
    ----------
    exact : bool
        Whether all nodes get bit-identical results. If so, outer steps average outer gradients. Otherwise they average
        weights.
    feedback : bool
        Whether the method uses error feedback, and so needs `ExchangeBlock.errors`.
    hides_overflow : bool
        Whether compression can make the mean finite although a value is not.
    unit : str
        ``"numbers"`` if a block may end anywhere, ``"tensors"`` if it must end at a tensor boundary.
    stages : int
        The number of communication stages. `run` yields once per stage.
    shares : int
        The number of parts of each piece that are sent along different routes.
    weights : list of float
        The weight of each node in an exact mean, in any unit. Unequal weights need one node per rank, and are used by
        trees, gathers and all-reduces.
    """

    exact: bool = False
    feedback: bool = False
    hides_overflow: bool = True
    unit: Literal["numbers", "tensors"] = "numbers"
    stages: int = 1
    shares: int = 1

    def __init__(self, members: Membership) -> None:
        self.members = members
        self.weights = [1.0] * members.living

    @property
    def effective_nodes(self) -> float:
        """The number of equal nodes whose mean has as little noise as the weighted mean."""
        if len(set(self.weights)) == 1:
            return self.members.living
        return fsum(self.weights) ** 2 / fsum(weight * weight for weight in self.weights)

    @property
    def own_factor(self) -> float:
        """The factor for this rank's values with which the plain mean is the weighted mean."""
        if len(set(self.weights)) == 1:
            return 1.0
        return len(self.weights) * self.weights[self.members.world.rank] / fsum(self.weights)

    @abstractmethod
    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Average one piece of a block in place. This generator yields after starting the messages of each stage."""

    def pieces(self, block: Fragment, fragment: Fragment) -> int:
        """Return the number of pieces into which `block`, a part of `fragment`, is split for pipelining."""
        return 1

    def receives(self, block: ExchangeBlock, piece: int) -> Sequence[Sequence[Receive]] | None:
        """Return the messages that `run` will receive in each stage, so that their receives can be posted early.

        Return None if posting them early does not help.
        """
        return None

    def lag(self, blocks: int, pieces: int, overlap: int) -> int:
        """Return the pipeline's lag: the number of pieces that start before the first piece enters its next stage."""
        if overlap:
            return pieces  # each communication stage then overlaps with its own range of local steps
        blocks_in_flight = max(BLOCKS_IN_FLIGHT, blocks // BLOCKS_IN_FLIGHT_DIVISOR)
        pieces_in_flight = blocks_in_flight * pieces // blocks
        return max(pieces_in_flight // max(self.stages, 1), MIN_PIPELINE_LAG)
