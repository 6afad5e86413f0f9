"""``topokit active-nodes``."""
