"""One run with shared momentum in three forms: on real ranks, in the runner, and as its equations in NumPy."""

from contextlib import nullcontext
from copy import deepcopy
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from bench_step import join
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import LambdaLR

from topokit import with_failures
from topokit_trainer import Trainer
from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.gossip import GossipMixer, gossip

from support.cases.problems import CLASSES, FEATURES, Softmax, blobs, linear, settings
from support.devices.emulated_cuda import counted
from support.gossip.overlapped import Loop, OwnSgd
from support.gossip.workers import designed, mesh_of, rank, said, whole
from support.mixer.launches import adapter
from support.oracles.rounding import change
from support.runner.workers import final_parameters

RANKS = 4
STEPS = 12
TOPOLOGY = "one-peer-exponential"
# The weight and the bias are in different groups.
SIZES = (CLASSES * FEATURES, CLASSES)
RATES = (0.05, 0.2)
BETAS = (0.9, 0.5)
LATE = 4  # the step in which the bias is unfrozen


class Case(NamedTuple):
    """`special` is "hooks", "callback", "resumed", "masters", "FSDP2", "unfrozen" or "two optimizers".

    `mixing` is a `momentum_mixing`, or "drift" for the drift correction, which alone uses `adam` and `reloads`.
    With `reloads`, ranks roll back to zeros before step `LATE`, in place like ``torch.distributed.checkpoint``.
    """

    mixing: str
    overlap: bool
    every: int = 1
    dtype: str | None = None
    nesterov: bool = False
    decay: float = 0.0
    special: str = ""
    adam: bool = False
    topology: str = TOPOLOGY
    weights: str | None = None
    reloads: bool = False
    rounds: int = 1  # per step
    failures: float = 0.0  # of links

    @property
    def nodes(self):
        return RANKS // 2 if self.special == "FSDP2" else RANKS

    def schedule(self):
        schedule = designed(self.topology, self.nodes, weights=self.weights)
        return with_failures(schedule, link_failures=self.failures) if self.failures else schedule

    def options(self):
        return option_of(self.mixing) | {"rounds_per_step": self.rounds}


def option_of(mixing):
    return {"correct_drift": True} if mixing == "drift" else {"momentum_mixing": mixing}


def factor(step):
    """The learning rate begins at zero."""
    return min(step / 2, 0.9**step)


def factors(case):
    """For the drift correction, the bias has its own schedule, which falls to zero and rises again."""
    return [factor, (lambda step: abs(step - 9) / 9) if case.mixing == "drift" else factor]


def optimizer_of(case, tensors, chosen=(0, 1)):
    groups = [{"params": [x], "lr": lr, "momentum": beta} for x, lr, beta in zip(tensors, RATES, BETAS, strict=True)]
    if case.adam:
        return AdamW([groups[k] for k in chosen], weight_decay=case.decay)
    return OwnSgd([groups[k] for k in chosen], momentum=0.1, nesterov=case.nesterov, weight_decay=case.decay)


def runner_of(case):
    method = case.options() | {"order": "awc" if case.overlap else "atc", "local_steps": case.every}
    return Trainer(
        case.schedule(),
        settings(steps=STEPS, partition="sorted", message_dtype=case.dtype or "auto", **method),
        model=linear,
        data=blobs(),
        optimizer=lambda model: optimizer_of(case, model.parameters()),
        scheduler=lambda optimizer: LambdaLR(optimizer, factors(case)),
    )


def start_and_batches():
    """Return the runner's initial model and batches."""
    runner = runner_of(Case("mixed", False))
    return final_parameters(runner)[0].copy(), [np.array(runner.nodes.batches.indices(step)) for step in range(STEPS)]


