"""What ranks do in the tests of isotropic outer steps: local steps are noise, which NumPy can draw again."""

import numpy as np
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

from topokit_trainer.common.parameters.rows import local_part
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import designed, mesh_of, rank

MATRICES = ("conv.weight", "tall.weight", "wide.weight")
STEPS, EVERY = 12, 6


SPECTRA = {  # singular values; several have many near the floor, where the eigenvalues of float32 are inexact
    "adapter": 1 / np.arange(1, 9),
    "steep": np.arange(1, 129) ** -1.5,
    "tail below the floor": np.append(np.ones(4), np.full(60, 6e-4)),
    "tail at the floor": np.append(1, np.full(63, 1e-3)),
    "rank one": np.eye(32)[0],
}


def with_spectrum(values):
    """Return a batch of one float32 matrix with these singular values, and random singular vectors."""
    rng = np.random.default_rng(0)
    U, V = (np.linalg.qr(rng.standard_normal((side, len(values)))).Q for side in (len(values), 256))
    return torch.from_numpy(U * values @ V.T).float()[None]


def model_of(sharded=False, dtype=torch.float64):
    """Tied embeddings, a convolution, and matrices of odd sizes; unless sharded, with unusual strides."""
    model = nn.Sequential()
    model.tokens, model.conv = nn.Embedding(7, 4), nn.Conv2d(2, 3, 2)
    model.tall, model.wide, model.one = nn.Linear(3, 9), nn.Linear(9, 3), nn.Linear(3, 1)
    model.head = nn.Linear(4, 7, bias=False)
    model.head.weight = model.tokens.weight
    if not sharded:
        model.conv.to(memory_format=torch.channels_last)
        model.wide.weight = nn.Parameter(torch.empty(9, 3).T)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model.to(dtype)


def noise(node, step, shape):
    return np.random.default_rng([node, step, *shape]).standard_normal(shape)


def take_steps(outer, compressor=None, sharded=False, stop=None, dtype=torch.float64, apart=False):
    """Give the whole parameters at the end; with `stop`, a new mixer takes over before that step."""
    model, mesh = model_of(sharded, dtype), None
    if sharded:
        axes = mesh_of("cpu", (2, 2), mesh_dim_names=("gossip", "site"))
        mesh = axes["gossip"]
        fully_shard(model, mesh=axes["site"])
    if apart:
        nn.init.constant_(model.tall.weight, rank())
    options = {"mesh": mesh, "every": EVERY, "outer": outer, "compressor": compressor, "broadcast": False}
    topology = "complete" if outer == "isotropic" and compressor else "one-peer-exponential"
    options |= {"schedule": designed(topology, 2 if sharded else 4), "consensus_step": 1.0}
    mixer = GossipMixer(model, **options)
    for step in range(STEPS):
        if step == stop:
            state = mixer.state_dict()
            mixer = GossipMixer(model, **options)
            mixer.load_state_dict(state)
        for p in model.parameters():
            change = torch.from_numpy(noise(mixer.rank, step, p.shape)).to(dtype)
            local_part(p).add_(change.tensor_split(2)[rank() % 2] if sharded else change)
        mixer.mix()
    mixer.state_dict()  # completes what is under way
    return {name: (p.full_tensor() if sharded else p).detach().double().numpy() for name, p in model.named_parameters()}
