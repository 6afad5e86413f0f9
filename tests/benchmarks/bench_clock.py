"""The timed clock: what it costs, and how close it comes to real ranks.

    python tests/benchmarks/bench_clock.py [cost] [ranks] [hosts]

cost    The CPU time of a step of small perceptrons on a ring, in multiples of D-SGD's. This takes a minute.
ranks   The steady loss on a noisy quadratic with momentum 0.9, and each node's steps and averagings, beside a ring of
        16 real mixers. Their steps are emulated by sleeping. This takes three minutes, and needs a quiet machine.
hosts   The averagings per step of four real mixers behind limited links. This takes three minutes, and needs root.
"""

import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
import torch.distributed as dist
from timing import emulated_hosts, options, over, show
from torch import nn
from torch.utils.data import TensorDataset

from topokit import design
from topokit.network import Network, Site
from topokit_trainer import Problem, TrainConfig, Trainer
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.runner.local.pace import parse_node_speeds

from support.processes.hosts import Uplink
from support.processes.ranks import run_ranks

STEP_SECONDS = 0.1
CURVATURES = (0.03, 0.1, 0.2, 0.4)  # the learning rate is 1
COORDINATES = 256  # for each curvature
SPEEDS = {"equal": "1", "four slow": "1,0:0.25,1:0.25,6:0.25,11:0.25"}
MESSAGE_BYTES = 1_000_000


def perceptron() -> nn.Module:
    """The model of docs/papers.md."""
    return nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))


