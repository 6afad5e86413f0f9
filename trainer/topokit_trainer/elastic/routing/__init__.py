"""Who sends to whom: the links between sites, and the schedules and trees for each quorum."""
