"""Workers for the features that several fronts share."""
