"""What a run records: evaluations, checkpoints and metrics."""
