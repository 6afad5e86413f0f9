"""Independent implementations that results are checked against."""
