"""Workers for `train` and `topokit train`."""
