"""Short periods of rounds with few messages each: exact if possible, or the fewest seconds on a network of hosts."""
