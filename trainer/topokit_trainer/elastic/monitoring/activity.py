"""Measure a site's loss, its time in each phase of a round, and the bytes that it receives from each peer."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Real
from typing import Any, Literal, TypeAlias

from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.elastic.data.loaders import hash_of
from topokit_trainer.elastic.quorum.reports import Transfer
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.transfers.meter import Meter

Phase: TypeAlias = Literal["joining", "steps", "quorum", "exchange"]
PHASES: tuple[Phase, ...] = ("joining", "steps", "quorum", "exchange")


class Activity:
    """Collects one rank's loss, timings and transfer rates for its site's next report.

    The outer step never reads these values directly.

    Parameters
    ----------
    meters : mapping
        The meter of each peer. Entries are added as connections are made.
    """

    def __init__(self, ranks: SiteRanks, meters: Mapping[str, Meter]) -> None:
        self._first_batch = ""
        self._ranks = ranks
        self._meters = meters
        self._phase: Phase = "steps"
        self._since = time.monotonic()
        self._seconds = dict.fromkeys(PHASES, 0.0)
        self._loss_sum: Tensor | float = 0.0
        self._losses = 0

    def add_loss(self, loss: Tensor | float | None) -> None:
        """Record the loss of a step, without synchronizing with the GPU."""
        if isinstance(loss, Tensor) and loss.numel() == 1 and not loss.is_complex():
            self._loss_sum = self._loss_sum + loss.detach().float().reshape(())
        elif isinstance(loss, Real):
            self._loss_sum = self._loss_sum + float(loss)
        else:
            found = f"a {loss.dtype} tensor of shape {list(loss.shape)}" if isinstance(loss, Tensor) else repr(loss)
            raise InputError(f"the loss must be a real number or a tensor with one element; got {found:.80}")
        self._losses += 1

    def add_batch(self, batch: Any) -> None:
        """Record the hash of `batch`, if it is the round's first."""
        self._first_batch = self._first_batch or hash_of(batch)

    @contextmanager
    def during(self, phase: Phase) -> Iterator[None]:
        """Attribute the time spent in this block to `phase`. A joining site counts all time as joining."""
        before = self._phase
        self._enter("joining" if before == "joining" else phase)
        try:
            yield
        finally:
            self._enter(before)

    def _enter(self, phase: Phase) -> None:
        now = time.monotonic()
        self._seconds[self._phase] += now - self._since
        self._phase = phase
        self._since = now

    def take(self) -> dict[str, Any]:
        """Return the site's measurements as fields of `SiteReport`, and reset them. All ranks call this together."""
        self._enter(self._phase)
        seconds = self._seconds
        if self._phase == "joining":  # the time before `with` was not spent on steps
            seconds = dict.fromkeys(PHASES, 0.0)
        received = {peer: Transfer(*meter.take()) for peer, meter in self._meters.items()}
        by_rank = self._ranks.gather((float(self._loss_sum), self._losses, received))
        loss_sums, counts, transfers = zip(*by_rank, strict=True)
        self._seconds = dict.fromkeys(PHASES, 0.0)
        self._loss_sum = 0.0
        self._losses = 0
        first_batch = self._first_batch
        self._first_batch = ""
        return {
            "first_batch": first_batch,
            "loss": float(f"{sum(loss_sums) / sum(counts):.6g}") if sum(counts) else None,
            "step_seconds": round(seconds["steps"], 6),
            "quorum_seconds": round(seconds["quorum"], 3),
            "exchange_seconds": round(seconds["exchange"], 3),
            "received": _of_site(transfers),
        }


def _of_site(by_rank: Sequence[Mapping[str, Transfer]]) -> dict[str, Transfer]:
    """Combine the transfers of a site's ranks, which run at the same time."""
    combined = {}
    for peer in sorted(set[str]().union(*by_rank)):
        transfers = [received[peer] for received in by_rank if peer in received]
        size = sum(transfer.size for transfer in transfers)
        if size:
            combined[peer] = Transfer(size, round(max(transfer.seconds for transfer in transfers), 6))
    return combined
