"""A small regression in which the learning rate of one node is far too large for a round."""

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import mesh_of, rank, said

EVERY = 4
STEPS = 10 * EVERY
LR = 0.02


def regression():
    model = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Linear(16, 2))
    generator = torch.Generator().manual_seed(0)
    for layer in (model[0], model[2]):
        for parameter in layer.parameters():
            parameter.data.normal_(0, 0.3, generator=generator)
    return model


def loss_of(model, seed, size=32):
    x = torch.randn(size, 6, generator=torch.Generator().manual_seed(seed))
    return (model(x) - x[:, :2] - x[:, 2:4]).square().mean()


def train(mixer_options, explodes_at=(), steps=STEPS, resumes_at=None, overlaps=False):
    """Return the loss of the averaged model, the steps that replaced this rank's parameters, and the warnings."""
    model = regression()
    optimizer = torch.optim.Adam(model.parameters(), lr=LR)
    options = {"schedule": "tree-packing", "every": EVERY} | mixer_options
    found = {"replaced": []}

    def run():
        mixer = GossipMixer(model, **options)
        for step in range(steps):
            if step == resumes_at:
                state = mixer.state_dict()
                mixer = GossipMixer(model, broadcast=False, **options)
                mixer.load_state_dict(state)
            if overlaps:
                mixer.start()
            optimizer.param_groups[0]["lr"] = LR * (explodes_at.get(step, 1) if explodes_at and rank() == 1 else 1)
            optimizer.zero_grad()
            loss_of(model, 10 * step + rank()).backward()
            done = mixer.finish() if overlaps else None
            optimizer.step()
            if (done or mixer.mix()).replaced:
                optimizer.state.clear()
                found["replaced"].append(step)
        with mixer.averaged(), torch.no_grad():
            found["loss"] = float(loss_of(model.eval(), seed=10_000, size=512))

    found["warnings"] = said(run)
    return found


def one_shard_explodes():
    """Two sites of two ranks. Return how far this rank's shard has moved, and whether it was replaced."""
    mesh = mesh_of("cpu", (2, 2), mesh_dim_names=("gossip", "shard"))
    model = fully_shard(nn.Linear(4, 4, bias=False), mesh=mesh["shard"])
    mixer = GossipMixer(model, "complete", mesh=mesh["gossip"], every=1, outer="average")
    shard = model.weight.to_local().detach()
    start = shard.clone()
    replaced = []
    for step in range(3):
        model.weight.grad = torch.full_like(model.weight, -1000.0 if (step, rank()) == (2, 3) else -1.0)
        torch.optim.SGD(model.parameters(), lr=1.0).step()
        said(lambda: replaced.append(mixer.mix().replaced))
    return float((shard - start).mean()), replaced[-1]
