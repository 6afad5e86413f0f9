"""A²CiD² (Nabli et al. 2023): what happens to a node between events, at an averaging, and at a gradient.

Each node has its parameters x and a second copy x~ that runs ahead of them. With time in units of one gradient,

    between events   dx = eta (x~ - x) dt,  dx~ = eta (x - x~) dt
    averaging i, j   m = x_i - x_j;  x_i -= alpha m,  x~_i -= alpha~ m  (and likewise at j, with -m)
    gradient at x_i  x_i -= gamma u,  x~_i -= gamma u

The first equation has a closed form: after a time d, both copies have moved towards their mean by the fraction 1 -
exp(-2 eta d). Without acceleration (eta = 0, alpha = alpha~ = 1/2), x~ has no effect and is not stored.

An averaging conserves the sum of x + x~ over all nodes, because both partners use the same m: each mixes its own two
copies up to the current time before it sends x. (Sending first and mixing afterwards would move the mean.)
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
class AcidDynamics:
    """The constants of the dynamics in this module's docstring."""

    eta: float = 0.0
    alpha: float = 0.5
    alpha_tilde: float = 0.5

    @property
    def accelerated(self) -> bool:
        """Whether the second copy x~ is used."""
        return self.eta > 0


def acid_dynamics_of(schedule: Schedule, accelerated: bool, local_steps: int = 1) -> AcidDynamics:
    """Return the constants for a schedule, with or without A²CiD². Local steps slow the dynamics down."""
    if not accelerated:
        return AcidDynamics()
    constants = acid_constants_of(schedule)
    return AcidDynamics(constants.eta / local_steps, constants.alpha, constants.alpha_tilde)


def mixing_interval(rate: float) -> float:
    """Return the time for which a real node mixes x and x~ after each averaging, if it has `rate` of them per step.

    This is half of the time between two averagings, which amounts to half of the paper's eta. That eta is meant for
    Poisson clocks and fresh gradients. With evenly spaced averagings, it makes large learning rates diverge.

    Examples
    --------
    >>> mixing_interval(2.0)
    0.25
    """
    return 0.5 / rate


class AcidState:
    """The parameters x of one node and its second copy x~, for both simulated and real clocks.

    The second copy is stored as ``x~ = x + scale[0] * lead``. Without acceleration, `lead` is empty. In this form,
    mixing changes only x and one scalar, and a gradient step changes only x. Both need at most one pass over `lead`.
    """

    def __init__(self, dynamics: AcidDynamics, x: Sequence[Tensor], lead: Sequence[Tensor], scale: FloatArray) -> None:
        self.dynamics = dynamics
        self.x = x
        self.lead = lead
        self.scale = scale

    @torch.no_grad()
    def mix(self, elapsed: float) -> None:
        """Let x and x~ approach each other for the time `elapsed`, in units of one gradient."""
        if not self.lead:
            return
        share = -math.expm1(-2 * self.dynamics.eta * elapsed) / 2  # of x~ - x, by which each copy moves
        scale = float(self.scale[0])
        for x, lead in zip(self.x, self.lead, strict=True):
            x.add_(lead, alpha=scale * share)
        self.scale[0] = scale * (1 - 2 * share)
        if self.scale[0] < 2.0**-10:  # fold a small scale into the leads, long before they overflow
            for lead in self.lead:
                lead.mul_(float(self.scale[0]))
            self.scale[0] = 1.0

    @torch.no_grad()
    def average(self, differences: Sequence[Tensor], sign: int = 1) -> None:
        """Apply this node's half of a pairwise averaging.

        `differences` is this node's x minus the partner's x, or the reverse if `sign` is -1. It is computed from the
        values that were sent, so gradient steps taken since then are preserved.
        """
        alpha = self.dynamics.alpha
        lead_alpha = self.dynamics.alpha_tilde - alpha
        for x, m in zip(self.x, differences, strict=True):
            x.sub_(m, alpha=sign * alpha)
        for lead, m in zip(self.lead, differences, strict=False):
            lead.sub_(m, alpha=sign * lead_alpha / float(self.scale[0]))
