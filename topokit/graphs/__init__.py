"""Graphs as edge arrays and sparse matrices: Laplacians, and decompositions into matchings."""
