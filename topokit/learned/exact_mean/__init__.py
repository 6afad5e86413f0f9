"""Short sequences of rounds on given links whose product is the mean, and lower bounds on their length.

A ranking for the exact mean tries these constructions:

- ``tree-mean`` gathers the mean and sends it back, also on one-way links. ``--fewest messages`` prefers it.
- ``factor-means`` averages tori, grids and other Cartesian products along each dimension.
- ``merged-groups`` repeatedly merges groups of nodes, on up to 1,024 nodes.
- ``alternating-pairs`` suits even rings.
- ``hops`` suits exponential graphs, and ``matrix-powers`` de Bruijn and Kautz graphs.
- ``euclid`` and ``base`` compete if their links exist.
"""
