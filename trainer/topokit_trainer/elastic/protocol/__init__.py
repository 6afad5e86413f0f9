"""What a site does in a round: admission, joining, repairs and averaging. Start at `participant`."""
