"""What ranks do with `message_dtype`."""

import logging
from unittest import mock

import numpy as np
import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer, advice

from support.gossip.workers import rank, said

SIZES = (600, 7, 1)
STEPS = 6


def values_of(rank, step):
    """Return a rank's initial values (step 0), or its update."""
    return np.random.default_rng([rank, step]).uniform(-1, 1, sum(SIZES))


def new_model():
    return nn.ParameterList(part.clone() for part in torch.tensor(values_of(rank(), 0)).float().split(SIZES))


def vector(model):
    return torch.cat(list(model)).detach().double().numpy()


def rounds(topology, dtype, overlap, every):
    """Return the values that each round has sent, found and left; the bytes sent; and the averaged model."""
    model = new_model()
    mixer = GossipMixer(model, topology, message_dtype=dtype, every=every, broadcast=False)
    if overlap:
        mixer._group.exchange.timeout = None  # sockets instead of shared memory
    found = []
    for number in range(STEPS // every):
        sent = vector(model)
        for step in range(every):
            if overlap:
                mixer.start()
            update = torch.tensor(values_of(rank(), 1 + number * every + step))
            for parameter, part in zip(model, update.split(SIZES), strict=True):
                parameter.data += part
            before = vector(model)
            done = mixer.finish() if overlap else mixer.mix()
        found.append((sent if overlap else before, before, vector(model)))
    with mixer.averaged():
        return np.array(found), done.bytes_sent, vector(model)


def with_infinity(dtype):
    """Mix once on the complete graph, with an infinite value on rank 1."""
    model = new_model()
    mixer = GossipMixer(model, "complete", message_dtype=dtype, broadcast=False)
    if rank() == 1:
        model[1].data[3] = torch.inf
    return said(mixer.mix), vector(model)


def disagreeing():
    return said(lambda: GossipMixer(new_model(), "ring", message_dtype="int8" if rank() else None))


def advised(options, overlap):
    """Return what is logged in a run for which any wait is too long."""
    mixer = GossipMixer(new_model(), "ring", **options)
    limits = mock.patch.multiple(advice, MIN_OBSERVED_ROUNDS=1, MIN_OBSERVED_SECONDS=0, MAX_WAIT_FRACTION=-1)
    with limits, mock.patch.object(logging.getLogger("topokit"), "info") as info:
        for _ in range(4):
            for call in (mixer.start, mixer.finish) if overlap else (mixer.mix,):
                call()
    return [call.args[0] for call in info.call_args_list]
