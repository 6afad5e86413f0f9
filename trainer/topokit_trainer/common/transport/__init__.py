"""Send bytes between ranks. Averaging uses the protocol `Transport`, which elastic sites implement too.

The ranks of a process group use `distributed`, or `exchange` and `shared_memory` for single rounds of gossip.
`broadcast_trees` passes tensors from one rank to the others. Asynchronous gossip opens a `peer_link` for each mean.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from torch import Tensor

Send: TypeAlias = tuple[int, Tensor | None]  # a rank and a contiguous tensor; None marks a lost message
Receive: TypeAlias = tuple[int, int]  # a rank and a number of bytes
Arrivals: TypeAlias = Callable[[], Sequence[Tensor | None]]  # waits; returns the bytes of each receive, None if lost


class Transport(Protocol):
    """Moves messages between ranks. Messages from one rank to another arrive in the order of sending."""

    def start(self, sends: Sequence[Send], receives: Sequence[Receive]) -> Arrivals:
        """Start the sends and receives. Return a function that waits for them, and returns the received bytes.

        The sent tensors must not change until that function has returned.
        """
        ...
