"""Loops with TELEPORTATION on four ranks, and the same loops in one process that keeps a model for each token."""

import copy
import io
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import LBFGS, SGD, Adam, AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from topokit import as_schedule
from topokit_trainer import gossip as package
from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.gossip import GossipMixer, gossip

from support.cases.algorithms import case_of
from support.cases.problems import linear
from support.gossip.workers import rank
from support.processes.ranks import caught, error_of

RANKS = 4
STEPS = 12
PAIR = "teleportation:active=2"
WALK = "teleportation:active=1"
THREE = "teleportation:active=3,inner=path"


def holders(schedule, round_number):
    return as_schedule(schedule, RANKS).rule.holders(round_number)[0].tolist()


def flat(tensors):
    return np.concatenate([x.detach().cpu().double().numpy().ravel() for x in tensors])


# The runner's cases

RUNNER_CASES = {
    "teleportation": {"schedule": as_schedule(PAIR, RANKS), "steps": 16},
    "teleportation, Adam": {"schedule": as_schedule(THREE, RANKS), "steps": 6},
}


def runner_case(name, **changes):
    return case_of(name, **RUNNER_CASES[name] | {"perturb": 0.0, "lr_schedule": "constant"} | changes)


def like_the_runner(config, schedule, start, batches):
    """Train on the batches that the runner gives each node; return the model after each round, if this rank has one."""
    model = linear().double()
    nn.utils.vector_to_parameters(torch.tensor(start), model.parameters())
    kind = {"sgd": partial(SGD, momentum=config.momentum), "adam": Adam, "adamw": AdamW}[config.optimizer]
    optimizer = kind(model.parameters(), lr=config.lr, weight_decay=config.weight_decay)
    mixer = GossipMixer(model, schedule, every=config.local_steps, optimizer=optimizer)
    own = iter(batches[mixer.rank])
    models = {}
    for _ in range(config.steps):
        if mixer.active:
            x, y = map(torch.tensor, next(own))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), config.clip or np.inf)
            optimizer.step()
        rounds = mixer.rounds
        if mixer.mix().number > rounds and mixer.active:
            models[mixer.rounds] = flat(model.parameters())
    return models


# Models and optimizers


class Stateful(nn.Module):
    """A model with running statistics, another buffer that changes, and a large constant."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(5, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))
        self.register_buffer("centre", torch.zeros(5))
        self.register_buffer("constant", torch.randn(50_000))

    def forward(self, x):
        self.centre.lerp_(x.mean(dim=0), 0.3)
        return self.body(x - self.centre)


class Follower(nn.Module):
    """A model with two frozen parameters that change: a moving average, and a shift that the first batch sets."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(5, 3)
        self.teacher = nn.Linear(5, 3).requires_grad_(False)
        self.shift = nn.Parameter(torch.zeros(5), requires_grad=False)
        self.register_buffer("has_shift", torch.tensor(False))

    def forward(self, x):
        if not self.has_shift:
            self.shift.copy_(x.mean(dim=0))
            self.has_shift.fill_(True)
        self.teacher.weight.lerp_(self.student.weight.detach(), 0.1)
        return self.student(x - self.shift)


class Lookup(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(9, 3, sparse=True)

    def forward(self, x):
        return self.table((3 * x[:, 0]).abs().long() % 9)


class Convolution(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Conv2d(5, 3, 2, padding=1).to(memory_format=torch.channels_last)

    def forward(self, x):
        return self.layer(x[:, :, None, None]).flatten(2) @ x.new_tensor([1, -2, 0.5, 3])


def network():
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3))


class CountsInGroups(SGD):
    """Like Prodigy, this keeps a part of its state in its parameter groups."""

    def step(self, closure=None):
        loss = super().step(closure)
        for group in self.param_groups:
            group["k"] = group.get("k", 0) + 1
            group["weight_decay"] = 0.1 * group["k"]
        return loss


