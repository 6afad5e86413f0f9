"""Ways to run the commands of `topokit`."""
