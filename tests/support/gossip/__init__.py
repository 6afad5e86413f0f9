"""Workers for `GossipMixer` on fixed ranks."""
