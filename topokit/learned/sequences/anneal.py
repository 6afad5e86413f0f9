"""Simulated annealing of periods. Many chains run as one batch, which costs about as much as a single chain."""

from __future__ import annotations

import time
from collections.abc import Iterator
from fractions import Fraction
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from topokit.learned.sequences.period_fit import (
    error_norms,
    fit_weights,
    incidence_matrices,
    matrices_from_edges,
    partial_products,
)
from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix

Chains: TypeAlias = dict[str, NDArray[Any]]  # arrays with a row for each chain; "cost" is ln ||product - J||_2

FIRST_TEMPERATURE = 0.1  # in ln(norm)
LAST_TEMPERATURE = 0.003
MAX_BATCH_ENTRIES = 150_000  # total entries in the normal equations of all chains; determines the number of chains
NUM_DIRECTED_CHAINS = 24  # number of chains in a search for directed rounds
NUM_SHIFT_SAMPLES = 200_000  # number of random shift sequences to try; enough to cover a small search space
MIN_NORM = 1e-15  # floor for norms, which keeps their logarithms finite


def anneal_chains(periods: UndirectedPeriods | DirectedPeriods, steps: int, deadline: float) -> Iterator[Chains]:
    """Run simulated annealing on a batch of chains, and yield the batch at the start and after every move.

    Each chain accepts or rejects its own move by the Metropolis rule.
    """
    chains = periods.start
    yield chains
    for step in range(steps):
        if time.monotonic() > deadline:
            return
        trial = periods.propose_moves(chains)
        cost_increase = np.maximum(trial["cost"] - chains["cost"], 0.0)
        temperature = FIRST_TEMPERATURE * (LAST_TEMPERATURE / FIRST_TEMPERATURE) ** (step / steps)
        accepted = periods.rng.random(cost_increase.size) < np.exp(-cost_increase / temperature)
        for name, values in chains.items():
            values[accepted] = trial[name][accepted]
        yield chains


