"""The deviations e <- W (decay e + g) that noise and constant biases g cause, if some rounds repeat for ever."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import cycle, islice
from math import ceil
from typing import Any, NamedTuple

import numpy as np
from scipy.sparse.linalg import LinearOperator, eigsh

from topokit.matrix import FloatArray

MAX_NODES_WITHOUT_SAMPLING = 128  # up to here, all directions are followed; above, random ones
NUM_NOISE_SAMPLES = 2**13  # nodes times random directions of noise


class RepeatedRounds(NamedTuple):
    """Rounds that repeat. The first `settling` of them are a burn-in, and are not measured."""

    nodes: int
    rounds: list[Any]
    settling: int
    decay: float

    def noise_response(self, measured: int, count: int, rng: np.random.Generator) -> FloatArray:
        """Return the squared response to noise in `count` directions, after each of the `measured` rounds."""
        n = self.nodes
        squares = []
        noise = zero_mean_directions(n, count, rng)
        state = np.zeros_like(noise)
        for W in self._cycle_rounds(measured):
            if count >= n:  # the state is the covariance
                state = W @ (W @ (self.decay**2 * state + noise)).T
                squares.append(state.trace())
            else:
                state = W @ (self.decay * state + zero_mean_directions(n, count, rng))
                squares.append(np.vdot(state, state))
        return np.asarray(np.array(squares[self.settling :]) / (n - 1))

    def responses(self, bias: FloatArray) -> Iterator[FloatArray]:
        """Yield the deviations that a constant bias causes, after each round of one repetition."""
        state = np.zeros_like(bias)
        for t, W in enumerate(self._cycle_rounds(len(self.rounds))):
            state = W @ (self.decay * state + bias)
            if t >= self.settling:
                yield state

    def squared_responses(self, bias: FloatArray) -> FloatArray:
        """Return the squared lengths of the `responses`, with one row per round and one column per column of `bias`."""
        return np.array([np.einsum("ij,ij->j", state, state) for state in self.responses(bias)])

    def find_worst_bias(self, rng: np.random.Generator) -> FloatArray:
        """Return the column with the largest response: the first eigenvector of the sum of A'A over the responses A."""
        n = self.nodes
        if n <= MAX_NODES_WITHOUT_SAMPLING:
            gram = sum(A.T @ A for A in self.responses(zero_mean_directions(n, n, rng)))
            _, eigenvectors = np.linalg.eigh(gram)
            return np.asarray(eigenvectors[:, -1:])
        transposes = self._replace(rounds=[W.transpose() for W in self.rounds])
        backwards = list(transposes._cycle_rounds(len(self.rounds)))[::-1]

        def apply_gram_matrix(bias: FloatArray) -> FloatArray:
            responses = list(self.responses(bias - bias.mean()))
            state, total = np.zeros((2, n))
            for W in backwards:
                response = responses.pop() if responses else 0  # the burn-in has no responses
                state = W @ (self.decay * state + response)
                total += state
            return np.asarray(total - total.mean())

        start = apply_gram_matrix(rng.standard_normal(n))
        if not start.any():  # these rounds average exactly, so no bias is worse than another
            return zero_mean_directions(n, 1, rng)
        _, eigenvector = eigsh(LinearOperator((n, n), apply_gram_matrix, dtype=float), 1, v0=start, ncv=8, tol=0.03)
        return np.asarray(eigenvector)

    def _cycle_rounds(self, measured: int) -> Iterator[Any]:
        return islice(cycle(self.rounds), self.settling + measured)


def choose_num_directions(nodes: int, effort: int = 1, min_count: int = 1) -> int:
    """Return the number of directions to follow. All are followed if that costs little more than random ones."""
    count = effort * max(min_count, ceil(NUM_NOISE_SAMPLES / nodes))
    if nodes <= max(MAX_NODES_WITHOUT_SAMPLING, 2 * count):
        return nodes
    return count


def zero_mean_directions(nodes: int, count: int, rng: np.random.Generator) -> FloatArray:
    """Return a matrix D with D D' = I - J: exactly if `count` reaches the number of nodes, otherwise in expectation."""
    if count >= nodes:
        return np.eye(nodes) - 1 / nodes
    # Random bits are much faster to draw than normal values, and their squares do not vary.
    bits = np.unpackbits(np.frombuffer(rng.bytes(ceil(nodes * count / 8)), np.uint8), count=nodes * count)
    drawn = bits.reshape(nodes, count) * (2 / np.sqrt(count))
    return np.asarray(drawn - np.full(nodes, 1 / nodes) @ drawn)
