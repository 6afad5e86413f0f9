"""The exact arithmetic behind weights of the form 1/k, on arrays of integers."""

from __future__ import annotations

import numpy as np

from topokit.graphs.messages import Messages
from topokit.matrix import INT64_MAX, IntArray, MixingMatrix, quotients


def one_over(denominator: IntArray | int, messages: Messages) -> MixingMatrix:
    """Give every message the weight 1 / denominator, and choose self weights so that each row sums to 1.

    The result is exact, unless a self weight needs a denominator of more than 64 bits.

    Examples
    --------
    >>> print(*one_over(3, Messages(2, target=np.array([0]), source=np.array([1]))).fractions())
    2/3 1/3 1
    """
    denominators = np.full(messages.target.size, denominator, dtype=np.int64)
    self_numerators, self_denominators = _self_weight_fractions(messages, denominators)
    looped_nodes = np.flatnonzero(self_numerators)
    target = np.concatenate((messages.target, looped_nodes))
    source = np.concatenate((messages.source, looped_nodes))
    weights = np.concatenate((1 / denominators, quotients(self_numerators, self_denominators)[looped_nodes]))
    if self_denominators.max() > INT64_MAX:
        return MixingMatrix.from_entries(messages.nodes, target, source, weights)
    numerators = np.concatenate((np.ones_like(denominators), self_numerators[looped_nodes]))
    denominators = np.concatenate((denominators, self_denominators[looped_nodes]))
    return MixingMatrix.from_entries(
        messages.nodes, target, source, weights, numerator=numerators, denominator=denominators
    )


def _self_weight_fractions(messages: Messages, denominators: IntArray) -> tuple[IntArray, IntArray]:
    """Return 1 minus the weights that each node receives, as numerators and denominators in lowest terms."""
    # A node has few distinct denominators, so its sum has one term count / denominator for each.
    base = denominators.max(initial=0) + 1
    terms, count = np.unique(messages.target * base + denominators, return_counts=True)
    node, denominator = np.divmod(terms, base)
    bits = np.bincount(node, np.log2(denominator), messages.nodes)
    if bits.max() > 62:  # the common denominator may overflow, unless it is a Python integer
        denominator = denominator.astype(object)
    common_denominator = np.ones(messages.nodes, dtype=denominator.dtype)
    np.lcm.at(common_denominator, node, denominator)
    remainder = common_denominator.copy()
    np.subtract.at(remainder, node, count * (common_denominator[node] // denominator))
    divisor = np.gcd(remainder, common_denominator)
    return remainder // divisor, common_denominator // divisor
