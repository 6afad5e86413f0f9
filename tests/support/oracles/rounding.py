"""Rounded messages in NumPy, one group at a time."""

import numpy as np

TINY = np.finfo(np.float32).tiny


def steps_of(group):
    """Return the step of each row's grid."""
    return np.maximum(np.ptp(group, axis=1) * np.float32(1 / 254), np.abs(group).max(axis=1) / 2**20)[:, None]


def on_grid(values, step):
    step = np.maximum(step, TINY)
    return np.rint(values * (1 / step)) * step


def has_outliers(group):
    sizes = np.abs(group[group != 0])
    small = sizes[sizes < sizes.max(initial=0) / 16]
    return len(small) > 0 and (len(small) > 0.75 * len(sizes) or small.max() < sizes.max() / 64)


def on_two_grids(group):
    """Round outliers to 64ths of the largest, and each small value to the nearest of 64 squares, by search."""
    sizes = np.abs(group)
    is_small = sizes < sizes.max() / 16
    step = max(sizes[is_small].max() * np.float32(1 / 63**2), TINY)
    squares = np.arange(64, dtype=np.float32) ** 2
    nearest = np.abs(np.rint(sizes[is_small, None] * (1 / step)) - squares).argmin(axis=1)
    values = on_grid(group, sizes.max() / 64)
    values[is_small] = np.sign(group[is_small]) * squares[nearest] * step
    return values


def rounded(X, sizes, dtype):
    """Return Q(X) for rows that consist of parameters of the given sizes."""
    if dtype in (None, "auto"):
        return X
    Q = X.astype(np.float32)
    if dtype == "bfloat16":
        fraction, exponent = np.frexp(Q)
        return np.ldexp(np.rint(256 * fraction), exponent - 8).astype(float)
    for parameter in np.split(Q, np.cumsum(sizes)[:-1], axis=1):
        for start in range(0, parameter.shape[1], 256):
            for group in parameter[:, start : start + 256]:
                group[:] = on_two_grids(group) if has_outliers(group) else on_grid(group, steps_of(group[None])[0])
    return Q.astype(float)


def change(W, X, sizes, dtype):
    """Return (W - I) Q(X)."""
    Q = rounded(X, sizes, dtype)
    return W @ Q - Q
