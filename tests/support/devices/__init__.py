"""Stand-ins for hardware that the tests do not have."""
