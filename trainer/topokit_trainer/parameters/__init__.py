"""A model's parameters as flat rows: which tensors are mixed, where they are stored, and how they are split."""
