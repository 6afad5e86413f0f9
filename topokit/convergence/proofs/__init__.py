"""The arithmetic behind `topokit.convergence.averaging`: exact and floating-point products of rounds."""