def measure_cost(nodes: int, turns: int) -> Iterator[dict]:
    data = TensorDataset(torch.randn(64_000, 196), torch.randint(10, (64_000,)))
    config = TrainConfig(lr=0.01, momentum=0.9, weight_decay=5e-4, gradients="vmap", steps=10**9, eval_every=10**9)
    timed = replace(config, step_time=STEP_SECONDS, links=Network.uniform(nodes, "1Gbit/s"))
    pairs = design("pairwise", nodes, graph="ring")
    runs = {
        "D-SGD": (design("ring", nodes), config),
        "timed": (pairs, timed),
        "timed, A2CiD2": (pairs, replace(timed, acid=True)),
        "Poisson": (pairs, config),
        "Poisson, A2CiD2": (pairs, replace(config, acid=True)),
    }
    steps = {name: Trainer(*run, data=(data, data), model=perceptron)._step for name, run in runs.items()}
    repeats = max(4, 2000 // nodes)
    times = {name: np.zeros(turns) for name in steps}
    for turn in (0, *range(turns)):  # the first one warms up
        for name, step in steps.items():
            start = time.process_time()
            for _ in range(repeats):
                step()
            times[name][turn] = (time.process_time() - start) / repeats
    for name in steps:
        microseconds = 1e6 * np.median(times[name]) / nodes
        yield {"clock": name, "nodes": nodes, "us per node": microseconds, "of D-SGD": over(times, name, "D-SGD")}


class NoisyQuadratic:
    """Gives gradients with standard normal noise, and records the losses at the points at which it was asked."""

    def __init__(self, seed: int) -> None:
        self.curvature = np.repeat(CURVATURES, COORDINATES)
        self.rng = np.random.default_rng(seed)
        self.losses = []

    def gradients(self, x, nodes=None):
        self.losses.extend((self.curvature * x**2).reshape(-1, len(CURVATURES), COORDINATES).mean(axis=2))
        return self.curvature * x + self.rng.standard_normal(x.shape)

    def steady_losses(self):
        return self.losses[len(self.losses) // 3 :]


def _real_rank(steps: int, acid: bool, speeds: str, size: int = 0):
    """Train on the quadratic. Return the steady losses, steps, averagings and seconds. `size` pads the model."""
    logging.getLogger("topokit").setLevel(logging.ERROR)
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    quadratic = NoisyQuadratic(rank)
    used = len(quadratic.curvature)
    model = nn.ParameterList([torch.zeros(max(used, size // 8), dtype=torch.float64)])
    (x,) = model
    optimizer = torch.optim.SGD([x], lr=1, momentum=0.9)
    mixer = GossipMixer(model, "pairwise:graph=ring", acid=acid)
    seconds = STEP_SECONDS / parse_node_speeds(speeds, ranks)[rank]
    x.grad = torch.zeros_like(x)
    start = time.perf_counter()
    for _ in mixer.steps(ranks * steps):
        x.grad[:used] = torch.from_numpy(quadratic.gradients(x.detach().numpy()[:used]))
        time.sleep(seconds * quadratic.rng.gamma(100, 0.01))
        optimizer.step()
        mixer.mix()
        elapsed = time.perf_counter() - start
    averagings = mixer.averagings
    dist.barrier()
    return quadratic.steady_losses(), len(quadratic.losses), averagings, elapsed


def _simulated(nodes: int, steps: int, **settings):
    """Return the steady losses of all nodes on the timed clock, and each node's steps and averagings."""
    quadratic = NoisyQuadratic(0)
    config = TrainConfig(lr=1, momentum=0.9, steps=steps, **settings)
    problem = Problem(quadratic.gradients, len(quadratic.curvature))
    trainer = Trainer(design("pairwise", nodes, graph="ring"), config, problem=problem)
    for step in range(steps):
        trainer.algorithm.step(trainer.nodes, step)
    return quadratic.steady_losses(), *trainer.algorithm.tally.T


def compare_with_ranks(steps: int) -> Iterator[dict]:
    """Give the simulated figures as multiples of the real ones. Steps and averagings are of the worst node."""
    for name, speeds in SPEEDS.items():
        for acid in (False, True):
            real_losses, *real_counts, _ = zip(
                *run_ranks(_real_rank, 16, steps, acid, speeds, timeout=600), strict=True
            )
            losses, *counts = _simulated(16, steps, acid=acid, speeds=speeds, step_time=STEP_SECONDS)
            ratios = np.mean(losses, axis=0) / np.concatenate(real_losses).mean(axis=0)
            row = {"speeds": name, "acid": acid}
            row |= {f"loss at {curvature}": ratio for curvature, ratio in zip(CURVATURES, ratios, strict=True)}
            for heading, by_node in zip(("steps", "averagings"), np.divide(counts, real_counts), strict=True):
                row[heading] = max(by_node, key=lambda ratio: abs(ratio - 1))
            yield row


def compare_with_hosts(steps: int) -> Iterator[dict]:
    """Limit either each host's link, or one link between two pairs of hosts."""
    for card, uplink in ((200, None), (50, None), (20, None), (1000, 40)):  # in Mbit/s
        network = Network.uniform(4, f"{card}Mbit/s")
        uplinks = []
        if uplink:
            bits = 1e6 * uplink
            uplinks = [Uplink((0, 1), bits, bits)]
            network = replace(network, sites=(Site("rack", (0, 1), bits / 8, bits / 8),))
        with emulated_hosts([card] * 4, uplinks=uplinks, burst_seconds=0.001) as hosts:
            ranks = hosts.run(_real_rank, steps, False, "1", MESSAGE_BYTES, timeout=600)
        _, real_steps, real_averagings, seconds = zip(*ranks, strict=True)
        real = sum(real_averagings) / sum(real_steps)
        step_time = sum(seconds) / sum(real_steps)  # the sleep, the optimizer and the mixer
        _, gradients, averagings = _simulated(4, steps, step_time=step_time, links=network, model_size=MESSAGE_BYTES)
        simulated = averagings.sum() / gradients.sum()
        yield {"Mbit/s": card, "uplink": uplink, "real": real, "simulated": simulated, "ratio": simulated / real}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=9)
    parser.add_argument("parts", nargs="*", default=["cost", "ranks", "hosts"])
    parser.add_argument("--nodes", type=int, nargs="+", default=[64, 1000], help="of the part 'cost'")
    parser.add_argument("--steps", type=int, default=300, help="of each real rank")
    given = parser.parse_args(arguments)
    torch.set_num_threads(1)
    logging.getLogger("topokit").setLevel(logging.ERROR)
    parts = {
        "cost": (row for nodes in given.nodes for row in measure_cost(nodes, given.turns)),
        "ranks": compare_with_ranks(given.steps),
        "hosts": compare_with_hosts(given.steps),
    }
    for part in given.parts:
        show(list(parts[part]), given.json)


if __name__ == "__main__":
    main()
