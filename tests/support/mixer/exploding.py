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
                found["replaced"].append(step)
        with mixer.averaged(), torch.no_grad():
            found["loss"] = float(loss_of(model.eval(), seed=10_000, size=512))

    found["warnings"] = said(run)
    return found


def train_on_rare_positives(every):
    """Logistic regression with 1 % positives. Return the numbers of batches with a positive, and of discards."""
    model = nn.Linear(2, 1)
    nn.init.zeros_(model.weight)
    nn.init.constant_(model.bias, -4.6)
    mixer = GossipMixer(model, "tree-packing", every=every)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    generator = torch.Generator().manual_seed(rank() + 1)
    positives = replaced = 0
    for _ in range(200):
        y = (torch.rand(4, 1, generator=generator) < 0.01).float()
        x = 0.3 * torch.randn(4, 2, generator=generator) + y * torch.tensor([3.0, 0.0])
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(x), y).backward()
        optimizer.step()
        positives += int(y.any())
        replaced += mixer.mix().replaced
    return positives, replaced


def _take_steps(model, mixer, steps, factor_of_step):
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    for step in range(steps):
        optimizer.zero_grad()
        (factor_of_step(step) * loss_of(model, 10 * step + rank())).backward()
        optimizer.step()
        mixer.mix()


def explodes_after_the_others_have_ended():
    """Return the largest weight, after rank 1 has taken twice the steps of the others, and a huge last one."""
    model = regression()
    mixer = GossipMixer(model, "tree-packing", every=EVERY)

    def run():
        with mixer.join():
            _take_steps(model, mixer, 16 if rank() == 1 else 8, lambda step: 1e6 if step == 15 else 1)

    said(run)
    return max(float(parameter.detach().abs().max()) for parameter in model.parameters())


def has_nan_in_the_first_step():
    """Return whether BatchNorm's statistics end finite."""
    model = regression()
    mixer = GossipMixer(model, "tree-packing", every=EVERY)
    if rank() == 1:
        first = model[1].register_forward_pre_hook(lambda _, inputs: first.remove() or inputs[0] * torch.nan)
    said(lambda: _take_steps(model, mixer, 2 * EVERY, lambda _: 1))
    return bool(model[1].running_mean.isfinite().all())


def has_nan_when_averaged():
    """Return whether the weights are finite after `averaged`, and its warnings."""
    model = regression()
    mixer = GossipMixer(model, "tree-packing", every=EVERY)
    _take_steps(model, mixer, EVERY + 2, lambda step: torch.nan if (step, rank()) == (EVERY + 1, 1) else 1)
    warnings = said(mixer.average_state_dict)
    return bool(model[0].weight.isfinite().all()), warnings


def one_shard_explodes():
    """Two sites of two ranks. Return how far this rank's shard has moved, and whether it was replaced."""
    mesh = mesh_of("cpu", (2, 2), mesh_dim_names=("gossip", "shard"))
    model = fully_shard(nn.Linear(4, 4, bias=False), mesh=mesh["shard"])
    mixer = GossipMixer(model, "complete", mesh=mesh["gossip"], every=2, outer="average")
    shard = model.weight.to_local().detach()
    start = shard.clone()
    replaced = []
    for step in range(6):
        model.weight.grad = torch.full_like(model.weight, -1000.0 if (step, rank()) == (5, 3) else -0.5)
        torch.optim.SGD(model.parameters(), lr=1.0).step()
        said(lambda: replaced.append(mixer.mix().replaced))
    return float((shard - start).mean()), replaced[-1]
