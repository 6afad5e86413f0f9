"""The topology ``euclid``, whose rounds `topokit.constructions.euclid` builds and explains."""

from __future__ import annotations

from topokit.constructions.euclid import euclid_rounds, plan_rounds
from topokit.matrix import MixingMatrix
from topokit.registry import Promise, topology


@topology(
    "euclid",
    "sequence",
    summary="pairwise exchanges that average exactly for every n; never needs more rounds than base-2",
    source="topokit: generalised from the results of its searches",
    degree="1",
    period="log2 n to about 1.44 log2 n",
    exact="always",
    promise=lambda nodes: Promise(degree=1, period=len(plan_rounds(nodes)), exact=True),
)
def euclid_sequence(nodes: int) -> tuple[MixingMatrix, ...]:
    """Build one period of the shortest Euclid sequence.

    The rounds are symmetric, with one peer per node (one node is idle if n is odd) and weights up to 1/2. Their product
    is J. They do not commute, so the period must start at round 0.

    The period has log2 n rounds for powers of two, and up to about 1.44 log2 n rounds otherwise. In comparison, base-2
    needs up to 2 log2 n rounds: 11 instead of 8 for 100 nodes.
    """
    return euclid_rounds(nodes)
