"""The drift correction as equations in NumPy, and unusual loops. `support.gossip.momentum` runs the usual ones."""

from copy import deepcopy
from unittest import mock

import numpy as np
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import LambdaLR

from topokit.convergence.drift import drift_rule
from topokit_trainer.common.averaging import compressed
from topokit_trainer.gossip import GossipMixer, gossip

from support.cases.problems import Softmax, blobs
from support.gossip.momentum import BETAS, LATE, RANKS, RATES, SIZES, STEPS, factors
from support.gossip.workers import own_vector, rank, said
from support.oracles.rounding import change


def mixed_moments(W, V):
    C = abs(W - np.diag(W.diagonal()))
    C /= np.maximum(1, C.sum(1, keepdims=True) / 0.75)
    Q = np.where(V > 0, 2.0 ** (np.frexp(V.astype(np.float32))[1] - 1), 0)
    return V + C @ Q - C.sum(1, keepdims=True) * Q


def by_equations(case, start, batches):
    nodes = case.nodes
    schedule = case.schedule()
    rule = drift_rule(schedule.rule, "", rounds_per_step=case.rounds)
    gain = rule.limit / (6 if case.adam and case.overlap else 2)
    problem = Softmax(blobs())
    X = np.tile(start, (nodes, 1))
    D, M, V = np.zeros((3, *X.shape))
    beta = np.repeat(BETAS, SIZES)
    previous = 0

    def mix(step):
        mixed, moments = X, V
        if (step + 1) % case.every:
            return X, D, V
        number = step // case.every
        for t in range(case.rounds * number, case.rounds * (number + 1)):
            W = np.eye(nodes) + rule.scaling.scale * (schedule.round(t).to_dense() - np.eye(nodes))
            mixed, moments = mixed + change(W, mixed, SIZES, case.dtype), mixed_moments(W, moments)
        return mixed, 0.98 * D + gain * (mixed - X), moments

    for step in range(STEPS):
        rate = np.repeat([lr * factor(step) for lr, factor in zip(RATES, factors(case), strict=True)], SIZES)
        if case.reloads and step == LATE:
            X, D = 0 * X, 0 * D
        G = np.stack([problem.gradient(X[node], batches[step][node]) for node in range(nodes)])
        if case.special == "unfrozen" and step < LATE:
            G[:, SIZES[0] :] = 0
        if case.overlap:
            X, D, V = mix(step)
        D = D * np.minimum(1, rate / (previous + 1e-300))
        previous = rate
        decay = case.decay * (X + D if case.overlap else X)
        if case.adam:
            M = 0.9 * M + 0.1 * G
            V = 0.999 * V + 0.001 * G**2
            direction = M / (1 - 0.9 ** (step + 1)) / (np.sqrt(V / (1 - 0.999 ** (step + 1))) + 1e-8) + decay
        else:
            direction = M = beta * M + G + decay
        X = X + D / case.every - rate * direction
        if not case.overlap:
            X, D, V = mix(step)
        np.testing.assert_allclose(D.sum(0), 0, atol=1e-12)
    return np.repeat(X, RANKS // nodes, axis=0)


def with_bad_batch(value, overlap, **options):
    """Rank 1 has one gradient of `value`, and only rank 0 uses a parameter. The model has bfloat16 weights."""
    model = nn.Linear(4, 2)
    model.rare = nn.Parameter(torch.ones(()))
    optimizer = AdamW(model.bfloat16().parameters(), 0.01)

    def run():
        with gossip(model, optimizer, "ring", overlap=overlap, correct_drift=True, **options):
            for step in range(8):
                optimizer.zero_grad()
                y = model(torch.full((4,), rank(), dtype=torch.bfloat16))
                (y if rank() else y * model.rare).square().mean().backward()
                if (rank(), step) == (1, 2):
                    model.bias.grad[1] = value
                optimizer.step()

    told = said(run)
    tensors = [*model.parameters(), *(state["exp_avg_sq"] for state in optimizer.state.values())]
    return told, torch.cat([x.flatten() for x in tensors]).tolist(), int(optimizer.state[model.bias]["step"])


def after_a_load():
    """The gradients of three ranks sum to zero, and rank 0 alone reloads its weights. Return their change."""
    model = nn.ParameterDict({"x": own_vector()})
    optimizer = SGD(model.parameters(), 0.1)
    mixer = GossipMixer(model, "ring", optimizer=optimizer, correct_drift=True)
    start = model.x.detach().clone()
    for step in range(8):
        if (rank(), step) == (0, 3):
            model.load_state_dict(deepcopy(model.state_dict()))
        model.x.grad = torch.full_like(model.x, rank() - 1)
        optimizer.step()
        mixer.mix()
    return (model.x - start).tolist()


def with_rare_parameter(resumes):
    """Only rank 0 has gradients, so the optimizers of the others have no second moment."""
    x = own_vector()
    optimizer = AdamW([x], 0.1)
    mixer = GossipMixer([x], "ring", optimizer=optimizer, correct_drift=True)
    for step in range(6):
        if resumes and step == 3:
            mixer.load_state_dict(mixer.state_dict())
        x.grad = None if rank() else torch.ones_like(x)
        optimizer.step()
        mixer.mix()
    return x.tolist()


def switched(before, after):
    """Resume with another `correct_drift`, and return the warnings."""

    def mixer_with(corrects):
        x = own_vector()
        return GossipMixer([x], "ring", optimizer=SGD([x], 0.1), correct_drift=corrects)

    saved = mixer_with(before)
    saved.mix()
    resumed = mixer_with(after)
    return said(lambda: (resumed.load_state_dict(saved.state_dict()), resumed.mix()))


class Constant:
    """A vector on each of three ranks, whose constant gradients differ, and sum to zero."""

    def __init__(self, optimizer=SGD, **options):
        self.x = nn.Parameter(torch.zeros(300, dtype=torch.float64))
        self.gradient = (rank() - 1) * torch.linspace(1, 2, 300, dtype=torch.float64)
        self.optimizer = optimizer([self.x], 0.1)
        self.scheduler = LambdaLR(self.optimizer, lambda step: min((step + 1) / 4, 0.99**step))
        options = {"every": 2, "compressor": "sign", "consensus_step": 0.5, "correct_drift": True} | options
        with mock.patch.object(compressed, "tuned_step_and_gain", return_value=(0.5, 0.2)):  # a trial takes seconds
            self.mixer = GossipMixer([self.x], "ring", optimizer=self.optimizer, **options)

    def train(self, steps, factor=1.0):
        for _ in range(steps):
            self.x.grad = factor * self.gradient
            self.optimizer.step()
            self.scheduler.step()
            done = self.mixer.mix()
        return done

    def continue_from(self, other):
        self.x.data.copy_(other.x)
        for name in ("optimizer", "scheduler", "mixer"):
            getattr(self, name).load_state_dict(deepcopy(getattr(other, name).state_dict()))


def compressed_and_resumed(optimizer):
    """Return the results of a whole run and of one that resumes between two rounds, and the bytes of a round."""
    first = Constant(optimizer)
    first.train(7)
    second = Constant(optimizer)
    second.continue_from(first)
    first.train(9)
    done = second.train(9)
    return first.x.tolist(), second.x.tolist(), done.bytes_sent


def spread_after_switch(before, after):
    """Resume with other options. Return the consensus error at that time, and the largest and the last one since."""
    first = Constant(**before)
    first.train(120)
    second = Constant(**after)
    said(lambda: second.continue_from(first))
    distances = []
    for _ in range(10):
        second.train(8)
        distances.append(second.mixer.consensus_distance())
    return first.mixer.consensus_distance(), max(distances), distances[-1]


def uneven_with_compression(steps_before):
    """Only rank 0 has data after resuming, and its gradients are zero. Return how far the mean of the models moves."""
    first = Constant()
    first.train(steps_before or 1, factor=float(steps_before > 0))
    run = Constant()
    if steps_before:
        run.continue_from(first)
    with run.mixer.join():
        if rank() == 0:
            run.train(9, factor=0.0)
    with run.mixer.averaged():
        return run.x.abs().max().item(), run.mixer.rounds


def uneven_with_long_rounds():
    """Ranks leave their loops in the middle of a round of 500 steps. Return how far the mean of the models moves."""
    run = Constant(every=500, compressor=None, consensus_step=None)
    run.scheduler.lr_lambdas = [lambda step: 1 - step / 1100]
    run.train(500)
    with run.mixer.join():
        if rank() == 0:
            run.train(500, factor=0.0)
    with run.mixer.averaged():
        return run.x.abs().max().item()


def overlapping_local_steps():
    return said(Constant(compressor=None, consensus_step=None).mixer.start)
