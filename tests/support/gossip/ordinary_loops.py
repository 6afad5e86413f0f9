"""What ordinary scripts do, with the drift correction or shared momentum: on real ranks, and as equations in NumPy.

Each rank minimizes the squared distance from its own target. A `Case.special` lists features, separated by commas.
"""

from contextlib import nullcontext
from copy import deepcopy

import numpy as np
import torch
from torch import nn
from torch.optim import SGD, Adam, Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR

from topokit.convergence.drift import drift_rule
from topokit_trainer.gossip import GossipMixer, gossip

from support.gossip.drift import mixed_moments
from support.gossip.momentum import option_of
from support.gossip.workers import rank, said

TARGETS = np.random.default_rng(0).normal(size=(4, 6))
STEPS = 14
RATE = 0.1
HALVED = 3  # the steps after which the rate halves
UNEVEN = (14, 11, 5, 0)
SAVED, BAD, LOADED = 4, 6, 7  # rank 1 has a spike or an overflow in step BAD
SPIKE = 1000
CLIP = 0.5


class Distance(nn.Module):
    def __init__(self):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(6, dtype=torch.float64))
        self.own = nn.Parameter(torch.zeros(6, dtype=torch.float64))
        self._ddp_params_and_buffers_to_ignore = ["own"]
        self.target = torch.from_numpy(TARGETS[rank()])

    def forward(self, labels=None):
        return {"loss": ((self.x - self.target).square() + (self.own - self.target).square()).sum() / 2}


class Private(Optimizer):
    """Like the optimizer of Opacus, it skips the base constructor."""

    def __init__(self, inner):
        self.original_optimizer = inner


def optimizer_of(case, model):
    return Adam(model.parameters(), RATE) if case.adam else SGD(model.parameters(), RATE, momentum=0.5)


class Loop:
    """A rank's script."""

    def __init__(self, case, schedule):
        self.case = case
        self.has = has = set(case.special.split(", "))
        self.model = Distance()
        self.optimizer = optimizer_of(case, self.model)
        self.scheduler = StepLR(self.optimizer, HALVED, 0.5)
        if "plateau" in has:
            self.scheduler = ReduceLROnPlateau(self.optimizer, factor=0.5, patience=HALVED - 1)
            self.scheduler.step(1.0)
        self.scaler = torch.amp.GradScaler("cpu", enabled="overflow" in has)
        if "compile" in has:
            self.model.compile(backend="aot_eager")
        given = Private(self.optimizer) if "wrapper" in has else self.optimizer
        options = case.options()
        if "hooks" in has:
            self.context = gossip(self.model, given, schedule, overlap=case.overlap, **options)
        else:
            mixed = [self.model.x] if "parameters" in has else self.model
            self.model.own.requires_grad_("parameters" not in has)
            self.context = nullcontext(GossipMixer(mixed, schedule, optimizer=given, **options))

    def train(self):
        with self.context as self.mixer, self.mixer.join():
            if "pretrained" in self.has:
                self.model.load_state_dict({"x": torch.ones(6)}, strict=False)
            for step in range(UNEVEN[rank()] if "uneven" in self.has else STEPS):
                if step == SAVED:
                    self.saved = self.states()
                if step == LOADED:
                    self.interrupt()
                self.step(is_bad=(rank(), step) == (1, BAD))

    def states(self):
        return {name: deepcopy(getattr(self, name).state_dict()) for name in ("model", "optimizer", "mixer")}

    def load(self, states, names):
        rate = self.optimizer.param_groups[0]["lr"]
        for name in filter(states.__contains__, names):
            getattr(self, name).load_state_dict(states[name])
        self.optimizer.param_groups[0]["lr"] = rate

    def interrupt(self):
        before = self.states()
        if "one rank" not in self.has or rank() == 1:
            self.load(self.saved, self.case.special.split(", "))
        if "clear" in self.has:
            self.optimizer.state.clear()
        if "swap" in self.has:
            self.load(self.saved, ["model"])
            self.load(before, ["model"])
        if "resume" in self.has:
            self.load(self.states(), before)
        self.model.x.requires_grad_("freeze" not in self.has)

    def step(self, is_bad):
        calls = "hooks" not in self.has
        factor = SPIKE if is_bad and "spike" in self.has else np.inf if is_bad and "overflow" in self.has else 1
        self.optimizer.zero_grad()
        for _ in range(2):  # gradient accumulation
            if calls and self.case.overlap:
                self.mixer.start()
            self.scaler.scale(self.model()["loss"] * factor / 2).backward()
        if "clip" in self.has:
            nn.utils.clip_grad_value_(self.model.parameters(), CLIP)
        if calls and self.case.overlap:
            self.mixer.finish()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        if calls and not self.case.overlap:
            self.mixer.mix()
        if "clamp" in self.has:
            self.model.x.data.clamp_(min=0)
        self.scheduler.step(*[1.0] * ("plateau" in self.has))


def on_ranks(case, schedule):
    """Return a rank's warnings and final weights."""
    loop = Loop(case, schedule)
    return said(loop.train), loop.model.x.tolist()


