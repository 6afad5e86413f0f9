"""One graph in each form in which Python code holds it, and its Metropolis-Hastings matrix."""

import io

import networkx as nx
import numpy as np
import pandas as pd

EDGES = [(2, 3), (0, 2), (1, 2), (0, 1)]
W = np.array([[5, 4, 3, 0], [4, 5, 3, 0], [3, 3, 3, 3], [0, 0, 3, 9]]) / 12
NAMES = ["oslo", "bonn", "rome", "kyiv"]
NAMED = [(NAMES[u], NAMES[v]) for u, v in sorted(EDGES)]
GRAPH = nx.Graph(EDGES)
MATRIX = pd.DataFrame(W, NAMES, NAMES).sort_index()
TABLE = pd.DataFrame(NAMED, columns=["source", "target"])

NAMED_FORMS = {
    "matrix": MATRIX,
    "matrix with empty cells": MATRIX[MATRIX > 0],
    "matrix with a column of names": pd.read_csv(io.StringIO(MATRIX.to_csv())),
    "matrix with a header": pd.DataFrame(W, columns=NAMES),
    "period of frames": [MATRIX, MATRIX.sort_index(axis=1)],
    "adjacency": nx.to_pandas_adjacency(nx.Graph(NAMED)).sort_index(),
    "filtered table": TABLE.set_axis([7, 2, 9, 4]),
    "table in the index": TABLE.assign(weight=1).set_index(["source", "target"]),
    "trace": TABLE.assign(time=pd.Timestamp("2024-03-01 09:00")),
    "named edges": NAMED,
    "named neighbours": {node: set(peers) for node, peers in nx.Graph(NAMED).adj.items()},
}
FORMS = NAMED_FORMS | {
    "numbered matrix": pd.DataFrame(W).iloc[::-1],
    "table without a header": pd.DataFrame(EDGES),
    "edges": EDGES,
    "set of edges": set(EDGES),
    "array of edges": np.array(EDGES, dtype=float),
    "edges with attributes": list(GRAPH.edges(data=True)),
    "view of edges": nx.MultiGraph(2 * EDGES).edges,
    "edge_index": np.array(GRAPH.to_directed().edges).T,
    "neighbours": nx.to_dict_of_lists(GRAPH),
    "view of neighbours": GRAPH.adj,
    "loops": nx.Graph([*EDGES, (1, 1)]),
    "multigraph": nx.MultiGraph(2 * EDGES),
    "numbers as strings": nx.relabel_nodes(GRAPH, str),
}


def mixed_rows():
    """Return this rank's row of the matrix that the mixer applies for each form."""
    import torch

    from topokit_trainer.gossip import GossipMixer

    rows = {}
    for name, form in FORMS.items():
        model = torch.nn.Linear(4, 1, bias=False)
        mixer = GossipMixer(model, form)
        model.weight.data.copy_(torch.eye(4)[mixer.rank])
        mixer.mix()
        rows[name] = model.weight[0].tolist()
    return rows
