"""Count what a round of overlapped gossip costs on the emulated device."""

from contextlib import nullcontext

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer, init_process_group

from support.devices.emulated_cuda import counted
from support.devices.triton_kernels import without_triton

TENSORS = 16
ROUNDS = 7  # in the first rounds, the mixer also checks the script


def of_a_round(topology, message_dtype, values, is_fused=True):
    """Return the launches, the passes over the float32 model, and the host's waits in an ordinary round."""
    if not torch.distributed.is_initialized():
        init_process_group()
    parameters = [nn.Parameter(torch.randn(values // TENSORS, device="cuda")) for _ in range(TENSORS)]
    mixer = GossipMixer(parameters, topology, message_dtype=message_dtype)
    with nullcontext() if is_fused else without_triton():
        for _ in range(ROUNDS):
            with counted() as counts:
                mixer.start()
                mixer.finish()
    return counts.launches.total(), counts.passes(4 * values), counts.synchronizations.total()
