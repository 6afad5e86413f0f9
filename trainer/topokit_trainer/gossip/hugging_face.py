"""The released import path of `topokit_trainer.callbacks.hugging_face`."""

from topokit_trainer.callbacks.hugging_face import GossipCallback

__all__ = ["GossipCallback"]
