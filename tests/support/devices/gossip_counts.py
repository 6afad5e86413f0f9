"""Count what a round of gossip costs on the emulated device."""

import gc
import os
import socket
from contextlib import closing, nullcontext
from unittest import mock

import torch
from torch import nn

from topokit_trainer.common.averaging.pairwise import PairwiseGossip
from topokit_trainer.common.transport.peer_link import PeerLink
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


def of_a_method(schedule, options, values, tensors=TENSORS):
    """Return the most launches and waits of a step with its exchange, and the peak memory in copies of the model."""
    if not torch.distributed.is_initialized():
        init_process_group()
    parameters = [nn.Parameter(torch.randn(values // tensors, device="cuda")) for _ in range(tensors)]
    gc.collect()
    before = torch.cuda.memory_allocated()
    # Asynchronous ranks average only when this function tells them to.
    with mock.patch.object(PairwiseGossip, "start"), mock.patch.dict(os.environ, TOPOKIT_CHECKS="0"):
        mixer = GossipMixer(parameters, schedule, optimizer=torch.optim.SGD(parameters), **options)
    mixer.mix()
    torch.cuda.reset_peak_memory_stats()
    launches = waits = 0
    for _ in range(4):
        parameters[0].data.add_(1 + torch.distributed.get_rank())
        with counted() as counts:
            mixer.mix()
            if mixer.is_asynchronous:
                _average_with_itself(mixer._group._gossip)
        launches = max(launches, counts.launches.total())
        waits = max(waits, counts.synchronizations.total())
    peak = torch.cuda.max_memory_allocated() - before
    torch.distributed.barrier(device_ids=[torch.cuda.current_device()])
    return launches, waits, peak / (4 * values)


def _average_with_itself(gossip):
    with socket.socket() as connection:
        connection.settimeout(60)
        connection.bind(("127.0.0.1", 0))
        connection.connect(connection.getsockname())
        with closing(PeerLink(connection)) as link:
            gossip._average_with_peer(link, next(iter(gossip.rates)), asked=True)
