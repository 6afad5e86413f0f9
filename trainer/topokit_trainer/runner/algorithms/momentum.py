"""Ways to share momentum between nodes: mixed with the parameters, quasi-global, or in outer steps (SlowMo)."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn

from topokit.convergence.stability import quasi_global_instability_warning
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.mixing.consensus import accumulation_dtype, node_mean
from topokit_trainer.common.momentum import MOMENTUM_BUFFER_KEY, update_quasi_global_, uses_nesterov
from topokit_trainer.runner.algorithms.algorithm import Algorithm
from topokit_trainer.runner.local.optimizers import NodeOptimizer, StackedOptimizer
from topokit_trainer.runner.nodes import Nodes


class AlgorithmWrapper:
    """Base class of algorithms that wrap another algorithm. Attributes that are not overridden come from `base`."""

    def __init__(self, base: Algorithm) -> None:
        self.base = base

    def __getattr__(self, name: str) -> Any:
        return getattr(self.base, name)


class QuasiGlobalMomentum(AlgorithmWrapper):
    """D-SGD whose momentum tracks a node's whole change, including mixing; see `topokit_trainer.common.momentum`."""

    start: list[Tensor] | None = None  # the parameters at the start of the current round

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Refuse optimizers without momentum."""
        self.base.check(schedule, optimizer)
        require_momentum(optimizer, "quasi-global")

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Initialize the momentum to zero, and check the stability on the schedule."""
        self.base.prepare(nodes, step)
        schedule = nodes.schedule
        beta = max(nodes.hyperparameter("momentum"))
        self.instability = quasi_global_instability_warning(
            schedule.rule,
            schedule.name,
            beta,
            nodes.scale,
            self.config.rounds_per_step,
            nesterov=uses_nesterov(nodes.optimizer.optimizer),
            overlapped=self.config.order == "awc",
        )
        self.momentum = nodes.keep_zeros("quasi-global momentum")

    def step(self, nodes: Nodes, step: int) -> None:
        """Step with the quasi-global momentum, and update the momentum at the end of a round."""
        if self.start is None:
            self.start = [x.clone() for x in nodes.parameters]
            self.rates = [0.0] * len(self.momentum)
        # Before the first step there are no buffers yet; the optimizer then creates them as if they had been zero.
        for buffer, m in zip(nodes.optimizer_buffers(MOMENTUM_BUFFER_KEY), self.momentum, strict=False):
            buffer.copy_(m)
        rates = nodes.hyperparameter("lr")  # read first, because the scheduler changes the rates during the step
        self.base.step(nodes, step)
        self.rates = [total + rate for total, rate in zip(self.rates, rates, strict=True)]
        if (step + 1) % self.local_steps == 0:
            start = self.start
            betas = nodes.hyperparameter("momentum")
            for m, x, now, eta, beta in zip(self.momentum, start, nodes.parameters, self.rates, betas, strict=True):
                update_quasi_global_([m], [x.sub_(now)], beta, eta)
            self.start = None

    def at_rest(self, steps: int) -> bool:
        """Return False within a round, because checkpoints do not store the parameters at the round's start."""
        return self.start is None and self.base.at_rest(steps)

    def finish(self) -> None:
        """End an incomplete round without updating the momentum."""
        self.base.finish()
        self.start = None


