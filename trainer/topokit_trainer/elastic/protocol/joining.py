"""Transfer the training state to a joining site, while the other sites continue to train.

After a round, one current site (the donor) publishes a snapshot of its state. A joiner that downloads the snapshot
before the next quorum starts training from it. A slower joiner becomes a follower: it attends the quorums, so that no
site waits for it. If the run uses an exact mean, the follower also collects each round's compressed result, and applies
those results when its download is complete. With gossip, it fetches the donor's latest slow weights instead. Finally
the follower updates its counters. Only the large tensors of its optimizer, such as Adam's moments, remain out of date.

Sites that are present when a run begins or resumes never become followers: the first round waits for their downloads.
So does a split batch that averages gradients, whose sites need exactly the same optimizer.
In a new run, a site that already has the donor's weights does not download them.

A frozen parameter is downloaded only if its fingerprint differs between the joiner and the donor.

Before it allocates memory, a joiner checks the names, shapes and sizes in its downloads against templates. The contents
of the user's ``state`` and of the modules' extra state are not checked, because the joiner cannot know them: its own
optimizer has no state before its first step.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from typing import Any, TypeAlias

import torch
from torch import Tensor

from topokit.errors import TopokitError
from topokit.network.strategies import LOCAL
from topokit_trainer.common.averaging.gather import RecordedGather, SparseGather
from topokit_trainer.common.averaging.trees import RecordedTreeMean, TreeMean
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.parameters.rows import ALIGNMENT_BYTES, real_values
from topokit_trainer.common.ranks.world import World
from topokit_trainer.elastic.connections.connection import LONGEST_REQUEST, in_background
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.quorum.log import RECENT_LINES, Entry, first_number, quorum_of, run_of
from topokit_trainer.elastic.quorum.reports import Download, SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.schedules import trees_as_lists, trees_of_lists
from topokit_trainer.elastic.site.state import RunState
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers.encoding import AtMost, Encoded
from topokit_trainer.elastic.transfers.fetching import fetch

Recordable: TypeAlias = TreeMean | SparseGather  # the kinds of averaging whose rounds a follower can repeat

SMALL = 1024  # elements; tensors of the user's state up to this size, such as step counters, are sent again in updates
MOST_INDICES = LONGEST_REQUEST // 10  # of the frozen tensors in one request
GRACE = 0.2  # the fraction of the time-out for which the other sites wait for a download to finish
WITHOUT_WEIGHTS = "state-without-weights"  # the snapshot for a site that has the initial weights
NEVER = "next-quorum"  # an item that is never published, so a request for it ends when the peer enters its next quorum

EXCHANGE_COPIES = 4  # an exchange in progress has at most this many copies of the rows; see `slow_weights.Message`
MESSAGE_GROWTH = 4  # bounds the size of a message relative to its float32 values; top-k also sends indices


def offer_state(members: QuorumMembers, state: RunState) -> None:
    """Publish the training state after the round, for the joining sites that download it from this site."""
    quorum = members.quorum
    joiners = [site for site, donor in quorum.donors.items() if donor == members.site]
    items = {_snapshot_item(quorum, site) for site in joiners if quorum.download_of(site) is None}
    try:
        if items:
            members.ranks.publish("frozen", state.replica.frozen_fingerprints())
        for item in items:
            members.ranks.publish(item, _snapshot(state, members.site, with_weights=item != WITHOUT_WEIGHTS))
        if any(quorum.download_of(site) is not None for site in joiners):
            members.ranks.publish("update", _update(state, members.site))
    except TypeError as error:  # only the joiner fails; this site continues to train
        reason = f"the state of {members.site} cannot be sent: {error}"
        templates = Templates(state, state.replica.unfrozen)
        for item in items:
            members.ranks.publish(item, dict.fromkeys(templates.snapshot()) | {"error": reason})
        members.ranks.publish("update", dict.fromkeys(templates.update()) | {"error": reason})


def _snapshot_item(quorum: Quorum, joiner: str) -> str:
    """Return the name under which the donor publishes the snapshot that `joiner` needs."""
    return WITHOUT_WEIGHTS if quorum.has_initial_weights(joiner) else "state"


def has_followers(members: QuorumMembers) -> bool:
    """Return whether a site is still downloading its state from this site, and so needs this round's result."""
    downloads = map(members.quorum.download_of, members.quorum.accepted)
    return any(download is not None and download.donor == members.site for download in downloads)


