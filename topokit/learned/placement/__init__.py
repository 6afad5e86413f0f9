"""Which node of a schedule runs where on a network."""