class OuterMomentum(AlgorithmWrapper):
    """SlowMo: adds periodic outer steps with momentum to another algorithm.

    An outer step follows every ``every`` steps of the inner algorithm. With xbar the exact mean of all nodes, gamma the
    learning rate of the last inner step, and x_0 the common model after the previous outer step:

        u+ = beta u + (x_0 - xbar) / gamma,  from u = 0
        x+ = x_0 - alpha gamma u+, on every node

    x_0 starts as the exact mean of the initial models. The nodes' optimizers keep their states. With beta = 0 and alpha
    = 1, this is periodic exact averaging. If gamma is zero, u is unchanged and x+ is xbar.

    J. Wang et al., SlowMo: improving communication-efficient distributed SGD with slow momentum, ICLR 2020.
    """

    def __init__(self, base: Algorithm, every: int, beta: float, alpha: float) -> None:
        super().__init__(base)
        self.every = every
        self.beta = beta
        self.alpha = alpha

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Reject outer steps in the middle of a gossip round, because the round's messages may still be in flight."""
        self.base.check(schedule, optimizer)
        if self.every % self.local_steps:
            raise InputError(
                "an outer step must end a round: --outer-every must be a multiple of --local-steps "
                f"{self.local_steps}, got {self.every}"
            )

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Initialize the outer momentum to zero."""
        self.base.prepare(nodes, step)
        self.anchor = nodes.keep_zeros("outer model")
        self.slow = nodes.keep_zeros("outer momentum")

    def step(self, nodes: Nodes, step: int) -> None:
        """Take a step of the inner algorithm, followed by an outer step if one is due."""
        if step == 0:
            means = node_mean(nodes.parameters, self.averages(nodes)[""], nodes.world)
            for x0, mean in zip(self.anchor, means, strict=True):
                x0.copy_(mean)
            nodes.count_all_reduce(sum(mean.nbytes for mean in means))
        rates = nodes.hyperparameter("lr")  # read first, because the scheduler changes the rates during the step
        self.base.step(nodes, step)
        if (step + 1) % self.every == 0:
            self._take_outer_step(nodes, rates)

    def _take_outer_step(self, nodes: Nodes, rates: list[float]) -> None:
        weights = self.averages(nodes)[""].unsqueeze(1)
        for x0, u, x, gamma in zip(self.anchor, self.slow, nodes.parameters, rates, strict=True):
            # Sum the differences from the common model: they are small, so rounding loses little.
            differences = (x0 - x).to(accumulation_dtype(x.dtype))
            mean_difference = nodes.world.sum(differences.mul_(weights).sum(0).to(x.dtype))
            # Compute the result for one node and copy it to all, because kernels may round differently in different
            # rows.
            if gamma > 0:
                momentum = u[0].mul(self.beta).add_(mean_difference, alpha=1 / gamma)
                model = x0[0].sub(momentum, alpha=self.alpha * gamma)
            else:
                momentum = u[0].clone()
                model = x0[0] - mean_difference
            u.copy_(momentum)
            x0.copy_(model)
            x.copy_(model)
        nodes.count_all_reduce()


def require_momentum(optimizer: NodeOptimizer, mixing: str) -> None:
    """Raise `InputError` unless the optimizer has a momentum buffer that nodes can share."""
    option = f"--momentum-mixing {mixing}"
    if not isinstance(optimizer, StackedOptimizer):
        raise InputError(
            f"{option} needs an elementwise optimizer with momentum, such as SGD; this run has {optimizer.kind}"
        )
    if not _has_momentum_buffers(optimizer):
        raise InputError(
            f"{option} needs --optimizer sgd with --momentum above 0; this run's optimizer ({optimizer.kind}) keeps no "
            "momentum buffer"
        )


def _has_momentum_buffers(optimizer: StackedOptimizer) -> bool:
    """Return whether the optimizer has momentum buffers, by stepping a copy of it on one-element parameters."""
    stand_ins = {
        id(stack): nn.Parameter(torch.zeros(1, 1, device="cpu").to(stack.detach())) for stack in optimizer.stacks
    }
    # Copy the optimizer, with its parameters replaced by the one-element tensors.
    trial = copy.deepcopy(optimizer.optimizer, dict(stand_ins))
    for parameter in stand_ins.values():
        parameter.grad = torch.zeros_like(parameter)
    trial.step()
    momentum = all(group.get("momentum") for group in trial.param_groups if group["params"])
    return momentum and all(MOMENTUM_BUFFER_KEY in trial.state[parameter] for parameter in stand_ins.values())
