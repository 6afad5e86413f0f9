"""Rounded messages in NumPy, one bucket at a time."""

import numpy as np


def steps_of(bucket):
    """Return the step of each row's grid."""
    return np.maximum(np.ptp(bucket, axis=1) * np.float32(1 / 254), np.abs(bucket).max(axis=1) / 2**20)[:, None]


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
            bucket = parameter[:, start : start + 256]
            step = np.maximum(steps_of(bucket), np.finfo(np.float32).tiny)
            bucket[:] = np.rint(bucket * (1 / step)) * step
    return Q.astype(float)


def change(W, X, sizes, dtype):
    """Return (W - I) Q(X)."""
    Q = rounded(X, sizes, dtype)
    return W @ Q - Q
