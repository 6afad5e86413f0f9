"""Mixing matrices, which hold the weights of one round, and their basic properties."""

from topokit.matrix.mixing_matrix import EPS as EPS
from topokit.matrix.mixing_matrix import INT64_MAX as INT64_MAX
from topokit.matrix.mixing_matrix import BoolArray as BoolArray
from topokit.matrix.mixing_matrix import FloatArray as FloatArray
from topokit.matrix.mixing_matrix import Graph as Graph
from topokit.matrix.mixing_matrix import IntArray as IntArray
from topokit.matrix.mixing_matrix import MatrixLike as MatrixLike
from topokit.matrix.mixing_matrix import MixingMatrix as MixingMatrix
from topokit.matrix.mixing_matrix import quotients as quotients
