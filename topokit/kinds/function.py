"""Random rounds that a user's function returns, one for each t. No file can hold them, because it holds no code."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Protocol

import numpy as np
from scipy import sparse

from topokit.errors import GraphError, InputError, ScheduleError
from topokit.graphs.message_lists import require_connected
from topokit.kinds.draws import check_seed
from topokit.kinds.faults import FAULT_FINDERS, FLOAT_TOLERANCE, Mixing, find_asymmetry, find_mixing_violation
from topokit.kinds.kind import Kind, RoundEncoder, round_content
from topokit.kinds.rounding import detect_mixing, repair_if_sums_differ
from topokit.matrix import MixingMatrix

# The probed rounds decide the kind of mixing and the hash, so changing these three changes what stored runs continue.
MAX_FIRST_ROUNDS = 64
MAX_PROBED_NODE_ROUNDS = 2**18  # nodes times first rounds, so that large schedules are still designed in seconds
LATER_ROUNDS = (100, 301, 1000, 3001, 10_000)  # a function may change its rule after some time

MIN_ROUNDS_TO_CONNECT = 10_000  # the rounds within which all nodes must be connected,
ROUNDS_TO_CONNECT_PER_NODE = 20  # or this many for each node, which is enough for one pair in each round
MAX_MESSAGES_TO_CONNECT = 1e7


class RoundSource(Protocol):
    """A user's function with its arguments, and the rule that turns its results into mixing matrices."""

    def round(self, t: int) -> MixingMatrix:
        """Return round t. Its sums have not been checked."""

    def blocks(self, rounds: Sequence[int]) -> list[MixingMatrix]:
        """Return the rounds in their order, each alone or with its successors as the diagonal blocks of one matrix."""


