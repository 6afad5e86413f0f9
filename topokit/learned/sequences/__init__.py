"""Search for short periods with few messages per round: exact if possible, or fastest on a network of hosts."""
