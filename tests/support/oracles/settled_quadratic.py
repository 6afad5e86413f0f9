"""D-SGD on a quadratic loss with biased gradients, simulated step by step until the nodes have settled."""

import numpy as np

RATE, CURVATURE = 0.05, 0.2  # a step leaves 1 - 0.05 * 0.2 = 0.99 of a deviation


def settled_disagreement(rounds, counts, *, steps=2400, measured=12):
    """Return the mean squared distance from the mean model in the last steps, divided by the squared learning rate.

    `rounds` are dense matrices, or stacks of them. A node's optimum is set by its label shares, and by one more
    coordinate that is its own.
    """
    counts = np.asarray(counts, dtype=float)
    n = len(counts)
    bias = np.hstack([counts / counts.sum(axis=1, keepdims=True), np.sqrt(0.02) * np.eye(n)])
    x, distances = np.zeros_like(bias), []
    for step in range(steps):
        x = rounds[step % len(rounds)] @ (x - RATE * (CURVATURE * x + bias))
        if step >= steps - measured:
            distances.append(np.square(x - x.mean(axis=-2, keepdims=True)).sum(axis=(-2, -1)) / n)
    return np.mean(distances, axis=0) / RATE**2
