"""Elastic sites, as processes and as threads."""
