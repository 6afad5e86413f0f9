"""``topokit design``."""
