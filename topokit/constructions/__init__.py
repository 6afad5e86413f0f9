"""Sequences of rounds that average exactly. `topokit.topologies` names them, and `topokit.learned` starts from them."""
