"""The released import path of `topokit_trainer.callbacks.lightning`."""

from topokit_trainer.callbacks.lightning import GossipCallback

__all__ = ["GossipCallback"]
