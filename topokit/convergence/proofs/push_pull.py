"""Prove after how many rounds the pull copies of a push-pull schedule agree and its push copies are summed.

Each node keeps two copies that do not mix. Pull rounds R have rows that sum to 1, and push rounds C have columns that
sum to 1. The pull copies agree for all initial values once the product of the R has equal rows, 1 u^T; the push copies
depend only on the sum of the initial values once the product of the C has equal columns, v 1^T.

A random vector detects cheaply, in one simulated step per round, that a product does not have this form: 1 u^T makes
every vector constant, and v 1^T maps every vector with sum 0 to zero. For exact weights, the vectors are computed
modulo a prime. If the vectors show no difference, the product itself is checked.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal, NamedTuple, TypeAlias

import numpy as np

from topokit.convergence.proofs.exact import NUM_PROBE_VECTORS, ExactProducts, as_exact_rounds
from topokit.convergence.proofs.numerical import EXACT_AVERAGING_TOLERANCE, rounds_until_error_vanishes
from topokit.errors import count
from topokit.kinds.faults import push_pull_block
from topokit.kinds.kind import Number, number_content
from topokit.matrix import MixingMatrix

PullOrPush = Literal["pull", "push"]
Vectors: TypeAlias = np.ndarray[Any, np.dtype[Any]]

MAX_ROUNDS = 1 << 14


class Agreement(NamedTuple):
    """The rounds after which all rows (or columns) of a product are equal, and the nonzero entries of one of them."""

    rounds: int
    weights: dict[int, Number]


@dataclass(frozen=True)
class Mismatch:
    """Two nodes whose rows of the pull product differ, or whose columns of the push product do."""

    part: PullOrPush
    first: int
    second: int


@dataclass(frozen=True)
class PushPullProof:
    """The result of checking the products of the pull rounds and of the push rounds.

    Attributes
    ----------
    status
        Whether both products reach their final form: "proved" in exact arithmetic, "numerical" if floating-point
        weights reach it up to rounding, or "false".
    nodes, period
        Number of nodes, and number of rounds in the period.
    searched
        Number of rounds after which the search stops.
    pull_rounds, push_rounds
        Smallest number of rounds, starting at round 0, after which the pull copies agree (R...R = 1 u^T), and after
        which the push copies depend only on their sum (C...C = v 1^T). None if not found.
    pull_weights
        The nonzero entries of u: the weight of each node's initial value in the common final pull copy.
    push_shares
        The nonzero entries of v: each node's final push copy as a fraction of the sum of all initial values.
    apart
        If the status is "false", two nodes that still differ after `searched` rounds.
    never
        If the status is "false", whether exact arithmetic proves that no larger number of rounds suffices either.
    """

    status: Literal["proved", "numerical", "false"]
    nodes: int
    period: int
    searched: int
    pull_rounds: int | None
    push_rounds: int | None
    pull_weights: Mapping[int, Number] | None
    push_shares: Mapping[int, Number] | None
    apart: Mismatch | None = None
    never: bool = False

    def __bool__(self) -> bool:
        """Return whether both products reach their final form, by proof or up to rounding."""
        return self.status != "false"

    def __str__(self) -> str:
        return self.sentence()

    def sentence(self) -> str:
        """Summarise the result in one sentence."""
        if self.apart is not None:
            pair = f"nodes {self.apart.first} and {self.apart.second}"
            if self.apart.part == "pull":
                text = f"the pull copies of {pair} may still differ"
            else:
                text = f"the values that {pair} push are still distributed differently"
            text += f" after {count(self.searched, 'round')}"
            if self.never:
                text += ", and after any other number of rounds"
            return text
        assert self.pull_weights is not None
        assert self.push_shares is not None
        pull = f"all equal to that of node {min(self.pull_weights)}"
        if len(self.pull_weights) > 1:
            pull = f"all equal to the same mixture of {len(self.pull_weights)} nodes"
        push = f"summed at node {min(self.push_shares)}"
        if len(self.push_shares) > 1:
            push = f"summed and distributed over {len(self.push_shares)} nodes"
        how = "proved" if self.status == "proved" else "up to rounding (numerical: the weights are not fractions)"
        return (
            f"pull copies: {pull} after {count(self.pull_rounds or 0, 'round')}; "
            f"push copies: {push} after {count(self.push_rounds or 0, 'round')}; {how}"
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the attributes and the summary sentence as a JSON-serializable dict. Exact weights become strings."""
        values = asdict(self)
        for name in ("pull_weights", "push_shares"):
            weights = values[name]
            if weights is not None:
                values[name] = {str(i): number_content(w) for i, w in weights.items()}
        return {**values, "sentence": self.sentence()}


