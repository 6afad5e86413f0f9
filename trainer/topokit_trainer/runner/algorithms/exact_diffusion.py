"""Exact diffusion, also known as D2: D-SGD that corrects each step with the previous one.

x is the model of a node, u(x) the update of its optimizer (of any kind), V a symmetric mixing matrix. At step t:

    psi_t = x_t - eta u(x_t),    phi_t = psi_t + x_t - psi_{t-1},    x_{t+1} = V phi_t

with phi_0 = psi_0. For plain SGD with a constant learning rate, this is x_{t+1} = V (2 x_t - x_{t-1} - eta (g_t -
g_{t-1})), the form of D2. The means obey mean(x_{t+1}) = mean(psi_t). A consensus point is a fixed point if the nodes'
updates sum to zero, so non-i.i.d. data does not bias the result, as it does in D-SGD. (With Adam, the updates sum to
zero at a fixed point, but the gradients need not.)

Disagreement along an eigenvector of V with eigenvalue l follows z^2 = 2 l z - l, whose roots are inside the unit circle
only for -1/3 < l < 1. So V is W, or (I + W)/2 if W has an eigenvalue of -1/3 or less.

H. Tang et al., D2: decentralized training over decentralized data, ICML 2018.
K. Yuan, B. Ying, X. Zhao, A. Sayed, Exact diffusion for distributed optimization and learning, Part I, IEEE TSP 67(3),
2019.
"""

from __future__ import annotations

from dataclasses import replace

from topokit.convergence.stability import scaling_for
from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit.spectral import is_symmetric
from topokit_trainer.runner.algorithms.algorithm import Configured, require_one_matrix
from topokit_trainer.runner.local.optimizers import NodeOptimizer
from topokit_trainer.runner.nodes import Nodes

LIMIT = -1 / 3 + 1e-11  # even rings have exactly -1/3, which is not stable


class ExactDiffusion(Configured):
    """Exact diffusion (D2) with one symmetric matrix.

    The stored state is the correction d_t = x_t - psi_{t-1}, with phi_t = psi_t + d_t and
    ``d_{t+1} = d_t + (V - I) phi_t``. The correction sums to zero over the nodes, and has about the size of one step.
    Storing psi instead would accumulate the models' rounding errors into a permanent drift.
    """

    name = "exact diffusion (D2)"

    def check(self, schedule: Schedule, optimizer: NodeOptimizer) -> None:
        """Require the same symmetric, doubly stochastic matrix in every round."""
        require_one_matrix(schedule, self.name)
        if not is_symmetric(schedule.round(0)):
            raise InputError(
                f"{self.name} needs a symmetric matrix, but {schedule.name} is not symmetric; the algorithm "
                "'gradient-tracking' has no such limit"
            )

    def prepare(self, nodes: Nodes, step: int) -> None:
        """Initialize the correction term to zero, and decide whether the mixing matrix must be damped."""
        self.correction = nodes.keep_zeros("correction", wide=True)
        scaling = scaling_for(nodes.schedule.rule, threshold=LIMIT, target=0)
        # As in the paper, halve the weights whatever the eigenvalue is. That raises it to at least 0.
        self._scale_weights(nodes, replace(scaling, scale=0.5), self.name)

    def step(self, nodes: Nodes, step: int) -> None:
        """Take a local step, add the correction, and mix."""
        nodes.descend(step)
        parameters = nodes.parameters
        for x, d in zip(parameters, self.correction, strict=True):
            x.add_(d)

        with nodes.measured():
            changes = nodes.changes(nodes.plans(step), parameters)
            for x, d, change in zip(parameters, self.correction, changes, strict=True):
                x.add_(change)
                d.add_(change)
