"""A model's parameters as flat rows: where they are stored, how they are split, and how they are saved."""
