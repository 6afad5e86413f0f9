"""The nodes of one rank: their parameters (one row per node), gradients, optimizers and data."""
