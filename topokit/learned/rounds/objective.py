"""The steady distance of a period of symmetric rounds, and its derivatives with respect to the weights of the links.

A round is W = I - sum_e w_e d_e d_e', where d_e is the difference of the unit vectors of the two ends of link e. The
nodes' deviations follow x <- W (decay x + g), as in `topokit.skew.steady`. Up to a constant, the objective
is the logarithm of the steady distance (N B)^(1/2), where N and B are the squared responses to noise and to a bias.
With several rounds per step, the decay and g enter only before the first, and x counts only after the last.

If a link works with probability p, the mean deviation sees the weight p w. The failures also add noise along d, with
the variance p (1 - p) w^2 (d' x)^2.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import inf, log
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray
from scipy import linalg, sparse

from topokit.matrix import FloatArray, IntArray

Matrix: TypeAlias = NDArray[np.floating[Any]]

EVALUATION_DTYPE: Any = np.float32  # twice as fast as float64, and precise enough to compare two periods
MAX_DENSE_NODES = 120  # up to here, products with dense rounds are faster than with sparse ones
NEGLIGIBLE_SQUARED_NORM = 1e-3  # the share of an old covariance that is neglected
FAILURE_NOISE_ITERATIONS = 3  # how often the noise that failures add is itself passed through failures
LOG_EPSILON = 1e-6  # keeps the logarithms finite for exact averaging


@dataclass(frozen=True, eq=False)
class SteadyDistanceObjective:
    """The links, the bias and the training dynamics that define the steady distance of rounds.

    Attributes
    ----------
    edges : array of shape (links, 2)
        The links that may be used.
    delivery : array of shape (links,)
        The probability that each link works in a round.
    bias : array of shape (nodes, directions)
        The constant differences between the nodes' gradients. Each column sums to 0.
    decay : float
        The share of a deviation that a training step keeps.
    rounds_per_step : int
        The period must be a multiple of this.
    deadline : float
        After this value of `time.monotonic`, an evaluation raises `TimeoutError`. A large one takes many seconds.
    """

    edges: IntArray
    delivery: FloatArray
    bias: Matrix
    decay: float
    rounds_per_step: int = 1
    deadline: float = inf

    @property
    def nodes(self) -> int:
        """The number of nodes."""
        return len(self.bias)

    def decay_before_round(self, t: int) -> float:
        """Return the share of a deviation that is kept between round t - 1 and round t."""
        if t % self.rounds_per_step:  # within one optimizer step
            return 1.0
        return self.decay

    def apply_optimizer_step(self, t: int, state: Any, source: Any, power: int = 1) -> Any:
        """Return decay^power state + source if an optimizer step precedes round t, and otherwise the state."""
        if t % self.rounds_per_step:
            return state
        return self.decay**power * state + source

    @cached_property
    def centring_matrix(self) -> Matrix:
        """The matrix I - J, which subtracts the mean."""
        return np.asarray(np.eye(self.nodes) - 1 / self.nodes, dtype=EVALUATION_DTYPE)

    @cached_property
    def has_failures(self) -> bool:
        """Whether any link can fail."""
        return bool((self.delivery < 1).any())


def edge_bilinear_forms(matrix: Matrix, first: IntArray, second: IntArray) -> FloatArray:
    """Return d_e' M d_f for each pair of links e and f in the same row of `first` and `second`."""
    i, j = first.T
    u, v = second.T
    return np.asarray(matrix[i, u] - matrix[i, v] - matrix[j, u] + matrix[j, v], dtype=np.float64)


class _LossyRound:
    """The links that one round uses, its mean matrix, and the variance of its failures."""

    def __init__(self, objective: SteadyDistanceObjective, weights: FloatArray) -> None:
        used = np.flatnonzero(weights)
        delivery = objective.delivery[used]
        self.nodes = objective.nodes
        self.edges = objective.edges[used]
        self.mean = self._laplacian(-delivery * weights[used], shift=1)
        self.variance = delivery * (1 - delivery) * weights[used] ** 2

    def mix_covariance(self, covariance: Matrix) -> Matrix:
        """Return W C W for the mean matrix W."""
        return np.asarray(self.mean @ (self.mean @ covariance).T)

    def failure_covariance(self, covariance: Matrix) -> Any:
        """Return what the failures add to a covariance."""
        return self._laplacian(self.variance * edge_bilinear_forms(covariance, self.edges, self.edges), shift=0)

    def _laplacian(self, weights: FloatArray, shift: float) -> Any:
        n = self.nodes
        i, j = self.edges.T
        diagonal = shift + np.bincount(i, weights, n) + np.bincount(j, weights, n)
        if n > MAX_DENSE_NODES:
            own = np.arange(n)
            places = np.concatenate((i, j, own)), np.concatenate((j, i, own))
            return sparse.csr_array(
                (np.concatenate((-weights, -weights, diagonal)), places), (n, n), dtype=EVALUATION_DTYPE
            )
        matrix = np.diag(diagonal.astype(EVALUATION_DTYPE))
        matrix[i, j] = matrix[j, i] = -weights
        return matrix


