"""The equations of the hook's 4-bit codec for one tile, in float64 and without bytes."""

import numpy as np


def rounded_up(ratios):
    """Round up to four significant bits."""
    mantissas, exponents = np.frexp(ratios)
    return np.ldexp(np.ceil(16 * mantissas) / 16, exponents)


def rounded(x, error):
    """Return the values that a tile without zeros is sent as, and update its error."""
    sizes = np.abs(x)
    columns = rounded_up(sizes.max(0) / sizes.max())
    rows = rounded_up(sizes.max(1) / sizes.max())
    factors = rounded_up((sizes / sizes.max(0)).max(1))
    steps = np.minimum(rows[:, None], np.outer(factors, columns)) * sizes.max() / 7
    wanted = x + error * (np.abs(error) <= steps)
    sent = np.round(wanted / steps).clip(-7, 7) * steps
    error[:] = wanted - sent
    return sent


def sent_by(node, tree, tiles, errors):
    """Return a node's rounded sum over its subtree, given each node's tile and error."""
    children = [child for child, parent in enumerate(tree.parents) if parent == node]
    return rounded(tiles[node] + sum(sent_by(child, tree, tiles, errors) for child in children), errors[node])
