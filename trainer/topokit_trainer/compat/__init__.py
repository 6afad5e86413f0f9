"""What keeps released versions working: `formats` and `flattened` convert their files when they are read."""
