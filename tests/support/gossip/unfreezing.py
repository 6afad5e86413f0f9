"""A rank that unfreezes a layer in the middle of a run, with each kind of state that a mixer keeps."""

import copy
from typing import NamedTuple

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer, OuterStep

from support.gossip.workers import rank, said
from support.mixer.invariants import vector

EVERY = 4
UNFROZEN = 5  # the number of steps before the layer is trained; an overlapped exchange is in progress then
SAVED = 9  # and after this step too
STEPS = 16


class Case(NamedTuple):
    """`agree` says whether all ranks have the same weights after the last step."""

    topology: str
    options: dict
    agree: bool = False
    masters: bool = False
    starts: bool = False


CASES = {
    "gossip-diloco": Case("path", {"outer": "gossip-diloco"}),
    "noloco": Case("path", {"outer": "noloco"}),
    "diloco": Case("path", {"outer": "diloco"}, agree=True),
    "trees": Case("tree-packing", {"outer": "auto", "compressor": "int:4"}, agree=True),
    "low rank": Case("tree-packing", {"outer": "diloco", "compressor": "low-rank:2"}, agree=True),
    "sparse": Case("complete", {"outer": "sparseloco"}, agree=True),
    "overlap": Case("tree-packing", {"outer": OuterStep(overlap=3)}),
    "fragments": Case("path", {"outer": OuterStep(fragments=2, overlap=1)}),
    "CHOCO": Case("path", {"compressor": "top-k:0.5", "consensus_step": 0.5}),
    "CHOCO with outer steps": Case("path", {"outer": "gossip-diloco", "compressor": "sign", "consensus_step": 0.5}),
    "master weights": Case("tree-packing", {"outer": "diloco"}, agree=True, masters=True),
    "start and finish": Case("path", {}, starts=True),
    "start and finish on trees": Case("tree-packing", {"compressor": "int:8"}, starts=True),
}


class Script:
    """Pulls all parameters towards this rank's number. With master weights, the model is in bfloat16."""

    def __init__(self, case, *, frozen=True, every=EVERY):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 4)).to(torch.bfloat16 if case.masters else None)
        self.model[0].requires_grad_(not frozen)
        self.weights = [p.detach().float() if case.masters else p for p in self.model.parameters()]
        masters = self.weights if case.masters else None
        self.mixer = GossipMixer(self.model, case.topology, every=every, master_weights=masters, **case.options)
        self.starts = case.starts

    @torch.no_grad()
    def descend(self, rate):
        for parameter, weight in zip(self.model.parameters(), self.weights, strict=True):
            if parameter.requires_grad:
                parameter.copy_(weight.sub_(rate * (weight - rank())))

    def train(self, first, last, fault=1.0):
        """Return the weights after step `last`. On rank 1, the layer's first step is `fault` times too long."""
        for step in range(first, last):
            self.model[0].requires_grad_(step >= UNFROZEN)
            rate = 0.05 * (fault if (rank(), step) == (1, UNFROZEN) else 1)
            if self.starts:
                self.mixer.start()
                self.mixer.finish()
                self.descend(rate)
            else:
                self.descend(rate)
                self.mixer.mix()
        self.mixer.wait_for_messages()
        return vector(self.weights)

    def save(self):
        return copy.deepcopy((self.model.state_dict(), self.weights, self.mixer.state_dict()))

    @torch.no_grad()
    def load(self, saved):
        model, weights, mixer = saved
        self.model.load_state_dict(model)
        for weight, values in zip(self.weights, weights, strict=True):
            weight.copy_(values)
        self.mixer.load_state_dict(mixer)


def whole_and_resumed(name):
    """Return the weights of a whole run, and of runs that resume with a frozen and with a trainable layer."""
    case = CASES[name]
    saved_at = 3 * EVERY if case.starts else SAVED  # a state cannot be saved between start() and finish()
    script = Script(case)
    script.train(0, saved_at)
    saved = script.save()
    found = [script.train(saved_at, STEPS)]
    for frozen in (True, False):
        script = Script(case, frozen=frozen)
        script.load(saved)
        found.append(script.train(saved_at, STEPS))
    return found


def with_bad_first_step(name, fault):
    """Return this rank's warnings and weights, if the first step of the layer is bad on rank 1."""
    script = Script(CASES[name])
    return said(lambda: script.train(0, STEPS, fault)), vector(script.weights)


def rounds_after_resuming(every):
    """Resume with another `every` while an exchange is in progress; return the rounds after the next exchange."""
    case = Case("tree-packing", {"outer": OuterStep(overlap=3)})
    script = Script(case)
    script.train(0, EVERY)
    saved = script.save()
    script = Script(case, every=every)
    said(lambda: script.load(saved))
    script.train(EVERY, every + 3)
    return script.mixer.rounds
