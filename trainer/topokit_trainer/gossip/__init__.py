"""Gossip between the fixed ranks of a process group, in a user's own training loop.

=============================================  =========================================================================
`mixer`, `hooks`                               `GossipMixer`, called by hand or by the optimizer
`hugging_face`, `lightning`                    the released import paths of `topokit_trainer.callbacks`
`group`, `memory`                              one rank's rounds; the state of its outer steps and compression
`ranks`, `sites`, `initial_sync`, `broadcast`  the process group, DDP inside a site, and the initial broadcast
`coordinator`, `equal_steps`                   handling ranks that stop early; warning if ranks stay identical
`averaged`                                     the mean of all models
=============================================  =========================================================================
"""

from topokit_trainer.gossip.hooks import gossip
from topokit_trainer.gossip.mixer import GossipMixer
from topokit_trainer.gossip.ranks import init_process_group
from topokit_trainer.mixer.core import Round
from topokit_trainer.outer import OuterStep

__all__ = ["GossipMixer", "OuterStep", "Round", "gossip", "init_process_group"]
