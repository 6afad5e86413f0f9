"""Parts of asynchronous gossip with a simulated clock: its dynamics, its events, and per-node optimizer steps."""
