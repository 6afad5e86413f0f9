"""How fast the nodes agree: exact averaging and its proofs, rounds until consensus, and the figures of papers."""
