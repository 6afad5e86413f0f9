"""A tree of cliques that covers a graph, and with it, a sparse substitute for the dense matrix J.

Clarabel splits a sparse semidefinite constraint into one small constraint per clique (chordal decomposition). The term
J = 11^T/n would prevent that. But x^T J x is the least sum of squares that remains if x may flow along a tree. Let each
clique c own n_c of the nodes, and let f be a flow on the tree of cliques. Then

    x^T J x = min over f of  sum_c (sum of x over the nodes of c + net flow into c)^2 / n_c.

The sum is a quadratic form in (x, f) with a sparse matrix K. So for t > 0, A + t J is positive semidefinite exactly if
A + t K is, where A is padded with zeros. Each clique grows only by the flows to its neighbours in the tree.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from scipy import sparse

from topokit.matrix import FloatArray
from topokit.weights.optimal.problem import WeightProblem

MAX_ELIMINATION_CANDIDATES = 40  # the node to eliminate next is one of this many with the fewest neighbours


@dataclass(frozen=True, eq=False)
class CliqueTree:
    """A clique with the tree below it. Its `shared_nodes` are also in its parent, and belong to a clique above."""

    own_nodes: set[int]
    shared_nodes: set[int]
    children: list[CliqueTree]

    @property
    def size(self) -> int:
        """The rows of its constraint: its nodes, and the flows to its children and to its parent."""
        flows = len(self.children)
        if self.shared_nodes:  # only the root shares no nodes, and has no parent
            flows += 1
        return len(self.own_nodes) + len(self.shared_nodes) + flows

    @property
    def solver_work(self) -> int:
        """A measure of Clarabel's memory and time for the tree. It keeps a dense matrix of about size^4 per clique."""
        return sum(clique.size**4 for clique in self.subtree())

    def subtree(self) -> list[CliqueTree]:
        """Return this clique and all below it, parents first."""
        cliques = [self]
        for clique in cliques:
            cliques.extend(clique.children)
        return cliques


def build_clique_tree(problem: WeightProblem) -> CliqueTree:
    """Return the root of a tree of small cliques, such that every edge lies in a clique.

    The nodes are eliminated one at a time. Each forms a clique with its remaining neighbours, which become linked.
    networkx's tree decompositions do not suit: they give a hub's clique many children, and so as many flows.

    Examples
    --------
    >>> import networkx as nx
    >>> from topokit.weights.optimal import weight_problem
    >>> root = build_clique_tree(weight_problem(nx.star_graph(100), "fdla"))
    >>> max(clique.size for clique in root.subtree())
    5
    """
    linked = np.sign(np.abs(problem.laplacian(np.ones(len(problem.edges)))) + np.eye(problem.nodes))
    remaining = np.arange(problem.nodes)
    roots: list[CliqueTree] = []
    while len(remaining) > 0:
        row = _min_fill_in_row(linked)
        neighbours = np.flatnonzero(linked[row])
        members = set(remaining[neighbours].tolist())
        own = {int(remaining[row])}
        children = [root for root in roots if root.shared_nodes <= members]
        roots = [root for root in roots if root not in children]
        roots.append(_merge_overlapping_children(CliqueTree(own, members - own, children)))
        linked[np.ix_(neighbours, neighbours)] = 1
        linked = np.delete(np.delete(linked, row, axis=0), row, axis=1)
        remaining = np.delete(remaining, row)
    single_clique = CliqueTree(set(range(problem.nodes)), set(), [])
    return min(single_clique, roots[0], key=lambda root: root.solver_work)


def _min_fill_in_row(linked: FloatArray) -> int:
    """Return the row whose neighbours lack the fewest links among each other."""
    degrees = linked.sum(axis=1)
    rows = np.argsort(degrees, kind="stable")[:MAX_ELIMINATION_CANDIDATES]
    existing_links = (linked[rows] @ linked * linked[rows]).sum(axis=1)
    return int(rows[np.argmin(degrees[rows] ** 2 - existing_links)])


def _merge_overlapping_children(clique: CliqueTree) -> CliqueTree:
    """Absorb the children that overlap so much with a clique that one constraint is cheaper than two."""
    for child in sorted(clique.children, key=lambda child: -len(child.shared_nodes)):
        others = [other for other in clique.children if other is not child]
        union = CliqueTree(clique.own_nodes | child.own_nodes, clique.shared_nodes, others + child.children)
        if union.size**3 <= clique.size**3 + child.size**3:
            clique = union
    return clique


def sparse_averaging_form(root: CliqueTree) -> tuple[sparse.csc_array, sparse.csc_array]:
    """Return K, whose rows are the nodes and then the flows, and a matrix that is positive within the cliques."""
    cliques = root.subtree()
    nodes = sum(len(clique.own_nodes) for clique in cliques)
    flow_to = {clique: nodes + k for k, clique in enumerate(cliques[1:])}
    sums = np.zeros((len(cliques), nodes + len(flow_to)))
    shared = np.zeros_like(sums)
    for k, clique in enumerate(cliques):
        sums[k, list(clique.own_nodes)] = 1
        sums[k, [flow_to[child] for child in clique.children]] = -1
        if clique is not root:
            sums[k, flow_to[clique]] = 1
        sums[k] /= np.sqrt(len(clique.own_nodes))
        shared[k, list(clique.shared_nodes)] = 1
    members = np.abs(sums) + shared
    return sparse.csc_array(sums.T @ sums), sparse.csc_array(members.T @ members)
