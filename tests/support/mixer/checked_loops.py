"""Loops on two ranks that break an assumption of the mixer: about its optimizer, or about what is trained."""

import warnings
from contextlib import nullcontext

import torch
from torch import nn
from torch.ao import quantization
from torch.optim import SGD

from topokit_trainer.gossip import GossipMixer, gossip

from support.gossip.workers import rank
from support.mixer.invariants import vector


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))


def inputs(node, step):
    return torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + node))


def loss_of(model, node, step):
    x = inputs(node, step)
    return (model(x) - x[:, [node]]).square().mean()


class Loop:
    """The script of one rank, without a mixer. `optimizer` is the one that ``gossip()`` gets."""

    steps = 24

    def __init__(self, node):
        self.node = node
        self.model = network()
        self.optimizer = SGD(self.model.parameters(), 0.05)
        self.prepare()

    def prepare(self):
        pass

    def trained(self):
        return self.model.parameters()

    def loss(self, step):
        return loss_of(self.model, self.node, step)

    def backward(self, step):
        self.model.zero_grad()
        loss = self.loss(step)
        loss.backward()
        return loss

    def step(self, step):
        self.backward(step)
        self.optimizer.step()


def oracle(kind):
    """Return the weights of both ranks, if the trained ones are replaced by their mean after each step."""
    loops = [kind(0), kind(1)]
    for step in range(kind.steps):
        for loop in loops:
            loop.step(step)
        for first, second in zip(*(loop.trained() for loop in loops), strict=True):
            second.data.copy_(first.data.add_(second.data).div_(2))
    return [vector(loop.model.parameters()) for loop in loops]


def train(kind, front):
    """Return the rounds and the weights of a loop with ``"mix"`` or ``"gossip"``."""
    loop = kind(rank())
    by_hooks = front == "gossip"
    context = gossip(loop.model, loop.optimizer, "ring") if by_hooks else nullcontext(GossipMixer(loop.model, "ring"))
    with context as mixer:
        for step in range(kind.steps):
            loop.step(step)
            if not by_hooks:
                mixer.mix()
    return mixer.rounds, vector(loop.model.parameters())


class Wrapper(torch.optim.Optimizer):
    def __init__(self, base):
        super().__init__(base.param_groups, {})
        self.base_optimizer = base

    def step(self):
        self.base_optimizer.step()


class NestedStep(Loop):
    def prepare(self):
        self.optimizer = Wrapper(self.optimizer)


class Sam(NestedStep):
    def step(self, step):
        self.backward(step)
        moves = {p: 0.05 * p.grad for p in self.model.parameters()}
        for parameter, move in moves.items():
            parameter.data += move
        self.backward(step)
        for parameter, move in moves.items():
            parameter.data -= move
        self.optimizer.base_optimizer.step()


class NewOptimizer(Loop):
    def step(self, step):
        if step in (2, 3, 10):
            self.optimizer = SGD(self.model.parameters(), 0.02, momentum=0.5)
        super().step(step)


class SharedLayer(Loop):
    def prepare(self):
        self.other = SGD(self.model[0].parameters(), 0.05)

    def step(self, step):
        self.backward(step)
        self.other.step()
        super().step(step)


class Critic(Loop):
    """The last layer requires gradients only in its own three steps."""

    def prepare(self):
        self.optimizer = SGD(self.model[0].parameters(), 0.05)
        self.for_critic = SGD(self.model[2].requires_grad_(False).parameters(), 0.05)

    def step(self, step):
        self.model[2].requires_grad_(True)
        for _ in range(3):
            self.backward(step)
            self.for_critic.step()
        self.model[2].requires_grad_(False)
        super().step(step)


class AdversarialInputs(Loop):
    def step(self, step):
        x = inputs(self.node, step).requires_grad_()
        self.model(x).sum().backward()
        SGD([x], 0.1).step()
        super().step(step)


class UnrelatedModel(Loop):
    def prepare(self):
        self.probe = nn.Linear(4, 1)
        self.for_probe = SGD(self.probe.parameters(), 0.01)

    def step(self, step):
        loss_of(self.probe, self.node, step).backward()
        self.for_probe.step()
        super().step(step)


class LossParameters(Loop):
    def prepare(self):
        self.centres = nn.Linear(2, 3, bias=False)
        self.optimizer.add_param_group({"params": self.centres.parameters(), "lr": 1e-3})

    def loss(self, step):
        return loss_of(lambda x: self.centres(self.model(x)), self.node, step)


class ByHand(Loop):
    def step(self, step):
        self.backward(step)
        for parameter in self.model.parameters():
            parameter.data -= 0.05 * parameter.grad


class CriticByHand(Loop):
    def prepare(self):
        self.model[2].requires_grad_(False)

    def step(self, step):
        self.model[2].requires_grad_(True)
        ByHand.step(self, step)
        self.model[2].requires_grad_(False)


def seldom_mixed(steps, between, every=1):
    loop = Loop(rank())
    mixer = GossipMixer(loop.model, "ring", every=every)
    for step in range(1, steps + 1):
        loop.step(step)
        if step % between == 0:
            mixer.mix()


def on_purpose():
    """Pause, keep an old mixer, and average one layer."""
    loop = Loop(rank())
    mixers = [GossipMixer(loop.model, "ring"), GossipMixer(loop.model[0], "ring")]
    for step in range(60):
        with mixers[-1].paused() if step < 30 else nullcontext():
            loop.step(step)
            mixers[-1].mix()
    del mixers[:]
    mixer = GossipMixer(loop.model[0], "ring")
    for step in range(3):
        loop.step(step)
        mixer.mix()


def teleporting_a_new_optimizer():
    loop = NewOptimizer(rank())
    with gossip(loop.model, loop.optimizer, "teleportation:active=1"):
        for step in range(40):
            loop.step(step)


def freezing(options, how="requires_grad", ranks=(0, 1)):
    """Stop training the first layer after step 8. Return that layer after each step."""
    loop = Loop(rank())
    mixer = GossipMixer(loop.model, "tree-packing" if "compressor" in options else "ring", every=4, **options)
    found = []
    for step in range(24):
        if step == 8 and rank() in ranks:
            if how == "requires_grad":
                loop.model[0].requires_grad_(False)
            else:
                loop.optimizer = SGD(loop.model[2].parameters(), 0.05)
        loop.step(step)
        mixer.mix()
        found.append(vector(loop.model[0].parameters()).copy())
    mixer.wait_for_messages()
    return found


def permuted_buffer():
    loop = Loop(rank())
    loop.model.register_buffer("order", torch.arange(1024))
    mixer = GossipMixer(loop.model, "ring")
    loop.model.order.copy_(loop.model.order.roll(1 + rank()))
    loop.step(0)
    mixer.mix()
    return loop.model.order.numpy()


class QuantizationAware(Loop):
    def prepare(self):
        self.model = quantization.QuantWrapper(self.model)
        with warnings.catch_warnings(action="ignore"):
            self.model.qconfig = quantization.get_default_qat_qconfig("x86")
            quantization.prepare_qat(self.model, inplace=True)


def traced_by_compiler():
    """Return, for each round of a compiled step, whether the compiler traced the mixer."""
    loop = Loop(0)
    traced = []
    with gossip(loop.model, loop.optimizer, "ring") as mixer:
        done = mixer.mix()
        mixer.mix = lambda: traced.append(torch.compiler.is_compiling()) or done
        loop.backward(0)
        torch.compile(lambda: loop.optimizer.step(), backend="eager")()
    return traced
