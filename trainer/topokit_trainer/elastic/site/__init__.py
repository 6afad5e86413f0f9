"""One site: its network settings, its ranks, and its training state."""
