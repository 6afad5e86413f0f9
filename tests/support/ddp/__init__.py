"""What the ranks do in the tests of the hook for DDP."""
