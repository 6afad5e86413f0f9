"""``topokit compare``."""
