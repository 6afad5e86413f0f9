"""A long sequence of rounds in which most nodes are idle, stored and applied in proportion to its contacts.

Only the *members* of a round, which send or receive, have rows. The rounds are the diagonal blocks of a few large
matrices, so one check of sums, signs or symmetry covers thousands of them. A silent round has node 0 as its member, so
that no block is empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby, pairwise
from typing import Any, NamedTuple, overload

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from topokit.matrix.mixing_matrix import FloatArray, IntArray, MixingMatrix
from topokit.system.pickling import PickledWithoutCaches

MATRIX_ARRAY_FIELDS = ("target", "source", "weight", "numerator", "denominator")
MAX_DENSE_MEMBERS = 12  # the weights of a larger round take less memory as a sparse matrix
ROUND_OVERHEAD_ROWS = 100  # fixed cost of a `MixingMatrix`, in rows
MAX_NODES_WITHOUT_TRACE = 1000  # above this, separate matrices are analysed by iterations, which fail if mixing is slow
MAX_ROWS_WITHOUT_TRACE = 30_000  # up to this many rows in all rounds, separate matrices are fast enough


class RoundsOperator(NamedTuple):
    """Consecutive rounds as one operator. Each is a pair of its members and the weights among them."""

    rounds: Sequence[tuple[IntArray, Any]]

    def __matmul__(self, values: FloatArray) -> FloatArray:
        state = np.array(values, dtype=np.float64, order="C")
        for members, weights in self.rounds:
            if len(members) > 1:
                state[members] = weights.dot(state.take(members, 0))
        return state


@dataclass(frozen=True, eq=False, repr=False)
class Trace(PickledWithoutCaches, Sequence[MixingMatrix]):
    """Rounds whose rows or columns sum to 1. A whole mixing matrix is built only when it is indexed.

    Attributes
    ----------
    blocks
        Block-diagonal matrices, each of consecutive rounds. Their rows are numbered one after the other.
    members
        The node of each row.
    starts
        The first row of each round, and then the number of rows.

    Examples
    --------
    >>> trace = Trace.of([MixingMatrix.from_matrix([[1, 0, 0], [0, 0.5, 0.5], [0, 0.5, 0.5]])] * 2)
    >>> trace.members.tolist(), trace[1].nonzeros, (trace.operator() @ [0, 2, 4]).tolist()
    ([1, 2, 1, 2], 5, [0.0, 3.0, 3.0])
    """

    nodes: int
    blocks: Sequence[MixingMatrix]
    members: IntArray
    starts: IntArray
    labels: tuple[int | str, ...] | None = None

    @staticmethod
    def is_worthwhile(nodes: int, rounds: int) -> bool:
        """Return whether there are so many rounds or nodes that a trace saves time."""
        if rounds <= 1:
            return False
        return nodes > MAX_NODES_WITHOUT_TRACE or rounds * (nodes + ROUND_OVERHEAD_ROWS) > MAX_ROWS_WITHOUT_TRACE

    @classmethod
    def of(cls, rounds: Sequence[MixingMatrix]) -> Trace:
        """Convert a sequence of rounds to a trace, by dropping the rows of idle nodes."""
        if isinstance(rounds, Trace):
            return rounds
        nodes = rounds[0].nodes
        blocks = []
        members = []
        for _, group in groupby(rounds, key=lambda W: W.is_exact):
            diagonal = block_diagonal(list(group))
            is_mixing_entry = (diagonal.target != diagonal.source) | (diagonal.weight != 1)
            rows = member_rows(
                nodes, diagonal.nodes // nodes, diagonal.target[is_mixing_entry], diagonal.source[is_mixing_entry]
            )
            is_member_entry = np.isin(diagonal.target, rows)
            target, source = rows.searchsorted((diagonal.target[is_member_entry], diagonal.source[is_member_entry]))
            blocks.append(diagonal.between(len(rows), target, source, is_member_entry))
            members.append(rows)
        return cls.from_blocks(nodes, blocks, members)

    @classmethod
    def from_blocks(cls, nodes: int, blocks: Sequence[MixingMatrix], rows: Sequence[IntArray]) -> Trace:
        """Join block-diagonal matrices, given the `member_rows` of each."""
        sizes = np.concatenate([[0], *(np.bincount(block_rows // nodes) for block_rows in rows)])
        return cls(nodes, blocks, np.concatenate(rows) % nodes, sizes.cumsum())

    def __len__(self) -> int:
        return len(self.starts) - 1

    @overload
    def __getitem__(self, t: int) -> MixingMatrix: ...

    @overload
    def __getitem__(self, t: slice) -> tuple[MixingMatrix, ...]: ...

    def __getitem__(self, t: int | slice) -> MixingMatrix | tuple[MixingMatrix, ...]:
        if isinstance(t, slice):
            return tuple(self[k] for k in range(len(self))[t])
        W = self._built[t]
        if W is None:
            W = self._built[t] = self._build_round_matrix(t % len(self))
        return W

    @cached_property
    def _built(self) -> list[MixingMatrix | None]:
        return [None] * len(self)

    @cached_property
    def _block_starts(self) -> IntArray:
        return np.cumsum([0, *(W.nodes for W in self.blocks)])

    def _build_round_matrix(self, t: int) -> MixingMatrix:
        """Build the full mixing matrix of round t, in which idle nodes have the self weight 1."""
        k = int(self._block_starts.searchsorted(self.starts[t], side="right")) - 1
        W = self.blocks[k]
        entries = slice(*W.target.searchsorted(self.starts[t : t + 2] - self._block_starts[k]))
        members = self.members[self._block_starts[k] :]
        idle = np.delete(np.arange(self.nodes), self.members[self.starts[t] : self.starts[t + 1]])
        ends = [np.concatenate((members[rows[entries]], idle)) for rows in (W.target, W.source)]
        order = np.argsort(ends[0] * self.nodes + ends[1])
        ones = np.ones_like(idle)
        weights = [np.concatenate((part[entries], ones)) for part in _weight_arrays(W)]
        arrays: dict[str, Any] = dict(
            zip(MATRIX_ARRAY_FIELDS, (array[order] for array in (*ends, *weights)), strict=False)
        )
        for array in arrays.values():
            array.flags.writeable = False
        return MixingMatrix(self.nodes, labels=self.labels, **arrays)

    @cached_property
    def whole(self) -> MixingMatrix:
        """All blocks as one matrix of floats."""
        return block_diagonal([MixingMatrix(W.nodes, W.target, W.source, W.weight) for W in self.blocks])

    @cached_property
    def round_of_row(self) -> IntArray:
        """The round to which each row belongs."""
        return np.arange(len(self)).repeat(np.diff(self.starts))

    def steps_with(self, weights: NDArray[Any]) -> list[tuple[IntArray, Any]]:
        """Return the members and the small matrix of each round, with `weights` as the entries of `whole`."""
        sizes = np.diff(self.starts)
        rounds = self.round_of_row[self.whole.target]
        row = self.whole.target - self.starts[rounds]
        column = self.whole.source - self.starts[rounds]
        pointers = self.whole.target.searchsorted(np.arange(self.whole.nodes + 1))
        # The dense matrices are views of one array, which is filled at once.
        is_dense = sizes <= MAX_DENSE_MEMBERS
        offsets = np.concatenate(([0], np.cumsum(is_dense * sizes**2)))
        dense = np.zeros(offsets[-1], dtype=weights.dtype)
        dense[(offsets[rounds] + row * sizes[rounds] + column)[is_dense[rounds]]] = weights[is_dense[rounds]]

        def round_matrix(first: int, size: int, offset: int) -> Any:
            if size <= MAX_DENSE_MEMBERS:
                return dense[offset : offset + size * size].reshape(size, size)
            row_pointers = pointers[first : first + size + 1]
            return sparse.csr_array(
                (
                    weights[row_pointers[0] : row_pointers[-1]],
                    column[row_pointers[0] : row_pointers[-1]],
                    row_pointers - row_pointers[0],
                ),
                (size, size),
            )

        layouts = zip(self.starts.tolist(), sizes.tolist(), offsets.tolist(), strict=False)
        return [
            (self.members[first : first + size], round_matrix(first, size, offset)) for first, size, offset in layouts
        ]

    @cached_property
    def steps(self) -> list[tuple[IntArray, Any]]:
        """The members of each round, and the weights among them."""
        return self.steps_with(self.whole.weight)

    def operator(self, start: int = 0, stop: int | None = None) -> RoundsOperator:
        """Return the rounds from `start` to before `stop` as one operator."""
        return RoundsOperator(self.steps[start:stop])

    @cached_property
    def product(self) -> FloatArray:
        """The dense product of all rounds. Do not modify it."""
        return self.operator() @ np.eye(self.nodes)

    def transposed(self) -> Trace:
        """Return the transposes of the rounds, in reverse order."""
        blocks = [W.between(W.nodes, W.nodes - 1 - W.source, W.nodes - 1 - W.target) for W in reversed(self.blocks)]
        return Trace(self.nodes, blocks, self.members[::-1].copy(), self.starts[-1] - self.starts[::-1])


def member_rows(nodes: int, rounds: int, target: IntArray, source: IntArray) -> IntArray:
    """Return the members of all rounds in order. They and the ends of the messages are numbered t * nodes + node."""
    silent_rounds = np.flatnonzero(np.bincount(target // nodes, minlength=rounds) == 0)
    return np.unique(np.concatenate((target, source, silent_rounds * nodes)))


def block_diagonal(matrices: Sequence[MixingMatrix]) -> MixingMatrix:
    """Put matrices on the diagonal of one. All or none of them must be exact."""
    first_rows = np.cumsum([0, *(W.nodes for W in matrices)])
    parts = ((W.target + k, W.source + k, *_weight_arrays(W)) for W, k in zip(matrices, first_rows, strict=False))
    arrays: list[Any] = [np.concatenate(arrays_of_field) for arrays_of_field in zip(*parts, strict=True)]
    return MixingMatrix(int(first_rows[-1]), *arrays)


def _weight_arrays(W: MixingMatrix) -> list[Any]:
    return [W.weight, W.numerator, W.denominator] if W.is_exact else [W.weight]


def stored_matrices(rounds: Sequence[MixingMatrix]) -> Sequence[MixingMatrix]:
    """Return matrices that have the sums, the signs, the symmetry and the messages of the rounds."""
    return rounds.blocks if isinstance(rounds, Trace) else rounds


def round_operators(rounds: Sequence[MixingMatrix]) -> Iterable[Any]:
    """Return operators that apply the rounds in turn. For a trace, each one changes a node about twice."""
    if not isinstance(rounds, Trace):
        return (W.operator for W in rounds)
    first_rounds = np.unique(rounds.round_of_row[:: 2 * rounds.nodes]).tolist()
    return (rounds.operator(start, stop) for start, stop in pairwise([*first_rounds, len(rounds)]))


def union_adjacency(rounds: Sequence[MixingMatrix], nodes: int) -> sparse.csr_array:
    """Return a matrix that is positive where a node (row) sends to another (column) in any round."""
    matrices = [rounds.whole] if isinstance(rounds, Trace) else rounds
    ends = np.hstack([np.stack((W.source, W.target))[:, W.weight != 0] for W in matrices])
    # Convert rows to nodes.
    ends = rounds.members[ends] if isinstance(rounds, Trace) else ends % nodes
    source, target = ends[:, ends[0] != ends[1]]
    return sparse.csr_array((np.ones(source.size), (source, target)), shape=(nodes, nodes))
