"""Learned topologies: search for graphs and sequences of rounds, under constraints or for a given network.

The module `graphs` minimises one of the `objectives` within `limits`. Each restart (`restarts`) searches graphs with
`symmetry`, or runs a local search (`barrier`) that applies `moves` to a random graph (`starts`). `cost_bounds` computes
lower bounds for all graphs. `graphs_on_network` minimises the time on a network, `graphs_for_data` minimises the
disagreement that the nodes' labels cause, and `added_edges` keeps the edges of a given graph. `fiedler` adds edges
greedily, with a bound. Graphs with hubs get fmmc weights, for which `fmmc_edges` continues a search.

If the only limit is a common degree, some restarts begin with the best graph of a search among symmetric graphs, such
as circulant and Cayley graphs.

`sequences` learns periodic sequences of rounds. On given links, `rounds` learns them for training, and `exact_mean`
finds those that average exactly. `placement` assigns nodes to machines.
"""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
