"""An experimental AdamW whose first moment can be mixed. topokit does not offer it, because it slows short runs.

DDP divides by the root mean square of the mean gradient, which no gossiping node knows. The noise of that mean has 1/n
of the variance of a node's own gradient g, and the mixed first moment m stands in for its signal:

    m+ = beta1 m + (1 - beta1) g
    v+ = beta2 v + (1 - beta2) (g^2 / n + c (1 - 1/n) m+^2)
    x+ = (1 - eta lambda) x - eta clamp(m+ / (sqrt(v+) + eps), -1, 1)

On the right, m+ and v+ have Adam's bias corrections. With c = 10, a constant gradient gets as little as a third of
AdamW's step. With a smaller c, small GPTs often stall at DDP's learning rate.
"""

from collections.abc import Iterable
from math import sqrt

import torch
from torch import Tensor

SIGNAL = 10  # c
EPS = 1e-8


class MixedAdamW(torch.optim.SGD):
    """Keeps m where SGD keeps its momentum, so that the mixer and the runner mix it."""

    def __init__(
        self, parameters: Iterable[Tensor], lr: float, nodes: int, betas: tuple[float, float], weight_decay: float
    ) -> None:
        group = {"params": list(parameters), "beta2": betas[1], "nodes": nodes}
        super().__init__([group], lr, momentum=betas[0], weight_decay=weight_decay)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for x in group["params"]:
                state = self.state[x]
                if not state:
                    state.update(step=0, momentum_buffer=torch.zeros_like(x), exp_avg_sq=torch.zeros_like(x))
                state["step"] += 1
                _update(x, state["momentum_buffer"], state["exp_avg_sq"], group, state["step"])


def _update(x: Tensor, m: Tensor, v: Tensor, group: dict, step: int) -> None:
    lr, beta1, beta2, nodes = (group[name] for name in ("lr", "momentum", "beta2", "nodes"))
    correction = 1 - beta1**step
    m.lerp_(x.grad, 1 - beta1)
    v.mul_(beta2).addcmul_(x.grad, x.grad, value=(1 - beta2) / nodes)
    v.addcmul_(m, m, value=(1 - beta2) * SIGNAL * (1 - 1 / nodes) / correction**2)
    # The bias corrections are applied to the scalars, which saves two passes.
    root_correction = sqrt(1 - beta2**step)
    unit = correction / root_correction
    direction = v.sqrt().add_(EPS * root_correction).reciprocal_().mul_(m).clamp_(-unit, unit)
    x.mul_(1 - lr * group["weight_decay"]).add_(direction, alpha=-lr / unit)
