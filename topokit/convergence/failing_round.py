"""The second moments of one round in which links and nodes fail.

A round whose rows sum to 1 is W = I + sum_l b_l a_l d_l^T. For the link l between u and v, d_l = e_u - e_v takes the
difference of their values, a_l = W[v, u] e_v - W[u, v] e_u applies it, and b_l is 1 if the link works. Therefore

    E[W X W^T] = E[W] X E[W]^T + sum_lm cov(b_l, b_m) (d_l^T X d_m) a_l a_m^T,

where only links that share a node are correlated.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from topokit.kinds.failing import Failing, links_of_round, loss_rates
from topokit.matrix import FloatArray, IntArray
from topokit.matrix.mixing_matrix import MAX_DENSE_ROWS
from topokit.matrix.trace import stored_matrices

DIFFERENCE_SIGNS = np.array([[1.0], [-1.0], [-1.0], [1.0]])  # the four entries of d_l d_m^T


class FailingRound:
    """The maps X -> E[W X W^T] and X -> E[W^T X W] of round t, for symmetric X."""

    def __init__(self, rule: Failing, t: int) -> None:
        W = rule.base.round(t)
        entries, link, ends = links_of_round(W)
        link_works = (1 - loss_rates(rule.link_failures, *ends.T)) * (1 - rule.node_failures) ** 2
        target, source = W.target[entries], W.source[entries]
        expected_weights = link_works[link] * W.weight[entries]
        self._members = np.unique(ends)
        if len(self._members) <= MAX_DENSE_ROWS:  # E[W] is then kept only among the nodes that have links
            member_weights = np.zeros((len(self._members),) * 2)
            member_weights[tuple(self._members.searchsorted((target, source)))] = expected_weights
            self._mean_matrix: Any = member_weights + np.diag(1 - member_weights.sum(axis=1))
        else:
            peer_weights = sparse.csr_array((expected_weights, (target, source)), shape=(W.nodes, W.nodes))
            self._mean_matrix = peer_weights + sparse.diags_array(1 - peer_weights.sum(axis=1), format="csr")
        link_weights = np.zeros(ends.shape)
        side = (target > source).astype(np.int64)
        link_weights[link, side] = (2 * side - 1) * W.weight[entries]

        one, other = _correlated_link_pairs(rule, ends)
        independent = link_works[one] * link_works[other]
        both_work = np.where(one == other, link_works[one], independent / (1 - rule.node_failures))
        # Each pair of links reads and changes the same four entries of X.
        corners = [(0, 0), (0, 1), (1, 0), (1, 1)]
        self._flat_indices = np.array([ends[one, i] * W.nodes + ends[other, j] for i, j in corners])
        self._covariance_weights = (both_work - independent) * np.array(
            [link_weights[one, i] * link_weights[other, j] for i, j in corners]
        )

    def forward(self, X: FloatArray) -> FloatArray:
        """Return E[W X W^T]."""
        return self._add_variance_terms(
            self._multiply_on_both_sides(self._mean_matrix, X), X, DIFFERENCE_SIGNS, self._covariance_weights
        )

    def backward(self, X: FloatArray) -> FloatArray:
        """Return E[W^T X W]."""
        return self._add_variance_terms(
            self._multiply_on_both_sides(self._mean_matrix.T, X), X, self._covariance_weights, DIFFERENCE_SIGNS
        )

    def _multiply_on_both_sides(self, mean: Any, X: FloatArray) -> FloatArray:
        if not isinstance(mean, np.ndarray):
            return np.asarray(mean @ (mean @ X).T)
        result = X.copy()
        result[self._members] = mean.dot(X.take(self._members, 0))
        result[:, self._members] = result.take(self._members, 1).dot(mean.T)
        return result

    def _add_variance_terms(self, mean: FloatArray, X: FloatArray, read: FloatArray, write: FloatArray) -> FloatArray:
        changes = write * (read * X.take(self._flat_indices)).sum(axis=0)
        result = mean.ravel()
        np.add.at(result, self._flat_indices.ravel(), changes.ravel())
        return result.reshape(X.shape)


def _correlated_link_pairs(rule: Failing, ends: IntArray) -> tuple[IntArray, IntArray]:
    """Return the pairs of links that can fail for the same reason, including each link with itself."""
    links = np.arange(len(ends))
    if not rule.node_failures:
        return links, links
    incidence = sparse.csr_array((np.ones(ends.size), (links.repeat(2), ends.ravel())), shape=(len(ends), rule.nodes))
    one, other = (incidence @ incidence.T).nonzero()
    return one.astype(np.int64), other.astype(np.int64)


def estimate_work_per_round(rule: Failing) -> float:
    """Estimate the mean operations of one map over the period, including a constant for Python's overhead."""
    rounds = rule.base.connections() or ()
    work = 0.0
    for W in stored_matrices(rounds):
        pairs: float = W.nonzeros
        if rule.node_failures:  # all links of a node are then correlated
            pairs = float(((W.in_degree + W.out_degree) ** 2).sum()) / 2
        work += rule.nodes * (W.nonzeros + 6 * W.nodes) + 40 * pairs
    return 5e4 + 2 * rule.nodes**2 + work / len(rounds)
