"""Mixed and quasi-global momentum in a user's training loop; `topokit_trainer.common.momentum` has the equations."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from topokit.convergence.stability import quasi_global_instability_warning
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.engine import RoundUnderWay
from topokit_trainer.common.logger import warn
from topokit_trainer.common.momentum import MOMENTUM_BUFFER_KEY, update_quasi_global_, uses_nesterov
from topokit_trainer.common.parameters.rows import StateRows, real_values
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.torch_private import copy_each_, zero_each_
from topokit_trainer.gossip.group import GossipGroup
from topokit_trainer.gossip.optimizer_state import OptimizerBuffers, call_after_loads
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import check_resumed
from topokit_trainer.mixer.weak_hooks import WeakHook, remove_lone_hooks

# with momentum 0.9, a learning rate that rises by this factor repeats a round's change ten times in a step
MAX_RATE_INCREASE = 100


class MomentumBuffers(OptimizerBuffers):
    """The momentum in the optimizers' state. No other class knows which optimizers have any."""

    def __init__(self, optimizers: Sequence[Optimizer], replica: Replica) -> None:
        super().__init__(optimizers, replica, MOMENTUM_BUFFER_KEY)
        if not optimizers:
            raise InputError("momentum_mixing= changes the optimizer's momentum; pass optimizer= too")
        for optimizer in optimizers:
            if not isinstance(optimizer, SGD):
                raise InputError(
                    f"momentum_mixing= needs torch.optim.SGD, and got {type(optimizer).__name__}. Adaptive optimizers "
                    "can diverge if they divide a peer's momentum by their own second moment. Use SGD with momentum "
                    "(for a wrapper, pass its inner SGD), or remove momentum_mixing="
                )
        if not any(held for *_, held in self.groups()):
            raise InputError(
                "momentum_mixing= needs an SGD that trains the model's parameters with a momentum above 0; pass "
                "momentum=0.9 to SGD, and give the mixer any copies that it trains as master_weights="
            )

    def groups(self) -> Iterator[tuple[tuple[int, int], dict[str, Any], dict[Tensor, Tensor]]]:
        """Yield each parameter group that has momentum."""
        return ((key, group, held) for key, group, held in super().groups() if group["momentum"])

    def states(self) -> dict[Tensor, dict[str, Any]]:
        """Return the state of each mixed parameter. One that has had no gradient on this rank gets a zero buffer."""
        states = {}
        for (number, _), _, held in self.groups():
            if not self.optimizers[number].state:  # SGD's first step creates the buffers, and ignores dampening
                continue
            for parameter, x in held.items():
                state = states[parameter] = self.optimizers[number].state[x]
                if state.get(MOMENTUM_BUFFER_KEY) is None:
                    state[MOMENTUM_BUFFER_KEY] = torch.zeros_like(x)
                if state[MOMENTUM_BUFFER_KEY].is_sparse:
                    raise InputError(
                        "momentum_mixing= does not support sparse gradients; create the embedding with sparse=False, "
                        "or put it into a parameter group with momentum=0"
                    )
        return states


class MixedMomentumGroup(GossipGroup):
    """One of several ranks that send their momentum with their parameters."""

    def __init__(
        self, world: World, schedule: Schedule, replica: Replica, buffers: MomentumBuffers, **options: Any
    ) -> None:
        super().__init__(world, schedule, replica, **options)
        self._buffers = buffers
        self._momentum = StateRows(replica.rows)
        self._was_loaded = False  # since the round began, which makes its momentum out of date
        call_after_loads(self, buffers.optimizers, self._after_load)

    def _after_load(self, _: Optimizer) -> None:
        self._was_loaded = True

    def _start_gossip(self, stacks: list[Tensor], *, overlaps: bool) -> RoundUnderWay:
        self._momentum.adopt_layout(self._replica.rows)
        self._was_loaded = False
        zero_each_(self._buffers.read(self._momentum))
        return super()._start_gossip(stacks + self._momentum.stacks, overlaps=overlaps)

    def _finish_gossip(self, under_way: RoundUnderWay, stacks: list[Tensor]) -> None:
        super()._finish_gossip(under_way, stacks + self._momentum.stacks)
        if not self._was_loaded:
            self._buffers.write(self._momentum)


