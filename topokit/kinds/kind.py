"""The base class of all kinds of schedules, and helpers that validate input and build rounds."""

from __future__ import annotations

import operator
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from fractions import Fraction
from types import MappingProxyType
from typing import Any, ClassVar, Protocol, TypeAlias

import numpy as np
from scipy import sparse

from topokit.errors import ScheduleError
from topokit.kinds.faults import Mixing, find_property_violation
from topokit.matrix import INT64_MAX, IntArray, MixingMatrix
from topokit.matrix.traffic import MessageList, Traffic, count_traffic, messages_of_matrix
from topokit.text.frames import align_frames_by_name

Number: TypeAlias = Fraction | float

MIN_MAGNITUDE = 1e-100  # the smallest nonzero magnitude that is accepted
NUMBER_PATTERN = re.compile(r"[+-]?[0-9.]{1,40}(/[0-9]{1,40}|[eE][+-]?[0-9]{1,2})?")


def _serialize_weights(W: MixingMatrix, part: slice) -> list[Any]:
    weights: list[Any] = W.weight[part].tolist()
    if W.numerator is not None and W.denominator is not None:
        fractions = zip(W.numerator[part].tolist(), W.denominator[part].tolist(), strict=True)
        weights = [str(p) if q == 1 else f"{p}/{q}" for p, q in fractions]
    return weights


# The arrays of equal length that store a round in a file. Each function returns a slice of one array, so that large
# rounds can be processed in chunks.
ROUND_FIELD_SERIALIZERS: dict[str, Callable[[MixingMatrix, slice], list[Any]]] = {
    "target": lambda W, part: W.target[part].tolist(),
    "source": lambda W, part: W.source[part].tolist(),
    "weight": _serialize_weights,
}


def round_definition(W: MixingMatrix) -> dict[str, Any]:
    """Return the file fields of a round other than its entries: its null filter if it has one, otherwise nothing."""
    if W.filter is None:
        return {}
    return {"filter": {"shift": W.filter.shift, "turn": str(W.filter.turn)}}


def round_content(W: MixingMatrix) -> dict[str, Any]:
    """Return a round as it is stored in a schedule file."""
    return {name: values(W, slice(None)) for name, values in ROUND_FIELD_SERIALIZERS.items()} | round_definition(W)


RoundEncoder: TypeAlias = Callable[[MixingMatrix], dict[str, Any]]


