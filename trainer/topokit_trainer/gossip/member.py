"""One rank's part in gossip: the implementation of `GossipMixer` for runs with several ranks."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.averaging.engine import RoundEngine, RoundUnderWay
from topokit_trainer.gossip import initial_sync
from topokit_trainer.gossip.averaged import averaged
from topokit_trainer.gossip.coordinator import AVERAGE, JOIN, LOAD, UNFREEZE, Coordinator
from topokit_trainer.gossip.equal_steps import EqualSteps
from topokit_trainer.gossip.memory import Memory, Options
from topokit_trainer.gossip.ranks import TIMEOUTS, require_links, require_whole
from topokit_trainer.gossip.sites import SiteExchange
from topokit_trainer.gossip.update_guard import UpdateGuard
from topokit_trainer.mixing.consensus import consensus_distance, sampled_columns
from topokit_trainer.mixing.finite import FiniteOnly
from topokit_trainer.outer import OuterSteps
from topokit_trainer.outer.saved_settings import step_settings
from topokit_trainer.parameters.fingerprints import plain_tensors
from topokit_trainer.parameters.master_weights import UndoneRounds
from topokit_trainer.parameters.model_tensors import ModelTensors
from topokit_trainer.parameters.rows import Masters, ParameterRows
from topokit_trainer.ranks.world import World
from topokit_trainer.rounds import Round
from topokit_trainer.torch_private import version_of
from topokit_trainer.transport.exchange import CROWDED


@dataclass
class StepCounts:
    """The numbers of completed optimizer steps and rounds."""

    steps: int = 0
    rounds: int = 0


class Member:
    """Implements `GossipMixer` for one rank of a group with several ranks.

    `GossipMixer` documents the methods, and checks that they are called in a valid order.
    """

    def __init__(
        self,
        world: World,
        schedule: Schedule,
        tensors: ModelTensors,
        masters: Masters | None,
        options: Options,
        progress: StepCounts,
    ) -> None:
        self._world = world
        self._schedule = schedule
        self._tensors = tensors
        self._masters = masters
        self._options = options
        self._progress = progress

        require_whole(world, tensors.parameters)
        self.rows = ParameterRows(tensors.parameters, masters=masters, device=world.device)
        common = step_settings(options.every, options.outer, options.compressor) | {"broadcast": options.broadcast}
        initial_sync.verify_across_ranks(world, schedule, self.rows, common, tensors)
        if options.outer is None or not options.outer.all_reduces or schedule.trees is not None:
            require_links(world, schedule)  # outer steps that all-reduce do not use the schedule's links
        self.coordinator = Coordinator(world)
        weakref.finalize(self, self.coordinator.close)
        self._overwritten = self._broadcast() if options.broadcast else None

        self.exchange = SiteExchange(world, TIMEOUTS["cpu"], tensors)
        self._engine = RoundEngine(schedule, self.exchange)
        self.memory = Memory(schedule, self._engine, tensors, self.rows, options) if options.need_memory else None
        outer = None if self.memory is None else self.memory.outer
        self._guard = None if outer is None else UpdateGuard(outer, tensors, self.coordinator)
        self.under_way: RoundUnderWay | OuterSteps | None = None
        self._started = (-1, -1)  # the step count and a parameter's version counter at the last call of `start`
        self._reported_bytes = 0
        self._shadowing = False

        trained = [slot.parameter for slot in self.rows.slots]
        collect = self.coordinator.collect if world.rank == 0 else None
        self._equal_steps = EqualSteps(trained, self.coordinator.publish, collect)
        self._undone = UndoneRounds(trained, every_step=options.steps_per_round == 1)
        self._finite = FiniteOnly(world.rank)

    def _broadcast(self) -> initial_sync.Overwritten | None:
        overwritten = initial_sync.broadcast_model(self._world, self.rows, self._tensors)
        if self._tensors.model is None:
            initial_sync.warn_of_unequal_buffers(self._world, self._tensors.buffers_left_out())
        return overwritten

    # Rounds

    def mix(self, measure: bool) -> Round:
        """Count an optimizer step, and run a gossip round if one is due."""
        self._add_unfrozen()
        self._follow_loaded()
        with self._step():
            outer = None if self.memory is None else self.memory.outer
            steps = self._progress.steps
            is_due = steps % self._options.every == 0 if outer is None else outer.is_due(steps)
            if not is_due:
                return Round(self._progress.rounds)
            stacks = self._stacks()
            number = self._progress.rounds + 1
            self._undone.before_round()
            if outer is not None:
                self._mend(outer, stacks, number, begins=steps % outer.pace == 0)
                with self.coordinator.waiting(number):
                    outer.after(steps, stacks)
                if outer.rounds < number:  # an overlapped exchange has started, but no round has completed in this step
                    self._write_back()  # `_mend` may have replaced the values
                    return Round(self._progress.rounds, self.coordinator.waited(), replaced=self._finite.replaced)
            elif self.memory is not None and self.memory.compressed is not None:
                with self.coordinator.waiting(number):
                    self._finite.note(self.memory.compressed.mix(stacks, number - 1), number)
            else:
                self._mix_plainly(stacks, number)
            return self._done(measure)

    def _mend(self, outer: OuterSteps, stacks: list[torch.Tensor], number: int, *, begins: bool) -> None:
        """Return to the last outer step if the update is not finite, or has exploded when an exchange `begins`."""
        self._finite.note(outer.mend(stacks), number)
        if begins and self._guard is not None and self._guard.undo_if_exploded(stacks, number):
            self._finite.replaced = True

    def _mix_plainly(self, stacks: list[torch.Tensor], number: int) -> None:
        with self.coordinator.waiting(number):
            under_way = self._engine.start((self._engine.plans(number - 1), stacks), mark=True)
            under_way.wait()
        self._finite.begin(under_way.fine, number)
        with under_way:
            under_way.add_to(stacks, self._finite.mix_)

    def start(self) -> None:
        """Start the next round, unless a round is already in progress."""
        steps = self._progress.steps
        if self.under_way is not None:
            if self._started[0] == steps and self._started[1] != self._version():
                raise InputError(
                    "the optimizer has stepped while a round was in progress; call finish() before optimizer.step()"
                )
            self._started = steps, self._version()
            return
        outer = self._options.outer
        along_trees = self._schedule.trees is not None and outer is not None and outer.is_plain_mean
        if outer is not None and not along_trees:
            raise InputError(
                "outer steps work only with mix(), not with start() and finish(); to overlap outer steps with "
                "computation, use OuterStep(overlap=...)"
            )
        if self._options.compressor is not None and not along_trees:
            raise InputError(
                "compression works only with mix(); either remove compressor=, or replace start() and finish() with "
                "mix()"
            )
        if self._world.crowded:
            warnings.warn(CROWDED, RuntimeWarning, stacklevel=4)
        self._add_unfrozen()
        self._follow_loaded()
        every = self._options.every
        # Announce the round's last step, so that ranks that have left their loops take part in the round.
        self.coordinator.begin(self._progress.steps // every * every + every)
        number = self._progress.rounds + 1
        stacks = self._stacks()
        if self.memory is not None and self.memory.outer is not None:
            self._mend(self.memory.outer, stacks, number, begins=True)
            if self._finite.replaced:
                self._write_back()
            with self.coordinator.waiting(number):
                self.memory.outer.begin(stacks)
            self.under_way = self.memory.outer
        else:
            with self.coordinator.waiting(number):
                self.under_way = self._engine.start((self._engine.plans(number - 1), stacks), keep=True, mark=True)
            self._finite.begin(self.under_way.fine, number)
        self._started = self._progress.steps, self._version()

    def finish(self, measure: bool) -> Round:
        """Count an optimizer step, and finish the round in progress if this is the round's last step."""
        with self._step():
            if self._progress.steps % self._options.every:
                return Round(self._progress.rounds)
            under_way = self.under_way
            if under_way is None:
                raise InputError("no round is in progress; call start() before the forward pass, or use mix() alone")
            stacks = self._stacks()
            self.under_way = None
            self._undone.before_round()
            self._complete(under_way, stacks)
            if self._finite.replaced:
                for parameter in self._tensors.parameters:
                    # The gradient was computed from the parameters that were just replaced.
                    if parameter.grad is not None:
                        parameter.grad.zero_()
            return self._done(measure)

    def _complete(self, under_way: RoundUnderWay | OuterSteps, stacks: list[torch.Tensor]) -> None:
        with self.coordinator.waiting(self._progress.rounds + 1):
            if isinstance(under_way, OuterSteps):
                under_way.finish(stacks)
                return
            under_way.wait()
        with under_way:
            under_way.add_to(stacks, self._finite.mix_)

    @contextmanager
    def _step(self) -> Iterator[None]:
        """Count an optimizer step, and check whether the step left all ranks equal or undid the last round."""
        self._progress.steps += 1
        self.coordinator.begin(self._progress.steps)
        self._equal_steps.after_step()
        self._undone.after_step()
        yield
        self._equal_steps.before_step()

    def _version(self) -> int:
        return version_of(self.rows.slots[0].parameter)

    def _stacks(self) -> list[torch.Tensor]:
        self._tensors.require_same()
        return self.rows.gather()

    def _write_back(self) -> None:
        self.rows.scatter()
        self._tensors.reshard()

    def _done(self, measure: bool) -> Round:
        self._write_back()
        self._undone.after_round()
        self._progress.rounds += 1
        sent = self.exchange.bytes_sent - self._reported_bytes
        self._reported_bytes = self.exchange.bytes_sent
        distance = self.consensus_distance(None) if measure else None
        return Round(self._progress.rounds, self.coordinator.waited(), sent, distance, self._finite.replaced)

    # Changes to the model

    def _add_unfrozen(self) -> None:
        """Add newly unfrozen layers to the averaged parameters, once all ranks have unfrozen them."""
        if self._shadowing or not self._tensors.unfrozen():
            return
        if self.memory is not None:
            raise InputError(
                "a layer was unfrozen after the mixer was created, but compressed rounds and outer steps keep state "
                "only for the parameters that were trainable then; create a new mixer, with broadcast=False"
            )
        self._join(UNFREEZE)
        kept = {slot.parameter for slot in self.rows.slots}
        self.rows = ParameterRows(self._tensors.parameters, kept, self._masters, self._world.device)
        self._tensors.accept_unfrozen()
        initial_sync.verify_across_ranks(self._world, self._schedule, self.rows, {}, self._tensors)

    def _follow_loaded(self) -> None:
        """Reset the slow weights and the public estimates to any weights that were loaded since the last step."""
        memory = self.memory
        if memory is None:
            return
        if memory.is_new:
            # Run this collective first, because ranks that have left their loops have already started it.
            self.coordinator.require_same_step()
            if self._guard is not None:
                self._guard.remember_buffers()
        elif memory.is_shared and memory.loaded.peek() is not None:
            if self._shadowing:
                return
            self._join(LOAD)
        memory.follow()
        if memory.outer is not None:
            self._progress.rounds = memory.outer.rounds

    # Collective operations

    def consensus_distance(self, sample: int | None) -> float:
        """Return the consensus distance, estimated from `sample` values, or computed exactly if that is None."""
        self.coordinator.measure(sample)
        stacks = self.rows.gather()
        if sample is not None:
            stacks = sampled_columns(stacks, sample, seed=self._progress.rounds)
        weight = torch.tensor([1 / self._world.size], dtype=torch.float64)
        with self.coordinator.waiting(self._progress.rounds):
            return consensus_distance(stacks, weight, self._world)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Wait for all ranks, and replace this rank's weights by the mean over all ranks inside the context."""
        self._tensors.require_same()
        self._join(AVERAGE)
        with self._mean_of_all():
            yield

    @contextmanager
    def _mean_of_all(self) -> Iterator[None]:
        exploded = self._guard is not None and self._guard.has_exploded(self.rows.gather(), self._progress.rounds)
        if self.memory is not None:
            self.memory.loaded.suspended = True
        try:
            with averaged(self.rows, plain_tensors(self._tensors.buffers()), self._world, left_out=exploded):
                self._tensors.reshard()
                yield
        finally:
            self._tensors.reshard()
            if self.memory is not None:
                self.memory.loaded.suspended = False

    def shadow_others(self) -> None:
        """Keep taking part in the other ranks' rounds and averages, without training, until all their loops end."""
        while self.under_way is not None:
            self._shadow_step()
        while self._join(JOIN):
            with self._mean_of_all():
                pass

    def _join(self, what: str) -> bool:
        return self.coordinator.join(what, self._progress.rounds, self._shadow_step, self.consensus_distance)

    @torch.no_grad()
    def _shadow_step(self) -> int:
        """Take part in one step's communication without training; return the number of completed rounds."""
        self._shadowing = True
        try:
            take_step = self.mix if self.under_way is None else self.finish
            take_step(False)
        finally:
            self._shadowing = False
        return self._progress.rounds

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's entries of the mixer's state."""
        memory = {} if self.memory is None else self.memory.state_dict()
        updates = {} if self._guard is None else {"updates": self._guard.state_dict()}
        return {"weights": initial_sync.fingerprint_of(self.rows), **memory, **updates}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a mixer's state."""
        if self._overwritten is not None:
            self._overwritten.require_not_lost(self.rows, state)
        if self.memory is not None:
            self.memory.load_state_dict(state)
        if self._guard is not None:
            self._guard.load_state_dict(state.get("updates", {}))
        self.coordinator.resume(state["steps"])
