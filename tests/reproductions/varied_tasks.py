"""Eight small tasks whose gradients differ in kind, for comparing the hook and outer steps with DDP on real ranks.

A task is a module whose `forward` draws a batch and returns its loss. Data is generated, or ships with scikit-learn.
"""

import json
import math
import time
from datetime import date
from functools import cache, partial

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn, optim
from torch.nn import functional
from training_runs import Result, Run, rounded

from support.ddp import tasks
from support.gossip.ways import set_up
from support.processes.ranks import run_ranks

TRAINING_DIGITS = 1400
HELD_OUT = 8000  # generated samples


@cache
def digits():
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return images[order].float() / 16, labels[order]


def perceptron(inputs, outputs, activation=nn.GELU, width=64):
    hidden = [nn.Linear(inputs, width), activation(), nn.Linear(width, width), activation()]
    return nn.Sequential(*hidden, nn.Linear(width, outputs))


class Task(nn.Module):
    lr = 0.003

    def optimizers(self, lr):
        return [optim.Adam(self.parameters(), lr)]

    def held_out_loss(self):
        return self(HELD_OUT)

    def some_digits(self, size):
        images, labels = digits()
        rows = torch.randint(TRAINING_DIGITS, (size,)) if self.training else slice(TRAINING_DIGITS, None)
        return images[rows], labels[rows]


class Recommender(Task):
    """Matrix factorization of noisy ratings. Users and items follow Zipf's law, so most rows are rarely used."""

    lr = 0.03

    def __init__(self):
        super().__init__()
        self.true_factors = torch.randn(2, 500, 4)
        self.popularity = 1 / torch.arange(1, 501)
        self.users = nn.Parameter(0.1 * torch.randn(500, 16))
        self.items = nn.Parameter(0.1 * torch.randn(500, 16))

    def forward(self, size):
        users, items = self.popularity.multinomial(2 * size, replacement=True).view(2, size)
        ratings = (self.true_factors[0, users] * self.true_factors[1, items]).sum(1) + 0.3 * torch.randn(size)
        return functional.mse_loss((self.users[users] * self.items[items]).sum(1), ratings)


class Experts(Task):
    """Regression of a piecewise function by the best two of eight experts, with a loss that balances their load."""

    lr = 0.01

    def __init__(self):
        super().__init__()
        self.true_maps = torch.randn(4, 12, 4) / 3
        self.router = nn.Linear(12, 8)
        self.up = nn.Parameter(torch.randn(8, 12, 32) / 4)
        self.down = nn.Parameter(torch.randn(8, 32, 4) / 6)

    def forward(self, size):
        x = torch.randn(size, 12)
        y = torch.einsum("bi,bio->bo", x, self.true_maps[x[:, :4].argmax(1)]).tanh()
        scores = self.router(x).softmax(1)
        gates = scores * (scores >= scores.topk(2).values[:, 1:])
        outputs = torch.einsum("be,ebo->bo", gates, functional.gelu(x @ self.up) @ self.down)
        return functional.mse_loss(outputs, y) + 0.01 * scores.mean(0).square().sum()


class Autoencoder(Task):
    """A variational autoencoder of digits. The loss is the negative evidence lower bound."""

    def __init__(self):
        super().__init__()
        self.encoder = perceptron(64, 16)
        self.decoder = perceptron(8, 64)

    def forward(self, size):
        images = self.some_digits(size)[0].round()
        mean, log_variance = self.encoder(images).chunk(2, dim=1)
        logits = self.decoder(mean + (log_variance / 2).exp() * torch.randn_like(mean))
        divergence = (mean.square() + log_variance.exp() - 1 - log_variance).sum() / 2
        return (functional.binary_cross_entropy_with_logits(logits, images, reduction="sum") + divergence) / len(images)


class Poisson(Task):
    """A physics-informed network for u'' = -pi^2 sin(pi x) with u(-1) = u(1) = 0. Its gradients have little noise."""

    def __init__(self):
        super().__init__()
        self.u = perceptron(1, 1, nn.Tanh, 32)

    def forward(self, size):
        x = (2 * torch.rand(size, 1) - 1).requires_grad_()
        (slope,) = torch.autograd.grad(self.u(x).sum(), x, create_graph=True)
        (curvature,) = torch.autograd.grad(slope.sum(), x, create_graph=True)
        residual = curvature + math.pi**2 * torch.sin(math.pi * x)
        return residual.square().mean() + 10 * self.u(torch.tensor([[-1.0], [1.0]])).square().mean()