class Kind(ABC):
    """Base class of the rules that generate the rounds of a schedule.

    Attributes
    ----------
    name : str
        The ``kind`` of the file.
    nodes : int
        Number of nodes n.
    copies : int
        Number of states that each node keeps. Rounds act on copies * n rows: row c * n + i is copy c of node i.
    mixing : {"doubly-stochastic", "column-stochastic", "row-stochastic", "push-pull"}
        Which sums equal one in every round: rows and columns; only columns (push-sum); only rows; or, for two copies
        that do not mix, the rows of the first (pull) and the columns of the second (push).
    remarks : mapping
        Additional results of the builder, such as optimality bounds, as JSON values for the provenance.
    is_black_box : bool
        Whether the rounds can be known only by drawing them, as those of a user's function. Their metrics are then
        estimated from a sample, and a later round may differ from all that were checked.
    """

    name: ClassVar[str]
    is_black_box: ClassVar[bool] = False
    nodes: int
    copies: int
    mixing: Mixing
    remarks: Mapping[str, Any] = MappingProxyType({})

    @property
    def period(self) -> int | None:
        """Number of rounds after which the schedule repeats; None for random schedules."""
        return None

    @property
    def without_failures(self) -> Kind:
        """The rule to which failures were added, or else this rule."""
        return self

    @property
    def can_be_saved(self) -> bool:
        """Whether `content` determines all rounds, so that a file can hold them and a hash identifies them."""
        return not self.without_failures.is_black_box

    @abstractmethod
    def round(self, t: int) -> MixingMatrix:
        """Return the mixing matrix of round t, for any t >= 0."""

    def stacked(self, rounds: Sequence[int]) -> sparse.csr_array:
        """Return the matrices of many rounds, one above the other."""
        return sparse.csr_array(sparse.vstack([self.round(t).to_csr() for t in rounds]))

    def violates(self, what: str) -> bool:
        """Return whether the rounds are known to lack a property, such as "symmetric" or "nonnegative"."""
        return find_property_violation(self.connections() or (), what) is not None

    def find_late_asymmetry(self, t: int, W: MixingMatrix) -> str | None:
        """Describe an asymmetry in round t that `violates` could not foresee. Only a black box can have one."""
        return None

    def phases(self, t: int) -> list[MessageList]:
        """Return the messages of round t, grouped into phases that run one after the other."""
        return [messages_of_matrix(self.round(t), self.copies)]

    def messages(self, t: int) -> int:
        """Count the vectors that nodes send to others in round t."""
        return int(self.sent(t).sum())

    def sent(self, t: int) -> IntArray:
        """Count the vectors that each node sends to others in round t."""
        return self.traffic(t).sent

    def traffic(self, t: int) -> Traffic:
        """Count the peers and the messages of each node in round t."""
        return count_traffic(self.round(t), self.copies)

    @abstractmethod
    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return the file fields specific to this kind as JSON values. `encode` serializes each round."""

    @abstractmethod
    def connections(self) -> Sequence[MixingMatrix] | None:
        """Return matrices whose union graph has the same connectivity as the rounds in the long run.

        Returns None if the kind connects all nodes by construction.
        """


class HasRule(Protocol):
    """Protocol for `topokit.Schedule`, used by the modules that cannot import it."""

    @property
    def rule(self) -> Kind:
        """The rule that generates the rounds."""


def shortened(text: str) -> str:
    """Truncate a text for a message to at most 60 characters."""
    if len(text) <= 60:
        return text
    return text[:57] + "..."


def found_value(value: Any) -> str:
    """Return the truncated repr of a value, for an error message."""
    try:
        return shortened(repr(value))
    except ValueError:  # Python does not write out integers of more than 4300 digits
        return "a number of thousands of digits"


def fraction_of_text(text: str) -> Fraction:
    """Parse a fraction ("1/3") or a decimal number ("0.5", "5e-1") exactly. Raise `ValueError` if it is too long."""
    if not NUMBER_PATTERN.fullmatch(text):  # Fraction would expand "1e-99999999" to all its digits
        raise ValueError("not a number, or too many digits")
    try:
        return Fraction(text)
    except ZeroDivisionError as error:
        raise ValueError("division by zero") from error


def number(value: Any, what: str) -> Number:
    """Validate and return a finite number. A `Fraction` or a string such as "1/3" stays exact."""
    try:
        if isinstance(value, str):
            result: Number = fraction_of_text(value)
        elif isinstance(value, Fraction):
            result = Fraction(value)
        elif isinstance(value, (int, np.integer)):
            result = Fraction(int(value))
        else:
            result = float(value)
        if not isinstance(value, bool) and (result == 0 or MIN_MAGNITUDE <= abs(float(result)) <= 1 / MIN_MAGNITUDE):
            return result
    except (TypeError, ValueError, OverflowError):
        pass
    raise ScheduleError(
        f'{what} is {found_value(value)}; expected a number (of magnitude 1e-100 to 1e100) or a fraction such as "1/3"'
    )


def probabilities_of(values: Iterable[Any]) -> tuple[Number, ...]:
    """Validate and return numbers from 0 to 1."""
    probabilities = tuple(number(value, f"probabilities[{k}]") for k, value in enumerate(values))
    for k, p in enumerate(probabilities):
        if not 0 <= p <= 1:
            raise ScheduleError(f"probabilities[{k}] is {shortened(str(p))}; expected a probability, 0 to 1")
    return probabilities


def one_each(**lists: Sequence[Any]) -> None:
    """Raise `ScheduleError` if the lists are empty or differ in length."""
    lengths = {len(values) for values in lists.values()}
    if len(lengths) > 1 or 0 in lengths:
        counts = " and ".join(f"{len(values)} {name}" for name, values in lists.items())
        raise ScheduleError(f"there are {counts}; expected equally many of each, and at least one")


def number_content(value: Number) -> str | float:
    """Return a number as it is stored in a file: a fraction becomes a string in lowest terms."""
    return str(value) if isinstance(value, Fraction) else value


def is_matrix(what: Any) -> bool:
    """Return whether `what` is a single matrix, which may be a list of rows, and not a sequence of matrices."""
    if isinstance(what, list | tuple):
        if not what:
            return False
        row = what[0]
        if getattr(row, "ndim", 0) == 1:
            return True
        # In a list of matrices, the first item would begin with a row, and not with a number.
        return isinstance(row, list | tuple) and not any(map(np.ndim, row[:1]))
    if isinstance(what, np.ndarray) and what.ndim == 1:
        return what.dtype.kind not in "OU"  # an array of objects or strings lists several things
    return not isinstance(what, Iterable) or getattr(what, "ndim", 3) != 3


def rounds_of(rounds: Any, what: str = "") -> tuple[MixingMatrix, ...]:
    """Validate and return rounds of equal size; a single matrix is one round. `what` is the prefix of errors."""
    items: Any = [rounds] if is_matrix(rounds) else rounds
    matrices = tuple(map(MixingMatrix.from_matrix, align_frames_by_name(list(items))))
    if not matrices:
        raise ScheduleError(f"{what}a schedule needs at least one round, found none")
    for t, W in enumerate(matrices):
        if W.nodes != matrices[0].nodes:
            raise ScheduleError(
                f"{what}round {t} has {W.nodes} nodes, but round 0 has {matrices[0].nodes}; expected the same "
                "number of nodes in all rounds"
            )
    return matrices


def require_enough_edges(nodes: int, edges: int) -> None:
    """Raise if there are too few edges to connect the nodes. This runs before memory for n nodes is allocated."""
    if edges < nodes - 1:
        raise ScheduleError(
            f"the graph is disconnected: {nodes} nodes need at least {nodes - 1} edges, and there are {edges}"
        )


def edge_array(nodes: int, edges: Iterable[Any], what: str) -> IntArray:
    """Validate undirected edges, and return them in the given order as shape (m, 2), with the smaller node first."""
    seen: dict[tuple[int, int], int] = {}
    for k, edge in enumerate(edges):
        try:
            u, v = sorted(map(operator.index, edge))
        except (TypeError, ValueError):
            u = v = -1
        if not 0 <= u < v < nodes:
            raise ScheduleError(f"{what}[{k}] is {found_value(edge)}; expected two different nodes of 0 to {nodes - 1}")
        if seen.setdefault((u, v), k) != k:
            raise ScheduleError(f"{what}[{k}] joins {u} and {v}, which are already joined; expected each edge once")
    return np.array(list(seen), dtype=np.int64).reshape(-1, 2)


def matrix_of_entries(nodes: int, entries: dict[tuple[int, int], Fraction | float]) -> MixingMatrix:
    """Build a matrix from a dict of weights by (target, source). It is exact if all weights are 64-bit fractions."""
    target, source = np.array(list(entries), dtype=np.int64).reshape(-1, 2).T
    fractions = [w for w in entries.values() if isinstance(w, Fraction)]
    are_all_fractions = len(fractions) == len(entries)
    if are_all_fractions and all(max(abs(w.numerator), w.denominator) <= INT64_MAX for w in fractions):
        return MixingMatrix.from_fractions(nodes, target, source, fractions)
    return MixingMatrix.from_entries(nodes, target, source, [float(w) for w in entries.values()])


def pair_averages(nodes: int, edges: IntArray, weight: Number) -> MixingMatrix:
    """Return the mixing matrix I - weight L, where L is the Laplacian of the edges.

    Each node moves the fraction `weight` of the way towards each of its neighbours.
    """
    degree = np.bincount(edges.ravel(), minlength=nodes)
    all_nodes = np.arange(nodes)
    target = np.concatenate((edges[:, 0], edges[:, 1], all_nodes))
    source = np.concatenate((edges[:, 1], edges[:, 0], all_nodes))
    if isinstance(weight, Fraction) and max(weight.numerator * nodes, weight.denominator) <= INT64_MAX:
        p, q = weight.numerator, weight.denominator
        numerators = np.concatenate((np.full(2 * len(edges), p), q - p * degree))
        keep = numerators != 0
        return MixingMatrix.from_quotients(nodes, target[keep], source[keep], numerators[keep], q)
    values = np.concatenate((np.full(2 * len(edges), float(weight)), 1 - float(weight) * degree))
    keep = values != 0
    return MixingMatrix.from_entries(nodes, target[keep], source[keep], values[keep])


# Target nodes, their source nodes, and the weight of all these entries.
EntryBlock: TypeAlias = tuple[Any, Any, Fraction]


def means_within(groups: IntArray) -> list[EntryBlock]:
    """Return the entries with which each group of nodes averages exactly, as input for `round_of_parts`.

    Each row of `groups` lists the nodes of one group.
    """
    if not groups.size:
        return []
    return [(groups[:, :, None], groups[:, None, :], Fraction(1, groups.shape[1]))]


def round_of_parts(nodes: int, parts: Iterable[EntryBlock]) -> MixingMatrix:
    """Build an exact mixing matrix from (targets, sources, weight) triples.

    Nodes that are not a target in any triple keep their value.
    """
    targets, sources, weights = [], [], []
    for target, source, weight in parts:
        if weight:
            target, source = np.broadcast_arrays(target, source)
            targets.append(target)
            sources.append(source)
            weights.append(weight)
    receivers = np.concatenate([target.ravel() for target in targets])
    idle = np.flatnonzero(np.bincount(receivers, minlength=nodes) == 0)
    targets.append(idle)
    sources.append(idle)
    weights.append(Fraction(1))
    lengths = [target.size for target in targets]
    return MixingMatrix.from_quotients(
        nodes,
        np.concatenate([target.ravel() for target in targets]),
        np.concatenate([source.ravel() for source in sources]),
        np.repeat([weight.numerator for weight in weights], lengths),
        np.repeat([weight.denominator for weight in weights], lengths),
    )
