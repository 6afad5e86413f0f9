"""Start ranks, and supervise them when they fail."""
