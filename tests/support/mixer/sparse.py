"""Sparse outer steps on virtual nodes and on ranks. Local steps are noise, which the oracle can draw again."""

from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.outer import OuterStep, OuterSteps
from topokit_trainer.common.parameters import layout
from topokit_trainer.common.parameters.rows import ParameterRows
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.gossip.ranks import gossip_world

from support.oracles.equations import iso
from support.oracles.sparse import sparse_round
from support.processes.blocked_pairs import connection_ends, pretended_firewall

SHAPES = [(67, 70), (), (8, 192), (5, 3, 3, 3), (200,)]
TURNS = 3


def zeros(dtype=torch.float64):
    return [nn.Parameter(torch.zeros(shape, dtype=dtype)) for shape in SHAPES]


def progress(node, turn, shape):
    """What the local steps of a round add to a tensor."""
    return np.random.default_rng([node, turn, *shape]).standard_normal(shape)


def by_equations(nodes, isotropic=False, settings=()):
    """Return the tensors after the last round, joined."""
    found = []
    for shape in SHAPES:
        weights = np.zeros(shape)
        errors = np.zeros((nodes, *shape))
        for turn in range(TURNS):
            gradients = -np.array([progress(node, turn, shape) for node in range(nodes)])
            if isotropic and len(shape) > 1:
                gradients = iso(gradients.reshape(nodes, shape[0], -1)).reshape(gradients.shape)
            mean, errors = sparse_round(gradients, errors, *settings)
            weights = weights - mean
        found.append(np.ravel(weights))
    return np.concatenate(found)


def gather_rows(schedule, method="sparseloco", compressor=None, on_ranks=False, overlap=0):
    """Stream the tensors in several blocks; return the local nodes' slow weights, and the bytes of node and rank."""
    parameters = zeros()
    rows = ParameterRows(parameters)
    world = gossip_world(None, parameters[0].device) if on_ranks else World()
    local = world.local_nodes(schedule.nodes)
    engine = RoundEngine(schedule, Exchange(world))
    step = OuterStep(method, overlap=overlap)
    x = rows.stacks[0].repeat(len(local), 1)
    with mock.patch.object(layout, "BLOCK_VALUES", 256):
        averaging = step.averaging(schedule, engine, compressor, None)
        outer = OuterSteps(step, overlap + 1, [x], averaging, layout.Layout.of_rows(rows, None))
    for steps in range(1, (TURNS + 1) * (overlap + 1)):
        turn, rest = divmod(steps, overlap + 1)
        for slot in () if rest else rows.slots:
            x[:, slot.columns] += torch.tensor(
                np.array([progress(k, turn - 1, slot.place.shape).ravel() for k in local])
            )
        outer.after(steps, [x])
    slow = torch.cat([outer.slow[0][:, slot.columns] for slot in rows.slots], dim=1)
    return slow.numpy(), engine.bytes_per_node, engine.exchange.bytes_sent


def with_a_frozen_layer(dtype):
    """Return the trained tensors and a frozen one after some rounds of a mixer, and the bytes of each round."""
    parameters = zeros(dtype)
    frozen = nn.Parameter(torch.ones(300, 300, dtype=dtype), requires_grad=False)
    mixer = GossipMixer([frozen, *parameters], "ring", every=1, outer="sparseloco")
    sent = []
    for turn in range(TURNS):
        for parameter in parameters:
            parameter.data += torch.tensor(progress(dist.get_rank(), turn, parameter.shape)).to(dtype)
        sent.append(mixer.mix().bytes_sent)
    return nn.utils.parameters_to_vector(parameters).detach().double().numpy(), frozen.double().numpy(), sent


def behind_firewalls(blocked):
    """Return the results of a mixer whose ring needs the blocked pairs, and this rank's connections."""
    with pretended_firewall(blocked):
        return with_a_frozen_layer(torch.float64), connection_ends()
