"""TELEPORTATION on fixed ranks: only the active ranks hold models, and each round moves these to other ranks.

The method is in `topokit_trainer.common.teleportation`. This module connects it to the user's model and optimizer.

A rank that is active neither before nor after a round takes no part in it. It runs ahead through its loop, and waits
in the round that brings its next model. That model overwrites whatever the rank has done to its own in the meantime.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from topokit.errors import TopokitError
from topokit.kinds import Teleport
from topokit.schedule import Schedule
from topokit_trainer.common.batches import to_device
from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.rounds import RoundPlan, Route
from topokit_trainer.common.ranks.world import PeerLostError, World
from topokit_trainer.common.teleportation import TokenMovePlan, Tokens
from topokit_trainer.common.transport.distributed import RankTransport
from topokit_trainer.gossip.group import GossipGroup
from topokit_trainer.gossip.handover import Handover, ReceivedState
from topokit_trainer.mixer.replica import Replica

NO_REPLACEMENT_WARNING = (
    "the parameters are not finite, and with one active rank, there is no other model to replace them; lower the "
    "learning rate, or use more active ranks"
)
SKIPPED_MIXER_WARNING = (
    "rank {rank} has left its training loop as soon as it was not active. Unless it has run out of data, it skips the "
    "mixer: call mix(), or with gossip() optimizer.step(), in every step, outside of `if mixer.active:`"
)


class TeleportGroup(GossipGroup):
    """One of several ranks on a teleport schedule with one team. `GossipMixer` documents the arguments."""

    def __init__(
        self, world: World, schedule: Schedule, replica: Replica, optimizers: Sequence[Optimizer], **options: Any
    ) -> None:
        super().__init__(world, schedule, replica, **options)
        self._tokens = Tokens(cast(Teleport, schedule.rule))
        self._transport = RankTransport(world, self.exchange.count)
        self._has_idled = False  # whether this rank has counted a step in which it was not active
        self._is_first_step = True  # since the start, or since a state was loaded
        with world.raising_on_all_ranks():
            self._handover = Handover(replica, optimizers, self.coordinator.fail_on_all_ranks)

    def _switch_schedule(self, schedule: Schedule) -> None:
        super()._switch_schedule(schedule)
        self._tokens = Tokens(cast(Teleport, schedule.rule))

    @property
    def active(self) -> bool:
        """Whether this rank holds a model until the next round."""
        return self.world.rank in self._tokens.holders(self.rounds)

    @property
    def _active_count(self) -> int:
        return len(self._tokens)

    # Steps

    def _advance_step(self) -> None:
        super()._advance_step()
        self._handover.count_step(is_active=self.active)
        if not self.active:
            self._has_idled = True
        if self._is_first_step:  # only frozen parameters that are known to change move with a model
            self._is_first_step = False
            with self.coordinator.waiting(self.rounds):
                self._replica.untrained.compare_frozen(self.world.gather)

    def _load_tensors(self, state: dict[str, Any]) -> None:
        super()._load_tensors(state)
        self._is_first_step = True

    def _shadow_step(self) -> int:
        if not (self.active or self._has_idled):
            warn(SKIPPED_MIXER_WARNING.format(rank=self.world.rank))
        return super()._shadow_step()

    # A round

    def run_round(self) -> None:
        """Mix the models, and move them to the next active ranks."""
        before = self._tokens.holders(self.rounds)
        after = self._tokens.holders(self.rounds + 1)
        self.replaced = False
        shrinks_hubs = self.hubs.is_on()  # idle ranks decide too, because their states record it
        if self.world.rank in before or self.world.rank in after:
            matrix = self._tokens.matrix(self.rounds, shrinks_hubs)
            self._mix_and_move_models(TokenMovePlan(matrix, before, after, self.world.rank))
        else:
            self.coordinator.skip_round(self.rounds + 1)
        self.rounds += 1
        self.waited += self.coordinator.take_waited_seconds()
        self.exchanged = self.exchange.bytes_sent

    def _mix_and_move_models(self, plan: TokenMovePlan) -> None:
        stacks = self._replica.stacks()
        rows = stacks if self.active else [stack[:0] for stack in stacks]
        with self._waiting_for_model():
            received = self.exchange.start([(plan.parameter_route, rows)], mark=True).wait()
            arrival = self._hand_over_state(plan.state_route)
        if arrival is not None:
            self._handover.install(arrival, self.rounds + 1, in_loop=not self._is_shadowing)
        if not plan.tokens.size:
            return
        self._mix_into(stacks, plan, received)
        self._replica.write_back()  # after the hand-over, because the optimizer's state may have the master weights
        if self.replaced:
            self._handover.clear()
        if not self.active:
            for parameter in self._replica.tensors.parameters:
                if parameter.grad is not None:  # it belongs to a model that was just overwritten
                    parameter.grad.zero_()

    def _mix_into(self, stacks: list[Tensor], plan: TokenMovePlan, received: list[Tensor | None]) -> None:
        """Write this rank's next model into `stacks`. Models that are not finite are left out, as in gossip."""
        for stack, rows in zip(stacks, received, strict=True):
            plan.place_token_(stack, rows)
        # Wait for a GPU here, because in the next round this rank has another model, or none.
        is_finite = torch.cat([stack[:, :1] for stack in stacks]).isfinite().all().cpu()
        if self._active_count > 1:
            # the rank that took the step
            self._finite_guard.rank = int(self._tokens.holders(self.rounds)[plan.tokens[0]])
            self._finite_guard.begin(is_finite, self.rounds + 1)
        elif not is_finite:
            warn(NO_REPLACEMENT_WARNING)
        mixing = RoundPlan(plan.operator, plan.parameter_route, messages=0)
        for stack, rows in zip(stacks, received, strict=True):
            self._finite_guard.mix_(mixing, stack, rows, stack)
        self.replaced = self._finite_guard.replaced

    def _hand_over_state(self, route: Route) -> ReceivedState | None:
        """Send the state that is not mixed to the model's next rank, and receive that of this rank's next model.

        An optimizer creates its state in its first steps, so a label tells the receiver which tensors follow.
        """
        text = b""
        tensors: list[Tensor] = []
        if route.sends:
            text, tensors = self._handover.pack(self.rounds + 1, in_loop=not self._is_shadowing)
        lengths = self._send_and_receive(route, [torch.tensor([len(text)], device="cpu")], [torch.int64.itemsize])
        data = torch.from_numpy(np.frombuffer(bytearray(text), dtype=np.uint8))
        texts = self._send_and_receive(route, [data], [int(x.view(torch.int64)) for x in lengths])
        if not route.receives:
            self._send_and_receive(route, tensors, [])
            return None
        (sender,) = route.receives
        label = pickle.loads(texts[0].cpu().numpy().tobytes())
        return ReceivedState(sender, label, self._send_and_receive(route, tensors, label.header.sizes()))

    def _send_and_receive(self, route: Route, tensors: Sequence[Tensor], sizes: Sequence[int]) -> list[Tensor]:
        """Send `tensors` along the route, and return the messages of `sizes` bytes that arrive along it."""
        sends = [(peer, to_device(x, self.world.device)) for peer in route.sends for x in tensors]
        receives = [(peer, size) for peer in route.receives for size in sizes]
        return self._transport.start(sends, receives)()

    @contextmanager
    def _waiting_for_model(self) -> Iterator[None]:
        with self.coordinator.waiting(self.rounds + 1):
            try:
                yield
            except PeerLostError as error:
                if self.active or not error.late or self.coordinator.liveness.lost():
                    raise
                raise TopokitError(
                    f"rank {self.world.rank} has waited for its next model, in round {self.rounds + 1}, for longer "
                    f"than the process group's time-out ({error.reason}). If no rank has failed, pass a time-out that "
                    "covers many rounds to init_process_group()"
                ) from None

    # The averaged model

    @contextmanager
    def _mean_of_all(self, *, exact: bool) -> Iterator[None]:
        # state without a mean is that of the first model
        self._followed.leader = int(self._tokens.holders(self.rounds)[0])
        with super()._mean_of_all(exact=exact):
            yield

    def _round_gives_consensus(self) -> bool:
        return self._active_count == 1