def offer_result(members: QuorumMembers, mean: Recordable) -> None:
    """Publish the recorded messages of an exact mean, so that followers can apply the round later."""
    trees = trees_as_lists(mean.trees) if isinstance(mean, TreeMean) else None
    members.ranks.publish("result", {"trees": trees, "weights": mean.weights, "messages": mean.results})


def _recorded(result: dict[str, Any], members: QuorumMembers, compressor: str | None) -> Recordable:
    """Return an averaging that replays one round from the messages that `offer_result` published."""
    mean: Recordable
    bystander = _Bystander(len(result["weights"]), members)
    if result["trees"] is None:
        mean = RecordedGather(bystander, None, compressor)
    else:
        mean = RecordedTreeMean(bystander, trees_of_lists(result["trees"]), compressor)
    mean.weights = result["weights"]
    mean.results = result["messages"]
    return mean


def _books(state: RunState, donor: str) -> dict[str, Any]:
    """Return the run's bookkeeping for a joiner, without the parts that grow with the length of the run."""
    books = state.books()
    books["history"] = state.history[-RECENT_LINES:]
    # The download delivers the result of these batches. The other sites drop their numbers at the next quorum.
    books["shares"]["unshared"].pop(donor, None)
    return books


def _snapshot(state: RunState, donor: str, *, with_weights: bool) -> dict[str, Any]:
    saved = state.saved() | _books(state, donor)
    saved["extra"] = state.replica.extra_states_for_joiners()
    saved["outer"]["errors"] = None  # if the joiner copied the donor's compression errors, both would send them
    if state.averages_gradients or not state.position.rounds:  # the outer optimizer has not stepped yet
        saved["outer"]["kept"] = None
    if state.replica.has_slow_weights():
        saved["model"][: len(state.replica.rows.stacks)] = [None] * len(state.replica.rows.stacks)
    if not with_weights:
        saved["outer"]["slow"] = None
    return saved


def _update(state: RunState, donor: str) -> dict[str, Any]:
    state.outer.wait_for_device()
    return _books(state, donor) | {
        "state": _without_large([one.state_dict() for one in state.objects]),
        "buffers": state.replica.buffers(),
        "extra": state.replica.extra_states_for_joiners(),
        "slow": None if state.outer.averaging.exact else state.outer.slow,
    }


def _without_large(value: Any) -> Any:
    """Replace the large tensors in a state dict by None."""
    if isinstance(value, Tensor):
        return value if value.numel() <= SMALL else None
    if type(value) is dict:
        return {key: _without_large(item) for key, item in value.items()}
    if type(value) is list:
        return [_without_large(item) for item in value]
    return value


def _with_large(update: Any, earlier: Any) -> Any:
    """Restore the tensors that `_without_large` removed from `update`.

    A part whose tensors `earlier` lacks stays as in `earlier`. For example, a snapshot from before the first step has
    no moments of Adam. Their step counter is then left out too, so that Adam's bias correction is right.
    """
    if update is None:
        return earlier if isinstance(earlier, Tensor) else None
    if not _has_gap(update):
        return update
    if type(update) is dict and type(earlier) is dict:
        restorable = [key for key, item in update.items() if key in earlier or not _has_gap(item)]
        return {key: _with_large(update[key], earlier.get(key)) for key in restorable}
    if type(update) is list and type(earlier) is list and len(update) == len(earlier):
        return list(map(_with_large, update, earlier))
    return earlier


def _has_gap(value: Any) -> bool:
    if type(value) is dict:
        return any(map(_has_gap, value.values()))
    return any(map(_has_gap, value)) if type(value) is list else value is None


def _tell_of_lost_rounds(site: str, own: Sequence[str], downloaded: Sequence[str]) -> None:
    """Warn if the state that a download has replaced had rounds that the run lacks. The arguments are their logs."""
    if not own:
        return
    last = Entry.model_validate_json(own[-1])
    comparable = own[max(first_number(downloaded) - first_number(own), 0) :]
    if not comparable:
        logger.info(f"{site} replaces its state of step {last.step}, which is too old to be compared with the run's")
        return
    digests = {quorum_of(line).digest for line in downloaded}
    common = [Entry.model_validate_json(line) for line in comparable if quorum_of(line).digest in digests]
    if not common or common[-1].round < last.round:
        first = f"from step {common[-1].step + 1} " if common else ""
        warn(
            f"the other sites went on from an older state, so the run lacks what {site} has trained {first}up to step "
            f"{last.step}; {site} now takes their model. To keep those steps instead, stop all sites, and resume from "
            f"{site}'s checkpoint of that time, with join_only=True and no checkpoint on the other sites"
        )


