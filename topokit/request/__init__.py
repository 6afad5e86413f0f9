"""One request for a design, and its answer. `topokit.recommend` and ``topokit design`` both use this package.

`model` has the `Request` and its `Form`, and `refusals` the combinations that it cannot have.
`recommender` answers it: with the schedule that the user chose (`chosen`, `searches`), or with the best of a `ranking`.
`new_links` adds links to the user's graph, for the function in `add_edges`.
`candidate_sources` lists where candidates come from (`on_any_links`, `on_links`, `on_network`, `exact_mean`), and the
`judge` of the task measures them (`for_agreement`, `training`, `on_network`, `exact_mean`). Finally, `placing` assigns
the nodes to machines.
"""

from topokit.system.lazy import attach_exports

# The command line imports `caller` without waiting for NumPy.
__getattr__, __dir__, __all__ = attach_exports(__name__)
