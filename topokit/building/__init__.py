"""Build schedules from links and from families of topologies, for `topokit.design` and for the searches."""
