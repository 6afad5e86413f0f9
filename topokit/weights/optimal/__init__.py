"""Optimal mixing weights, with a certificate that bounds their distance from the optimum.

`solve` runs one of the `methods` on a `problem`. The solvers are `interior_point` (on `central_path` and `affine`),
`first_order` for larger graphs, `admm` for dense ones, and cvxpy's `sdp` (on `cliques`). Symmetry reduces a problem to
a linear program (`characters`) or to `one_weight`. Each solver returns a `certificate`, which `recheck` verifies from a
schedule file.
`connectivity` and `time_to_consensus` solve other problems by the same interior-point method. `period` finds the
weights of a sequence of rounds by L-BFGS.
"""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
