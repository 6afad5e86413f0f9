"""The outer optimizers: one small class for each kind, and the table of methods by name.

phi_i are the slow weights of node i, theta_i its weights after the local steps, and g_i = phi_i - theta_i its outer
gradient. eta and mu are the outer learning rate and momentum, and W is the mixing matrix of the round. Every node sends
one vector s_i:

=============  =======================================================  ============================================
method         what is sent                                             slow weights after it, with z = W s
=============  =======================================================  ============================================
gossip-diloco  v_i+ = mu v_i + g_i,  s_i = phi_i - eta (g_i + mu v_i+)  z_i
diloco         the same                                                 the mean of all s_i
noloco         s_i = theta_i                                            phi_i + m_i+,  m_i+ = mu m_i + eta (z_i - phi_i)
gasloc         s_i = phi_i - eta g_i                                    z_i + mu (s_i - the s_i before)
isotropic      as gossip-diloco, with iso(g_i) in the place of g_i      z_i
=============  =======================================================  ============================================

With an exact mean, nodes send g_i instead, and all take the same step with the mean in the place of g_i. isoloco and
gossip-isoloco always do so, and take the step of diloco with iso(the mean). `isotropy` defines iso.

With W = J, gossip-diloco is diloco, whose mean step is that of ``torch.optim.SGD(nesterov=True)`` on the mean of the
g_i. Doubly stochastic rounds keep the mean of the nodes where it would be then. With eta = 1 and mu = 0 it is D-SGD,
and diloco is plain averaging, which has the name average.

auto is isoloco with eta = 1, the scaled halfway form of iso, and a momentum that depends on the number of nodes and on
the round (`momentum_for`). On a single node, auto leaves the local steps unchanged.

sparseloco sends a few entries of g_i, with error feedback (`averaging.gather`), and steps by eta times their mean,
without momentum. sparse-isoloco does the same with iso(g_i).

References
----------
A. Douillard et al., DiLoCo: distributed low-communication training of language models, arXiv:2311.08105.
A. Douillard et al., Streaming DiLoCo with overlapping communication, arXiv:2501.18512 (fragments).
J. Kolehmainen et al., NoLoCo: no-all-reduce low communication training method for large models, arXiv:2506.10911.
GASLoC: arXiv:2606.11081.
SparseLoCo: arXiv:2508.15706.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from math import sqrt
from typing import ClassVar, Literal

from torch import Tensor

SHORT_ROUND_STEPS = 15  # local steps; an inner momentum of 0.9 lasts about 10 steps
MOMENTUM_FLOOR = 0.43  # of the rounds that a split batch chooses: what 3 nodes need; 0.59 raised the loss on 6


@dataclass(frozen=True)
class OuterOptimizer(ABC):
    """An elementwise update rule for the slow weights.

    In all methods, `slow` is the slow weights, `fast` is the weights after the local steps, and `kept` is the
    optimizer's state: one tensor with the shape of `slow`.

    Attributes
    ----------
    needs_sent : bool
        Whether `result` needs the message that this node sent.
    has_state : bool
        Whether the optimizer has state. If not, `kept` has no columns.
    accumulates_mixing : bool
        Whether the momentum includes the mixing, which directed or changing rounds can make unstable.
    """

    lr: float
    momentum: float
    needs_sent: ClassVar[bool] = False
    has_state: ClassVar[bool] = True
    accumulates_mixing: ClassVar[bool] = False

    def reset_(self, slow: Tensor, kept: Tensor) -> None:
        """Reset the optimizer's state `kept` to its initial value, in place."""
        kept.zero_()

    @abstractmethod
    def message(self, slow: Tensor, fast: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weights that a node sends, and its new state."""

    @abstractmethod
    def result(self, slow: Tensor, sent: Tensor, mixed: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the slow weights after the round, and the new state."""

    def descend(self, slow: Tensor, gradient: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the slow weights and the state after a step with an outer gradient, without averaging."""
        sent, kept = self.message(slow, slow - gradient, kept)
        return self.result(slow, sent, sent, kept)


class Nesterov(OuterOptimizer):
    """SGD with Nesterov momentum. Each node takes the outer step first, and the resulting weights are averaged."""

    def message(self, slow: Tensor, fast: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weights after the step, and the momentum."""
        return self.descend(slow, slow - fast, kept)

    def result(self, slow: Tensor, sent: Tensor, mixed: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the averaged weights."""
        return mixed, kept

    def descend(self, slow: Tensor, gradient: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the slow weights and the momentum after one Nesterov step.

        No fused multiply-add is used, so that all processors round identically.
        """
        momentum = (self.momentum * kept).add_(gradient)
        return (self.momentum * momentum).add_(gradient).mul_(-self.lr).add_(slow), momentum


class Descent(Nesterov):
    """SGD without momentum. Having no momentum buffer saves the memory of one copy of the model."""

    has_state = False

    def descend(self, slow: Tensor, gradient: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the slow weights after one SGD step, and the unchanged empty state."""
        return (-self.lr * gradient).add_(slow), kept


class NoLoCo(OuterOptimizer):
    """NoLoCo's rule: move the slow weights, with momentum, towards the average of the locally trained weights."""

    accumulates_mixing = True

    def message(self, slow: Tensor, fast: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weights unchanged."""
        return fast, kept

    def result(self, slow: Tensor, sent: Tensor, mixed: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Take a step with momentum towards the averaged weights."""
        momentum = self.momentum * kept + self.lr * (mixed - slow)
        return slow + momentum, momentum


class GASLoC(OuterOptimizer):
    """GASLoC's rule: add momentum along the difference between a node's last two messages.

    The optimizer's state is the message of the previous round.
    """

    needs_sent = True
    accumulates_mixing = True

    def reset_(self, slow: Tensor, kept: Tensor) -> None:
        """Initialize the previous message to the slow weights."""
        kept.copy_(slow)

    def message(self, slow: Tensor, fast: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weights after a step without momentum."""
        return slow - self.lr * (slow - fast), kept

    def result(self, slow: Tensor, sent: Tensor, mixed: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
        """Return the averaged weights plus the momentum term, and the sent message as the new state."""
        return mixed + self.momentum * (sent - kept), sent


@dataclass(frozen=True)
class Method:
    """The definition of one method of `OuterStep`.

    Attributes
    ----------
    lr : float
        The default outer learning rate.
    momentum : float or None
        The default outer momentum. None means that `momentum_for` computes it in each round.
    averaging : str
        How nodes average: by one ``"round"`` of the schedule, a whole ``"period"`` of it, an ``"all-reduce"``, or a
        ``"gather"`` of sparse messages.
    isotropy : str
        Which outer gradient is made isotropic: ``"none"``, each node's ``"own"``, or the ``"mean"`` of all nodes.
    halfway : bool
        Whether the mean is made only halfway isotropic, and keeps its norm.
    isotropic_alone : bool
        Whether the mean is also made isotropic on a single node.
    can_mix_momentum : bool
        Whether the outer momentum can be averaged along with the weights.
    """

    optimizer: type[OuterOptimizer]
    lr: float
    momentum: float | None
    averaging: Literal["round", "period", "all-reduce", "gather"] = "round"
    isotropy: Literal["none", "own", "mean"] = "none"
    halfway: bool = False
    isotropic_alone: bool = True
    can_mix_momentum: bool = False


def momentum_for(nodes: float, earlier_rounds: int, local_steps: int, floor: float = 0.0) -> float:
    """Return the outer momentum of ``auto``. If the nodes have weights w that sum to 1, pass 1 / (sum of w²) nodes.

    Averaging independent errors shortens the outer gradient by sqrt(nodes). A momentum of 1 - 1/sqrt(nodes) lengthens
    the step by the same factor, so that the inner learning rate keeps its meaning. Two factors reduce this momentum:

    - It starts at zero, as in Nesterov's method. In the first rounds, all nodes move far and in the same direction, and
      momentum would overshoot.
    - It is smaller in rounds of fewer than `SHORT_ROUND_STEPS` steps. The inner optimizer's momentum already carries
      over from one such round to the next, and the two together can be unstable. This reduction stops at `floor`,
      which a split batch sets if it chooses short rounds itself.

    Examples
    --------
    >>> [momentum_for(4, rounds, local_steps=30) for rounds in (0, 2, 8)]
    [0.0, 0.25, 0.4]
    >>> momentum_for(4, 2, local_steps=3), momentum_for(16, 2, local_steps=3, floor=0.5)
    (0.05, 0.25)
    """
    warm_up = earlier_rounds / (earlier_rounds + 2)
    full = 1 - 1 / sqrt(nodes)
    short_round_factor = min(1.0, local_steps / SHORT_ROUND_STEPS)
    return max(full * warm_up * short_round_factor, min(full, floor) * warm_up)


METHODS = {  # the defaults of diloco, noloco and gasloc are as published, the others as tuned
    "gossip-diloco": Method(Nesterov, 1.0, 0.7, can_mix_momentum=True),
    "diloco": Method(Nesterov, 0.7, 0.9, "all-reduce"),
    "noloco": Method(NoLoCo, 0.7, 0.5),
    "gasloc": Method(GASLoC, 0.7, 0.5),
    "isotropic": Method(Nesterov, 1.3, 0.7, isotropy="own"),
    "isoloco": Method(Nesterov, 1.7, 0.7, "all-reduce", "mean"),
    "gossip-isoloco": Method(Nesterov, 1.7, 0.7, "period", "mean"),
    "average": Method(Nesterov, 1.0, 0.0, "all-reduce"),
    "auto": Method(Nesterov, 1.0, None, "all-reduce", "mean", halfway=True, isotropic_alone=False),
    "sparseloco": Method(Descent, 1.0, 0.0, "gather"),
    "sparse-isoloco": Method(Descent, 1.0, 0.0, "gather", "own"),
}
