"""The outputs of a run: evaluations, checkpoints, metrics and plots."""
