"""Tell the user when the weights on the edges of their graph are not used."""

from __future__ import annotations

from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import EdgeWeightsWarning, warn_user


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


def warn_if_weighted(graph: object, what: str) -> None:
    """Warn if the graph has edge weights. `what` names the function that ignores them."""
    if is_weighted(graph):
        warn_of_edge_weights(f"{what} ignores the graph's edge weights, and uses only its edges")


def warn_of_edge_weights(message: str) -> None:
    """Issue an `EdgeWeightsWarning`."""
    warn_user(message, EdgeWeightsWarning)
