"""The `Group` of a pairwise schedule: asynchronous gossip, optionally with A²CiD².

Background threads average a private copy of the parameters (`NodeState`) with those of the neighbours. They never touch
the model. `mix` adds the optimizer's step to that copy, and writes the copy to the model, without waiting for a peer.

The threads are paused at the start and after each meeting of all ranks, so that no neighbour averages with weights that
are about to be replaced by a checkpoint. The pause ends with the rank's next step, or earlier:

- when all ranks have entered a loop over `GossipMixer.steps`;
- after a meeting, as soon as another rank trains on without having loaded weights;
- at once, if the ranks meet in every step, because they would otherwise hardly average.

A rank that has loaded weights averages only with ranks that have got past the same place, and so have loaded too.

All models follow a rank that trains alone, and a few such steps make them forget the other ranks' data. So once most
other ranks wait for a meeting, a rank completes the step that it has begun, and its further steps are discarded.
Inside `GossipMixer.join`, the steps beyond the others' number count, as they do on a schedule of rounds.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import Thread, current_thread, main_thread
from typing import Any
from uuid import uuid4

import torch
from torch import Tensor
from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from topokit.errors import InputError, join_with_and
from topokit.kinds import Pairwise
from topokit.schedule import Schedule
from topokit_trainer.common import torch_private
from topokit_trainer.common.averaging.acid import acid_dynamics_of, mixing_interval
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.node_state import NodeState
from topokit_trainer.common.averaging.pairwise import PairwiseGossip, neighbour_rates
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.mixing.consensus import consensus_distance, sampled_columns
from topokit_trainer.common.mixing.finite import NonFiniteGuard, finite_rows
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS, Kind
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.common.ranks.waits import format_ranks, note_progress
from topokit_trainer.common.ranks.world import PeerLostError, World
from topokit_trainer.common.seeding import keyed_generator
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip import initial_sync
from topokit_trainer.gossip.asynchronous_meetings import Meetings, MissingRankError, Purpose, Request
from topokit_trainer.gossip.averaged import averaged
from topokit_trainer.gossip.coordinator import Coordinator
from topokit_trainer.gossip.fixed_group import FixedGroup
from topokit_trainer.gossip.ranks import timeout_of
from topokit_trainer.mixer.checks.across_ranks import EqualSteps
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.saving import SaveRequest
from topokit_trainer.mixer.settings import check_resumed

# a rank compares its averagings with the schedule's rate once it should have had this many
MIN_EXPECTED_AVERAGINGS = 100
MAX_STEPS_ALONE = 1  # this one must count, or ranks that meet after every step would lose all steps of the slowest
MAX_SILENT_DISCARDS = 20  # before one meeting; ranks of the same speed also arrive a few steps apart
SHARED_STEPS_ADVICE = "With `for step in mixer.steps(total):`, all ranks stop together"
UNDONE_LOAD_WARNING = (
    "weights were loaded during asynchronous gossip, so neighbours that have not loaded yet partly undo the load. To "
    "return to a checkpoint, call mixer.consensus_distance() on all ranks right before loading: it waits for all "
    "ranks, and a load before the next step is then exact"
)


class AsynchronousGroup(FixedGroup):
    """One of several ranks that average in pairs, each at its own speed. Every step counts as a round."""

    schedule: Schedule

    def __init__(self, world: World, schedule: Schedule, replica: Replica, *, broadcast: bool) -> None:
        super().__init__(world, schedule, replica)
        _require_all_links(world)
        self._overwritten: initial_sync.OverwrittenWeights | None = None
        if broadcast:
            self._overwritten = initial_sync.broadcast_model(world, replica)
        replica.untrained.restart(0)
        self._loaded = replica.watch_loads()
        self._finite_guard = NonFiniteGuard(world.process)

        rule = schedule.rule
        assert isinstance(rule, Pairwise)
        rates = {world.process_of(node): rate for node, rate in neighbour_rates(rule, world.rank).items()}
        self._rate = sum(rates.values())
        self._state = self._new_state(replica.stacks())
        # the saved `_offsets_from_model`, until the model is loaded too
        self._saved_offsets: dict[str, list[Tensor]] | None = None

        store = PrefixStore(f"topokit pairs {world.value_of_rank_0(uuid4().hex)}", torch_private.default_store())
        self._peers = Peers(world.process, world.size, store, timeout=timeout_of(world))
        self._gossip = PairwiseGossip(
            self._peers, self._state, rates, keyed_generator(rule.seed, "partners", world.rank)
        )
        self._gossip.pause()
        self._gossip.start()
        weakref.finalize(self, _stop_gossip_threads, self._gossip)

        self.coordinator = Coordinator(world.in_process_order())
        weakref.finalize(self, self.coordinator.liveness.close)
        self._meetings = Meetings(self.coordinator, self._peers)
        self._equal_steps = EqualSteps(replica.mixed_parameters(), self.coordinator)
        self._own_steps = 0  # since the mixer was created
        self._steps_when_met = 0  # the value of `_own_steps` at the last meeting
        self._last_load = 0  # and at the last step that followed a load
        self._meetings_after_step = 0  # since the last step
        self._meetings_after_previous_step = 0
        self._steps_alone = 0  # since the last meeting, the steps at whose end most other ranks were waiting
        self._run_steps_when_met = 0  # the value of `steps` at the last meeting; it includes those of a loaded state
        self._holds_mean = False
        self._reported: set[object] = set()

    def _new_state(self, start: Sequence[Tensor]) -> NodeState:
        return NodeState(start, acid_dynamics_of(self.schedule, self._settings.acid), mixing_interval(self._rate))

    @property
    def averagings(self) -> int:
        """The pairwise averagings of this rank since the mixer was created."""
        return self._gossip.averagings

    @property
    def bytes_sent(self) -> int:
        """All bytes that this rank has sent to its peers."""
        return super().bytes_sent + self._bytes_of_averagings()

    def _bytes_of_averagings(self) -> int:
        return self.averagings * sum(stack.nbytes for stack in self._state.inbox)

    # Steps

    def share_steps(self, total: int) -> Iterator[int]:
        """Yield the number of steps that all ranks have taken together, until it reaches `total`."""
        if self._own_steps == self._steps_when_met or self._gossip.is_paused:
            self._loaded.compare_with_start()
            self._restart_from(self._loaded.take())
        numbers = self._meetings.share_steps(self.steps, total)
        first = next(numbers, None)  # this waits for the other ranks, which have then loaded their weights too
        if first is not None:
            self._resume_averaging()  # the first step may be long, as when it compiles the model
            yield first
            yield from numbers

    def count_step(self) -> bool:
        """Count an optimizer step. A round follows every step."""
        if self.coordinator.objection:
            raise InputError(self.coordinator.objection)
        if self._replica.trained_since_start():
            raise InputError(
                "a layer was unfrozen, which all ranks would have to do at the same moment, and in asynchronous gossip "
                "they do not wait for each other; unfreeze it on all ranks, and create a new mixer with broadcast=False"
            )
        self.steps += 1
        self._own_steps += 1
        self._equal_steps.after_step()
        return True

    def run_round(self) -> None:
        """Hand the step to the background threads, and give the model the result of their averagings so far."""
        self.rounds += 1
        loaded = self._loaded.take()
        follows_meeting = self._own_steps - 1 == self._steps_when_met
        if loaded is not None:
            self._warn_of_undone_load()
            # Otherwise a load counts as a step, because a script may take its steps that way.
            if follows_meeting or self._gossip.is_paused:
                self._restart_from(loaded)
        elif follows_meeting:
            self._peers.publish(continued_after=self._meetings.count)
        self._meetings_after_previous_step = self._meetings_after_step
        self._meetings_after_step = 0
        self._count_step_alone()
        self._merge_model_and_state(discards=self.has_discarded_step)
        self._gossip.count_step()
        self._resume_averaging()
        self._meetings.publish_steps(self._own_steps)
        self.exchanged = self._bytes_of_averagings()
        self._log_missing_neighbours()
        self._log_low_averaging_rate()
        if self._own_steps == 1:
            self._warn_of_uncopied_buffers()

    def end_step(self) -> None:
        """Sample the parameters, to check whether the next step leaves all ranks equal."""
        self._equal_steps.before_step()

    def _count_step_alone(self) -> None:
        """Decide whether the last step is discarded."""
        waiting = self._meetings.ranks_ahead(self.steps - self._run_steps_when_met)
        if 2 * len(waiting) > self.world.size - 1:
            self._steps_alone += 1
        else:
            self._steps_alone = 0
        discarded = self._steps_alone - MAX_STEPS_ALONE
        self.has_discarded_step = discarded > 0
        if discarded > MAX_SILENT_DISCARDS and self._is_first_report("alone"):
            warn(
                f"the steps of rank {self.world.process} are discarded since {format_ranks(waiting)} stopped training, "
                f"because all models would follow its data. {SHARED_STEPS_ADVICE}, and no step is wasted"
            )

    def _merge_model_and_state(self, *, discards: bool = False) -> None:
        """Add the model's change since the last round to the state, if it is finite, and give the model the result."""
        stacks = self._replica.stacks()
        # This waits for a GPU. Otherwise the averagings, and thus the neighbours, would wait for its queued work.
        is_finite = finite_rows(stacks).cpu()
        self._finite_guard.record_check(is_finite, self.rounds)
        self.replaced = self._finite_guard.replaced
        if self.replaced or discards:
            self._copy_state_to_model()
        else:
            self._state.add_step(stacks)
            self._replica.write_back()

    def _copy_state_to_model(self) -> None:
        self._state.start_step(self._replica.rows.stacks)
        self._replica.write_back()

    @torch.no_grad()
    def _write_to_model(self, values: Sequence[Tensor]) -> None:
        for stack, given in zip(self._replica.rows.stacks, values, strict=True):
            stack.copy_(given)
        self._replica.write_back()

    def _resume_averaging(self) -> None:
        if self._gossip.error is not None:
            raise self._gossip.error
        self._gossip.resume()

    def _resume_after_meeting(self) -> None:
        self._meetings_after_step += 1
        meets_in_every_step = self._meetings_after_step <= self._meetings_after_previous_step
        # If a script takes its steps by loading weights, each load would discard the averagings since the meeting.
        loads_in_steps = self._last_load == self._own_steps
        if meets_in_every_step and not loads_in_steps:
            self._resume_averaging()
        else:
            self._gossip.resume_on_status(continued_after=self._meetings.count)

    # Messages for the user

    def _is_first_report(self, what: object) -> bool:
        is_news = what not in self._reported
        self._reported.add(what)
        return is_news

    def _log_missing_neighbours(self) -> None:
        rank = self.world.process
        for silent in self._gossip.rates.keys() - self._peers.living() - self._peers.ended():
            if not self._is_first_report(("silent", silent)):
                continue
            self._peers.probe(silent)  # the threads ask only living ranks, so they would not notice its end
            if silent not in self._peers.ended():
                logger.info(
                    f"rank {rank} receives no heartbeats (UDP) from rank {silent}, and trains without it until it does"
                )
        for ended in self._peers.ended() & self._gossip.rates.keys():
            if self._is_first_report(ended):
                advice = ""
                if ("left", ended) in self._peers.events:
                    advice = f". {SHARED_STEPS_ADVICE}"
                logger.info(f"rank {ended} has ended, and rank {rank} trains on without it{advice}")

    def _warn_of_undone_load(self) -> None:
        # A load is safe right after a meeting, and a script that loads in every step takes its steps that way.
        is_safe = self._own_steps - 1 in (self._steps_when_met, self._last_load)
        if not is_safe and self._is_first_report("load"):
            warn(UNDONE_LOAD_WARNING)
        self._last_load = self._own_steps

    def _log_low_averaging_rate(self) -> None:
        rank = self.world.process
        expected = self._own_steps * self._rate
        if expected >= MIN_EXPECTED_AVERAGINGS and self.averagings < expected / 2 and self._is_first_report("rate"):
            logger.info(
                f"rank {rank} has {self.averagings / self._own_steps:.2g} averagings per step, against a target of "
                f"{self._rate:.2g}: its steps are short, or its network is slow"
            )

    def _warn_of_uncopied_buffers(self) -> None:
        untrained = self._replica.untrained
        changed_names = untrained.changed().intersection(untrained.names(Kind.FOLLOWED))
        names = []
        for name, tensor in untrained.values(sorted(changed_names)).items():
            if tensor.is_floating_point() and self._is_first_report(("state", name)):
                names.append(name)
        if names:
            warn(
                f"{join_with_and(names, MAX_LISTED_TENSORS)} changed without being trained, "
                "and asynchronous gossip does not copy such "
                "state between ranks. The averaged model has the values of rank 0, which may not fit the mean of the "
                "parameters; a schedule of rounds, such as 'ring', copies them"
            )

    # Collective operations

    def consensus_distance(self, sample: int | None) -> float:
        """Wait for all ranks, and return the distance of their models from the mean."""
        if self._holds_mean:
            return 0.0
        self._meet_all_ranks(Request(Purpose.MEASURE, sample))
        distance = self._measure_consensus_distance(sample)
        self._resume_after_meeting()
        return distance

    @contextmanager
    def mean(self, *, exact: bool, final: bool, save: SaveRequest | None) -> Iterator[None]:
        """Wait for all ranks, and replace this rank's weights by the mean over all ranks inside the context."""
        self._meet_all_ranks(Request(Purpose.AVERAGE))
        with self._mean_of_all():
            self._resume_after_meeting()
            self._save_if_requested(save)
            yield

    def shadow_others(self) -> None:
        """Keep averaging with the other ranks, and take part in their collective calls, until all their loops end."""
        if self._holds_mean:  # all ranks have already met
            return
        self._meetings.announce_arrival("join")
        try:
            self._meet_all_ranks(Request(Purpose.JOIN))
        except (MissingRankError, PeerLostError):
            for _ in self._meetings.wait_for_living_ranks("join"):
                note_progress()
                self._resume_averaging()
            self._gossip.pause()
            self._copy_state_to_model()
            self._steps_when_met = self._own_steps
            self._run_steps_when_met = self.steps
            if self._is_first_report("incomplete"):
                logger.info(f"rank {self.world.process} leaves join() without the ranks that have ended or are silent")

    def _meet_all_ranks(self, request: Request) -> None:
        """Wait until it is the turn of this rank's request. Until then, take part in those of the other ranks."""
        loaded = self._loaded.take()
        joins = request.purpose == Purpose.JOIN
        # Loaded weights must not be mixed with those that other ranks will replace. But if the ranks start from the
        # load, then this rank averages only with those that have loaded too.
        starts_from_load = self._own_steps == self._steps_when_met and (joins or self._saved_offsets is not None)
        may_average = loaded is None or starts_from_load
        self._restart_from(loaded)
        self._merge_model_and_state()
        self._steps_alone = 0
        while True:
            with self.coordinator.naming_lost_rank():
                for _ in self._meetings.wait_for_all(self.steps - self._run_steps_when_met):
                    if joins:
                        note_progress()
                    if may_average:
                        self._resume_averaging()
                self._gossip.pause()
                # After this collective call, all exchanges have ended, and their acknowledgements have been sent.
                first = self._meetings.choose_request(request)
            self._gossip.finish_pending()
            self._copy_state_to_model()
            self._steps_when_met = self._own_steps
            self._run_steps_when_met = self.steps
            if first.purpose == request.purpose:
                return
            if first.purpose == Purpose.MEASURE:
                self._measure_consensus_distance(first.sample)
            else:
                with self._mean_of_all():
                    self._save_if_requested(None)
            if may_average:  # the other ranks may meet again right after their next step
                self._resume_averaging()

    def _measure_consensus_distance(self, sample: int | None) -> float:
        stacks = self._state.step_start
        if sample is not None:
            stacks = sampled_columns(stacks, sample, seed=self._meetings.count)
        with self.coordinator.naming_lost_rank():
            return consensus_distance(
                stacks, torch.tensor([1 / self.world.size], dtype=torch.float64, device="cpu"), self.world
            )

    @contextmanager
    def _mean_of_all(self) -> Iterator[None]:
        self._warn_of_uncopied_buffers()
        engine = RoundEngine(self.schedule, Exchange(self.world))
        self._write_to_model(self._state.midpoint())
        self._holds_mean = True
        try:
            with (
                self.coordinator.naming_lost_rank(),
                averaged(self._replica, engine, self.schedule, weight=1.0, leader=0, exact=True),
            ):
                yield
        finally:
            self._holds_mean = False
            self._write_to_model(self._state.step_start)

    # Checkpoints

    def _offsets_from_model(self) -> dict[str, list[Tensor]]:
        """Return x and x~ as differences from the model, so that a checkpoint fits whichever weights are loaded."""
        copies = dict(zip(("x", "tilde"), self._state.clone_both_copies(), strict=True))
        return {
            name: [(values - shown).cpu() for values, shown in zip(copy, self._state.step_start, strict=False)]
            for name, copy in copies.items()
        }

    def _restart_from(self, loaded: list[Tensor] | None) -> None:
        """If weights were loaded, pause the threads, and set the state to them plus the offsets of a checkpoint."""
        if loaded is None:
            return
        self._gossip.pause()
        self._gossip.discard_pending()
        self._gossip.is_allowed = self._meetings.track_progress()
        self._state.restart(loaded)
        if self._saved_offsets is None:
            return
        x, tilde = (
            [
                values + offset.to(values.device)
                for values, offset in zip(loaded, self._saved_offsets[name], strict=False)
            ]
            for name in ("x", "tilde")
        )
        self._state.overwrite_copies(x, tilde)
        self._saved_offsets = None

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state. No other rank takes part."""
        own = {"acid": self._settings.acid, "offsets": self._saved_offsets or self._offsets_from_model()}
        return super().state_dict() | own | {"weights": initial_sync.weights_fingerprint(self._replica)}

    def _switch_schedule(self, schedule: Schedule) -> None:
        super()._switch_schedule(schedule)
        assert isinstance(schedule.rule, Pairwise)
        rates = neighbour_rates(schedule.rule, self.world.rank)
        self._rate = sum(rates.values())
        self._gossip.pause()
        self._state = self._new_state(self._state.step_start)
        self._gossip.state = self._state
        self._gossip.rates = {self.world.process_of(node): rate for node, rate in rates.items()}

    def _load_tensors(self, state: dict[str, Any]) -> None:
        saved = {"option acid": state["acid"], "number of values": [x.numel() for x in state["offsets"]["x"]]}
        own = {"option acid": self._settings.acid, "number of values": [x.numel() for x in self._state.step_start]}
        check_resumed(saved, own)
        if self._overwritten is not None:
            self._overwritten.require_not_lost(self._replica, state)
        self._gossip.pause()
        self._saved_offsets = state["offsets"]
        self._loaded.restart()


def _require_all_links(world: World) -> None:
    if (firewalls := reachability_of(world.group)) is not None:
        one, other = firewalls.blocked_pair()
        raise InputError(
            f"asynchronous gossip needs all pairs of ranks to connect, and a firewall or NAT separates ranks {one} and "
            f"{other}; open the firewall, or use 'tree-packing'"
        )


def _stop_gossip_threads(gossip: PairwiseGossip) -> None:
    """End the threads, and tell the other ranks. A thread that is inside PyTorch when Python exits would abort it."""

    def close() -> None:
        gossip.stop()
        gossip.peers.close()

    if current_thread() is main_thread():
        close()
    else:  # the garbage collector may run in one of the threads that `close` waits for
        Thread(target=close, name="topokit gossip: closing").start()
