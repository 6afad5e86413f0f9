"""The arithmetic of a round on one rank's rows: plans, kernels, means, and the handling of NaN and Inf."""