def probed_rounds(nodes: int) -> list[int]:
    """Return the rounds that are drawn when a function's schedule is designed.

    Examples
    --------
    >>> probed_rounds(100_000)
    [0, 1, 2, 3, 100, 301, 1000, 3001, 10000]
    """
    first = min(MAX_FIRST_ROUNDS, max(4, MAX_PROBED_NODE_ROUNDS // nodes))
    return [*range(first), *LATER_ROUNDS]


class FromFunction(Kind):
    """Rounds that a function of the nodes, the round and a seed returns. `topokit.design` creates them.

    `probe` creates them from a function. Every round is checked when it is drawn.

    Parameters
    ----------
    title : str
        What messages call the function.
    source : RoundSource
        The function.
    parameters : mapping
        Its arguments other than the nodes, the round and the seed, as JSON values.
    mixing : {"doubly-stochastic", "column-stochastic", "row-stochastic"}
        The sums that must be 1.
    lacks : frozenset of str
        Those of ``symmetric``, ``doubly_stochastic`` and ``nonnegative`` that a probed round violates.
    fingerprint : str
        The hash of the probed rounds.

    Examples
    --------
    >>> from topokit import design
    >>> def mostly_idle(nodes, t, seed):
    ...     return np.eye(nodes) if (t + seed) % 3 else np.full((nodes, nodes), 1 / nodes)
    >>> kind = design(mostly_idle, 2).rule
    >>> [kind.round(t).messages for t in range(4)], kind.mixing
    ([2, 0, 0, 2], 'doubly-stochastic')
    """

    name: ClassVar[str] = "function"
    is_black_box = True
    copies = 1

    def __init__(
        self,
        title: str,
        nodes: int,
        source: RoundSource,
        parameters: Mapping[str, Any],
        seed: int,
        mixing: Mixing,
        lacks: Iterable[str] = (),
        fingerprint: str = "",
    ) -> None:
        self.title = title
        self.nodes = nodes
        self.source = source
        self.parameters = dict(parameters)
        self.seed = check_seed(seed)
        self.mixing = mixing
        self.lacks = frozenset(lacks)
        self.fingerprint = fingerprint

    @classmethod
    def probe(
        cls,
        title: str,
        nodes: int,
        source: RoundSource,
        parameters: Mapping[str, Any],
        seed: int,
        mixing: Mixing | None = None,
    ) -> FromFunction:
        """Draw the `probed_rounds` twice, to check that the function repeats them, and find their properties.

        By default, `mixing` has the sums that are 1 in all of them.
        """
        seed = check_seed(seed)
        drawn = {t: source.round(t) for t in probed_rounds(nodes)}
        _require_repeatable(title, source, drawn)
        # If neither sum is 1, the check of the rounds names one that is wrong.
        mixing = mixing or detect_mixing(list(drawn.values())) or "doubly-stochastic"
        kind = cls(title, nodes, source, parameters, seed, mixing)
        rounds = [kind._with_checked_sums(t, W) for t, W in drawn.items()]
        kind.lacks = frozenset(name for name, find_fault in FAULT_FINDERS.items() if any(map(find_fault, rounds)))
        kind.fingerprint = hash_rounds(rounds)
        kind._require_connected()
        return kind

    def round(self, t: int) -> MixingMatrix:
        """Call the function for round t."""
        return self._with_checked_sums(t, self.source.round(t))

    def stacked(self, rounds: Sequence[int]) -> sparse.csr_array:
        """Return the matrices of many rounds, one above the other. That is faster than drawing them one by one."""
        blocks = list(self._checked_blocks(rounds))
        row_lengths = np.concatenate([np.bincount(W.target, minlength=W.nodes) for W in blocks])
        row_starts = np.concatenate(([0], np.cumsum(row_lengths)))
        columns = np.concatenate([W.source for W in blocks]) % self.nodes
        weights = np.concatenate([W.weight for W in blocks])
        return sparse.csr_array((weights, columns, row_starts), shape=(len(rounds) * self.nodes, self.nodes))

    def violates(self, what: str) -> bool:
        """Return whether a probed round lacks the property."""
        return what in self.lacks

    def find_late_asymmetry(self, t: int, W: MixingMatrix) -> str | None:
        """Describe an asymmetry of round t."""
        fault = find_asymmetry(W)
        if fault is None:
            return None
        return f"{self.title}, round {t}: {fault}"

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return what identifies the rounds. The function's name and its code do not count."""
        return {"mixing": self.mixing, "parameters": self.parameters, "probed": self.fingerprint, "seed": self.seed}

    def connections(self) -> None:
        """Return None, because a later round may link any two nodes."""

    def _checked_blocks(self, rounds: Sequence[int]) -> Iterator[MixingMatrix]:
        first = 0
        for block in self.source.blocks(rounds):
            own_rounds = rounds[first : first + block.nodes // self.nodes]
            first += len(own_rounds)
            row_error, column_error = block.sum_errors
            error_by_mixing = {"row-stochastic": row_error, "column-stochastic": column_error}
            if error_by_mixing.get(self.mixing, max(row_error, column_error)) <= FLOAT_TOLERANCE:
                yield block
            elif len(own_rounds) == 1:
                yield self._with_checked_sums(own_rounds[0], block)
            else:
                yield from map(self.round, own_rounds)  # this names the round that is wrong

    def _with_checked_sums(self, t: int, W: MixingMatrix) -> MixingMatrix:
        """Return a round whose sums are 1. Rounding errors are repaired, as in any matrix of a user."""
        if find_mixing_violation(W, self.mixing) is None:
            return W
        repaired = repair_if_sums_differ(W, self.mixing)
        fault = find_mixing_violation(repaired, self.mixing)
        if fault is None:
            return repaired
        message = f"{self.title}, round {t}: {fault}"
        if t not in probed_rounds(self.nodes):
            message += f"; its first rounds are {self.mixing}, so all rounds must be"
        raise ScheduleError(message)

    def _require_connected(self) -> None:
        """Draw rounds until they connect all nodes. Raise `GraphError` if they do not."""
        max_rounds = max(MIN_ROUNDS_TO_CONNECT, ROUNDS_TO_CONNECT_PER_NODE * self.nodes)
        union: Any = sparse.csr_array((self.nodes, self.nodes))
        rounds = 0
        messages = 0
        while True:
            count = min(max(rounds, 4), MAX_FIRST_ROUNDS)
            entries = self.stacked(range(rounds, rounds + count)).tocoo()
            links = (entries.col, entries.row % self.nodes)
            union += sparse.csr_array((abs(entries.data), links), shape=union.shape)
            rounds += count
            messages += entries.nnz - count * self.nodes
            try:
                return require_connected(union)
            except GraphError as error:
                if rounds >= max_rounds or messages >= MAX_MESSAGES_TO_CONNECT:
                    raise GraphError(f"{self.title}: {error} in any of the first {rounds:,} rounds") from None


def _require_repeatable(title: str, source: RoundSource, drawn: Mapping[int, MixingMatrix]) -> None:
    """Refuse a function that has a state. The other order also shows one that depends on its previous call."""
    backwards = reversed(list(drawn))
    changed = [t for t in backwards if hash_rounds([source.round(t)]) != hash_rounds([drawn[t]])]
    if changed:
        raise InputError(
            f"{title} returned two different results for round {min(changed)}, so ranks would disagree on "
            "their peers; create its random generator in each call, from the seed and the round, as in "
            "`rng = np.random.default_rng([seed, t])`, and pass it to networkx as `seed=rng`"
        )


def hash_rounds(rounds: Iterable[MixingMatrix]) -> str:
    """Hash the links and the weights. The last digits of the weights, which differ between processors, do not count."""
    digest = hashlib.sha256()
    for W in rounds:
        for array in (W.target.astype("<i8"), W.source.astype("<i8"), W.weight.astype("<f4")):
            digest.update(array.tobytes())
    return digest.hexdigest()
