"""How fast the nodes reach consensus: proofs of exact averaging, round counts, and metrics from the literature."""

# Rounds, messages and seconds to agree are counted until the consensus error is this many times smaller.
ERROR_REDUCTION_FACTOR = 1000
