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

from contextlib import nullcontext

from scipy import sparse

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit.spectral import is_symmetric, spectrum
from topokit_trainer.common.mixing.rounds import RoundPlans
from topokit_trainer.runner.algorithms.algorithm import Algorithm, require_one_matrix
from topokit_trainer.runner.local.optimizers import NodeOptimizer
from topokit_trainer.runner.nodes import Nodes


class ExactDiffusion(Algorithm):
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
        W = nodes.schedule.round(0)
        least = least_eigenvalue(W)
        self.damped = least <= -1 / 3
        self.plans = nodes.plans
        if self.damped:
            V = MixingMatrix.from_matrix(sparse.csr_array(sparse.eye_array(W.nodes) + W.to_csr()) / 2)
            self.plans = RoundPlans(lambda t: V, 1, nodes.world)
            self._notes = [
                f"the smallest eigenvalue of {nodes.schedule.name} is {least:.4f}, but {self.name} needs it above "
                "-1/3, so it mixes with (I + W)/2"
            ]

    def step(self, nodes: Nodes, step: int) -> None:
        """Take a local step, add the correction, and mix."""
        nodes.descend(step)
        parameters = nodes.parameters
        for x, d in zip(parameters, self.correction, strict=True):
            x.add_(d)

        # The contraction of (I + W)/2 is not measured, since the prediction is for W.
        with nullcontext() if self.damped else nodes.measured():
            changes = nodes.changes(self.plans(step), parameters)
            for x, d, change in zip(parameters, self.correction, changes, strict=True):
                x.add_(change)
                d.add_(change)


def least_eigenvalue(matrix: MixingMatrix) -> float:
    """Return a lower bound on the smallest eigenvalue of a symmetric mixing matrix W.

    The bound comes from the norm of 2 W - I, which is 1 - 2 l if the smallest eigenvalue l is negative.
    """
    doubled = 2 * matrix.to_csr() - sparse.eye_array(matrix.nodes)
    return float(1 - spectrum(sparse.csr_array(doubled)).bounds.upper) / 2