class UndirectedPeriods:
    """The annealing search space of periods with undirected rounds. Weights are fitted by Levenberg-Marquardt steps.

    A round is a list of stubs, with one stub per node for each peer that it may have. Stubs 0 and 1, 2 and 3, ... form
    the edges, so swapping two stubs changes edges but preserves degrees. Self-loops and disallowed edges are ignored,
    so every list is a valid round. Unless the weights are free, they are all 1/(degree + 1).
    """

    def __init__(
        self,
        allowed: BoolArray,
        degree: int,
        period: int,
        rng: np.random.Generator,
        has_free_weights: bool,
        nonnegative: bool,
        deadline: float = np.inf,
    ) -> None:
        self.allowed = allowed
        self.degree = degree
        self.period = period
        self.rng = rng
        self.has_free_weights = has_free_weights
        self.nonnegative = nonnegative
        self.deadline = deadline
        # Stub arrays for which the search has already tried to solve for exact weights.
        self.tried_stubs: set[bytes] = set()
        self.pairs = np.argwhere(np.triu(allowed, 1))
        stubs = np.repeat(np.arange(len(allowed)), degree)
        self.edges = stubs.size // 2
        count = max(6, min(48, MAX_BATCH_ENTRIES // max(1, (period * self.edges) ** 2)))
        shape = (count, period, self.edges)
        weights = np.full(shape, 1 / (degree + 1))
        if has_free_weights:
            weights = 0.5 / degree * rng.uniform(0.8, 1.2, shape)
        order = rng.permuted(np.tile(stubs, (count, period, 1)), axis=2)
        self.start = self._fit_and_score(order, weights, 15)

    def edges_from_stubs(self, stubs: IntArray) -> tuple[IntArray, BoolArray]:
        """Return the edges of rounds, shape (..., edges, 2), and a mask of those that are valid."""
        edges = stubs[..., : 2 * self.edges].reshape(*stubs.shape[:-1], self.edges, 2)
        return edges, self.allowed[edges[..., 0], edges[..., 1]]

    def propose_moves(self, chains: Chains) -> Chains:
        """Propose a move for every chain: rewire one random round so that a random allowed pair becomes an edge."""
        stubs = chains["stubs"].copy()
        rng = self.rng
        count = len(stubs)
        b = np.arange(count)
        t = rng.integers(self.period, size=count)
        pair = self.pairs[rng.integers(len(self.pairs), size=count)]
        pair = np.where(rng.random((count, 1)) < 0.5, pair, pair[:, ::-1])
        row = stubs[b, t]
        # Draw one random stub of each node of the pair.
        one = (rng.random(row.shape) * (row == pair[:, :1])).argmax(axis=1)
        other = (rng.random(row.shape) * (row == pair[:, 1:])).argmax(axis=1)
        # Stub s forms an edge with stub s ^ 1. If the number of stubs is odd, the last has no partner.
        is_unpaired = (one ^ 1) >= row.shape[1]
        first = np.where(is_unpaired, one, one ^ 1)
        second = np.where(is_unpaired, np.minimum(other ^ 1, row.shape[1] - 1), other)
        stubs[b, t, first], stubs[b, t, second] = stubs[b, t, second], stubs[b, t, first]
        return self._fit_and_score(stubs, chains["weights"], 6)

    def _fit_and_score(self, stubs: IntArray, weights: FloatArray, iterations: int) -> Chains:
        """Fit the weights if they are free, and return the chains with their costs."""
        edges, used = self.edges_from_stubs(stubs)
        D = incidence_matrices(edges, used, len(self.allowed))
        if self.has_free_weights:
            all_free = np.ones(weights.shape, dtype=np.bool_)
            weights, _ = fit_weights(D, weights, all_free, self.nonnegative, iterations, self.deadline)
        norms = error_norms(partial_products(D, weights)[0][-1])
        return {"stubs": stubs, "weights": weights, "cost": np.log(norms + MIN_NORM)}

    def rounds(self, chain: Chains) -> tuple[MixingMatrix, ...]:
        """Return the rounds of one chain, with exact fractions unless the weights are free."""
        edges, used = self.edges_from_stubs(chain["stubs"])
        weights = (chain["weights"] * used).tolist()
        if not self.has_free_weights:
            weights = [[Fraction(int(on), self.degree + 1) for on in row] for row in used]
        return matrices_from_edges(len(self.allowed), edges, weights)


class DirectedPeriods:
    """The annealing search space of periods with directed rounds.

    In each round, every node sends to `degree` peers, receives from `degree` peers, and averages uniformly.

    With one peer, these rounds are like those of the one-peer exponential: a node receives from one node and sends to
    another. Values can thus travel two links in two rounds, whereas in a fixed pair they only go back and forth. A
    third of the chains start from the best circulant shifts. The array of each node's senders has the shape (chains,
    rounds, degree, n); a node that receives nothing lists itself.
    """

    def __init__(self, allowed: BoolArray, degree: int, period: int, rng: np.random.Generator) -> None:
        self.allowed = allowed
        self.degree = degree
        self.period = period
        self.rng = rng
        self.possible = allowed | np.eye(len(allowed), dtype=np.bool_)
        senders = np.tile(np.arange(len(allowed)), (NUM_DIRECTED_CHAINS, period, degree, 1))
        if self.possible.all():
            senders = rng.permuted(senders, axis=3)
            shifts = best_circulant_shifts(len(allowed), degree, period, rng)
            senders[: NUM_DIRECTED_CHAINS // 3] = (np.arange(len(allowed)) + shifts[:, :, None]) % len(allowed)
        self.start = {"senders": senders, "cost": np.log(_directed_error_norms(senders))}

    def propose_moves(self, chains: Chains) -> Chains:
        """Propose a move for every chain: swap the senders of two random nodes in one random round."""
        senders = chains["senders"]
        trial = senders.copy()
        b = np.arange(NUM_DIRECTED_CHAINS)
        t = self.rng.integers(self.period, size=NUM_DIRECTED_CHAINS)
        j = self.rng.integers(self.degree, size=NUM_DIRECTED_CHAINS)
        one = self.rng.integers(len(self.allowed), size=NUM_DIRECTED_CHAINS)
        other = self.rng.integers(len(self.allowed), size=NUM_DIRECTED_CHAINS)
        trial[b, t, j, one], trial[b, t, j, other] = senders[b, t, j, other], senders[b, t, j, one]
        fits = self.possible[one, trial[b, t, j, one]] & self.possible[other, trial[b, t, j, other]]
        return {"senders": trial, "cost": np.where(fits, np.log(_directed_error_norms(trial)), np.inf)}

    def rounds(self, chain: Chains) -> tuple[MixingMatrix, ...]:
        """Convert the state of one chain to mixing matrices, one per round."""
        return directed_rounds(chain["senders"])


def directed_rounds(senders: IntArray) -> tuple[MixingMatrix, ...]:
    """Build exact mixing matrices in which every node averages its own value with those that it receives.

    ``senders[t, j, i]`` is the j-th sender of node i in round t.
    """
    rounds = []
    _, degree, nodes = senders.shape
    own = np.arange(nodes)
    for row in senders:
        sources = np.concatenate((own, *row))
        targets = np.tile(own, degree + 1)
        positions, count = np.unique(sources + targets * nodes, return_counts=True)
        rounds.append(MixingMatrix.from_quotients(nodes, positions // nodes, positions % nodes, count, degree + 1))
    return tuple(rounds)


def best_circulant_shifts(nodes: int, degree: int, period: int, rng: np.random.Generator) -> IntArray:
    """Search at random for the circulant period with the best contraction, and return its shifts.

    The result s has shape (period, degree). In round t, node i receives from the nodes i + s[t] modulo `nodes`.
    """
    phases = np.exp(2j * np.pi * np.outer(np.arange(nodes), np.arange(1, nodes // 2 + 1)) / nodes)
    # Limits the Fourier coefficients per batch.
    batch = min(NUM_SHIFT_SAMPLES, max(1, 4_000_000 // (degree * period * phases.shape[1])))
    best = np.zeros((period, degree), dtype=np.int64)
    best_modulus = np.inf
    for _ in range(0, NUM_SHIFT_SAMPLES, batch):
        shifts = rng.integers(nodes, size=(batch, period, degree))
        moduli = np.abs((1 + phases[shifts].sum(axis=2)).prod(axis=1)).max(axis=1)
        k = int(moduli.argmin())
        if moduli[k] < best_modulus - 1e-12:
            best = shifts[k]
            best_modulus = float(moduli[k])
    return best


def _directed_error_norms(senders: IntArray) -> FloatArray:
    """Compute ||product - J||_2 for each chain, at least 1e-15."""
    chains, rounds, degree, nodes = senders.shape
    b = np.arange(chains)[:, None]
    product = np.broadcast_to(np.eye(nodes), (chains, nodes, nodes))
    for t in range(rounds):
        product = sum((product[b, senders[:, t, j]] for j in range(degree)), product) / (degree + 1)
    return np.maximum(error_norms(product), MIN_NORM)
