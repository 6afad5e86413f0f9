"""Copy the state that has no mean, such as a codebook, from one site to the others in every round.

Each report has a hash of the site's tensors that have changed. Of the sites that have any, and whose steps count in
this round, the one with the largest weight leads. The sites with another hash download its tensors.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from topokit_trainer.common.parameters.untrained import Kind
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.transfers.encoding import AtMost
from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.untrained_state import UntrainedState, has_nan

ITEM = "followed state"
SMALL = 1 << 16  # bytes; tensors up to this size are hashed in every round, which costs little beside a quorum
GROWTH = 4  # a peer's state may be this many times as large as this site's, because caches grow


class FollowedState:
    """Keeps the tensors of the kind `Kind.FOLLOWED` equal on all sites."""

    def __init__(self, state: UntrainedState, ranks: SiteRanks) -> None:
        self._state = state
        self._ranks = ranks
        self._changes: dict[str, str] = {}
        self._round = 0

    def inspect(self, round_number: int) -> str:
        """Find the changes before a round. Return their hash for the report, or "" if this site cannot lead."""
        state = self._state
        self._round = round_number
        unknown = set(state.names(Kind.MOVING_AVERAGE)) - state.known_to_change()
        state.record(self._changes_of(sorted(unknown)), round_number)
        self._changes = self._changes_of(state.names(Kind.FOLLOWED))
        is_broken = has_nan(state.values(self._changes).values())
        shards = self._ranks.gather(None if is_broken else self._changes)[: self._ranks.shards]
        return short_hash(repr(shards)) if any(shards) and None not in shards else ""

    def _changes_of(self, names: list[str]) -> dict[str, str]:
        state = self._state
        values = state.values(names).items()
        return state.changes(name for name, x in values if x.nbytes <= SMALL or state.is_due(self._round, name))

    @torch.no_grad()
    def follow(self, members: QuorumMembers) -> None:
        """After the quorum, offer this site's changes if it leads, and otherwise take the leader's."""
        state = self._state
        quorum = members.quorum
        changes, self._changes = self._changes, {}
        state.record(changes, self._round)
        left_out = quorum.left_out()
        offers = {site: r.followed for site, r in quorum.current.items() if r.followed and site not in left_out}
        if not offers:
            return
        leader = max(sorted(offers), key=quorum.weights().__getitem__)
        behind = [site for site in quorum.current if offers.get(site) != offers[leader]]
        if behind and members.site == leader:
            values = state.values(changes)
            self._ranks.publish(ITEM, values)
            state.note_copied(values, tell=not self._ranks.rank)
        elif members.site in behind:
            self._take(members.fetch(ITEM, leader, template_of(state)) or {})

    def _take(self, theirs: Mapping[str, Tensor]) -> None:
        state = self._state
        taken = state.write(theirs)
        state.record(state.fingerprints(taken), self._round)
        state.note_copied(taken, tell=not self._ranks.rank)


def template_of(state: UntrainedState) -> AtMost:
    """Return the template of a download that has some of a peer's untrained tensors, by name."""
    return AtMost(GROWTH * sum(x.nbytes for x in state.values(state.names(*Kind)).values()) + SMALL)
