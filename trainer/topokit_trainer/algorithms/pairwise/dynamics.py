"""A²CiD² (Nabli et al. 2023): what happens to a node between events, at an averaging, and at a gradient.

Each node has its parameters x and a second copy x~ that runs ahead of them. With time in units of one gradient,

    between events   dx = eta (x~ - x) dt,  dx~ = eta (x - x~) dt
    averaging i, j   m = x_i - x_j;  x_i -= alpha m,  x~_i -= alpha~ m  (and likewise at j, with -m)
    gradient at x_i  x_i -= gamma u,  x~_i -= gamma u

The first has a closed form: after a time d, both have moved towards their mean by the share 1 - exp(-2 eta d). Without
acceleration (eta = 0, alpha = alpha~ = 1/2) x~ plays no part, and is not kept.

An averaging conserves the sum of x + x~ over all nodes, because both partners see the same m: each lets its own values
mix up to the moment before it shows them to the other. (Showing them unmixed, and mixing afterwards, moves the mean.)
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from topokit.convergence.acid import acid_constants_of
from topokit.matrix import FloatArray
from topokit.schedule import Schedule


@dataclass(frozen=True)
class Dynamics:
    """The constants of the equations above."""

    eta: float = 0.0
    alpha: float = 0.5
    alpha_tilde: float = 0.5

    @property
    def accelerated(self) -> bool:
        """Whether there is an x~."""
        return self.eta > 0


def dynamics_of(schedule: Schedule, accelerated: bool, local_steps: int = 1) -> Dynamics:
    """Return the constants for a schedule, with A²CiD² or without; time passes more slowly with local steps."""
    if not accelerated:
        return Dynamics()
    constants = acid_constants_of(schedule)
    return Dynamics(constants.eta / local_steps, constants.alpha, constants.alpha_tilde)


class Pair:
    """The parameters x of one node, and its second copy x~, whichever clock the node goes by.

    The second copy is x~ = x + scale[0] lead; without acceleration there is no lead. So mixing changes x and one
    number, a gradient changes x alone, and neither passes through the memory of the second copy more than once.
    """

    def __init__(self, dynamics: Dynamics, x: Sequence[Tensor], lead: Sequence[Tensor], scale: FloatArray) -> None:
        self.dynamics, self.x, self.lead, self.scale = dynamics, x, lead, scale

    @torch.no_grad()
    def mix(self, elapsed: float) -> None:
        """Let x and x~ approach each other for some time, in units of one gradient."""
        if not self.lead:
            return
        share, scale = -math.expm1(-2 * self.dynamics.eta * elapsed) / 2, float(self.scale[0])
        for x, lead in zip(self.x, self.lead, strict=True):
            x.add_(lead, alpha=scale * share)
        self.scale[0] = scale * (1 - 2 * share)
        if self.scale[0] < 2.0**-10:  # scales below are multiplied out, long before leads overflow
            for lead in self.lead:
                lead.mul_(float(self.scale[0]))
            self.scale[0] = 1.0

    @torch.no_grad()
    def average(self, differences: Sequence[Tensor], sign: int = 1) -> None:
        """Do one's part of an averaging, given one's own x less the partner's (with sign -1, the reverse).

        The differences are of the values that were sent: gradients that came since stay.
        """
        alpha, ahead = self.dynamics.alpha, self.dynamics.alpha_tilde - self.dynamics.alpha
        for x, m in zip(self.x, differences, strict=True):
            x.sub_(m, alpha=sign * alpha)
        for lead, m in zip(self.lead, differences, strict=False):
            lead.sub_(m, alpha=sign * ahead / float(self.scale[0]))
