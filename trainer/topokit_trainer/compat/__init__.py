"""What keeps released versions working: `formats` converts their files, and ``modules/`` has their import paths."""
