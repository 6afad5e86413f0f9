"""Small tasks for Adam whose gradients differ greatly in size. Each takes a function that returns a model's `Way`."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.ddp import register_hook

from support.gossip.ways import Way


def loss_of(task, schedule=None, compressor="int:4", seed=0):
    """Return the final loss with the hook, or without a schedule that of DDP."""

    def way_of(module):
        model = DistributedDataParallel(module)
        if schedule is not None:
            register_hook(model, schedule, compressor=compressor)
        return Way(model)

    return loss_with(task, way_of, seed)


def loss_with(task, way_of, seed):
    def wrap(module):
        way = way_of(module)
        torch.manual_seed(100 * (seed + 1) + dist.get_rank())
        return way

    torch.manual_seed(seed)
    return task(wrap)


def network(inputs, outputs, layers=1):
    hidden = [part for width in [inputs, 64][:layers] for part in (nn.Linear(width, 64), nn.GELU())]
    return nn.Sequential(*hidden, nn.Linear(64, outputs))


def steps_of_adam(way, rate, steps):
    optimizer = torch.optim.Adam(way.module.parameters(), rate)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.01, steps)
    for _ in range(steps):
        optimizer.zero_grad()
        yield
        optimizer.step()
        scheduler.step()
        way.after()


class ActorCritic(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_std = nn.Parameter(torch.zeros(2))
        self.critic = network(8, 1, layers=2)
        self.actor = network(8, 2, layers=2)

    def forward(self, states):
        policy = torch.distributions.Normal(self.actor(states), self.log_std.exp())
        actions = policy.sample()
        return (actions - states[:, :2]).square().sum(1), policy.log_prob(actions).sum(1), self.critic(states)[:, 0]


def actor_beside_critic(wrap):
    model = ActorCritic()
    way = wrap(model)
    for _ in steps_of_adam(way, 5e-3, 400):
        costs, log_probabilities, values = way.module(torch.randn(128, 8))
        surprise = -100 * costs - values
        advantages = ((surprise - surprise.mean()) / surprise.std()).detach()
        (surprise.square().mean() / 2 - (log_probabilities * advantages).mean()).backward()
    with way.averaged():
        return model(torch.randn(9000, 8))[0].mean().item()


def unscaled_columns(wrap):
    from sklearn.datasets import load_wine

    x, y = map(torch.tensor, load_wine(return_X_y=True))
    model = network(13, 3)
    way = wrap(model)
    for _ in steps_of_adam(way, 3e-3, 600):
        rows = torch.randint(len(x), (32,))
        nn.functional.cross_entropy(way.module(x[rows].float()), y[rows]).backward()
    with way.averaged():
        return nn.functional.cross_entropy(model(x.float()), y).item()


def discarded_backward_pass(wrap):
    reward = network(8, 1).requires_grad_(False)
    critic = network(8, 1)
    way = wrap(critic)
    for _ in steps_of_adam(way, 3e-3, 500):
        x = torch.randn(64, 8)
        way.module(x).mean().backward()  # as the loss of an actor does
        critic.zero_grad()
        nn.functional.mse_loss(way.module(x), reward(x)).backward()
    x = torch.randn(9000, 8)
    with way.averaged():
        return nn.functional.mse_loss(critic(x), reward(x)).item()