class WithMasters(Optimizer):
    """SGD with momentum on float32 copies, which it creates in its state in the first step."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    def master_of(self, parameter):
        return self.state.get(parameter, {}).get("master")

    def step(self, closure):
        closure()
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            if not state:
                state.update(master=parameter.detach().float(), momentum=torch.zeros(parameter.shape))
            state["master"] -= 0.1 * state["momentum"].mul_(0.9).add_(parameter.grad)
            parameter.data.copy_(state["master"])


def momentum(model):
    return [SGD(model.parameters(), lr=0.1, momentum=0.9)]


def adam(model):
    return [Adam(model.parameters(), lr=0.05)]


def fused_adam(model):
    return [Adam(model.parameters(), lr=0.05, fused=True)]


def in_groups(model):
    groups = [{"params": model[2].parameters(), "lr": 0.02, "amsgrad": True}, {"params": model[0].parameters()}]
    return [AdamW(groups, lr=0.05)]


def two_optimizers(model):
    return adam(model[0]) + momentum(model[2])


def quasi_newton(model):
    return [LBFGS(model.parameters(), lr=0.02, max_iter=2, history_size=3)]


def counts_in_groups(model):
    return [CountsInGroups(model.parameters(), lr=0.1)]


def with_masters(model):
    return [WithMasters(model.parameters())]


def warm_up(step):
    return min(step / 4, 1.0)


@dataclass(frozen=True)
class Loop:
    """A training script. `lengths` are the batches of each rank, and `poisoned` is a step and a rank with NaN data."""

    schedule: str = PAIR
    model: Callable = network
    optimizers: Callable = adam
    dtype: torch.dtype = torch.float64
    every: int = 1
    ignores_active: bool = False
    has_hooks: bool = False
    names_masters: bool = False
    scheduler: str = ""
    lengths: tuple[int, ...] = (STEPS,) * RANKS
    poisoned: tuple[int, int] | None = None
    resumes_at: int | None = None
    device: str = "cpu"


class Learner:
    def __init__(self, loop, seed=0):
        torch.manual_seed(seed)
        self.loop = loop
        self.model = loop.model().to(loop.device, loop.dtype)
        self.optimizers = loop.optimizers(self.model)
        self.schedulers = [LambdaLR(one, warm_up) for one in self.optimizers if loop.scheduler]

    def step(self, step, node):
        generator = torch.Generator().manual_seed(RANKS * step + node)
        x = (torch.randn(8, 5, generator=generator) + node).to(self.loop.device, self.loop.dtype)
        y = torch.randint(3, (8,), generator=generator).to(self.loop.device)
        if (step, node) == self.loop.poisoned:
            x = x * torch.nan

        def closure():
            self.model.zero_grad()
            loss = nn.functional.cross_entropy(self.model(x), y)
            loss.backward()
            return loss

        first, *others = self.optimizers
        first.step(closure)
        for optimizer in others:
            optimizer.step()

    def step_schedulers(self):
        for scheduler in self.schedulers:
            scheduler.step()

    def master_of(self, parameter):
        return self.optimizers[0].master_of(parameter)

    def state(self):
        return {name: flat([x]) for name, x in self.model.state_dict().items() if name != "constant"}


def in_one_process(loop):
    """Return the final state of each token, which here keeps its own model and optimizer, and only changes its data."""
    (team,) = as_schedule(loop.schedule, RANKS).rule.teams
    learners = [Learner(loop) for _ in range(team.active)]
    for step in range(max(loop.lengths)):
        number = step // loop.every
        for learner, node in zip(learners, holders(loop.schedule, number), strict=True):
            if step < loop.lengths[node]:
                learner.step(step, node)
            learner.step_schedulers()
        if (step + 1) % loop.every == 0:
            _mix(learners, team.round(number).to_dense())
    return [learner.state() for learner in learners]


@torch.no_grad()
def _mix(learners, W):
    broken = [j for j, one in enumerate(learners) if not np.isfinite(flat(one.model.parameters())).all()]
    for j in broken:  # the others use their own model in its place, and it becomes the mean of its neighbours
        learners[j].optimizers[0].state.clear()
        W[j, j] = 0
        W[j] /= W[j].sum()
        W += np.diag(W[:, j])
        W[:, j] = 0
    for parameters in zip(*(one.model.parameters() for one in learners), strict=True):
        pairs = zip(learners, parameters, strict=True)
        masters = [one.master_of(p) if one.loop.names_masters else p for one, p in pairs]
        mixed = torch.tensordot(torch.tensor(W), torch.stack(masters).double().nan_to_num(), dims=1)
        for parameter, master, values in zip(parameters, masters, mixed, strict=True):
            parameter.copy_(master.copy_(values))


def _mixer_of(learner):
    masters = learner.master_of if learner.loop.names_masters else None
    options = {"every": learner.loop.every, "master_weights": masters}
    if learner.loop.has_hooks:
        return gossip(learner.model, *learner.optimizers, learner.loop.schedule, **options)
    return nullcontext(GossipMixer(learner.model, learner.loop.schedule, optimizer=learner.optimizers, **options))


def _train(learner, mixer, steps):
    loop = learner.loop
    rounds = []
    for step in steps:
        if mixer.active or loop.ignores_active:
            learner.step(step, mixer.rank)
        elif loop.has_hooks:
            learner.model.zero_grad()
            learner.optimizers[0].step()
        if not loop.has_hooks:
            rounds.append(mixer.mix())
        learner.step_schedulers()
    return rounds


def _resumed(learner, mixer):
    file = io.BytesIO()
    torch.save([part.state_dict() for part in (learner.model, *learner.optimizers, mixer)], file)
    learner = Learner(learner.loop, seed=7 + rank())
    mixer = GossipMixer(learner.model, learner.loop.schedule, optimizer=learner.optimizers, every=learner.loop.every)
    file.seek(0)
    for part, state in zip((learner.model, *learner.optimizers, mixer), torch.load(file), strict=True):
        part.load_state_dict(state)
    return learner, mixer


def _on_rank(loop):
    if loop.device == "cuda" and not dist.is_initialized():
        package.init_process_group()
    learner = Learner(loop, seed=rank())
    first = loop.resumes_at or 0
    with _mixer_of(learner) as mixer:
        if first:
            _train(learner, mixer, range(first))
            learner, mixer = _resumed(learner, mixer)
        with mixer.join():
            rounds = _train(learner, mixer, range(first, loop.lengths[rank()]))
    distance = mixer.consensus_distance()
    with mixer.averaged():
        mean = learner.state()
    return {"active": mixer.active, "own": learner.state(), "mean": mean, "distance": distance, "rounds": rounds}


def on_rank(loop):
    result, said = caught(_on_rank, loop)
    return result | {"warnings": said}


# Mistakes and failures


def _pair(optimizer_of=adam, schedule=PAIR, **options):
    model = network()
    return GossipMixer(model, schedule, optimizer=optimizer_of(model), **options)


def with_copies_as_parameters():
    return error_of(_pair, lambda model: adam(copy.deepcopy(model)))


def with_one_of_two_optimizers():
    return caught(_pair, lambda model: adam(model[0]))[1]


def with_too_many_active():
    return error_of(_pair, adam, "teleportation:active=5")


def with_overlap():
    return error_of(_pair().start)


def with_another_optimizer_on_one_rank():
    """In the first round, the token leaves a rank that has another optimizer."""
    mixer = _pair(momentum if rank() == holders(WALK, 0)[0] else adam, WALK)
    return error_of(mixer.mix)


def with_a_skipped_step():
    """Step through a GradScaler that skips the first step of the first token, so that its optimizer has no state."""
    model = network()
    (optimizer,) = adam(model)
    mixer = GossipMixer(model, WALK, optimizer=optimizer)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(6):
        if mixer.active:
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(1, 5)).sum() * (1 if step else torch.inf)).backward()
            scaler.step(optimizer)
            scaler.update()
        mixer.mix()
    return [int(state["step"]) for state in optimizer.state.values()] if mixer.active else None


def with_mix_only_while_active():
    mixer = _pair()

    def train():
        with mixer.join():
            for _ in range(STEPS):
                if mixer.active:
                    mixer.mix()

    return caught(train)[1]


def with_unfreezing():
    """Unfreeze the first layer before step 3, and give it to the optimizer; return the step counts of all layers."""
    model = network()
    model[0].requires_grad_(False)
    (optimizer,) = adam(model[2])
    mixer = GossipMixer(model, PAIR, optimizer=optimizer)
    for step in range(8):
        if step == 3:
            optimizer.add_param_group({"params": model[0].requires_grad_(True).parameters()})
        if mixer.active:
            optimizer.zero_grad()
            model(torch.ones(1, 5) + rank()).sum().backward()
            optimizer.step()
        mixer.mix()
    return [int(optimizer.state[p]["step"]) for p in model.parameters()] if mixer.active else None


def running_ahead(rounds=3):
    """The first active rank begins only when the ranks that have no part in some rounds are through with them."""
    mixer = _pair(schedule=WALK)
    mixer.mix()  # in the first step, all ranks compare their step counts
    busy = {holders(WALK, t)[0] for t in range(1, rounds + 1)}
    store = open_store(60.0)
    if mixer.active:
        store.wait([f"ahead {other}" for other in range(RANKS) if other not in busy])
    for _ in range(rounds - 1):
        mixer.mix()
    store.set(f"ahead {rank()}", "")
    return rank() in busy


def until_a_rank_fails(step, device):
    if device == "cuda":
        package.init_process_group()
    learner = Learner(Loop(WALK, device=device))
    mixer = GossipMixer(learner.model, WALK, optimizer=learner.optimizers)
    fails = rank() == holders(WALK, step)[0]
    return error_of(_train, learner, mixer, range(step if fails else 60))


def beyond_the_time_out():
    dist.init_process_group("gloo", timeout=timedelta(seconds=5))
    mixer = _pair(schedule=WALK)
    mixer.mix()
    if mixer.active:
        time.sleep(8)
        return ""
    return error_of(lambda: [mixer.mix() for _ in range(60)])


SCHEDULERS = {
    "cosine": lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40),
    "warm-up": lambda optimizer: LambdaLR(optimizer, lambda step: (step + 1) / 40),
    "stairs": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9),
    "exponential": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
}


def with_a_scheduler(name, place, schedule):
    """Step the scheduler "before" or "after" mix() on active ranks only, or on all ranks, of which one "skips" once."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    mixer = GossipMixer(model, schedule, optimizer=optimizer)
    scheduler = SCHEDULERS[name](optimizer)
    for step in range(30):
        is_active = mixer.active
        if (place == "before" and is_active) or (place == "skips" and (step, mixer.rank) != (2, 1)):
            scheduler.step()
        mixer.mix()
        if (place == "after" and is_active) or place == "all":
            scheduler.step()
    mixer.average_state_dict()


