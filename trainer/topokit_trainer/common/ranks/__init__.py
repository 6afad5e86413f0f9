"""The ranks of a run: how they connect, even through firewalls, and their collective operations."""
