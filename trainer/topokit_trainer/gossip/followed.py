"""Copy the state that has no mean, such as a codebook, from one rank to the others after a round.

That rank, the leader, tells its neighbours in a tree which tensors have changed. They ask for those that differ from
their own, and then do the same for their neighbours. No rank waits for all others. While nothing changes, this happens
only in the rare rounds in which the leader hashes its constant tensors.

Rank 0 leads first. A leader that has stopped training, or whose update or state is bad, hands over to the next rank.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor

from topokit.errors import join_with_and
from topokit.schedule import Schedule
from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.rows import NEW_MIXER_ADVICE
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS, Kind
from topokit_trainer.common.transport.broadcast_trees import (
    BroadcastTrees,
    communicating_pairs,
    receive_tensors_,
    send_tensors,
)
from topokit_trainer.common.transport.distributed import RankTransport
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.mixer.description import form_of
from topokit_trainer.mixer.untrained_state import UntrainedState, has_nan


class StateOffer(NamedTuple):
    """The next leader, the forms of the tensors that the sender can pass on, and the fingerprints of all changes."""

    leader: int
    forms: dict[str, str]
    fingerprints: dict[str, str]


class FollowedState:
    """Keeps the tensors of the kind `Kind.FOLLOWED` equal on all ranks. All ranks create it together.

    Parameters
    ----------
    schedule : Schedule or None
        The schedule whose links carry the messages, or None if rounds use any links.

    Attributes
    ----------
    leader : int
        The rank whose values the others take.
    is_needed : bool
        Whether the model has state to follow. If not, rounds have no messages for it.
    """

    def __init__(self, exchange: Exchange, schedule: Schedule | None, state: UntrainedState) -> None:
        self._world = exchange.world
        self.leader = self._world.rank_of(0)
        self._schedule = schedule
        self._state = state
        self._for_tensors = RankTransport(self._world, exchange.count)
        self._for_offers = RankTransport(self._world, lambda _: None)  # these few bytes count only in the total
        self.is_needed = any(self._world.gather(state.may_be_followed()))
        self._last_change = 0  # the same on all ranks, so that they agree on the rounds with an offer

    @cached_property
    def _trees(self) -> BroadcastTrees:
        if self._schedule is None:
            return BroadcastTrees(self._world, None)
        return BroadcastTrees(self._world, communicating_pairs(self._schedule))

    def change_schedule(self, schedule: Schedule) -> None:
        """Send along the links of another schedule."""
        if self._schedule is not None:
            self._schedule = schedule
            vars(self).pop("_trees", None)

    def is_due(self, round_number: int) -> bool:
        """Return whether all ranks must call `follow` in a round."""
        return self.is_needed and self._state.is_due_since(round_number, self._last_change)

    def warn_of_new_state(self) -> None:
        """Warn of state that was added to a model that had none, since rounds have no messages for it."""
        if self.is_needed:
            return
        if names := self._state.names(Kind.FOLLOWED):
            warn(
                f"the model got {join_with_and(names, MAX_LISTED_TENSORS)} after the mixer was created, "
                f"so each rank keeps its own values; {NEW_MIXER_ADVICE}"
            )

    def follow(self, round_number: int, *, can_lead: bool) -> None:
        """Take the leader's changes, and pass them on. No other messages may be in flight."""
        branch = self._trees.parent_and_children(self.leader)
        if self._world.rank == self.leader:
            offer = self._make_offer(round_number, can_lead)
        elif branch.parent is None:  # the schedule never connects this rank with the leader
            return
        else:
            offer = self._receive_offer(branch.parent)
        # A tensor with another shape is a cache that has grown. This rank, and those below it, keep their own.
        own = {name: x for name, x in self._state.values(offer.forms).items() if form_of(x) == offer.forms[name]}
        self._send_offer(branch.children, offer._replace(forms={name: offer.forms[name] for name in own}))
        if branch.parent is not None and offer.forms:
            self._fetch_changed_tensors(branch.parent, offer, own)
        if own:
            for child in branch.children:
                self._send_requested_tensors(child, own)
        self._record_offer(offer, round_number)

    def _record_offer(self, offer: StateOffer, round_number: int) -> None:
        if offer.fingerprints:
            self._state.record(offer.fingerprints, round_number)
            self._last_change = round_number
        if offer.leader != self.leader:
            self.leader = offer.leader
            self._last_change += 1  # the new leader gets its turn as soon as the old one would have

    def _make_offer(self, round_number: int, can_lead: bool) -> StateOffer:
        state = self._state
        changes = state.changes(name for name in state.names(Kind.FOLLOWED) if state.is_due(round_number, name))
        values = state.values(changes)
        if not can_lead or has_nan(values.values()):
            return StateOffer(self._trees.next_reachable_rank(self.leader), {}, {})
        return StateOffer(self.leader, {name: form_of(x) for name, x in values.items()}, changes)

    def _send_offer(self, children: list[int], offer: StateOffer) -> None:
        if offer == StateOffer(self.leader, {}, {}):  # nothing has changed
            self._send(children, torch.tensor([0], device="cpu"))
            return
        text = json.dumps(offer).encode()
        self._send(children, torch.tensor([len(text)], device="cpu"))
        self._send(children, torch.frombuffer(bytearray(text), dtype=torch.uint8))

    def _receive_offer(self, parent: int) -> StateOffer:
        length = int(self._receive(parent, torch.empty(1, dtype=torch.int64, device="cpu")))
        if not length:
            return StateOffer(self.leader, {}, {})
        text = self._receive(parent, torch.empty(length, dtype=torch.uint8, device="cpu"))
        return StateOffer(*json.loads(text.numpy().tobytes()))

    def _fetch_changed_tensors(self, parent: int, offer: StateOffer, own: Mapping[str, Tensor]) -> None:
        """Get the offered tensors that differ from this rank's `own`."""
        wanted = [
            name for name, own_hash in self._state.fingerprints(own).items() if own_hash != offer.fingerprints[name]
        ]
        self._send([parent], torch.tensor([name in wanted for name in offer.forms], device="cpu"))
        receive_tensors_(self._for_tensors, parent, [own[name] for name in wanted])
        self._state.after_write()

    def _send_requested_tensors(self, child: int, own: Mapping[str, Tensor]) -> None:
        requests = self._receive(child, torch.empty(len(own), dtype=torch.bool, device="cpu")).tolist()
        wanted = {name: x for (name, x), is_requested in zip(own.items(), requests, strict=True) if is_requested}
        send_tensors(self._for_tensors, self._world.device, [child], list(wanted.values()))
        self._state.note_copied(wanted, tell=self._world.global_rank(self._world.rank) == 0)

    def _send(self, peers: list[int], tensor: Tensor) -> None:
        send_tensors(self._for_offers, self._world.device, peers, [tensor])

    def _receive(self, peer: int, tensor: Tensor) -> Tensor:
        receive_tensors_(self._for_offers, peer, [tensor])
        return tensor

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs to copy the same tensors in the same rounds."""
        return {"leader": self.leader, "changes": self._state.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any] | None, rounds: int) -> None:
        """Restore the result of `state_dict`. Without one, begin anew after `rounds` rounds."""
        # This is not saved, so that ranks agree on it even if some have no state. An extra offer is empty.
        self._last_change = rounds
        if state is None:
            self.leader = self._world.rank_of(0)
            self._state.restart(rounds)
        else:
            self.leader = state["leader"]
            self._state.load_state_dict(state["changes"])