def by_equations(case, start, batches):
    nodes = case.nodes
    schedule = case.schedule()
    problem = Softmax(blobs())
    X = np.tile(start, (nodes, 1))
    M = np.zeros_like(X)
    beta = np.repeat(BETAS, SIZES)
    for number in range(STEPS // case.every):
        W = schedule.round(number).to_dense()
        first = X
        total_rate = 0
        for step in range(number * case.every, (number + 1) * case.every):
            G = np.stack([problem.gradient(X[node], batches[step][node]) for node in range(nodes)])
            if case.special == "unfrozen" and step < LATE:
                G[:, SIZES[0] :] = 0
            if case.overlap and (step + 1) % case.every == 0:
                X = X + change(W, first, SIZES, case.dtype)
                if case.mixing == "mixed":
                    M = M + change(W, M, SIZES, case.dtype)
            G += case.decay * X
            buffer = beta * M + G
            rate = factor(step) * np.repeat(RATES, SIZES)
            X = X - rate * (G + beta * buffer if case.nesterov else buffer)
            total_rate += rate
            if case.mixing != "quasi-global":
                M = buffer
        if not case.overlap:
            if case.special == "unfrozen" and step == LATE:  # mix() learns of a layer after its first step
                first[:, SIZES[0] :] = X[:, SIZES[0] :]
            for k in range(case.rounds):
                W = schedule.round(case.rounds * number + k).to_dense()
                X = X + change(W, X, SIZES, case.dtype)
                if case.mixing == "mixed":
                    M = M + change(W, M, SIZES, case.dtype)
        if case.mixing == "quasi-global" and total_rate.all():
            M = beta * M + (1 - beta) * (first - X) / total_rate
    return np.repeat(X, RANKS // nodes, axis=0)


class Run:
    """A rank's part of a case."""

    def __init__(self, case, start, device, schedule):
        self.case = case
        self.device = device
        self.model = linear().double()
        weight, bias = torch.from_numpy(start).split(SIZES)
        self.model.load_state_dict({"weight": weight.view(CLASSES, FEATURES), "bias": bias})
        self.model.to(device).bias.requires_grad_(case.special != "unfrozen")
        options = case.options() | {"every": case.every, "message_dtype": case.dtype}
        if case.special == "FSDP2":
            mesh = mesh_of(device.type, (2, 2), mesh_dim_names=("gossip", "site"))
            fully_shard(self.model, mesh=mesh["site"])
            options["mesh"] = mesh["gossip"]
        self.trained = list(self.model.parameters())
        if case.special == "masters":
            self.trained = options["master_weights"] = [p.detach().clone() for p in self.trained]
        division = [(0,), (1,)] if case.special == "two optimizers" else [(0, 1)]
        self.optimizers = [optimizer_of(case, self.trained, chosen) for chosen in division]
        self.schedulers = [
            LambdaLR(optimizer, [factors(case)[k] for k in chosen])
            for optimizer, chosen in zip(self.optimizers, division, strict=True)
        ]
        if case.special == "hooks":
            self.context = gossip(self.model, *self.optimizers, schedule, overlap=case.overlap, **options)
        elif case.special == "callback":
            self.context = nullcontext(
                FixedRanks(self.model, schedule, options, lambda: {"": self.optimizers[0]}).mixer
            )
        else:
            self.context = nullcontext(GossipMixer(self.model, schedule, optimizer=self.optimizers, **options))

    def train(self, batches, steps, saved=()):
        """Load a checkpoint, take the steps, and return a new checkpoint."""
        calls = self.case.special != "hooks"
        data = blobs().train
        with self.context as mixer:
            parts = [mixer, self.model, *self.optimizers, *self.schedulers]
            for part, state in zip(parts, saved, strict=False):
                part.load_state_dict(state)
            for step in steps:
                if step == LATE and self.case.reloads:
                    held = [x for each in self.optimizers for group in each.param_groups for x in group["params"]]
                    for x in (*self.model.parameters(), *held):
                        x.detach().zero_()
                    for part in (self.model, *self.optimizers):
                        part.load_state_dict(part.state_dict())
                if step == LATE:
                    self.model.requires_grad_(True)
                if calls and self.case.overlap:
                    mixer.start()
                x, y = (each.to(self.device) for each in data[batches[step][mixer.rank]])
                nn.functional.cross_entropy(self.model(x), y).backward()
                if calls and self.case.overlap:
                    mixer.finish()
                self._step()
                if calls and not self.case.overlap:
                    mixer.mix()
            return deepcopy([part.state_dict() for part in parts])

    @torch.no_grad()
    def _step(self):
        pairs = list(zip(self.model.parameters(), self.trained, strict=True)) if self.case.special == "masters" else []
        for parameter, master in pairs:
            master.grad = parameter.grad
        for each in self.optimizers + self.schedulers:
            each.step()
        for parameter, master in pairs:
            parameter.copy_(master)
        self.model.zero_grad()


def on_ranks(case, schedule, start, batches, kind="cpu"):
    """Return the final model of a rank. The caller designs the schedule, once for all ranks."""
    device = torch.device(kind) if dist.is_initialized() else join(kind)
    stop = 7 if case.special in ("resumed", "unfrozen") else 0
    saved = Run(case, start, device, schedule).train(batches, range(stop)) if stop else ()
    run = Run(case, start, device, schedule)
    run.model.requires_grad_(True)
    run.train(batches, range(stop, STEPS), saved)
    return np.concatenate([x.ravel() for x in whole(run.model).values()])


def with_bad_batch(mixing, overlap, **options):
    """Rank 1 has one NaN gradient, and only rank 0 uses a parameter. Return the warnings and all bfloat16 values."""
    model = nn.Linear(4, 2)
    model.rare = nn.Parameter(torch.ones(()))
    optimizer = SGD(model.bfloat16().parameters(), 0.01, momentum=0.9)

    def run():
        with gossip(model, optimizer, "ring", overlap=overlap, momentum_mixing=mixing, message_dtype="int8", **options):
            for step in range(7):
                optimizer.zero_grad()
                y = model(torch.full((4,), torch.nan if (rank(), step) == (1, 2) else rank(), dtype=torch.bfloat16))
                (y if rank() else y * model.rare).square().mean().backward()
                optimizer.step()

    told = said(run)
    tensors = [*model.parameters(), *(state["momentum_buffer"] for state in optimizer.state.values())]
    return told, torch.cat([x.flatten() for x in tensors]).tolist()


def momentum_after_a_load():
    """Load far larger weights in the middle of a round, where the loss does not see them."""
    loop = Loop({"momentum_mixing": "quasi-global"})
    loop.model.register_forward_hook(lambda module, _, y: y - module.bias)
    loop.train(0, 6)
    loop.model.load_state_dict({"bias": torch.full((3,), 100.0)}, strict=False)
    loop.train(6, 12)
    return loop.optimizer.state[loop.model.bias]["momentum_buffer"].tolist()


def with_low_rate(step, rate):
    """Return the warnings of a run in which one step has another learning rate."""
    loop = Loop({"momentum_mixing": "quasi-global", "every": 1})
    (group,) = loop.optimizer.param_groups
    loop.train(0, step)
    group["lr"] = rate
    loop.train(step, step + 1)
    group["lr"] = 0.1
    return said(lambda: loop.train(step + 1, step + 4))


def with_sparse_gradients():
    model = nn.Embedding(4, 2, sparse=True)
    optimizer = SGD(model.parameters(), 0.1, momentum=0.9)
    mixer = GossipMixer(model, "ring", optimizer=optimizer, momentum_mixing="mixed")
    model(torch.tensor([1])).sum().backward()
    optimizer.step()
    return said(mixer.mix)


def cost_of_a_step(mixing, tensors, adam=False):
    """Return the launches, the waits and the bytes of a usual step on an emulated GPU."""
    model = adapter(tensors, width=24).to("cuda" if dist.is_initialized() else join("cuda"))
    optimizer = AdamW(model.parameters(), foreach=True) if adam else SGD(model.parameters(), 0.1, 0.9, foreach=True)
    mixer = GossipMixer(model, "ring", optimizer=optimizer, **option_of(mixing))
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, rank())
    for _ in range(6):
        with counted() as counts:
            mixer.start()
            done = mixer.finish()
            optimizer.step()
    return counts.launches.total(), counts.synchronizations.total(), done.bytes_sent