class Adversarial(Task):
    """A GAN of digits with simultaneous updates. The held-out loss is the sliced Wasserstein distance."""

    lr = 0.002

    def __init__(self):
        super().__init__()
        self.generator = perceptron(16, 64, nn.LeakyReLU).append(nn.Sigmoid())
        self.critic = perceptron(64, 1, nn.LeakyReLU)

    def optimizers(self, lr):
        return [optim.Adam(self.parameters(), lr, betas=(0.5, 0.999))]

    def forward(self, size):
        real = self.some_digits(size)[0]
        fake = self.generator(torch.randn(size, 16))
        fooled = torch.func.functional_call(self.critic, self.critic.state_dict(), fake)  # with detached weights
        return functional.softplus(torch.cat([-self.critic(real), self.critic(fake.detach()), -fooled])).mean()

    def held_out_loss(self):
        real = self.some_digits(None)[0]
        fake = self.generator(torch.randn(len(real), 16))
        directions = torch.randn(64, 256) / 8
        return functional.l1_loss((real @ directions).sort(0).values, (fake @ directions).sort(0).values)


class MuonRegression(Task):
    """Regression with Muon, which amplifies the small singular values of a gradient, and so its rounding errors."""

    lr = 0.02

    def __init__(self):
        super().__init__()
        self.true_layers = torch.randn(16, 32) / 2, torch.randn(32, 8) / 4
        self.network = perceptron(16, 8)

    def optimizers(self, lr):
        matrices = [parameter for parameter in self.parameters() if parameter.ndim == 2]
        vectors = [parameter for parameter in self.parameters() if parameter.ndim == 1]
        return [optim.Muon(matrices, lr), optim.Adam(vectors, lr / 4)]

    def forward(self, size):
        x = torch.randn(size, 16)
        return functional.mse_loss(self.network(x), (x @ self.true_layers[0]).tanh() @ self.true_layers[1])


class Adapters(Task):
    """LoRA on a frozen random network that classifies digits. Half of the gradients start at zero."""

    lr = 0.01

    def __init__(self):
        super().__init__()
        self.frozen = torch.randn(3, 64, 64) / 6
        self.down = nn.ParameterList(torch.randn(4, 64) / 8 for _ in range(3))
        self.up = nn.ParameterList(torch.zeros(64, 4) for _ in range(3))

    def forward(self, size):
        x, labels = self.some_digits(size)
        for frozen, up, down in zip(self.frozen, self.up, self.down, strict=True):
            x = functional.linear(x.tanh(), frozen + up @ down)
        return functional.cross_entropy(x[:, :10], labels)


class Recurrent(Task):
    """An LSTM that reads digits row by row, trained by SGD with momentum."""

    lr = 0.3

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(8, 32, batch_first=True)
        self.head = nn.Linear(32, 10)

    def optimizers(self, lr):
        return [optim.SGD(self.parameters(), lr, momentum=0.9, weight_decay=1e-3)]

    def forward(self, size):
        images, labels = self.some_digits(size)
        states, _ = self.lstm(images.view(-1, 8, 8))
        return functional.cross_entropy(self.head(states[:, -1]), labels)


TASKS = {
    "recommender": Recommender,
    "mixture of experts": Experts,
    "VAE": Autoencoder,
    "physics-informed network": Poisson,
    "GAN": Adversarial,
    "Muon": MuonRegression,
    "LoRA": Adapters,
    "LSTM with SGD": Recurrent,
}
BADLY_SCALED = {  # these have their own loops, with their own steps, batches and learning rates
    "actor beside critic": tasks.actor_beside_critic,
    "unscaled columns": tasks.unscaled_columns,
    "discarded backward pass": tasks.discarded_backward_pass,
}


def perform(run: Run) -> Result:
    started = time.perf_counter()
    loss = run_ranks(_train, run.nodes, run, timeout=1200)[0]
    seconds = round(time.perf_counter() - started, 2)
    columns = {"step": [run.steps], "loss": [rounded(loss)]}
    return Result(json.loads(run.key), columns, teams={}, notes=[], seconds=seconds, day=date.today().isoformat())


def _train(run: Run) -> float:
    dist.init_process_group("gloo")
    if run.data in BADLY_SCALED:
        return tasks.loss_with(BADLY_SCALED[run.data], partial(set_up, run.method), run.seed)
    torch.manual_seed(run.seed)
    task = TASKS[run.data]()
    way = set_up(run.method, task)
    optimizers = task.optimizers(run.lr)
    schedulers = [optim.lr_scheduler.LinearLR(optimizer, 1, 0.01, run.steps) for optimizer in optimizers]
    torch.manual_seed(1000 * (run.seed + 1) + dist.get_rank())
    for _ in range(run.steps):
        task.zero_grad()
        way.module(run.batch_size).backward()
        for each in optimizers + schedulers:
            each.step()
        way.after()
    with way.averaged():
        return task.eval().held_out_loss().item()
