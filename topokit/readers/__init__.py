"""Read users' graphs, matrices and traces."""
