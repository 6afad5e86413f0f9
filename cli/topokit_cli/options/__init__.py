"""The options that commands share, and the reading of what they name."""
