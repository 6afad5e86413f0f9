"""TELEPORTATION: only a few nodes train in each step, and then pass their models to the nodes that train next.

`topology` builds the schedule. `active_nodes` chooses how many nodes are active: by the paper's bound, which needs the
`mixing_times` of the inner topology, and by topokit's rule for the `noise` that stays in the models.

The schedule's class, `topokit.kinds.Teleport`, is with the other kinds, because the file format needs it. It draws the
active nodes of each round.

References
----------
.. [1] Takezawa and Stich (2025). Scalable Decentralized Learning with Teleportation. https://arxiv.org/abs/2501.15259
"""
