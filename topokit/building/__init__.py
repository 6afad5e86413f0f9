"""The way from a name, a function, a file or a graph to a schedule.

The entries are `design` in `designer`, and `as_schedule` in `source`. Each turns its arguments into objects once, and
passes those on: the topology into a `Name` (`named`, `find_topology`), ``weights`` into a `Weighting`
(`find_weighting`), and the other keywords into `Inputs`. `facts` matches the inputs with the nodes. `named` then builds
the topology, `apply_weights` gives links their weights, and `design_hashes` records what a solver was asked for.
"""
