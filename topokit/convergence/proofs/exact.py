"""Exact products of rounds. Exact averaging is refuted modulo one prime, and proved modulo as many as needed.

A round W with common denominator D is N / D, where N is an integer matrix. Two entries of a product of such matrices
are equal if they are equal modulo several primes, and the product of those primes exceeds the largest possible
difference.

Random vectors modulo one prime detect nearly every product that does not average, in the time of one simulated period.
For the remaining products, duplicate rows are merged: nodes with equal rows in the first round hold equal values after
it, nodes that combine these values in the same way in the second round are equal after that, and so on. The transposed
product identifies equal columns in the same way. Most exact periods reduce to very small matrices, often to a single
number.

For circulant rounds, the zeros of their symbols determine which Fourier modes they remove, even if weights are
irrational. The symbol of a circulant matrix with W[i, i + s] = w_s is its eigenvalue sum_s w_s x^s at the roots of
unity x. A product of circulant rounds is J if and only if the sums of the rounds multiply to 1 and every mode but the
mean is removed by some round.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import cached_property
from math import lcm, prod
from typing import Any, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import numpy as np
from scipy import sparse

from topokit.errors import ConvergenceError
from topokit.kinds.faults import find_wrong_sum
from topokit.matrix import BoolArray, IntArray, MixingMatrix
from topokit.matrix.factors import divisors, prime_factors
from topokit.matrix.mixing_matrix import MAX_DENSE_ROWS
from topokit.matrix.null_filter import NullFilter
from topokit.matrix.trace import Trace

DYADIC_DENOMINATOR = 1 << 20  # floats that are fractions with this denominator (0.5, 0.25, ...) count as exact
PRIME_UPPER_BOUND = 1 << 20  # small enough that a sum of 2^23 products of two residues fits into 64 bits
# Number of random test vectors; together they miss a difference with a probability of about 2^-80.
NUM_PROBE_VECTORS = 4
# Up to this many multiplications, Python's integers are no slower than merging duplicate rows.
MAX_PYTHON_INTEGER_WORK = 50_000
# A longer run is proved by an exact part of it, because the work grows with the square of the length.
LONG_PERIOD_ROUNDS = 64
PROBE_WORK_PER_ROUND = 25_000  # fixed cost of a round in a test with random vectors, in multiplications
PROOF_WORK_PER_ROUND = 200_000  # the same in a proof
MAX_BLOCK_ENTRIES = 1 << 19  # maximum number of entries of a dense product that are in memory at once

IntMatrix: TypeAlias = Any  # sparse.csr_array of int64; SciPy's type stubs work well only for float matrices

# The results of `provably_wrong_column`.
_REFUTED_COLUMN_CACHE: WeakKeyDictionary[Trace, int | None] = WeakKeyDictionary()


def as_exact_rounds(rounds: Sequence[MixingMatrix]) -> Sequence[MixingMatrix] | None:
    """Return the rounds with their weights as exact fractions, or None if some weight is not exact.

    Floats that are multiples of 2^-20 count as exact.
    """
    if isinstance(rounds, Trace):
        if all(W.is_exact for W in rounds.blocks):
            return rounds
        blocks = as_exact_rounds(rounds.blocks)
        if blocks is None:
            return None
        return replace(rounds, blocks=blocks)
    exact_matrices = []
    for matrix in rounds:
        if matrix.is_exact:
            exact_matrices.append(matrix)
            continue
        scaled = matrix.weight * DYADIC_DENOMINATOR
        if (scaled != np.round(scaled)).any() or np.abs(scaled).max(initial=0) > 2**52:
            return None
        numerator = scaled.astype(np.int64)
        exact_matrices.append(
            MixingMatrix.from_quotients(matrix.nodes, matrix.target, matrix.source, numerator, DYADIC_DENOMINATOR)
        )
    return exact_matrices


class WorkBudget:
    """A counter of multiplications that enforces the limit `max_work`, or no limit if that is None."""

    def __init__(self, max_work: float | None) -> None:
        self.max_work = max_work
        self.work = 0.0

    def spend(self, work: float) -> None:
        """Count multiplications that are about to be done; raise ConvergenceError if they exceed the budget."""
        self.work += work
        if self.max_work is not None and self.work > self.max_work:
            raise ConvergenceError(
                f"exact arithmetic would take about {self.work:.1e} multiplications, "
                f"more than the {self.max_work:.1e} allowed"
            )


class _RationalWeights(NamedTuple):
    """The weights of a round. Entry k is ``numerators[k] / denominators[denominator_index[k]]``."""

    numerators: IntArray
    denominators: list[int]  # distinct, in ascending order
    denominator_index: IntArray


class ExactProducts:
    """Products of rounds with exact weights. A run is a sequence of round indices, in the order of application.

    Parameters
    ----------
    rounds
        The result of `as_exact_rounds`.
    copies
        Number of copies per node. Row c * n + i is copy c of node i, and only the rows of copy 0 are checked.
    max_work
        Approximate maximum number of multiplications over all calls, beyond which ConvergenceError is raised.
    """

    def __init__(self, rounds: Sequence[MixingMatrix], copies: int = 1, max_work: float | None = None) -> None:
        self.rounds = list(rounds)
        self.rows = rounds[0].nodes
        self.nodes = self.rows // copies
        self.budget = WorkBudget(max_work)

    @cached_property
    def _rational_weights(self) -> list[_RationalWeights]:
        """The exact weights of each round."""
        result = []
        for W in self.rounds:
            assert W.numerator is not None
            assert W.denominator is not None
            denominator_index = np.array(W.denominators).searchsorted(W.denominator)
            result.append(_RationalWeights(W.numerator, W.denominators, denominator_index))
        return result

    def _usable_primes(self) -> Iterator[int]:
        """Yield primes modulo which 1/n and all weights exist, because they divide no denominator."""
        denominators = {self.nodes, *(q for weights in self._rational_weights for q in weights.denominators)}
        for p in range(PRIME_UPPER_BOUND, 1, -1):
            if prime_factors(p) == (p,) and all(q % p for q in denominators):
                yield p

    @cached_property
    def prime(self) -> int:
        """The largest usable prime, which is the modulus for tests with random vectors."""
        return next(self._usable_primes())

    @cached_property
    def residues(self) -> list[IntMatrix]:
        """The rounds modulo `prime`, as integer matrices that are sparse unless they are tiny."""
        return [self._round_modulo(t, self.prime, dense=self.rows <= MAX_DENSE_ROWS) for t in range(len(self.rounds))]

    def weights_modulo(self, t: int, prime: int) -> IntArray:
        """Return the weights of round t modulo a prime."""
        numerator, denominators, denominator_index = self._rational_weights[t]
        inverse = np.array([pow(q, -1, prime) for q in denominators], dtype=np.int64)
        return numerator % prime * inverse[denominator_index] % prime

    def _round_modulo(self, t: int, prime: int, *, dense: bool = False) -> IntMatrix:
        W = self.rounds[t]
        values = self.weights_modulo(t, prime)
        if not dense:
            return sparse.csr_array((values, (W.target, W.source)), (self.rows, self.rows))
        matrix = np.zeros((self.rows, self.rows), dtype=np.int64)
        matrix[W.target, W.source] = values
        return matrix

    @cached_property
    def _row_sum_bits(self) -> list[int]:
        """For each round, a bound on the bit length of the largest absolute row sum of its integer matrix N."""
        sizes = [float(np.bincount(W.target, np.abs(W.weight)).max(initial=0.0)) for W in self.rounds]
        return [
            lcm(*weights.denominators).bit_length() + int(size).bit_length() + 1
            for size, weights in zip(sizes, self._rational_weights, strict=True)
        ]

    def column(self, run: Sequence[int], j: int) -> list[Fraction]:
        """Compute column j of the product of the rounds in `run`, exactly."""
        unit_vector = np.eye(self.rows, 1, -j, dtype=object)
        numerators, denominator = self._apply_rounds_exactly(run, unit_vector)
        return _as_fractions(numerators, denominator)

    def row(self, run: Sequence[int], i: int) -> list[Fraction]:
        """Compute row i of the product of the rounds in `run`, exactly."""
        unit_vector = np.eye(self.rows, 1, -i, dtype=object)
        numerators, denominator = self._apply_rounds_exactly(run[::-1], unit_vector, transposed=True)
        return _as_fractions(numerators, denominator)

    def _apply_rounds_exactly(self, run: Sequence[int], state: Any, *, transposed: bool = False) -> tuple[Any, int]:
        """Apply the rounds in `run` to columns of Python integers. Return the numerators and their denominator."""
        total_denominator = 1
        for t in run:
            W = self.rounds[t]
            numerator, denominators, denominator_index = self._rational_weights[t]
            target, source = W.target, W.source
            if transposed:
                target, source = source, target
            common = lcm(*denominators)
            active_entries = np.flatnonzero((state != 0).any(axis=1)[source])
            self.budget.spend(active_entries.size * state.shape[1] * common.bit_length())
            scale = np.array([common // q for q in denominators], dtype=object)
            products = (numerator[active_entries].astype(object) * scale[denominator_index[active_entries]])[
                :, None
            ] * state[source[active_entries]]
            state = np.zeros(state.shape, dtype=object)
            np.add.at(state, target[active_entries], products)
            total_denominator *= common
        return state, total_denominator

    @cached_property
    def averaging_row(self) -> list[Fraction]:
        """The row that averaging must produce: 1/n for each node's first copy, and 0 for any second copy."""
        return [Fraction(1, self.nodes)] * self.nodes + [Fraction(0)] * (self.rows - self.nodes)

    @cached_property
    def doubly_stochastic(self) -> bool:
        """Whether there is one copy, and all rows and columns of all rounds sum to exactly 1."""
        return self.rows == self.nodes and all(
            find_wrong_sum(W, axis) is None for W in self.rounds for axis in ("row", "column")
        )

    def averages_exactly(self, run: Sequence[int]) -> bool:
        """Return whether the product of the rounds in `run` equals J, decided in exact arithmetic.

        With two copies, its first block row must equal [J, 0].
        """
        if len(run) > LONG_PERIOD_ROUNDS and self.doubly_stochastic and self.first_exact_subrun(run) is not None:
            return True
        if not self.has_equal_rows(run):
            return False
        return self.doubly_stochastic or self.row(run, 0) == self.averaging_row

    def candidate_lengths(self, run: Iterable[int], *, transposed: bool = False) -> Iterator[int]:
        """Yield the numbers of rounds of a run after which random vectors, mixed modulo a prime, equal their means."""
        nodes = self.nodes
        prime = self.prime
        state = np.random.default_rng(0).integers(prime, size=(self.rows, NUM_PROBE_VECTORS))
        mean = state[:nodes].sum(axis=0) % prime
        for length, t in enumerate(run, 1):
            self.budget.spend(PROBE_WORK_PER_ROUND + NUM_PROBE_VECTORS * self.rounds[t].nonzeros)
            W = self.residues[t].T if transposed else self.residues[t]
            state = W @ state % prime
            # One comparison rejects most rounds.
            if state[0, 0] == state[nodes - 1, 0] and (state[:nodes] * nodes % prime == mean).all():
                yield length

    def first_exact_subrun(self, run: Sequence[int]) -> range | None:
        """Return the positions of the first part of a run that provably averages and cannot be shortened, or None.

        The rounds must be doubly stochastic, so that every run that contains this part averages too.
        """
        stop = next(self.candidate_lengths(run), None)
        if stop is None:
            return None
        # Going backwards from that end finds the latest start.
        length = next(self.candidate_lengths(run[:stop][::-1], transposed=True), stop)
        start = stop - length
        self.budget.spend(PROOF_WORK_PER_ROUND * length)
        if not self.has_equal_rows(run[start:stop]):
            return None
        return range(start, stop)

    def wrong_column(self, run: Sequence[int]) -> int | None:
        """Return the index of a column in which the product of `run` differs from exact averaging, or None.

        None proves that the product averages exactly. The first wrong column is returned, unless the random test
        vectors miss it.
        """
        start = np.random.default_rng(0).integers(self.prime, size=(self.nodes, NUM_PROBE_VECTORS))
        state = np.zeros((self.rows, NUM_PROBE_VECTORS), dtype=np.int64)
        state[: self.nodes] = start
        for t in reversed(run):
            state = self.residues[t].T @ state % self.prime
        state = state * self.nodes % self.prime
        state[: self.nodes] -= start.sum(axis=0) % self.prime
        if state.any():
            return int(state.any(axis=1).argmax())
        if self.averages_exactly(run):
            return None
        columns = (self.column(run, j)[: self.nodes] for j in range(self.rows))
        return next(j for j, column in enumerate(columns) if set(column) != {self.averaging_row[j]})

    def has_equal_rows(self, run: Sequence[int]) -> bool:
        """Return whether all rows of the product of `run` are equal, in exact arithmetic.

        Only the first copy is checked.
        """
        if self.rows * sum(self.rounds[t].nonzeros for t in run) <= MAX_PYTHON_INTEGER_WORK:
            product, _ = self._apply_rounds_exactly(run, np.eye(self.rows, dtype=object))
            return bool((product[: self.nodes] == product[0]).all())
        integers = [self._integer_matrices[t] for t in run]
        merged_integers = None
        if all(N is not None for N in integers):
            merged_integers = self._merge_duplicate_rows_and_columns(integers)
            if merged_integers[-1].shape[0] == 1:
                return True
        bits = 1 + sum(self._row_sum_bits[t] for t in run)
        for prime in self._usable_primes():
            if merged_integers is None:
                factors = self._merge_duplicate_rows_and_columns([self._round_modulo(t, prime) for t in run], prime)
            else:
                factors = merged_integers
            self.budget.spend(sum(N.nnz for N in factors) * factors[0].shape[1] + PROOF_WORK_PER_ROUND * len(run))
            if not _equal_rows_modulo(factors, prime):
                return False
            bits -= prime.bit_length() - 1
            if bits <= 0:
                break
        return True

    @cached_property
    def _integer_matrices(self) -> list[IntMatrix | None]:
        """The integer matrix N of each round, or None if sums of its entries could overflow 64 bits."""
        result: list[IntMatrix | None] = []
        for W, bits, (numerator, denominators, denominator_index) in zip(
            self.rounds, self._row_sum_bits, self._rational_weights, strict=True
        ):
            if bits + self.rows.bit_length() > 62:
                result.append(None)
                continue
            scale = np.array([lcm(*denominators) // q for q in denominators], dtype=np.int64)
            result.append(
                sparse.csr_array((numerator * scale[denominator_index], (W.target, W.source)), (self.rows, self.rows))
            )
        return result

    def _merge_duplicate_rows_and_columns(
        self, factors: Sequence[IntMatrix], prime: int | None = None
    ) -> list[IntMatrix]:
        """Merge duplicate rows and columns of the factors, until no duplicates are left."""
        factors = [*factors[:-1], factors[-1][: self.nodes]]
        size = sum(N.nnz for N in factors)
        previous_size = np.inf
        while size < previous_size and factors[-1].shape[0] > 1:
            self.budget.spend(2 * size)
            # The duplicate columns are the duplicate rows of the transposed product.
            factors = _transpose_factors(_merge_duplicate_rows(factors, prime))
            factors = _transpose_factors(_merge_duplicate_rows(factors, prime))
            previous_size = size
            size = sum(N.nnz for N in factors)
        return list(factors)


def provably_wrong_column(rounds: Sequence[MixingMatrix]) -> int | None:
    """Return a column of a trace's product that provably differs from J, even after a second period.

    Doubly stochastic rounds keep an exact mean, so no run within these two periods averages either. None proves
    nothing, and is also the result for all other rounds.
    """
    if not isinstance(rounds, Trace):
        return None
    if rounds not in _REFUTED_COLUMN_CACHE:
        _REFUTED_COLUMN_CACHE[rounds] = _find_wrong_column_modulo_prime(rounds)
    return _REFUTED_COLUMN_CACHE[rounds]


def _find_wrong_column_modulo_prime(trace: Trace) -> int | None:
    backward = trace.transposed()
    blocks = as_exact_rounds(backward.blocks)
    if blocks is None:
        return None
    products = ExactProducts(blocks)
    if not products.doubly_stochastic:
        return None
    prime = products.prime
    steps = backward.steps_with(np.concatenate([products.weights_modulo(k, prime) for k in range(len(blocks))]))
    state = np.random.default_rng(0).integers(prime, size=trace.nodes)
    for members, weights in steps * 2:
        state[members] = weights.dot(state[members]) % prime
    wrong_columns = np.flatnonzero((state * trace.nodes - state.sum()) % prime)
    return int(wrong_columns[0]) if wrong_columns.size else None


def _equal_rows_modulo(factors: Sequence[IntMatrix], prime: int) -> bool:
    """Return whether all rows of a product are equal modulo a prime. Columns are checked in blocks to save memory."""
    first, *later_factors = (N.copy() for N in factors)
    for N in (first, *later_factors):
        N.data %= prime
    first = first.tocsc()
    columns = max(1, MAX_BLOCK_ENTRIES // max(N.shape[0] for N in factors))
    for start in range(0, first.shape[1], columns):
        state = first[:, start : start + columns].toarray(order="C")
        for N in later_factors:
            state = N @ state
            state %= prime
        if (state != state[0]).any():
            return False
    return True


def _as_fractions(column: Any, denominator: int) -> list[Fraction]:
    values = column.ravel().tolist()
    fraction_of = {value: Fraction(value, denominator) for value in set(values)}  # a column has few distinct values
    return [fraction_of[value] for value in values]


def _transpose_factors(factors: Sequence[IntMatrix]) -> list[IntMatrix]:
    """Return the factors of the transposed product."""
    return [N.T.tocsr() for N in reversed(factors)]


def _merge_duplicate_rows(factors: Sequence[IntMatrix], prime: int | None) -> list[IntMatrix]:
    """Merge the duplicate rows of each factor, going from the first factor to the last."""
    result = []
    hash_vector = np.random.default_rng(0).integers(1 << 62, size=max(N.shape[1] for N in factors))
    row_class = np.arange(factors[0].shape[1])
    for N in factors:
        # Sum the columns of this factor that multiply equal rows of the previous factor.
        ones = np.ones(row_class.size, dtype=np.int64)
        N = N @ sparse.csr_array(
            (ones, row_class, np.arange(row_class.size + 1)), (row_class.size, int(row_class.max()) + 1)
        )
        if prime is not None:
            N.data %= prime
        _, first, row_class = np.unique(N @ hash_vector[: N.shape[1]], return_index=True, return_inverse=True)
        unique_rows = N[first]
        # Rarely, the random vector maps different rows to the same number; then merge nothing.
        if (unique_rows[row_class] != N).nnz:
            unique_rows = N
            row_class = np.arange(N.shape[0])
        result.append(unique_rows)
    return result


class CirculantProducts(NamedTuple):
    """The Fourier modes that each circulant round maps to zero, from which exact averaging can be decided.

    The rounds must have rational weights or be null filters.

    Attributes
    ----------
    removed : ndarray of bool, shape (rounds, n)
        Whether the symbol of a round is 0 at a mode. Always False at mode 0, the mean.
    sums
        The row sum of each round.
    """

    removed: BoolArray
    sums: list[Fraction]

    @classmethod
    def of(cls, rounds: Sequence[MixingMatrix]) -> CirculantProducts | None:
        """Find the modes that each round removes.

        Return None if a round is not circulant or its weights are not exact.
        """
        removed = []
        sums = []
        for W in rounds:
            zeros = _modes_removed_by_rational_round(W) if W.filter is None else _modes_removed_by_filter(W, W.filter)
            if zeros is None:
                return None
            removed_modes, row_sum = zeros
            removed.append(removed_modes)
            sums.append(row_sum)
        return cls(np.array(removed), sums)

    def averages_exactly(self) -> bool:
        """Return whether the product of all rounds is exactly J."""
        return prod(self.sums) == 1 and bool(self.removed[:, 1:].any(axis=0).all())


def _modes_removed_by_filter(W: MixingMatrix, null: NullFilter) -> tuple[BoolArray, Fraction] | None:
    """Return the modes that a null filter removes and its row sum, if the weights are those that it defines."""
    if (W.to_csr() - MixingMatrix.from_filter(W.nodes, null).to_csr()).data.any():
        return None
    return null.removes(np.arange(W.nodes), W.nodes), Fraction(1)


def _modes_removed_by_rational_round(matrix: MixingMatrix) -> tuple[BoolArray, Fraction] | None:
    """Return the modes that a circulant round of rational weights removes, and its row sum."""
    n = matrix.nodes
    exact = as_exact_rounds([matrix])
    if exact is None or matrix.nonzeros == 0 or matrix.nonzeros % n:
        return None
    [W] = exact
    shift = (W.source - W.target) % n
    rows = np.lexsort((shift, W.target)).reshape(n, -1)
    columns: list[Any] = [W.target - np.arange(n).repeat(rows.shape[1]), shift, W.numerator, W.denominator]
    if any((values[rows] != values[rows[0]]).any() for values in columns):
        return None
    weights = {int(shift[k]): Fraction(W.value(k)) for k in rows[0]}
    common = lcm(*(weight.denominator for weight in weights.values()))
    integer_weights = {s: int(weight * common) for s, weight in weights.items()}
    order = n // np.gcd(np.arange(n), n)
    vanishing_orders = [d for d in divisors(n) if _vanishes_at_primitive_roots(integer_weights, d)]
    return np.isin(order, vanishing_orders), sum(weights.values(), Fraction(0))


def _vanishes_at_primitive_roots(coefficients: dict[int, int], d: int) -> bool:
    """Whether f(x) = sum_s coefficients[s] x^s is 0 at the primitive d-th roots of unity.

    x^d - 1 is the product of the cyclotomic polynomials of the divisors of d. Let g be the product of x^(d/p) - 1 over
    the primes p that divide d. All those cyclotomic polynomials divide g, except the d-th. So the d-th cyclotomic
    polynomial divides f if and only if x^d - 1 divides f g.
    """
    polynomial = Counter[int]()
    for exponent, value in coefficients.items():
        polynomial[exponent % d] += value
    for p in set(prime_factors(d)):
        shifted_polynomial = Counter({(exponent + d // p) % d: value for exponent, value in polynomial.items()})
        shifted_polynomial.subtract(polynomial)
        polynomial = shifted_polynomial
    return not any(polynomial.values())
