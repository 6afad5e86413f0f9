"""Gossip between the fixed ranks of a process group, in a user's own training loop.

=============================================  =========================================================================
`mixer`, `hooks`                               `GossipMixer`, called by hand or by the optimizer
`methods`                                      the group and the checks for each method
`counting`, `group`, `memory`                  one rank's steps and rounds; keeping the ranks' outer state consistent
`ranks`, `sites`, `initial_sync`, `broadcast`  the process group, DDP inside a site, and the initial broadcast
`coordinator`                                  handling ranks that stop early
`advice`                                       what to pass if blocking rounds wait too long
`averaged`, `followed`                         the mean of all models; copying the state that has no mean
`momentum`                                     mixed and quasi-global momentum
`drift`                                        the drift correction
`optimizer_state`                              the optimizers' buffers and learning rates
`scaling`                                      scaling unstable weights in overlapped rounds
`state_format`                                 the keys of a saved state
`triggered`                                    compressed gossip with an event trigger (SQuARM-SGD)
`teleportation`, `handover`, `packing`         models that move between ranks, with their optimizers' state
`asynchronous`, `meetings`                     averaging in the background (A²CiD²); collective calls of such ranks
`split`, `split_group`                         a rank's share of a split batch; the meetings of such ranks
=============================================  =========================================================================
"""

from topokit_trainer.common.outer import OuterStep
from topokit_trainer.gossip.hooks import gossip
from topokit_trainer.gossip.mixer import GossipMixer
from topokit_trainer.gossip.ranks import init_process_group
from topokit_trainer.mixer.core import Round

__all__ = ["GossipMixer", "OuterStep", "Round", "gossip", "init_process_group"]
