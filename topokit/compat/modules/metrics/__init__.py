"""A released package, whose modules have moved to different places."""

import lazy_loader

__getattr__, __dir__, _ = lazy_loader.attach(__name__, ["acid", "active_nodes", "neighbours", "transient"])