class PeriodEvaluation:
    """The objective at given weights, which have one row per round and one column per link.

    `value` is computed at once. The derivatives cost as much again, and are computed on first use.
    """

    def __init__(self, objective: SteadyDistanceObjective, weights: FloatArray) -> None:
        self.objective = objective
        self.weights = weights
        self._rounds = [_LossyRound(objective, row) for row in weights]
        self._moments: dict[int, Matrix] = {}
        product = objective.centring_matrix
        for t, W in enumerate(self._rounds):
            product = objective.decay_before_round(t) * (W.mean @ product)
        self._powers = _repeated_squares(product)
        self._lu_factors = linalg.lu_factor(
            np.eye(objective.nodes, dtype=EVALUATION_DTYPE) - product, check_finite=False
        )
        self._noise_response = self._compute_noise_response()
        self._bias_response = self._compute_bias_response()
        self.value = log(self._noise_response * self._bias_response) / 2

    def _compute_noise_response(self) -> float:
        """Return N. Keep for each round the matrix A for which x' A x sums all squared deviations that follow x."""
        period = len(self._rounds)
        P = self.objective.centring_matrix
        before = self._steady_covariances(P, backwards=True)
        self._costs_after_rounds = [
            self.objective.apply_optimizer_step(t + 1, before[(t + 1) % period], P, 2) for t in range(period)
        ]
        return sum(float(A.trace()) for A in before[:: self.objective.rounds_per_step]) + LOG_EPSILON * period * len(P)

    def _compute_bias_response(self) -> float:
        """Return B. Keep the mean deviations after each round, and those that the round receives."""
        period = len(self._rounds)
        bias = self.objective.bias
        self._means = self._steady_means(
            [self.objective.apply_optimizer_step(t, 0, bias) for t in range(period)], backwards=False
        )
        self._inputs = [self.objective.apply_optimizer_step(t, self._means[t - 1], bias) for t in range(period)]
        per_step = self.objective.rounds_per_step
        total = sum(
            _frobenius_inner(x, x) for x in self._means[per_step - 1 :: per_step]
        ) + LOG_EPSILON * period * _frobenius_inner(bias, bias)
        if self.objective.has_failures:
            self._penalties = [
                W.failure_covariance(A) @ y
                for W, A, y in zip(self._rounds, self._costs_after_rounds, self._inputs, strict=True)
            ]
            total += sum(map(_frobenius_inner, self._penalties, self._inputs))
        return total

    def weight_gradient(self, t: int, links: IntArray) -> FloatArray:
        """Return the derivatives of `value` with respect to the weights of some links in round t."""
        edges = self.objective.edges[links]
        p = self.objective.delivery[links]
        after = self._costs_after_rounds[t]
        W = self._rounds[t].mean
        through_mean = _edge_forms_of_product(after, (W @ self._covariances_before_rounds[t]).T, edges)
        through_mean += self._bias_scale * _edge_forms_of_product(self._adjoints[t], self._inputs[t], edges)
        slopes = -2 * p * through_mean
        if self.objective.has_failures:
            slopes += 2 * p * (1 - p) * self.weights[t, links] * self.half_hessian_entries(t, edges, edges)
        return slopes

    def half_hessian_entries(self, t: int, first: IntArray, second: IntArray) -> FloatArray:
        """Return half the second derivatives with respect to the mean weights of pairs of links in round t.

        They describe a change in one period only. A change in all periods has a larger effect.
        """
        if t not in self._moments:
            self._moments[t] = self._covariances_before_rounds[t] + self._bias_scale * (
                self._inputs[t] @ self._inputs[t].T
            )
        return edge_bilinear_forms(self._costs_after_rounds[t], first, second) * edge_bilinear_forms(
            self._moments[t], first, second
        )

    @property
    def _bias_scale(self) -> float:
        return 0.5 / self._bias_response

    @cached_property
    def _covariances_before_rounds(self) -> list[Matrix]:
        """The covariances before each round. Noise and bias are scaled by their derivatives in `value`."""
        noise = 0.5 / self._noise_response * self.objective.centring_matrix
        added = None
        if self.objective.has_failures:
            added = [
                W.failure_covariance(self._bias_scale * (y @ y.T))
                for W, y in zip(self._rounds, self._inputs, strict=True)
            ]
        after = self._steady_covariances(noise, backwards=False, added=added)
        return [self.objective.apply_optimizer_step(t, after[t - 1], noise, 2) for t in range(len(after))]

    @cached_property
    def _adjoints(self) -> list[Matrix]:
        """Half the derivatives of B with respect to the mean deviations after each round."""
        period = len(self._rounds)
        objective = self.objective
        later = self._penalties if objective.has_failures else [np.zeros_like(objective.bias)] * period
        direct = [objective.apply_optimizer_step(t + 1, later[(t + 1) % period], x) for t, x in enumerate(self._means)]
        before = self._steady_means(direct, backwards=True)
        return [x + objective.decay_before_round(t + 1) * before[(t + 1) % period] for t, x in enumerate(direct)]

    def _round_order(self, backwards: bool) -> range:
        rounds = range(len(self._rounds))
        return rounds[::-1] if backwards else rounds

    def _steady_means(self, sources: Sequence[Matrix], backwards: bool) -> list[Matrix]:
        """Return the periodic solution of x <- W (decay x + source) after each round."""
        states = list(sources)
        offset = 1 if backwards else 0  # going backwards, the step that follows round t comes first

        def one_period(state: Any) -> Any:
            for t in self._round_order(backwards):
                state = self._rounds[t].mean @ (self.objective.decay_before_round(t + offset) * state + sources[t])
                states[t] = state
            return state

        fixed_point = linalg.lu_solve(self._lu_factors, one_period(0), trans=1 if backwards else 0, check_finite=False)
        one_period(fixed_point)
        return states

    def _steady_covariances(self, source: Matrix, backwards: bool, added: list[Any] | None = None) -> list[Matrix]:
        """Return the periodic solution of C <- E[W (decay^2 C + source) W] + added after each round."""
        states = [source] * len(self._rounds)
        stepped = self.objective.apply_optimizer_step
        order = self._round_order(backwards)
        offset = 1 if backwards else 0  # going backwards, the step that follows round t comes first
        failures: list[Any] = added or [0] * len(states)

        def one_period(state: Any) -> Any:
            for t in order:
                if time.monotonic() > self.objective.deadline:
                    raise TimeoutError
                state = self._rounds[t].mix_covariance(stepped(t + offset, state, source, 2)) + failures[t]
                states[t] = state
            return state

        repeats = FAILURE_NOISE_ITERATIONS if self.objective.has_failures else 0
        for repeat in range(1 + repeats):
            if repeat > 0:
                failures = list(added or [0] * len(states))
                for k, t in enumerate(order):
                    received = stepped(t + offset, states[order[k - 1]], source, 2)
                    failures[t] = failures[t] + self._rounds[t].failure_covariance(received)
            total = one_period(0)
            for power in self._powers:
                factor = power.T if backwards else power
                total = total + factor @ total @ factor.T
            one_period(total)
        return states


def _repeated_squares(product: Matrix) -> list[Matrix]:
    """Return F, F^2, F^4 and so on, as long as they matter. With them, sum_k F^k C F'^k takes a few products."""
    powers = []
    while _frobenius_inner(product, product) > NEGLIGIBLE_SQUARED_NORM:
        powers.append(product)
        product = product @ product
    return powers


def _frobenius_inner(first: Matrix, second: Matrix) -> float:
    return float(np.einsum("ij,ij->i", first, second).sum(dtype=np.float64))


def _edge_forms_of_product(left: Matrix, right: Matrix, edges: IntArray) -> FloatArray:
    """Return d_e' L R' d_e for each link."""
    if len(edges) > len(left):
        return edge_bilinear_forms(left @ right.T, edges, edges)
    i, j = edges.T
    return np.asarray(np.einsum("ek,ek->e", left[i] - left[j], right[i] - right[j]), dtype=np.float64)
