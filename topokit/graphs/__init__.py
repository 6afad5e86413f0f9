"""Graphs as edge arrays and sparse matrices: graph files, Laplacians, and decompositions into matchings."""
