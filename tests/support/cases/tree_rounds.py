"""Row-stochastic rounds whose product is the mean, written out without the code that designs them."""

import numpy as np

from topokit import as_schedule


def gather_and_spread(nodes):
    """Return the 2 (nodes - 1) matrices that pass a running mean up a path, and copy it back down."""
    gather, spread = [], []
    for node in range(1, nodes):
        up, down = np.eye(nodes), np.eye(nodes)
        up[node, node - 1 : node + 1] = node / (node + 1), 1 / (node + 1)
        down[node - 1] = down[node]
        gather.append(up)
        spread.insert(0, down)
    return gather + spread


def path_mean(nodes):
    return as_schedule(gather_and_spread(nodes))
