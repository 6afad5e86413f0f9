"""The samplers, which draw a round from the words of (seed, t). schedule/draws.md specifies the complete list.

Parameters are JSON values, and weights are exact. The order in which a function consumes its words is part of that
specification.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np

from topokit.errors import ScheduleError, prefixing_errors
from topokit.kinds.draws import Words
from topokit.kinds.faults import Mixing
from topokit.kinds.kind import found_value, fraction_of_text, means_within, round_of_parts, shortened
from topokit.matrix import INT64_MAX, IntArray, MixingMatrix


@dataclass(frozen=True)
class Sampler:
    """A named distribution over mixing matrices, from which random rounds are drawn.

    Attributes
    ----------
    sample
        ``sample(nodes, words, **parameters)`` draws a round.
    check
        ``check(nodes, **parameters)`` raises `ScheduleError` if the parameters are invalid.
    mixing
        Whether the rows, the columns or both sum to one.
    symmetric
        Whether every round is symmetric.
    """

    name: str
    sample: Callable[..., MixingMatrix]
    check: Callable[..., None]
    mixing: Mixing = "doubly-stochastic"
    symmetric: bool = True

    def checked(self, nodes: int, parameters: Mapping[str, Any]) -> dict[str, Any]:
        """Fill in the default parameters, validate them, and return them as JSON values."""
        signature = inspect.signature(self.sample).parameters
        defaults = {name: p.default for name, p in signature.items() if name not in ("nodes", "words")}
        unknown = sorted(set(parameters) - set(defaults))
        if unknown:
            raise ScheduleError(
                f'the sampler "{self.name}" has no parameter "{unknown[0]}"; known: {", ".join(defaults) or "none"}'
            )
        if nodes < 2:
            raise ScheduleError(f'the sampler "{self.name}" draws peers, and needs at least 2 nodes, got {nodes}')
        complete = {name: _to_json_value(value) for name, value in {**defaults, **parameters}.items()}
        with prefixing_errors(f'the sampler "{self.name}"', ScheduleError):
            self.check(nodes, **complete)
        return complete


def _to_json_value(value: Any) -> Any:
    if isinstance(value, Fraction):
        return str(value)
    if isinstance(value, (np.generic, np.ndarray)):
        return value.tolist()
    if isinstance(value, (list, tuple, range)):
        return [_to_json_value(item) for item in value]
    return value


def decimal_to_fraction(value: Any) -> Fraction:
    """Convert a number to the exact value of its shortest decimal form: 0.53 is 53/100. Strings may be fractions."""
    if isinstance(value, bool) or not isinstance(value, (int, float, str)):
        raise ValueError("not a number")
    return fraction_of_text(str(value))


def _check_integer_range(name: str, value: Any, low: int, high: int, nodes: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        wanted = f"{low}" if low == high else f"an integer from {low} to {high}"
        raise ScheduleError(f"{name} is {found_value(value)}; expected {wanted}, for {nodes} nodes")


def _check_peers(nodes: int, peers: Any) -> None:
    _check_integer_range("peers", peers, 1, nodes - 1, nodes)


def _check_size(nodes: int, size: Any) -> None:
    _check_integer_range("size", size, 2, nodes, nodes)


def _check_shift(nodes: int, eta: Any, shifts: Any) -> None:
    try:
        share = decimal_to_fraction(eta)
    except ValueError:
        raise ScheduleError(f'eta is {found_value(eta)}; expected a number or a fraction such as "1/2"') from None
    if not 0 < share <= 1:
        raise ScheduleError(f"eta is {shortened(str(share))}; expected a number above 0 and at most 1")
    if share.denominator * nodes > INT64_MAX:
        raise ScheduleError(
            f"eta is {shortened(str(share))}; expected a fraction with a smaller denominator, so that the exact "
            f"weights for {nodes} nodes fit into 64 bits"
        )
    if shifts is None:
        return
    if not isinstance(shifts, list) or not shifts:
        raise ScheduleError(f"shifts is {found_value(shifts)}; expected a list of integers, or none for all shifts")
    for k, shift in enumerate(shifts):
        _check_integer_range(f"shifts[{k}]", shift, 1, nodes - 1, nodes)


def matching(nodes: int, words: Words, peers: int = 1) -> MixingMatrix:
    """Draw a round from `peers` independent random matchings. If n is odd, each matching leaves one node out.

    The round is W = (I + sum_m P_m) / (peers + 1), where P_m is the permutation that swaps the pairs of matching m.
    """
    all_nodes = np.arange(nodes)
    sources = [all_nodes]
    for _ in range(peers):
        pairs = words.permutation(nodes)[: nodes - nodes % 2].reshape(-1, 2)
        partner = all_nodes.copy()
        partner[pairs] = pairs[:, ::-1]
        sources.append(partner)
    cell, counts = np.unique(np.tile(all_nodes * nodes, peers + 1) + np.concatenate(sources), return_counts=True)
    return MixingMatrix.from_quotients(nodes, cell // nodes, cell % nodes, counts, peers + 1)


def groups(nodes: int, words: Words, size: int = 2) -> MixingMatrix:
    """Draw a round in which random groups of `size` nodes average exactly. The last group may be smaller."""
    order = words.permutation(nodes)
    nodes_in_full_groups = nodes - nodes % size
    return round_of_parts(
        nodes,
        means_within(order[:nodes_in_full_groups].reshape(-1, size)) + means_within(order[None, nodes_in_full_groups:]),
    )


def _draw_shift(nodes: int, words: Words, shifts: Sequence[int] | None) -> int:
    if shifts is None:
        return 1 + words.below(nodes - 1)
    return shifts[words.below(len(shifts))]


def equidyn_peer_weight(nodes: int, eta: Any) -> Fraction:
    """Return the weight of the peer in EquiDyn, eta (n - 1) / n."""
    return decimal_to_fraction(eta) * Fraction(nodes - 1, nodes)


def _equidyn_round(nodes: int, target: IntArray, source: IntArray, eta: Any) -> MixingMatrix:
    """Return the round in which each target mixes its own value with its source's, using EquiDyn's peer weight."""
    share = equidyn_peer_weight(nodes, eta)
    return round_of_parts(nodes, [(target, source, share), (target, target, 1 - share)])


def shift(nodes: int, words: Words, eta: str | float = "1/2", shifts: Sequence[int] | None = None) -> MixingMatrix:
    """Draw a round of OD-EquiDyn, in which node i receives from node i + u (mod n) for a random shift u.

    The received value has the weight eta (n - 1) / n, and the node's own value has the rest.
    """
    all_nodes = np.arange(nodes)
    return _equidyn_round(nodes, all_nodes, (all_nodes + _draw_shift(nodes, words, shifts)) % nodes, eta)


def greedy_shift_matching(nodes: int, shift: int, start: int) -> IntArray:
    """Return a greedy matching of nodes that are `shift` apart, shape (pairs, 2).

    For i = start, start + 1, ... (mod n), node i is paired with node i + shift if both are still unmatched.
    """
    free = bytearray(b"\1") * nodes
    pairs = []
    for i in (*range(start, nodes), *range(start)):
        j = i + shift
        if j >= nodes:
            j -= nodes
        if free[i] and free[j]:
            free[i] = free[j] = 0
            pairs.append((i, j))
    return np.array(pairs, dtype=np.int64).reshape(-1, 2)


def shift_matching(
    nodes: int, words: Words, eta: str | float = "1/2", shifts: Sequence[int] | None = None
) -> MixingMatrix:
    """Draw a round of OU-EquiDyn: a matching from `greedy_shift_matching`, with a random shift and a random start.

    Each matched node gives its partner's value the weight eta (n - 1) / n.
    """
    step = _draw_shift(nodes, words, shifts)
    pairs = greedy_shift_matching(nodes, step, words.below(nodes))
    return _equidyn_round(nodes, pairs.T.ravel(), pairs[:, ::-1].T.ravel(), eta)


def epidemic(nodes: int, words: Words, peers: int = 1) -> MixingMatrix:
    """Draw a directed graph in which every node sends to and receives from `peers` others, with equal weights."""
    order = words.permutation(nodes)
    offsets = np.concatenate(([0], 1 + words.permutation(nodes - 1, peers)))
    source = order[(np.arange(nodes)[:, None] + offsets) % nodes]
    return MixingMatrix.from_quotients(nodes, np.repeat(order, peers + 1), source, 1, peers + 1)


def epidemic_local(nodes: int, words: Words, peers: int = 1) -> MixingMatrix:
    """Draw a round in which every node sends to `peers` random others, and averages its value with all it receives."""
    all_nodes = np.arange(nodes)
    chosen = np.array([words.permutation(nodes - 1, peers) for _ in range(nodes)])
    receivers = np.where(chosen >= all_nodes[:, None], chosen + 1, chosen)  # skip the sender's own number
    target = np.concatenate((all_nodes, receivers.ravel()))
    source = np.concatenate((all_nodes, np.repeat(all_nodes, peers)))
    denominators = np.bincount(target, minlength=nodes)[target]
    return MixingMatrix.from_quotients(nodes, target, source, 1, denominators)


SAMPLERS: dict[str, Sampler] = {
    sampler.name: sampler
    for sampler in (
        Sampler("matching", matching, _check_peers),
        Sampler("groups", groups, _check_size),
        Sampler("shift", shift, _check_shift, symmetric=False),
        Sampler("shift-matching", shift_matching, _check_shift),
        Sampler("epidemic", epidemic, _check_peers, symmetric=False),
        Sampler("epidemic-local", epidemic_local, _check_peers, mixing="row-stochastic", symmetric=False),
    )
}
