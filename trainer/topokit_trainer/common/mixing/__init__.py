"""The arithmetic of a gossip round on one rank: plans, kernels, means, and the handling of NaN and Inf."""