class Equations:
    """The weights X, corrections D, moments M and V, step counts T and quasi-global momenta Q of all ranks."""

    def __init__(self, case, schedule):
        self.case, self.schedule = case, schedule
        self.has = set(case.special.split(", "))
        self.X, self.D, self.M, self.V, self.T, self.Q = np.zeros((6, schedule.nodes, 6))
        self.X += "pretrained" in self.has
        self.previous = RATE
        self.round = 0
        self.rule = drift_rule(schedule.rule, "", rounds_per_step=case.rounds)

    def train(self, skips_scheduler=False):
        """Return the final weights. Hugging Face's Trainer skips the scheduler's step with that of the optimizer."""
        ranks = np.arange(self.schedule.nodes)[:, None]
        for step in range(STEPS):
            active = step < (np.take(UNEVEN, ranks) if "uneven" in self.has else STEPS + ranks)
            if step == SAVED:
                saved = dict(vars(self))
            if step == LOADED:
                self.roll_back(saved, ranks == 1 if "one rank" in self.has else active)
            bad = (ranks == 1) & (step == BAD)
            G = (self.X - TARGETS[: len(ranks)]) * np.where(bad & ("spike" in self.has), SPIKE, 1)
            G = G.clip(-CLIP, CLIP) if "clip" in self.has else G
            active = active & ~(bad & ("overflow" in self.has)) & (step < LOADED or "freeze" not in self.has)
            lag = (ranks == 1) & (skips_scheduler and "overflow" in self.has and step > BAD)
            self.step(G, RATE / 2 ** ((step - lag) // HALVED), active)
            assert lag.any() or abs(self.D.sum(0)).max() < 1e-10
        return self.X

    def roll_back(self, saved, who):
        if "mixer" in self.has:
            vars(self).update(saved)
            return
        if "model" in self.has:
            self.X = np.where(who, saved["X"], self.X)
        if {"model", "optimizer"} <= self.has and "one rank" not in self.has:
            self.D = 0 * self.D
        if "optimizer" in self.has:
            self.M, self.V, self.T = (np.where(who, saved[name], getattr(self, name)) for name in "MVT")
            self.Q = np.where(who, saved["M" if self.case.overlap else "Q"], self.Q)
        if "clear" in self.has:
            self.M, self.V, self.T, self.Q = np.zeros((4, *self.X.shape))

    def step(self, G, rate, active):
        before = self.X
        if self.case.overlap:
            self.mix()
        self.D = self.D * rate / self.previous
        self.previous = rate
        self.X = self.X + self.D - rate * active * self.direction(G, active)
        if not self.case.overlap:
            self.mix()
        self.Q = np.where(active, (self.Q + (before - self.X) / rate) / 2, self.Q)
        if "clamp" in self.has:
            self.X = self.X.clip(0)

    def direction(self, G, active):
        self.T = self.T + active
        if not self.case.adam:
            self.M = np.where(active, (self.Q if self.case.mixing == "quasi-global" else self.M) / 2 + G, self.M)
            return self.M
        self.M = np.where(active, 0.9 * self.M + 0.1 * G, self.M)
        self.V = np.where(active, 0.999 * self.V + 0.001 * G**2, self.V)
        return self.M / (1 - 0.9 ** self.T.clip(1)) / (np.sqrt(self.V / (1 - 0.999 ** self.T.clip(1))) + 1e-8)

    def mix(self):
        self.D = 0.98 * self.D
        for _ in range(self.case.rounds):
            self.mix_once()

    def mix_once(self):
        change = self.schedule.round(self.round).to_dense() - np.eye(len(self.X))
        self.round += 1
        if self.case.mixing == "drift":
            change = change * self.rule.scaling.scale
            gain = self.rule.limit / (6 if self.case.adam and self.case.overlap else 2)
            self.D = self.D + gain * change @ self.X
            self.V = mixed_moments(change, self.V)
        if self.case.mixing == "mixed":  # SGD has no buffer before its first step
            self.M = (self.M + change @ self.M) * (self.T > 0)
        self.X = self.X + change @ self.X


def after_a_load_in_a_round(case, schedule):
    """Return the optimizer's loaded and final states, the weights that were sent, and the change of the loaded ones."""
    loop = Loop(case, schedule)
    with loop.context as loop.mixer:
        loop.step(is_bad=False)
        saved = loop.states()
        loop.step(is_bad=rank() == 1)
        sent = loop.model.x.tolist()
        loop.mixer.start()
        loop.load(deepcopy(saved), ["model", "optimizer"])
        loop.mixer.finish()
    states = [[x.tolist() for x in each["optimizer"]["state"][0].values()] for each in (saved, loop.states())]
    return states, sent, (loop.model.x - saved["model"]["x"]).tolist()


def clamped(again):
    """Fit a regression with coefficients of at least 0. Return the warnings, and the lowest value that was used."""
    torch.manual_seed(rank())
    truth, x = torch.randn(20), nn.Parameter(torch.full((20,), 0.1))
    optimizer = Adam([x], 0.05)
    mixer = GossipMixer([x], "ring", optimizer=optimizer, correct_drift=True)
    lowest = []

    def train():
        for batch in torch.randn(70, 16, 20):
            lowest.append(x.min().item())
            optimizer.zero_grad()
            (batch @ (x - truth)).square().mean().backward()
            optimizer.step()
            x.data.clamp_(min=0)
            mixer.mix()
            if again:
                x.data.clamp_(min=0)

    return said(train), min(lowest)


def converged(mixing, dtype=torch.float64, clamps=False, sparse=False):
    """Train an embedding until it rests. Return the averaged weights."""
    model = nn.Embedding.from_pretrained(torch.zeros(1, 6, dtype=dtype), freeze=False, sparse=sparse)
    optimizer = SGD(model.parameters(), 0.05, momentum=0 if sparse else 0.5)
    mixer = GossipMixer(model, "ring", optimizer=optimizer, **option_of(mixing))

    def train():
        for _ in range(80):
            optimizer.zero_grad()
            (model(torch.tensor([0])) - torch.from_numpy(TARGETS[rank()])).square().sum().backward()
            optimizer.step()
            mixer.mix()
            if clamps:
                model.weight.data.clamp_(min=0)

    said(train)  # at rest, each step undoes a round
    return mixer.average_state_dict()["weight"][0].tolist()