class Joining:
    """A joining site's download of the training state from another site, its donor.

    This object also collects the results of the rounds that the run completes during the download, to catch up later.
    """

    def __init__(self, members: QuorumMembers, state: RunState) -> None:
        self.donor = members.quorum.donors[members.site]
        self._state = state
        self._ranks = members.ranks
        self._meter = members.meter(self.donor)
        self._unfrozen = members.quorum.unfrozen
        self._head = members.quorum.digest  # the digest of the last quorum that this site attended
        self._results: list[tuple[dict[str, Any], list[int]]] = []  # each with the resting parameters of its round
        self._frozen_like = state.replica.frozen_tensors()  # the thread that downloads must not use the device
        self._own_frozen = state.replica.frozen_fingerprints()
        self._templates = Templates(state, self._unfrozen)
        self._item = _snapshot_item(members.quorum, members.site)
        self._frozen: dict[int, Tensor] = {}
        donor = members.quorum.current[self.donor]
        digest = members.quorum.digest
        self._download = in_background(lambda: self._fetch(donor, digest) if self._ranks.talks else None)

    def _fetch(self, donor: SiteReport, digest: str) -> Encoded | None:
        """Download the snapshot, and then the donor's frozen tensors that differ from this site's."""
        source = self._ranks.source
        fingerprints = fetch(source(donor, f"/{digest}/frozen"), like=[AtMost(0)] * len(self._own_frozen))
        template = self._templates.snapshot()
        snapshot = fingerprints and fetch(source(donor, f"/{digest}/{self._item}"), self._meter, template)
        if fingerprints is None or snapshot is None:
            return None
        pairs = zip(encoding.decode(fingerprints, {}), self._own_frozen, strict=True)
        indices = [index for index, (theirs, own) in enumerate(pairs) if theirs and theirs != own]
        for start in range(0, len(indices), MOST_INDICES):
            asked = indices[start : start + MOST_INDICES]
            path = "/frozen/" + ",".join(map(str, asked))
            frozen = fetch(source(donor, path), self._meter, [self._frozen_like[index] for index in asked])
            if frozen is None:
                return None
            self._frozen.update(zip(asked, encoding.decode(frozen, {}), strict=True))
        return snapshot

    def progress(self) -> Download:
        """Return the status of the download, for this site's report."""
        return Download(donor=self.donor, complete=all(self._ranks.gather(self._download.done())))

    def wait(self, members: QuorumMembers, *, until_complete: bool) -> None:
        """Wait for the download. Unless `until_complete` is set, stop waiting when the donor enters its next quorum."""
        if until_complete:
            wait([self._download])
        elif self._ranks.talks:
            next_quorum = self._ranks.request(NEVER, members.quorum.current[self.donor])
            wait([self._download, next_quorum], return_when=FIRST_COMPLETED)
            if members.site not in members.quorum.followers:  # wait only once, or every round would be delayed
                wait([self._download], timeout=GRACE * self._ranks.timeout)

    def follow(self, members: QuorumMembers) -> bool:
        """Collect the result of a round that the other sites run while this site is still downloading.

        Return False if catching up is no longer possible, so that the download must restart.
        """
        missed_a_round = members.quorum.leader.head != self._head
        if missed_a_round or members.quorum.unfrozen != self._unfrozen:
            return False
        self._head = members.quorum.digest
        if members.quorum.steps and self._state.outer.averaging.exact:
            result = members.fetch("result", self.donor, self._templates.result(members.living))
            self._results.append((result, members.quorum.resting))
            return result is not None
        return True

    def load(self, members: QuorumMembers, *, late: bool) -> bool:
        """Load the downloaded state, and return whether that succeeded.

        `late` means that the run has continued since the snapshot was taken. This site then catches up with the rounds
        that it has missed.
        """
        snapshot = self._ranks.received(self._download.result())
        needs_update = late and snapshot is not None
        update = members.fetch("update", self.donor, self._templates.update()) if needs_update else {}
        members.note("state", self.donor, snapshot is not None and update is not None)
        if snapshot is None or update is None:
            address = members.quorum.current[self.donor].addresses[0]
            logger.info(f"{members.site} got no state from {self.donor} at {address}")
            return False
        for value in (snapshot, update):
            if "error" in value:
                raise TopokitError(f"{members.site} cannot join: {value['error']}")
        if late:
            snapshot["state"] = _with_large(update["state"], snapshot["state"])
        if self._is_ahead_of(snapshot):
            self._load_only_books(snapshot)
            return True
        own_history = self._state.history
        self._load_snapshot(snapshot)
        if late:
            compressor = self._state.replica.settings.compressor
            missed = ((_recorded(result, members, compressor), resting) for result, resting in self._results)
            self._state.catch_up(missed, update)
        if not self._ranks.rank:
            _tell_of_lost_rounds(members.site, own_history, snapshot["history"])
        return True

    def _is_ahead_of(self, snapshot: dict[str, Any]) -> bool:
        """Return whether this site has a later state of a run that averages gradients.

        Such a run can continue from any site's state. Sites without samples may have a very old one.
        """
        state = self._state
        plan = snapshot.get("plan")
        if plan is None or plan["way"] == LOCAL or not state.averages_gradients:
            return False
        is_same_run = state.run == run_of(snapshot["history"]) and state.replica.unfrozen == snapshot["unfrozen"]
        return is_same_run and state.position.step > plan["first"]

    def _load_only_books(self, snapshot: dict[str, Any]) -> None:
        step = self._state.position.step
        self._state.follow_plan(snapshot)
        self._state.load_books(snapshot)
        self._state.begin_at(step)

    @torch.no_grad()
    def _load_snapshot(self, snapshot: dict[str, Any]) -> None:
        state = self._state
        for index, value in self._ranks.shared(self._frozen).items():
            state.replica.frozen_tensors([index])[0].copy_(value)
        state.follow_plan(snapshot)
        state.replica.unfreeze(snapshot["unfrozen"])
        outer = snapshot["outer"]
        outer["errors"] = [error.zero_() for error in state.outer.errors]
        if outer["slow"] is None:
            outer["slow"] = state.outer.slow
        if outer["kept"] is None:
            state.outer.reset_slow_weights(outer["slow"])
            outer["kept"] = state.outer.kept
        for number, slow in enumerate(outer["slow"]):
            if snapshot["model"][number] is None:
                snapshot["model"][number] = slow
        state.load(snapshot)


