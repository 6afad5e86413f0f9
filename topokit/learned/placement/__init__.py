"""Assign the nodes of a schedule to the nodes of a network."""
