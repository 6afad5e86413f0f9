"""The search for a period of rounds on given links."""
