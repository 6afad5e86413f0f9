"""Real ranks and launchers, and the networks between them."""
