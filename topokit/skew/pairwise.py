"""The responses of a pairwise schedule to noise and to biases, from its exact second moment.

All nodes take a gradient step, and then the edges fire for one step of their Poisson clocks. If P is the product of
these rounds and D is the decay, the deviations follow e <- P (D e + g). Let g^T Q g be the sum of all squared errors
that one push g causes. Noise gives the trace of Q. A bias b also adds up in the mean of D e + b, which settles at K b
with K = (I - D E[P])^-1. It gives b^T (Q K + K^T Q - Q) b.
"""

from __future__ import annotations

import numpy as np
import scipy

from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.pairwise.moments import AcidMoment, check_node_count, expand_squared_error
from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import weighted_laplacian
from topokit.kinds import Pairwise
from topokit.matrix import FloatArray
from topokit.skew.counts import LabelCounts
from topokit.skew.disagreement import bias_gram_matrix

TOLERANCE = 1e-5  # relative
LARGE_GRAPH_TOLERANCE = 5e-3  # for the change in the last iterations; the distance is far more accurate
LARGE_GRAPH_NODES = 400
MIN_STEP_FACTOR = 1e-8  # a step that leaves less of the squared error counts as exact averaging
MAX_ACID_WORK = 2 * 256**2  # squared nodes times the averagings per step of the busiest node; it takes seconds
MAX_ACID_ITERATIONS = 200


def pairwise_responses(rule: Pairwise, decay: float, counts: LabelCounts | None) -> tuple[float, float]:
    """Return the mean squared responses to noise, and to the worst bias or that of the labels."""
    if isinstance(rule, AcidPairs):
        Q, QK = _acid_forms(rule, decay)
    else:
        Q, QK = _plain_forms(rule, decay)
    noise = Q.trace() / (rule.nodes - 1)
    bias_form = QK + QK.T - Q
    if counts is None:
        bias = np.linalg.eigvalsh(bias_form)[-1]
    else:
        gram = bias_gram_matrix(counts)
        bias = np.vdot(bias_form, gram) / gram.trace()
    return max(float(noise), 0.0), max(float(bias), 0.0)


def _laplacian_of_rates(rule: Pairwise) -> scipy.sparse.csr_array:
    return weighted_laplacian(rule.nodes, rule.edges, rule.averagings_per_step * rule.chances)


def _plain_forms(rule: Pairwise, decay: float) -> tuple[FloatArray, FloatArray]:
    """Return Q and Q K."""
    check_node_count(rule.nodes)
    values, vectors = np.linalg.eigh(_laplacian_of_rates(rule).toarray())
    mean_factors = np.exp(-values / 2)  # of E[P]; they also bound the factors of the squared error
    if mean_factors[1] < MIN_STEP_FACTOR:
        return np.zeros_like(vectors), np.zeros_like(vectors)

    def sum_over_steps(changes: FloatArray) -> FloatArray:
        step_factors = np.exp(rule.averagings_per_step * changes)
        return np.asarray(step_factors / (1 - decay**2 * step_factors))

    tolerance = LARGE_GRAPH_TOLERANCE if rule.nodes > LARGE_GRAPH_NODES else TOLERANCE
    expansion = expand_squared_error(rule, sum_over_steps, tolerance)
    Q = expansion.form(sum_over_steps(expansion.eigenvalues))
    return Q, Q @ (vectors / (1 - decay * mean_factors)) @ vectors.T


def _acid_forms(rule: AcidPairs, decay: float) -> tuple[FloatArray, FloatArray]:
    """Return Q and Q K for pushes that move both copies alike, as gradients do."""
    n = rule.nodes
    laplacian = _laplacian_of_rates(rule)
    if n**2 * max(1, laplacian.diagonal().max()) > MAX_ACID_WORK:
        raise ConvergenceError("with A2CiD2, it would take too long for so many nodes and averagings")
    moment = AcidMoment(rule)
    shape = moment.squared_error.shape
    D = np.array([[decay, decay - 1], [0, 1]])  # both copies lose (1 - decay) x

    def mix_for_one_step(form: FloatArray) -> FloatArray:
        with moment.follow(form, 1, rtol=TOLERANCE, atol=1e-9) as solver:
            while solver.status == "running":
                solver.step()
            return np.asarray(solver.y)

    def subtract_later_steps(flat: FloatArray) -> FloatArray:
        return flat - mix_for_one_step(np.kron(D, D).T @ flat.reshape(4, -1))

    first_step = mix_for_one_step(moment.squared_error)
    operator = scipy.sparse.linalg.LinearOperator((first_step.size,) * 2, subtract_later_steps, dtype=np.float64)
    flat, failed = scipy.sparse.linalg.gmres(
        operator, first_step, rtol=TOLERANCE, restart=MAX_ACID_ITERATIONS, maxiter=2
    )
    if failed:
        raise ConvergenceError("with A2CiD2, its solver did not converge")
    Q = flat.reshape(shape).transpose(0, 2, 1, 3).reshape(2 * n, 2 * n)
    if np.linalg.eigvalsh(Q)[0] < -100 * TOLERANCE * max(1, np.abs(Q).max()):  # the sum over the steps diverges
        raise InputError("A2CiD2 amplifies the differences between the nodes, so there is no steady distance")
    mean_derivative = -np.kron(np.outer(moment.gains, [1, 1]), laplacian.toarray() / 2)
    mean_derivative -= np.diag(moment.decay_rates.repeat(n))
    K = np.linalg.inv(np.eye(2 * n) - np.kron(D, np.eye(n)) @ scipy.linalg.expm(mean_derivative))
    return Q[:n, :n], Q[:n] @ K[:, :n]
