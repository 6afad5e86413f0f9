"""The ways in which nodes share SGD's momentum, in `GossipMixer` and in ``topokit train``.

x are the parameters, m the momentum buffer, beta its coefficient, eta the learning rate, and g the gradient at x with
any weight decay. Mixed momentum (DmSGD) is sent with the parameters, by `RoundEngine.start_rounded`:

    after the step:  m+ = W (beta m + g),  x+ = W (x - eta (beta m + g))
    overlapped:      m+ = beta W m + g,    x+ = W x - eta m+

An overlapped round ends before the optimizer's step, so weight decay sees W x. It cannot last several steps, because
the momentum that it corrects would have decayed by then.

Quasi-global momentum (QG-DSGDm) is not sent. It follows a node's whole change in a round, including the mixing:

    m+ = beta m + (1 - beta) (x - x+) / eta,  from m = 0

Each step starts from a copy of m in the optimizer's buffer, so variants such as Nesterov's work as usual. With local
steps, x - x+ is the change over all of them, and eta is the sum of their learning rates.

B. Ying et al., Exponential graph is provably efficient for decentralized deep training, NeurIPS 2021.
T. Lin et al., Quasi-global momentum: accelerating decentralized deep learning on heterogeneous data, ICML 2021.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from topokit.convergence.self_weights import describe_unstable_self_weight
from topokit.schedule import Schedule
from topokit_trainer.common.torch_private import add_each_, scale_each_

MOMENTUM_BUFFER_KEY = "momentum_buffer"  # the key of the momentum in the state of torch's optimizers
HUB_REPAIR_NOTE = "This run therefore shrinks the weights of the hubs' edges until no self weight is negative"


def has_momentum(optimizers: Iterable[Optimizer]) -> bool:
    """Return whether a parameter group has a nonzero ``momentum``, as SGD's may. Adam's ``betas`` do not count."""
    return any(group.get("momentum") for optimizer in optimizers for group in optimizer.param_groups)


def uses_nesterov(optimizer: Optimizer) -> bool:
    """Return whether all parameter groups have Nesterov's momentum."""
    return all(group.get("nesterov") for group in optimizer.param_groups)


def describe_unstable_hub(schedule: Schedule, rounds_per_step: int) -> str:
    """Say that the schedule's weights can diverge if each node has its own momentum, or return an empty string."""
    fault = describe_unstable_self_weight(schedule.rule, schedule.names, rounds_per_step)
    return f"in {schedule.name}, {fault}" if fault else ""


def update_quasi_global_(momenta: Sequence[Tensor], descents: Sequence[Tensor], beta: float, eta: float) -> None:
    """Update the momenta of one parameter group with a round's `descents` x - x+. If eta is zero, they are unchanged.

    Examples
    --------
    >>> import torch
    >>> m = torch.tensor([2.0])
    >>> update_quasi_global_([m], [torch.tensor([1.0])], beta=0.5, eta=0.25)
    >>> m
    tensor([3.])
    """
    if eta <= 0:
        return
    scale_each_([m for m in momenta if not m.is_cpu], beta)
    for m in momenta:
        if m.is_cpu:  # there, `scale_each_` would round beta to the dtype of m
            m.mul_(beta)
    add_each_(momenta, descents, (1 - beta) / eta)