class _Bystander:
    """The `Membership` for replaying a recorded round locally, without sending messages."""

    def __init__(self, nodes: int, members: QuorumMembers) -> None:
        self.living = nodes
        self.world = World(0, nodes, members.world.device)
        self.transport = members.transport
        self.count_bytes = members.count_bytes


class Templates:
    """Templates for `encoding.read`, for a run that has unfrozen the parameters with the indices `unfrozen`."""

    def __init__(self, state: RunState, unfrozen: list[int]) -> None:
        self._objects = [None] * len(state.objects)
        self._buffers = state.replica.buffers()
        values = [real_values(parameter) for parameter in state.replica.mixed_parameters(unfrozen)]
        self._row_bytes = sum(x.numel() * max(x.element_size(), 4) + 2 * ALIGNMENT_BYTES for x in values)
        self._model: Any = [*state.replica.stacks(), *self._buffers]
        self._slow: Any = list(state.outer.slow)
        self._kept: Any = list(state.outer.kept)
        if unfrozen != state.replica.unfrozen:  # the rows get their new shapes only when the snapshot is loaded
            self._model = AtMost(self._row_bytes + sum(buffer.nbytes for buffer in self._buffers))
            self._slow = self._kept = AtMost(self._row_bytes)

    def snapshot(self) -> dict[str, Any]:
        """Return the template of the donor's training state."""
        outer = {"slow": self._slow, "kept": self._kept, "under way": AtMost(EXCHANGE_COPIES * self._row_bytes)}
        return {"model": self._model, "outer": outer, "state": self._objects, "extra": None}

    def trained(self) -> dict[str, Any]:
        """Return the template of the model and the user's objects."""
        return {"model": self._model, "state": self._objects, "extra": None}

    def update(self) -> dict[str, Any]:
        """Return the template of the update that follows a slow download."""
        return {"slow": self._slow, "buffers": self._buffers, "state": self._objects, "extra": None}

    def result(self, sites: int) -> dict[str, Any]:
        """Return the template of a round's result, which has at most one compressed message from each site."""
        return {"messages": AtMost(sites * MESSAGE_GROWTH * self._row_bytes)}
