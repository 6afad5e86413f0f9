"""Weights with which training diverges if each node keeps its own momentum.

A node with a negative self weight overshoots its peers in every round, and SGD's momentum pushes it further in the next
step. Laplacian and SDP weights give such a weight to hubs. The smallest eigenvalue does not predict this: a ring trains
well at -0.97, and a star diverges at -0.85. Plain SGD, Adam, shared momentum and scaled weights are not affected.

The trainer repairs such weights with `shrink_hub_edges`. Scaling all weights towards the identity would also stop the
divergence, but it slows the mixing in the rest of the graph.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy import sparse

from topokit.convergence.stability import scale_towards_identity, step_amplifies_error
from topokit.convergence.steps import guaranteed_round_sequences
from topokit.kinds import Cyclic, Kind, Sampled, Teleport
from topokit.kinds.faults import find_property_violation
from topokit.kinds.steps import LazyMatrixProduct
from topokit.matrix import MixingMatrix
from topokit.node_names import NodeNames
from topokit.spectral import is_symmetric

# With the momentum 0.9 and the trainer's default rate, small classifiers diverge only below this self weight.
MIN_STABLE_SELF_WEIGHT = -0.4
STABLE_WEIGHTS = "fmmc"  # they are never negative, and replace default weights that would diverge
WEIGHT_DIGITS = 6  # weights are rounded, so that all machines and solvers judge a weight of -0.4 alike


class SelfWeight(NamedTuple):
    """The weight that a node gives to its own model in a step."""

    weight: float
    node: int


def unstable_self_weight(rule: Kind, rounds_per_step: int = 1) -> SelfWeight | None:
    """Return the lowest self weight of any step, if it is below `MIN_STABLE_SELF_WEIGHT`.

    Steps that amplify errors are left out: they can diverge with any optimizer, and have `amplification_warning`.

    Examples
    --------
    >>> from topokit import design
    >>> star = design("star", 12, weights="laplacian").rule
    >>> unstable_self_weight(star)
    SelfWeight(weight=-0.692308, node=0)
    >>> unstable_self_weight(star, 2), unstable_self_weight(design("grid", 12, weights="laplacian").rule)
    (None, None)
    """
    if isinstance(rule, Teleport):
        of_teams = (unstable_self_weight(Cyclic(team.rounds)) for team in rule.teams)
        return min(filter(None, of_teams), default=None)
    reliable = rule.without_failures
    if not isinstance(reliable, Cyclic | Sampled) or reliable.copies > 1:
        return None
    if find_property_violation(reliable.rounds, "nonnegative") is None:
        return None
    lowest = min(map(_self_weight_of_step, guaranteed_round_sequences(rule, rounds_per_step)))
    if lowest.weight >= MIN_STABLE_SELF_WEIGHT or step_amplifies_error(rule, rounds_per_step):
        return None
    return lowest


def describe_unstable_self_weight(rule: Kind, names: NodeNames, rounds_per_step: int = 1) -> str:
    """Name the node whose self weight can make training diverge, or return an empty string if there is none.

    Examples
    --------
    >>> from topokit import design
    >>> describe_unstable_self_weight(design("star", 8, weights="laplacian").rule, NodeNames(8, "abcdefgh"))
    "node a has the self weight -0.56, so training with SGD's momentum can diverge"
    """
    lowest = unstable_self_weight(rule, rounds_per_step)
    if lowest is None:
        return ""
    if isinstance(rule, Teleport):  # the weight belongs to a model, which moves between the nodes
        node = "an active node"
    else:
        node = f"node {names.display_names()[lowest.node]}"
    return f"{node} has the self weight {lowest.weight:.2f}, so training with SGD's momentum can diverge"


def shrink_hub_edges(matrix: MixingMatrix) -> MixingMatrix:
    """Shrink the edges of the nodes whose positive edge weights add up to more than 1, so no self weight is negative.

    Each edge is divided by the larger of its two ends' sums, if that exceeds 1. The sums of the rows and the columns do
    not change. That needs a symmetric matrix, so any other one is scaled towards the identity as a whole.

    Examples
    --------
    >>> shrink_hub_edges(MixingMatrix.from_matrix([[-0.5, 0.75, 0.75], [0.75, 0.25, 0], [0.75, 0, 0.25]])).to_dense()
    array([[0. , 0.5, 0.5],
           [0.5, 0.5, 0. ],
           [0.5, 0. , 0.5]])
    """
    W = matrix.to_csr()
    if not is_symmetric(matrix):
        return scale_towards_identity(matrix, 1 / max(1.0, 1 - float(W.diagonal().min())))
    edges = sparse.coo_array(W - sparse.diags_array(W.diagonal()))
    sums = np.maximum(1, edges.maximum(0).sum(axis=1))
    divisors = np.maximum(sums[edges.row], sums[edges.col])
    # A negative edge shrinks at least as much as any positive one. Otherwise it could push the nodes apart.
    divisors[edges.data < 0] = sums.max()
    edges.data /= divisors
    return MixingMatrix.from_matrix(edges + sparse.diags_array(W.sum(axis=1) - edges.sum(axis=1)))


def _self_weight_of_step(rounds: Sequence[MixingMatrix]) -> SelfWeight:
    """Return the self weight in the product of the rounds, for the node that has the lowest one in a single round."""
    diagonals = np.array([W.to_csr().diagonal() for W in rounds]).round(WEIGHT_DIGITS)
    node = int(diagonals.min(axis=0).argmin())
    own_model = np.zeros(rounds[0].nodes)
    own_model[node] = 1
    mixed = LazyMatrixProduct([W.operator for W in rounds]) @ own_model
    return SelfWeight(round(float(mixed[node]), WEIGHT_DIGITS), node)
