"""Tell whether the edges of a user's graph have mixing weights, and warn if other weights are not used."""

from __future__ import annotations

from numbers import Real
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import EdgeWeightsWarning, warn_user

MAX_SUM_ERROR = 0.02  # of rounded weights


def is_weighted(graph: object) -> bool:
    """Return whether a networkx graph or a sparse adjacency matrix has an edge whose weight is not 1.

    Examples
    --------
    >>> is_weighted(nx.karate_club_graph()), is_weighted(nx.path_graph(3))
    (True, False)
    """
    if isinstance(graph, nx.Graph):
        return any(not np.all(data["weight"] == 1) for *_, data in graph.edges(data=True) if "weight" in data)
    if not isinstance(graph, sparse.sparray | sparse.spmatrix):
        return False
    entries: Any = graph
    values = sparse.csr_array(entries).data
    return bool(((values != 0) & (values != 1)).any())


def has_mixing_weights(graph: object) -> bool:
    """Return whether the edges of a networkx graph are a mixing matrix: they have self weights, and sum to 1.

    Examples
    --------
    >>> has_mixing_weights(nx.from_numpy_array(np.full((2, 2), 0.5))), has_mixing_weights(nx.karate_club_graph())
    (True, False)
    """
    if not isinstance(graph, nx.Graph) or not nx.number_of_selfloops(graph):
        return False
    if not all(isinstance(data.get("weight"), Real) for *_, data in graph.edges(data=True)):
        return False
    matrix = nx.to_scipy_sparse_array(graph, dtype=np.dtype(np.float64))
    return any(np.allclose(matrix.sum(axis=axis), 1, atol=MAX_SUM_ERROR) for axis in (0, 1))


def warn_of_edge_weights(message: str) -> None:
    """Issue an `EdgeWeightsWarning`."""
    warn_user(message, EdgeWeightsWarning)
