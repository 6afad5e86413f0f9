"""Average among some of the nodes, and stop at the first lost message."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from topokit.errors import TopokitError
from topokit_trainer.common.averaging.interface import Membership
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import Arrivals, Receive, Send, Transport


class MessageLostError(TopokitError):
    """A message of an exchange that needs all messages did not arrive."""


class Subset:
    """The `Membership` of some nodes of `members`, which must have one node per rank.

    A node that loses a message raises `MessageLostError`, and so sends nothing that lacks that message. Each node
    therefore gets either the whole mean or an error.
    """

    def __init__(self, members: Membership, nodes: Sequence[int]) -> None:
        self.living = len(nodes)
        self.world = World(nodes.index(members.world.rank), len(nodes), members.world.device)
        self.count_bytes = members.count_bytes
        self._members = members
        self._nodes = nodes

    def transport(self, state: Sequence[Tensor]) -> Transport:
        """Return the transport of one exchange."""
        return self.through(self._members.transport(state))

    def through(self, transport: Transport) -> Transport:
        """Return a transport within the subset, given one between all members."""
        return _SubsetTransport(transport, self._nodes)


class _SubsetTransport:
    def __init__(self, transport: Transport, nodes: Sequence[int]) -> None:
        self._transport = transport
        self._nodes = nodes

    def start(self, sends: Sequence[Send], receives: Sequence[Receive]) -> Arrivals:
        """Start the sends and receives, whose ranks are indices into the subset."""
        arrivals = self._transport.start(
            [(self._nodes[node], x) for node, x in sends], [(self._nodes[node], size) for node, size in receives]
        )

        def wait() -> Sequence[Tensor | None]:
            messages = arrivals()
            if any(message is None for message in messages):
                raise MessageLostError("a message was lost")
            return messages

        return wait
