"""The first rounds of a user's function, which all estimates share, and the errors of means over them."""

from __future__ import annotations

from functools import lru_cache
from math import sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from topokit.errors import ConvergenceError
from topokit.kinds import Kind
from topokit.matrix import FloatArray, MixingMatrix

CONFIDENCE = 0.99  # of an estimate's interval
NUM_BATCHES = 32  # parts of consecutive rounds. Their spread gives the error, even if nearby rounds are correlated.
NUM_STANDARD_ERRORS = 3.0  # Student's t needs 2.74 for that confidence

ROUNDS_PER_STACK = 32
MIN_SAMPLED_ROUNDS = 256
MAX_SAMPLED_WEIGHTS = 2e7  # they take about 300 MB
MAX_DENSE_NODES = 64  # of `RoundSample.operator`; 8,000 such rounds take 260 MB
MIN_DENSE_SHARE = 1 / 8  # rounds with this share of nonzero weights multiply faster as dense matrices


class RoundSample:
    """The rounds of a function from round 0 on, as far as they have been needed and fit into memory."""

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        self._stacks: list[sparse.csr_array] = []
        self._weights = 0
        self._dense_number = -1  # of the stack that `operator` has used last
        self._dense_stack: FloatArray = np.zeros(0)
        self._is_too_large = kind.round(0).nonzeros * MIN_SAMPLED_ROUNDS > MAX_SAMPLED_WEIGHTS

    def stacks(self, rounds: int) -> list[sparse.csr_array]:
        """Return up to that many rounds as an even number of `Kind.stacked` matrices of equal height."""
        self._draw(rounds)
        count = min(len(self._stacks), rounds // ROUNDS_PER_STACK)
        if count * ROUNDS_PER_STACK < min(rounds, MIN_SAMPLED_ROUNDS):
            raise ConvergenceError(
                f"{MIN_SAMPLED_ROUNDS} of its rounds have more than {MAX_SAMPLED_WEIGHTS:.0e} weights together"
            )
        return self._stacks[: count - count % 2]

    def round(self, t: int) -> MixingMatrix:
        """Return round t, without exact weights."""
        self._draw(t + 1)
        number, place = divmod(t, ROUNDS_PER_STACK)
        if number >= len(self._stacks):
            return self.kind.round(t)
        weights, source, row_starts = self._stored_arrays(number, place)
        target = np.arange(self.kind.nodes).repeat(np.diff(row_starts))
        return MixingMatrix(self.kind.nodes, target, source.astype(np.int64), weights)

    def operator(self, t: int) -> FloatArray | sparse.csr_array:
        """Return round t for products. Small rounds are dense, because building a sparse matrix takes longer."""
        self._draw(t + 1)
        number, place = divmod(t, ROUNDS_PER_STACK)
        nodes = self.kind.nodes
        if number >= len(self._stacks):
            return _dense_if_faster(self.kind.round(t).to_csr())
        if nodes > MAX_DENSE_NODES:
            return _dense_if_faster(sparse.csr_array(self._stored_arrays(number, place), shape=(nodes, nodes)))
        if number != self._dense_number:
            self._dense_number = number
            self._dense_stack = self._stacks[number].toarray()
        return self._dense_stack[place * nodes : (place + 1) * nodes]

    def mean_out_degree(self, rounds: int) -> FloatArray:
        """Return the mean number of peers to which each node sends. `rounds` is a multiple of a stack's rounds."""
        self._draw(rounds)
        nodes = self.kind.nodes
        own_columns = np.tile(np.arange(nodes), ROUNDS_PER_STACK)
        total = np.zeros(nodes)
        for number in range(rounds // ROUNDS_PER_STACK):
            stack = self._stacks[number] if number < len(self._stacks) else self._new_stack(number)
            is_message = (stack.indices != own_columns.repeat(np.diff(stack.indptr))) & (stack.data != 0)
            total += np.bincount(stack.indices, is_message, nodes)
        return total / rounds

    def _new_stack(self, number: int) -> sparse.csr_array:
        return self.kind.stacked(range(number * ROUNDS_PER_STACK, (number + 1) * ROUNDS_PER_STACK))

    def _stored_arrays(self, number: int, place: int) -> tuple[FloatArray, NDArray[Any], NDArray[Any]]:
        """Return one round of a stack in the format CSR. SciPy's slicing takes several times as long."""
        stack = self._stacks[number]
        nodes = self.kind.nodes
        row_starts = stack.indptr[place * nodes : (place + 1) * nodes + 1]
        entries = slice(row_starts[0], row_starts[-1])
        return stack.data[entries], stack.indices[entries], row_starts - row_starts[0]

    def _draw(self, rounds: int) -> None:
        while len(self._stacks) * ROUNDS_PER_STACK < rounds and not self._is_too_large:
            self._stacks.append(self._new_stack(len(self._stacks)))
            self._weights += self._stacks[-1].nnz
            self._is_too_large = self._weights > MAX_SAMPLED_WEIGHTS


def _dense_if_faster(W: sparse.csr_array) -> FloatArray | sparse.csr_array:
    return W.toarray() if W.nnz > MIN_DENSE_SHARE * W.shape[0] ** 2 else W


@lru_cache(maxsize=1)  # the metrics of a report share it, and a table of many schedules keeps only one in memory
def sample_of(kind: Kind) -> RoundSample:
    """Return the sample of a function's rounds."""
    return RoundSample(kind)


def standard_errors(values: FloatArray) -> FloatArray:
    """Return the standard errors of the means of columns that have one row for each round.

    Examples
    --------
    >>> standard_errors(np.ones((64, 2))).tolist()
    [0.0, 0.0]
    """
    batch_means = values.reshape(NUM_BATCHES, -1, *values.shape[1:]).mean(axis=1)
    return np.asarray(batch_means.std(axis=0, ddof=1) / sqrt(NUM_BATCHES))


def upper_limits(values: FloatArray) -> FloatArray:
    """Return the upper ends of the intervals for the columns' means. ``-upper_limits(-values)`` are the lower ends.

    If a few rounds make up a mean, a sample that has too few of them also has too small a spread. So the limit allows
    for some more rounds like the largest, as Bernstein's inequality does.

    Examples
    --------
    >>> one_in_64 = np.eye(64)[0]
    >>> float(64 * upper_limits(one_in_64).round(2))
    7.04
    """
    means = values.mean(axis=0)
    for_rare_rounds = NUM_STANDARD_ERRORS**2 / 3 * (values.max(axis=0) - means) / len(values)
    return np.asarray(means + NUM_STANDARD_ERRORS * standard_errors(values) + for_rare_rounds)
