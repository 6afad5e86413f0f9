"""``topokit plan``."""
