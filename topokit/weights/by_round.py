"""Weights for links that change by round. A round may be disconnected or empty: idle nodes keep their values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from topokit.errors import GraphError, prefixing_errors
from topokit.graphs.links import WeightedEdges
from topokit.graphs.message_lists import Messages
from topokit.matrix import IntArray, MixingMatrix
from topokit.matrix.trace import Trace, member_rows
from topokit.registry import WEIGHTS
from topokit.system.sizes import TRACE_NODE_ROUNDS_LIMIT
from topokit.weights.given import matrix_of_edges

ROUNDS_PER_BATCH = 1000  # the rounds that get their weights at once


def rules_for_rounds() -> list[str]:
    """Return the names of the rules that need no connected graph."""
    return [name for scope in ("edge", "round") for name, rule in WEIGHTS.items() if rule.scope == scope]


def weighted_rounds(
    nodes: int, rounds: Sequence[WeightedEdges], rule: str, *, directed: bool
) -> Sequence[MixingMatrix]:
    """Apply a rule to the edges of each round.

    Examples
    --------
    >>> print(*weighted_rounds(3, [[(0, 1, None)]], "metropolis-hastings", directed=False)[0].fractions())
    1/2 1/2 1/2 1/2 1
    """
    entry = WEIGHTS[rule]
    if entry.scope is None and entry.optimise is None:
        raise GraphError(
            f"{rule} weights were registered without a scope; for several rounds, pass scope='round' to @weighting, "
            "and read the graph with topokit.graphs.message_lists.messages_of"
        )
    if rule not in rules_for_rounds():
        raise GraphError(
            f"{rule} weights need one fixed graph; for several rounds, use {', '.join(rules_for_rounds())}, "
            "or the optimal weights fdla or fmmc"
        )
    TRACE_NODE_ROUNDS_LIMIT.check(nodes * len(rounds))
    if entry.scope == "edge":
        batches = (rounds[first : first + ROUNDS_PER_BATCH] for first in range(0, len(rounds), ROUNDS_PER_BATCH))
        parts = (part for batch in batches for part in _weight_rounds_as_one_graph(nodes, batch, rule, directed))
        return Trace.from_blocks(nodes, *zip(*parts, strict=True))
    matrices = []
    for t, edges in enumerate(rounds):
        with prefixing_errors(f"round {t}", GraphError):
            if rule == "given":
                matrices.append(matrix_of_edges(nodes, edges, directed))
            else:
                matrices.append(entry.build(_messages_of_rounds(nodes, [edges], directed)))
    return matrices


def _weight_rounds_as_one_graph(
    nodes: int, rounds: Sequence[WeightedEdges], rule: str, directed: bool
) -> Iterator[tuple[MixingMatrix, IntArray]]:
    """Weight rounds as the disjoint parts of one graph without idle nodes. Yield the matrix and its `member_rows`.

    If a round has no exact weights, the rounds are split, so that the others still get theirs.
    """
    _, target, source, _ = _messages_of_rounds(nodes, rounds, directed)
    rows = member_rows(nodes, len(rounds), target, source)
    W = WEIGHTS[rule].build(Messages(len(rows), rows.searchsorted(target), rows.searchsorted(source), directed))
    if W.is_exact or len(rounds) == 1:
        yield W, rows
    else:
        middle = len(rounds) // 2
        yield from _weight_rounds_as_one_graph(nodes, rounds[:middle], rule, directed)
        yield from _weight_rounds_as_one_graph(nodes, rounds[middle:], rule, directed)


def _messages_of_rounds(nodes: int, rounds: Sequence[WeightedEdges], directed: bool) -> Messages:
    """Return the messages without duplicates and self-loops. Node u of round t has the number t * nodes + u."""
    size = nodes * len(rounds)
    # Each message is encoded as one integer, source * size + target, so that `np.unique` can remove duplicates.
    keys = [(t * nodes + u) * size + t * nodes + v for t, edges in enumerate(rounds) for u, v, _ in edges if u != v]
    encoded = np.array(keys, dtype=np.int64)
    if not directed:
        encoded = np.concatenate((encoded, encoded % size * size + encoded // size))
    source, target = np.divmod(np.unique(encoded), size)
    return Messages(size, target, source, directed)
