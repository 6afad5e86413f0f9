"""How fast the nodes reach consensus: proofs of exact averaging, round counts, and metrics from the literature."""
