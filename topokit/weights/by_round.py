"""Weights for links that change by round. A round may be disconnected or empty: idle nodes keep their values."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from topokit.errors import GraphError, located
from topokit.graphs.links import Edges
from topokit.graphs.messages import Messages
from topokit.matrix import MixingMatrix
from topokit.registry import WEIGHTS
from topokit.sizes import TRACE_NODES
from topokit.weights.given import matrix_of_edges

RULES = (  # the rules that need no connected graph
    *("metropolis-hastings", "metropolis-boyd", "max-degree", "max-degree-plus-one", "uniform", "neighbour-mean"),
    *("balanced", "push-sum", "given"),
)


def weighted_rounds(nodes: int, rounds: Sequence[Edges], rule: str, *, directed: bool) -> list[MixingMatrix]:
    """Apply a rule to the edges of each round.

    Examples
    --------
    >>> print(*weighted_rounds(3, [[(0, 1, None)]], "metropolis-hastings", directed=False)[0].fractions())
    1/2 1/2 1/2 1/2 1
    """
    if rule not in RULES:
        raise GraphError(f"{rule} weights need one fixed graph; for several rounds, use {', '.join(RULES)} or fmmc")
    TRACE_NODES.check(nodes * len(rounds))
    matrices = {}  # rounds with the same edges share one matrix
    for t, edges in enumerate(rounds):
        if tuple(edges) in matrices:
            continue
        with located(f"round {t}", GraphError):
            if rule == "given":
                matrices[tuple(edges)] = matrix_of_edges(nodes, edges, directed)
            else:
                matrices[tuple(edges)] = WEIGHTS[rule].build(_messages(nodes, edges, directed))
    return [matrices[tuple(edges)] for edges in rounds]


def _messages(nodes: int, edges: Edges, directed: bool) -> Messages:
    """Return the messages of a round, without duplicates and self-loops."""
    pairs = {u * nodes + v for u, v, _ in edges if u != v}
    if not directed:
        pairs |= {v * nodes + u for u, v, _ in edges if u != v}
    source, target = np.divmod(np.array(sorted(pairs), dtype=np.int64), nodes)
    return Messages(nodes, target, source, directed)
