"""Kinds of training that change the model or use optimizers in unusual ways."""

import copy

import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim import SGD

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank
from support.mixer.checked_loops import Loop, inputs, loss_of, network
from support.mixer.invariants import vector


class Distillation(Loop):
    """The teacher is part of the model. It requires gradients, but no optimizer holds it."""

    def prepare(self):
        self.model = nn.ModuleDict({"student": self.model, "teacher": nn.Linear(4, 2)})

    def loss(self, step):
        x = inputs(self.node, step)
        return nn.functional.cross_entropy(self.model.student(x), self.model.teacher(x).detach().softmax(1))


class TargetNetwork(Loop):
    """Q-learning, which loads the online network into a frozen target in every fifth step."""

    def prepare(self):
        self.model = nn.ModuleDict({"online": self.model, "target": copy.deepcopy(self.model).requires_grad_(False)})

    def trained(self):
        return self.model.online.parameters()

    def loss(self, step):
        if step % 5 == 4:
            self.model.target.load_state_dict(self.model.online.state_dict())
        states = inputs(self.node, step)
        values = states[:, self.node] + 0.9 * self.model.target(inputs(self.node, step + 1)).amax(1)
        return (self.model.online(states)[:, step % 2] - values).square().mean()


class Lbfgs(Loop):
    """Each step changes the weights between many backward passes."""

    steps = 3

    def prepare(self):
        self.model = network()[0]
        self.optimizer = torch.optim.LBFGS(self.model.parameters(), lr=0.05, max_iter=25, history_size=3)

    def step(self, step):
        self.optimizer.step(lambda: self.backward(0))


class Changing(Loop):
    """A loop that changes its model before some steps."""

    changes = (5,)

    def step(self, step):
        if step in self.changes:
            self.change(step)
        super().step(step)


def with_new_mixers(kind):
    """Return the weights of a `Changing` loop that follows the advice of the mixer's error."""
    loop = kind(rank())
    mixer = GossipMixer(loop.model, "ring")
    for step in range(kind.steps):
        if step in kind.changes:
            loop.model.load_state_dict(mixer.average_state_dict())
            loop.change(step)
            mixer = GossipMixer(loop.model, "ring")
        Loop.step(loop, step)
        mixer.mix()
    return vector(loop.model.parameters())


def pruning_in_the_same_order():
    model = network()
    mixer = GossipMixer(model, "ring")
    prune.l1_unstructured(model[2], "bias", 1)
    mixer.average_state_dict()


class Pruning(Changing):
    """Pruning renames a parameter, moves it behind the bias, and adds a buffer."""

    changes = (5, 10, 20)

    def change(self, step):
        if step < 20:
            prune.l1_unstructured(self.model[0], "weight", 0.25)
        else:
            prune.remove(self.model[0], "weight")


class GrowingVocabulary(Changing):
    """The embedding gets more rows in place."""

    def prepare(self):
        self.model.insert(0, nn.Embedding(6, 4))
        self.optimizer = SGD(self.model.parameters(), 0.05)

    def grow(self, weights):
        self.model[0].weight.data = weights

    def change(self, step):
        self.grow(torch.cat([self.model[0].weight.data, torch.ones(2, 4)]))

    def loss(self, step):
        return loss_of(lambda _: self.model(torch.arange(8) % len(self.model[0].weight)), self.node, step)


class NewEmbedding(GrowingVocabulary):
    def grow(self, weights):
        self.model[0] = nn.Embedding.from_pretrained(weights, freeze=False)
        self.optimizer = SGD(self.model.parameters(), 0.05)


class OptimizerInBackward(Loop):
    """Each parameter has an optimizer, which steps when its gradient is ready. The first weight is ready last."""

    def prepare(self):
        self.optimizers = {p: SGD([p], 0.05, momentum=0.5) for p in self.model.parameters()}
        self.optimizer = self.optimizers[self.model[0].weight]
        for parameter in self.optimizers:
            parameter.register_post_accumulate_grad_hook(self.update)

    def update(self, parameter):
        self.optimizers[parameter].step()
        self.optimizers[parameter].zero_grad()

    def step(self, step):
        self.loss(step).backward()
