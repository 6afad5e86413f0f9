"""Graphs as edge arrays and sparse matrices, which scale to millions of nodes, and conversion to networkx."""

from __future__ import annotations

from typing import Any, TypeAlias, cast

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse import csgraph

from topokit.errors import GraphError, InputError
from topokit.matrix import BoolArray, FloatArray, Graph, IntArray, MatrixLike, MixingMatrix
from topokit.system.arguments import describe_value
from topokit.text.frames import align_frames_by_name

GraphLike: TypeAlias = "Graph | sparse.sparray | sparse.spmatrix"


def sorted_edges(nodes: int, u: IntArray, v: IntArray) -> IntArray:
    """Return undirected edges with the smaller node first, sorted, shape (m, 2); u and v hold their ends."""
    # Below 2^31 nodes, a pair fits into one 63-bit integer, so one sort orders the edges by both ends.
    code = np.sort(np.minimum(u, v) * nodes + np.maximum(u, v))
    return np.stack(np.divmod(code, nodes), axis=1)


def graph_of_edges(nodes: int, edges: IntArray, *, directed: bool = False) -> Graph:
    """Build a networkx graph from edges, each listed once. In a directed graph, (u, v) is the edge u -> v."""
    graph: Graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_nodes_from(range(nodes))
    graph.add_edges_from(edges.tolist())
    return graph


def adjacency_of_edges(nodes: int, edges: IntArray, *, directed: bool = False) -> sparse.csr_array:
    """Build the adjacency matrix of edges, each listed once: A[u, v] = 1 if u sends to v."""
    # SciPy keeps the dtype of the indices, and its graph algorithms convert them to int32 on every call otherwise.
    u, v = edges.astype(np.int32 if nodes < 2**31 else np.int64).T
    if directed:
        rows, columns = u, v
    else:
        rows = np.concatenate((u, v))
        columns = np.concatenate((v, u))
    matrix = sparse.csr_array((np.ones(rows.size, dtype=np.int64), (rows, columns)), shape=(nodes, nodes))
    matrix.sort_indices()
    return matrix


def largest_row_sum(matrix: Any) -> float:
    """Return the infinity norm of a sparse matrix; `scipy.sparse.linalg.norm` fails on sparse arrays in SciPy 1.14."""
    return float(abs(matrix).sum(axis=1).max())


def sparsity_pattern(graph: sparse.sparray | sparse.spmatrix) -> sparse.csr_array:
    """Return the sparsity pattern of an adjacency matrix: sorted entries, with 1 for every nonzero."""
    entries: Any = graph
    if not hasattr(entries, "shape"):
        raise InputError(f"graph must be a networkx graph or an adjacency matrix, got {describe_value(graph)}")
    if len(entries.shape) != 2 or entries.shape[0] != entries.shape[1]:
        raise GraphError(f"an adjacency matrix must be square, got shape {entries.shape}")
    matrix: Any = sparse.csr_array(entries, copy=True)
    matrix.sum_duplicates()
    matrix.eliminate_zeros()
    matrix.data = np.ones(matrix.nnz, dtype=np.int64)
    return cast(sparse.csr_array, matrix)


def as_csr(matrix: MatrixLike) -> sparse.csr_array:
    """Convert a mixing matrix to canonical float64 CSR form: sorted indices and no stored zeros.

    The indices have 32 bits, to reduce memory traffic.
    """
    if isinstance(matrix, MixingMatrix):
        W = matrix.to_csr()
    else:
        entries: Any = matrix if sparse.issparse(matrix) else np.asarray(align_frames_by_name([matrix])[0])
        if entries.dtype.kind not in "buif" or entries.ndim != 2 or not entries.shape[0]:
            raise InputError(
                f"a mixing matrix must be a square array of real numbers, got shape {entries.shape} of {entries.dtype}"
            )
        W = sparse.csr_array(entries, dtype=np.float64, copy=True)
        if W.shape[0] != W.shape[1] or not np.isfinite(W.data).all():
            return MixingMatrix.from_matrix(matrix).to_csr()  # raises an error that names the problem and its location
        W.sum_duplicates()
    W.eliminate_zeros()
    return sparse.csr_array((W.data, W.indices.astype(np.int32), W.indptr.astype(np.int32)), shape=W.shape)


def find_one_way_edge(pattern: sparse.csr_array) -> tuple[int, int] | None:
    """Return the first edge (u, v) that has no reverse edge, or None if the sparsity pattern is symmetric."""
    u, v = (pattern > pattern.T).nonzero()
    if not u.size:
        return None
    return int(u[0]), int(v[0])


def reachable_mask(adjacency: sparse.csr_array, node: int) -> BoolArray:
    """Return a boolean mask of the nodes that are reachable from `node`."""
    reached, _ = csgraph.breadth_first_order(adjacency, node)
    return np.isin(np.arange(adjacency.shape[0]), reached)


def weighted_laplacian(nodes: int, edges: IntArray, weights: FloatArray) -> sparse.csr_array:
    """Return the sparse Laplacian of weighted undirected edges. Each edge must be listed once."""
    half = sparse.coo_array((weights, (edges[:, 0], edges[:, 1])), shape=(nodes, nodes))
    laplacian: Any = csgraph.laplacian(half + half.T)
    return sparse.csr_array(laplacian)
