"""``topokit train``."""