class QuasiGlobalGroup(GossipGroup):
    """One of several ranks whose momentum follows the change of their parameters.

    Only the changes by optimizer steps and by rounds are summed, so that loaded weights do not count as a huge step.
    The optimizer's hooks only observe: without calls of the mixer, SGD continues with its own momentum.
    If a script loads or clears the optimizer's state without loading the mixer, the momentum restarts from that state.
    """

    def __init__(
        self, world: World, schedule: Schedule, replica: Replica, buffers: MomentumBuffers, **options: Any
    ) -> None:
        super().__init__(world, schedule, replica, **options)
        beta = max(float(group["momentum"]) for _, group, _ in buffers.groups())
        nesterov = all(map(uses_nesterov, buffers.optimizers))
        note = quasi_global_instability_warning(
            schedule.rule, schedule.name, beta, 1.0, replica.settings.rounds_per_step, nesterov=nesterov
        )
        if note:
            warn(note)
        self._buffers = buffers
        self._momentum = StateRows(replica.rows, wide=True)
        self._descent = StateRows(replica.rows, wide=True)  # x - x+ since the last update of the momentum
        self._rates: dict[tuple[int, int], float] = {}  # each group's sum of learning rates since then
        self._earlier_rates: dict[tuple[int, int], tuple[float, float]] = {}  # its last and its largest such sum
        self._is_stepping = False
        self._is_resuming = False
        self._optimizers_with_state: set[Optimizer] = set()
        call_after_loads(self, buffers.optimizers, self._restart_momentum)
        for optimizer in buffers.optimizers:
            before = optimizer.register_step_pre_hook(WeakHook(self._before_step))
            after = optimizer.register_step_post_hook(WeakHook(self._after_step))
            weakref.finalize(self, remove_lone_hooks, before, after)

    def _restart_momentum(self, optimizer: Optimizer) -> None:
        if self._is_resuming:
            return
        self._optimizers_with_state.discard(optimizer)
        for key, _, held in self._buffers.groups():
            if self._buffers.optimizers[key[0]] is optimizer:
                self._rates.pop(key, None)
                zero_each_([rows.places[p] for rows in (self._momentum, self._descent) for p in held])
                for parameter, x in held.items():
                    buffer = optimizer.state.get(x, {}).get(MOMENTUM_BUFFER_KEY)
                    if buffer is not None:
                        self._momentum.places[parameter].copy_(real_values(buffer))

    def _restart_cleared_optimizers(self) -> None:
        for optimizer in [each for each in self._optimizers_with_state if not each.state]:
            self._restart_momentum(optimizer)

    def _add_to_descent(self, stacks: list[Tensor], sign: int) -> None:
        for descent, x in zip(self._descent.stacks, stacks, strict=True):
            descent.add_(x, alpha=sign)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        # The hooks run twice if a subclass calls the step of its base class.
        if self._is_stepping or not self._replica.training.is_mixed:
            return
        self._restart_cleared_optimizers()
        self._is_stepping = True
        self._add_to_descent(self._replica.rows.gather(), 1)
        number = self._buffers.optimizers.index(optimizer)
        for index, group in enumerate(optimizer.param_groups):
            self._rates[number, index] = self._rates.get((number, index), 0.0) + float(group["lr"])

    def _after_step(self, *_: Any) -> None:
        if self._is_stepping:
            self._is_stepping = False
            self._add_to_descent(self._replica.rows.gather(), -1)

    def _finish_gossip(self, under_way: RoundUnderWay, stacks: list[Tensor]) -> None:
        if not self._is_stepping:  # gossip() finishes a round inside the step, whose change then includes the round's
            self._add_to_descent(stacks, 1)
        super()._finish_gossip(under_way, stacks)
        if self.replaced:
            zero_each_(self._momentum.stacks)
            copy_each_(self._descent.stacks, stacks)
        if not self._is_stepping:
            self._add_to_descent(stacks, -1)

    def run_round(self) -> None:
        """Run the step's rounds, and then update the momentum."""
        super().run_round()
        self._update_momentum()

    def _start_round(self) -> None:
        # The last round was complete only after the optimizer's step that followed its `finish_round`.
        if self._saved_messages is None and not self._is_stepping:
            self._restart_cleared_optimizers()
            self._update_momentum()
        super()._start_round()

    def _update_momentum(self) -> None:
        for key, group, parameters in self._buffers.groups():
            momenta = [self._momentum.places[p] for p in parameters]
            descents = [self._descent.places[p] for p in parameters]
            update_quasi_global_(momenta, descents, group["momentum"], self._rates.get(key, 0.0))
            self._warn_of_rate_jump(key)
        zero_each_(self._descent.stacks)
        self._rates = {}

    def _warn_of_rate_jump(self, key: tuple[int, int]) -> None:
        """Warn if a group's rate jumps back up. The first warm-up is harmless, because the ranks still agree."""
        rate = self._rates.get(key)
        if not rate:
            return
        last, largest = self._earlier_rates.get(key, (rate, rate))
        self._earlier_rates[key] = rate, max(largest, rate)
        if min(rate, largest) > MAX_RATE_INCREASE * last:
            warn(
                f"the learning rate has risen more than {MAX_RATE_INCREASE}-fold between two rounds. Quasi-global "
                "momentum divides a round's change by the earlier rate, so the run can diverge; raise the schedule's "
                "lowest rate, or pass momentum_mixing='mixed'"
            )

    def end_step(self) -> None:
        """Let the optimizer's next step start from the quasi-global momentum."""
        super().end_step()
        self._is_resuming = False
        self._optimizers_with_state.update(each for each in self._buffers.optimizers if each.state)
        self._buffers.write(self._momentum)

    def _handle_model_changes(self) -> None:
        super()._handle_model_changes()
        self._momentum.adopt_layout(self._replica.rows)
        self._descent.adopt_layout(self._replica.rows)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state."""
        stacks = [x.to("cpu", copy=True) for x in self._momentum.stacks + self._descent.stacks]
        rates = [[*key, rate] for key, rate in self._rates.items()]
        return super().state_dict() | {"quasi-global": {"stacks": stacks, "rates": rates}}

    def _load_tensors(self, state: dict[str, Any]) -> None:
        super()._load_tensors(state)
        self._momentum = StateRows(self._replica.rows, wide=True)
        self._descent = StateRows(self._replica.rows, wide=True)
        self._rates = {}
        self._is_stepping = False
        self._is_resuming = True
        self._optimizers_with_state.clear()
        if saved := state.get("quasi-global"):
            check_resumed({"model": state["parameters"]}, {"model": self._slow_state.layout()})
            copy_each_(self._momentum.stacks + self._descent.stacks, saved["stacks"])
            self._rates = {(number, index): rate for number, index, rate in saved["rates"]}


MOMENTUM_GROUPS: dict[str, type[MixedMomentumGroup | QuasiGlobalGroup]] = {
    "mixed": MixedMomentumGroup,
    "quasi-global": QuasiGlobalGroup,
}
