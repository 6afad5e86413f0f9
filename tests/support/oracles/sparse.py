"""The equations of SparseLoCo in plain NumPy, tile by tile."""

from math import ceil

import numpy as np


def selected(x, density):
    """The mask of the largest nonzero entries of each tile; of equal ones, the first."""
    squeezed = np.squeeze(x)
    matrix = squeezed.reshape(len(squeezed), -1) if squeezed.ndim > 1 else squeezed.reshape(1, -1)
    width = 64 if squeezed.ndim > 1 else 4096
    mask = np.zeros(matrix.shape, dtype=bool)
    for top in range(0, matrix.shape[0], 64):
        for left in range(0, matrix.shape[1], width):
            tile = matrix[top : top + 64, left : left + width]
            k = ceil(round(density * tile.size, 9))
            rows, columns = np.unravel_index(np.argsort(-abs(tile).ravel(), kind="stable")[:k], tile.shape)
            mask[top + rows, left + columns] = True
    return mask.reshape(x.shape) & (x != 0)


def quantized(values, bits):
    """Each value as the mean of its bin; the bins cover six standard deviations. Two values are sent exactly."""
    if len(values) <= 2 or values.std() == 0:
        return values
    count = 2**bits
    bins = np.clip(np.round((values - values.mean()) / (6 * values.std(ddof=1) / count) + count / 2), 0, count - 1)
    result = np.empty_like(values)
    for number in set(bins):
        result[bins == number] = values[bins == number].mean()
    return result


def sent_by(x, density, bits):
    """What a node sends of one tensor."""
    mask = selected(x, density)
    sent = np.zeros(x.shape)
    sent[mask] = quantized(x[mask].astype(np.float64), bits)
    return sent


def sparse_round(gradients, errors, density=0.03125, bits=2, decay=0.95, weights=None):
    """One tensor of all nodes, shape (nodes, ...): return the mean of each entry over its senders, and the errors."""
    errors = decay * errors + gradients
    sent = np.array([sent_by(np.asarray(error), density, bits) for error in errors])
    weights = np.ones(len(sent)) if weights is None else np.array(weights)
    senders = np.tensordot(weights, sent != 0, axes=1)
    return np.tensordot(weights, sent, axes=1) / np.where(senders > 0, senders, 1), errors - sent
