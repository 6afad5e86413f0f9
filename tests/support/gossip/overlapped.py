"""Loops with start() and finish(): saved in the middle of a round, and with weights that change outside the step."""

import io
from contextlib import nullcontext

import torch
import torch.distributed as dist
from bench_step import join
from torch import nn

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank, said


def vector(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu().double().numpy()


class Loop:
    """The manual's loop, with all that a checkpoint needs."""

    def __init__(self, options, device="cpu"):
        self.device = device if dist.is_initialized() else join(device)
        torch.manual_seed(0)
        self.model = nn.Linear(8, 3).to(self.device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.9)
        options = {"schedule": "one-peer-exponential", "every": 4} | options
        self.mixer = GossipMixer(self.model, optimizer=self.optimizer, **options)

    def train(self, first, last):
        for step in range(first, last):
            if step % self.mixer.every == 0 or rank():  # further calls are optional
                self.mixer.start()
            self.optimizer.zero_grad()
            x = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank()))
            self.model(x.to(self.device)).square().mean().backward()
            self.mixer.finish()
            self.optimizer.step()
        return vector(self.model)

    def save(self):
        file = io.BytesIO()
        torch.save([part.state_dict() for part in (self.mixer, self.model, self.optimizer)], file)
        return file.getvalue()

    def load(self, saved):
        for part, state in zip((self.mixer, self.model, self.optimizer), torch.load(io.BytesIO(saved)), strict=True):
            part.load_state_dict(state)

    def mean(self):
        with self.mixer.averaged(exact=True):
            return vector(self.model)


def interrupted(options, stop=6, device="cpu"):
    """Return the own and the averaged model at `stop`, and the ends of runs that should all be equal."""
    ends = [Loop(options, device).train(0, 12)]
    loop = Loop(options, device)
    own = loop.train(0, stop)
    saved = loop.save()
    mean = loop.mean()
    loop.mixer.average_state_dict()
    ends.append(loop.train(stop, 12))
    loop.train(12, 13)  # it returns to the checkpoint from the middle of another round
    for each in (loop, Loop(options, device)):
        each.load(saved)
        each.load(each.save())
        ends.append(each.train(stop, 12))
    return own, mean, ends


def uneven(options, joins):
    """Ranks stop before the last round and in it. Return the own model, the mean, and the completed rounds."""
    loop = Loop(options)
    means = []
    with loop.mixer.join() if joins else nullcontext():
        loop.train(0, (3, 9, 11)[rank()])
    said(lambda: means.append(loop.mean()))
    return vector(loop.model), means[0], loop.mixer.rounds


def saved_before_finish():
    loop = Loop({"every": 1})
    loop.mixer.start()
    told = said(loop.save) + said(loop.mean)
    loop.mixer.finish()
    return told


def with_max_norm(accumulation):
    torch.manual_seed(rank())
    model = nn.Embedding(200, 4, max_norm=1.0)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    mixer = GossipMixer(model, "ring")

    def run():
        for _ in range(2):
            for _ in range(accumulation):
                mixer.start()
                model(torch.randint(200, (8,))).sum().backward()
            mixer.finish()
            optimizer.step()

    return said(run), mixer.rounds


class OwnSgd(torch.optim.SGD):
    """An optimizer that only adds to the weights, but is not PyTorch's."""

    def step(self):
        super().step()  # which runs the hooks a second time


class DualAveraging(torch.optim.Optimizer):
    """Computes the weights from the sum of all gradients."""

    def __init__(self, parameters, lr, **_):
        super().__init__(parameters, {"lr": lr})
        self.total = 0

    @torch.no_grad()
    def step(self):
        (x,) = self.param_groups[0]["params"]
        self.total += x.grad
        x.copy_(-self.defaults["lr"] * self.total)


def pulled_apart(kind, overlap, restores, noise, steps=66):
    """Each rank has its own optimum, so that even a sound step reverses the round. Return the warnings."""
    torch.manual_seed(rank())
    x = nn.Parameter(torch.zeros(100))
    optimum = 10 + torch.randn(100)
    optimizer = kind([x], lr=0.2, weight_decay=0 if restores else 0.5)
    mixer = GossipMixer([x], "complete")

    def run():
        for _ in range(steps):
            if overlap:
                mixer.start()
            origin = x.detach().clone()
            if restores:
                x.data += 1e-3  # as SAM does
            x.grad = x.detach() - optimum + noise * torch.randn(100)
            if overlap:
                mixer.finish()
            if restores:
                x.data = origin
            optimizer.step()
            if not overlap:
                mixer.mix()

    return said(run)
