"""Mixing matrices, which hold the weights of one round, and their basic properties."""

from topokit.matrix.mixing_matrix import (
    EPS,
    INT64_MAX,
    BoolArray,
    FloatArray,
    Graph,
    IntArray,
    MatrixLike,
    MixingMatrix,
    quotients,
)

__all__ = [
    "EPS",
    "INT64_MAX",
    "BoolArray",
    "FloatArray",
    "Graph",
    "IntArray",
    "MatrixLike",
    "MixingMatrix",
    "quotients",
]
