"""What keeps released versions working: `formats` and `flattened` convert their files, `stored_runs` dates runs."""