def with_rates_of_active_ranks(by_hand):
    """Only active ranks change the rate, to 0.1 * 0.9 ** step. Return each of their rates over that one."""
    model = network()
    optimizer = torch.optim.SGD([{"params": model.parameters(), "initial_lr": 0.1}], 0.1)
    group = optimizer.param_groups[0]
    mixer = GossipMixer(model, WALK, optimizer=optimizer)
    scheduler = None if by_hand else SCHEDULERS["exponential"](optimizer)
    ratios = []
    for step in range(30):
        if mixer.active:
            ratios.append(group["lr"] / (0.1 * 0.9**step))
            if by_hand:
                group["lr"] = group["initial_lr"] * 0.9 ** (step + 1)
            else:
                scheduler.step()
        mixer.mix()
    mixer.average_state_dict()
    return ratios


def with_a_scheduler_in_join():
    """Rank 3 runs out of data. Return each step's learning rate over the scheduled one, for a float and a tensor."""
    ratios = []
    for lr in (1.0, torch.tensor(1.0)):
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        mixer = GossipMixer(model, PAIR, optimizer=optimizer)
        with mixer.join():
            for step in range(8 if mixer.rank == 3 else 20):
                if mixer.active:
                    ratios.append(float(optimizer.param_groups[0]["lr"]) / 0.5**step)
                    model(torch.full((2,), float(mixer.rank))).backward()
                    optimizer.step()
                mixer.mix()
                scheduler.step()
    return ratios