def prove_push_pull(rounds: Sequence[MixingMatrix]) -> PushPullProof:
    """Find after how many rounds the pull copies agree and the push copies are summed, for any initial values.

    The rounds are one period of a push-pull schedule. The period is repeated n - 1 times, for at most 2^14 rounds. More
    than n - 1 repetitions never help: the period must be nilpotent on the n - 1 dimensions in which the copies can
    differ.
    """
    nodes = rounds[0].nodes // 2
    period = len(rounds)
    sufficient_rounds = max(1, period * (nodes - 1))
    searched = min(sufficient_rounds, MAX_ROUNDS)
    pull_result = _find_agreement(rounds, "pull", searched)
    push_result = _find_agreement(rounds, "push", searched)
    mismatch = next((result for result in (pull_result, push_result) if isinstance(result, Mismatch)), None)
    pull_rounds, pull = pull_result if isinstance(pull_result, Agreement) else (None, None)
    push_rounds, push = push_result if isinstance(push_result, Agreement) else (None, None)
    status: Literal["proved", "numerical"] = "numerical" if as_exact_rounds(rounds) is None else "proved"
    if mismatch is None:
        return PushPullProof(status, nodes, period, searched, pull_rounds, push_rounds, pull, push)
    never = status == "proved" and searched == sufficient_rounds
    return PushPullProof("false", nodes, period, searched, pull_rounds, push_rounds, pull, push, mismatch, never)


def _find_agreement(period: Sequence[MixingMatrix], part: PullOrPush, limit: int) -> Agreement | Mismatch:
    """Find the fewest rounds whose product has equal rows (pull) or equal columns (push).

    If `limit` rounds are not enough, return two nodes whose rows or columns still differ.
    """
    rounds = [push_pull_block(W, part) for W in period]
    exact = as_exact_rounds(rounds)
    rng = np.random.default_rng(0)
    size = (rounds[0].nodes, NUM_PROBE_VECTORS)
    if exact is None:
        return _find_agreement_in_floats([W.to_csr() for W in rounds], part, limit, rng.standard_normal(size))
    if part == "pull":
        products = ExactProducts(exact)
        factors = products.residues
    else:
        # Equal columns are equal rows of the transposed product, in which the last round acts first.
        products = ExactProducts([W.between(W.nodes, W.source, W.target) for W in exact])
        factors = [N.T for N in products.residues]
    prime = products.prime
    order = [t % len(rounds) for t in range(limit)]
    for num_rounds, error in enumerate(
        _probe_errors_by_round(factors, part, limit, rng.integers(prime, size=size), prime), start=1
    ):
        run = order[:num_rounds]
        if part == "push":
            run.reverse()
        if not error.any() and products.has_equal_rows(run):
            return Agreement(num_rounds, {i: weight for i, weight in enumerate(products.row(run, 0)) if weight})
    if error.any():
        return _find_mismatched_nodes(factors, part, limit, int(error.any(axis=1).argmax()), prime)
    # The random vectors show no difference modulo the prime, so compare the exact rows.
    first_row = products.row(run, 0)
    return Mismatch(part, 0, next(i for i in range(1, products.nodes) if products.row(run, i) != first_row))


def _find_agreement_in_floats(
    factors: Sequence[Any], part: PullOrPush, limit: int, start: Vectors
) -> Agreement | Mismatch:
    """Do the work of `_find_agreement` for floating-point weights, using random vectors.

    The vectors' errors must drop to zero in one round, instead of decaying gradually.
    """
    errors = [np.abs(error).max(axis=1) for error in _probe_errors_by_round(factors, part, limit, start)]
    num_rounds = rounds_until_error_vanishes(float(error.max()) for error in errors)
    if num_rounds is None:
        return _find_mismatched_nodes(factors, part, limit, int(errors[-1].argmax()))
    applied_factors = [factors[t % len(factors)] for t in range(num_rounds)]
    if part == "pull":  # a row of the product is a column of its transpose
        applied_factors = [W.T for W in reversed(applied_factors)]
    column = np.eye(1, len(start))[0]
    for factor in applied_factors:
        column = factor @ column
    nonzero_nodes = np.flatnonzero(np.abs(column) > EXACT_AVERAGING_TOLERANCE).tolist()
    return Agreement(num_rounds, {i: float(column[i]) for i in nonzero_nodes})


def _probe_errors_by_round(
    factors: Sequence[Any], part: PullOrPush, limit: int, state: Vectors, prime: int | None = None
) -> Iterator[Vectors]:
    """Apply the rounds to test vectors, and yield the errors after each round.

    The errors are 0 once the product has equal rows (pull) or equal columns (push).
    """
    if part == "push":
        state[0] = _modulo_if_given(-state[1:].sum(axis=0), prime)  # make each vector sum to 0
    for t in range(limit):
        state = _modulo_if_given(factors[t % len(factors)] @ state, prime)
        yield state - state[0] if part == "pull" else state


def _find_mismatched_nodes(
    factors: Sequence[Any], part: PullOrPush, limit: int, node: int, prime: int | None = None
) -> Mismatch:
    """Return two nodes whose rows or columns differ, given a `node` at which a test vector still has an error."""
    if part == "pull":
        return Mismatch(part, 0, node)
    row = np.zeros(factors[0].shape[0], dtype=factors[0].dtype)
    row[node] = 1
    for t in reversed(range(limit)):
        row = _modulo_if_given(factors[t % len(factors)].T @ row, prime)
    return Mismatch(part, 0, int(np.abs(row - row[0]).argmax()))


def _modulo_if_given(values: Vectors, prime: int | None) -> Vectors:
    return values if prime is None else values % prime
