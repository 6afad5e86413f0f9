"""One round of a schedule: each node sends its weights to its neighbours, uncompressed or as in CHOCO-SGD."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TypeAlias

import torch
from torch import Tensor

from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock, Membership
from topokit_trainer.common.averaging.replicas import Replicas
from topokit_trainer.common.mixing.rounds import RoundPlan, Route
from topokit_trainer.common.specs import COMPRESSORS
from topokit_trainer.common.transport import Transport
from topokit_trainer.common.transport.exchange import select_rows

# Returns the synchronized public estimates and the consensus step size.
GetReplicasAndStep: TypeAlias = Callable[[], tuple[Replicas, float]]


def gossip_dtype(compressor: str | None) -> torch.dtype | None:
    """Return the dtype in which plain gossip sends the weights, or None if `compressor` does not call for one."""
    compressor_spec = COMPRESSORS.get(compressor or "identity")
    if not compressor_spec or not compressor_spec.gossip_dtype:
        return None
    dtype: torch.dtype = getattr(torch, compressor_spec.gossip_dtype)
    return dtype


class GossipRound(Averaging):
    """Averages by one round of gossip: x_i becomes x_i + sum_j w_ij (x_j - x_i).

    Parameters
    ----------
    plans : callable
        Returns the plan of a round, given the round's number.
    dtype : torch.dtype, optional
        The dtype to send. Sender and receiver both compute the change from the rounded values, which preserves the
        mean.
    """

    def __init__(
        self, members: Membership, plans: Callable[[int], RoundPlan], dtype: torch.dtype | None = None
    ) -> None:
        super().__init__(members)
        self._plan_of_round = plans
        self._dtype = dtype

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Send this block of the model to the neighbours, and mix it with the blocks received from them."""
        plan = self._plan_of_round(block.turn)
        sent = [x.to(self._dtype or x.dtype) for x in block.values]
        self.members.count_bytes(plan.messages * sum(x[:1].nbytes for x in sent))
        wait = start_sending_rows(transport, plan.route, sent)
        yield
        for x, own, others in zip(block.values, sent, wait(), strict=True):
            if not x.numel():
                continue
            if others is None:
                x.add_(plan.change(own.to(x.dtype), None))
            else:
                x.add_(plan.change(own.to(x.dtype), others.to(x.dtype)))


class CompressedGossipRound(Averaging):
    """Averages by one round of CHOCO-SGD.

    Each node sends the compressed difference between its weights and the public estimate that its neighbours hold.
    """

    unit = "tensors"

    def __init__(self, members: Membership, get_replicas_and_step: GetReplicasAndStep) -> None:
        super().__init__(members)
        self._get_replicas_and_step = get_replicas_and_step

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Update the block's public estimates, and move the values towards the estimates of the neighbours."""
        replicas, consensus_step = self._get_replicas_and_step()
        part = replicas.view_of_block(block.shape, block.number)
        finish = part.start(block.values, block.turn, partial(start_sending_rows, transport))
        yield
        for x, change in finish():
            x.add_(change.mul_(consensus_step))


def start_sending_rows(
    transport: Transport, route: Route, tensors: Sequence[Tensor]
) -> Callable[[], list[Tensor | None]]:
    """Start sending tensor rows along a route; return a function that waits for the rows from other ranks."""
    senders = sorted(route.receives.items())
    sends = [(peer, select_rows(x, rows)) for x in tensors for peer, rows in sorted(route.sends.items())]
    receives = [(peer, len(rows) * x.shape[1] * x.element_size()) for x in tensors for peer, rows in senders]
    arrivals = transport.start(sends, receives)

    def wait() -> list[Tensor | None]:
        arrived = iter(arrivals())
        received: list[Tensor | None] = []
        for x in tensors:
            parts = [_view_bytes_as_rows(next(arrived), len(rows), x) for _, rows in senders]
            if not parts:
                received.append(None)
            elif len(parts) == 1:
                received.append(parts[0])
            else:
                received.append(torch.cat(parts))
        return received

    return wait


def _view_bytes_as_rows(data: Tensor | None, rows: int, like: Tensor) -> Tensor:
    assert data is not None, "fixed ranks lose no messages"
    if not like.shape[1]:
        return like.new_empty((rows, 0))
    return data.view(like.dtype).view(rows, -1).to(like.device)
