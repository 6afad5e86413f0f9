"""What only the runner does with its ranks: choose devices, survive failures, and measure the network."""
