"""The ranks of a run: how they connect, how they detect failures, and how fast their network is."""
