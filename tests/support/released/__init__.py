"""What the released versions offered and stored, and the scripts that record it."""
