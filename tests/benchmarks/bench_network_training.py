"""Seconds to a loss with the plan that topokit designs for a network, against DDP, DiLoCo and decent-dp.

Hosts are network namespaces of this machine (root is needed), one rank each, one of them with a slower link. On the
hosts, the links and a training step are measured, a plan is made of that, and all subjects take steps in turn. Steps
to the loss are counted with virtual nodes, which take the same way; those of decent-dp are D-SGD whose messages hide
behind the gradient, along its topologies::

    python tests/benchmarks/bench_network_training.py
    python tests/benchmarks/bench_network_training.py --rates 50 --slowest 0.1 --plot seconds.png

It takes 10 minutes. ``--plot docs/figures/network-training.png`` redraws the picture in the documentation.
"""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Any

import torch
from bench_step import peers_folder
from timing import emulated_hosts, options, ranks_in_turns, show, stepper
from torch import nn
from torch.nn import functional

from topokit.designer import design
from topokit.pictures.figures import scale_to
from topokit.pictures.style import line_styles, new_figure, save_figure, styled
from topokit.planner import plan
from topokit_trainer import TrainConfig, Trainer, train
from topokit_trainer.runner.launch.step_cost import measure_step
from topokit_trainer.runner.ranks.measure import MeasureSettings, measure
from topokit_trainer.runner.ranks.process_group import open_world

Subject = tuple[str, str, Mapping[str, Any]]  # schedule, algorithm, its options
PLANNED = "topokit's plan"
ONE_PEER, RING = "one-peer-exponential", "ring"
SUBJECTS: dict[str, Subject] = {
    "DDP": (ONE_PEER, "allreduce", {}),
    "DiLoCo, every 30 steps": (ONE_PEER, "diloco", {"local_steps": 30, "outer_step": "0.7,0.5"}),
}
DECENT_DP = {"decent-dp, one-peer": ("one-peer-exp", ONE_PEER), "decent-dp, ring": ("ring", RING)}
TASK: dict[str, Any] = {"batch_size": 16, "lr": 0.02, "momentum": 0.9, "device": "cpu", "checkpoint_every": 0}
TURN = 4  # steps in a turn of a subject that communicates in each
STEPS, EVERY, REFERENCE = 240, 10, 100  # at most, between evaluations, and of the all-reduce that gives the loss


def made() -> nn.Module:
    """Make a perceptron of 1.1 million parameters for the digits."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 10)
    )


def steps_to_loss(subject: Subject, nodes: int, loss: float) -> float:
    """Count the steps until the averaged model has a test loss; infinity if it takes too many."""
    topology, algorithm, own = subject
    config = TrainConfig(algorithm=algorithm, steps=STEPS, eval_every=EVERY, average_only=True, **TASK, **own)
    rows = train(design(topology, nodes), config, model=made).metrics
    return next((row["step"] for row in rows if row["loss"] <= loss), inf)


def on_hosts(peers: Path | None, turns: int, time_limit: float) -> dict[str, Any]:
    """On a rank: measure, plan, and let all subjects take steps in turn; return what rank 0 has to tell."""
    config = TrainConfig(algorithm="dsgd", model="bench_network_training:made", timeout=900, **TASK)
    with open_world(config) as world:
        cost = measure_step(config, world)
        network = measure(world, MeasureSettings(time_limit=time_limit)).network
        plans = plan(world.size, network=network, message_bytes=cost.model_bytes, step_seconds=cost.step_seconds)
        # An asynchronous run has no steps that all ranks take.
        of_all = [one for one in plans.plans if one.schedule.nodes == world.size and not one.method.extrapolated]
        chosen = next(one for one in of_all if one.algorithm != "async-gossip")
        planned = chosen.schedule.provenance["topology"], chosen.algorithm, dict(chosen.options)
        trainers, steps = {}, dict.fromkeys(DECENT_DP, TURN)
        for name, (topology, algorithm, own) in (SUBJECTS | {PLANNED: planned}).items():
            schedule = chosen.schedule if name == PLANNED else design(topology, world.size)
            trainers[name] = Trainer(schedule, TrainConfig(algorithm=algorithm, **TASK, **own), world, model=made)
            steps[name] = 32 if name == PLANNED else own.get("local_steps", TURN)  # with their exchange
        subjects = {name: stepper(trainer, steps[name]) for name, trainer in trainers.items()}
        if peers is not None:
            sys.path.insert(0, str(peers))
            subjects |= {name: _decent_dp(topology) for name, (topology, _) in DECENT_DP.items()}
        found = {name: seconds / steps[name] for name, seconds in ranks_in_turns(world, subjects, turns).items()}
        for trainer in trainers.values():
            trainer.algorithm.finish()
        world.barrier()
    return {"seconds": found, "planned": planned, "label": chosen.label, "predicted": chosen.step_seconds, "cost": cost}


def _decent_dp(topology: str) -> Callable[[], object]:
    """Return a turn of decent-dp, which steps in the backward pass."""
    from decent_dp.ddp import DecentralizedDataParallel

    torch.manual_seed(0)
    rates = {"lr": TASK["lr"], "momentum": TASK["momentum"]}
    model = DecentralizedDataParallel(
        made(), optim_fn=lambda named: torch.optim.SGD([p for _, p in named], **rates), topology=topology
    )
    inputs, targets = torch.randn(TASK["batch_size"], 64), torch.randint(10, (TASK["batch_size"],))
    return lambda: [functional.cross_entropy(model(inputs), targets).backward() for _ in range(TURN)]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a table for each rate, and draw them."""
    parser = options(__doc__, turns=3)
    parser.add_argument("--rates", type=float, nargs="+", default=[50.0, 200.0, 1000.0], help="Mbit/s of the links")
    parser.add_argument("--slowest", type=float, default=0.5, help="rate of one host's link, as a share of the others'")
    parser.add_argument("--hosts", type=int, default=8)
    parser.add_argument("--time-limit", type=float, default=30.0, help="seconds for measuring the links")
    parser.add_argument("--peers", type=Path, metavar="FOLDER", help="where decent-dp is installed")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="picture of the seconds to the loss")
    given = parser.parse_args(arguments)
    os.environ["LOGURU_LEVEL"] = "ERROR"  # of decent-dp
    peers, nodes = peers_folder(given.peers), given.hosts
    reference = TrainConfig(algorithm="allreduce", steps=REFERENCE, eval_every=EVERY, average_only=True, **TASK)
    loss = min(row["loss"] for row in train(design(ONE_PEER, nodes), reference, model=made).metrics)
    hidden = {name: (topology, "dsgd", {"order": "awc"}) for name, (_, topology) in DECENT_DP.items()}
    steps = {name: steps_to_loss(subject, nodes, loss) for name, subject in (SUBJECTS | hidden).items()}
    totals: dict[str, dict[str, float]] = {}
    for rate in given.rates:
        rates = [rate] * nodes
        rates[nodes // 2] *= given.slowest
        with emulated_hosts(rates) as up:
            found = up.run(on_hosts, peers, given.turns, given.time_limit, timeout=1800.0)[0]
        steps[PLANNED] = steps_to_loss(found["planned"], nodes, loss)
        seconds = found["seconds"]
        total = totals[f"{rate:g} Mbit/s"] = {name: steps[name] * seconds[name] for name in seconds}
        print(
            f"\nhosts at {rates} Mbit/s; loss {loss:.3f}; a step computes for {found['cost'].step_seconds:.4f} s\n"
            f"the plan is {found['label']}, predicted to take {found['predicted']:.4f} s a step",
            file=sys.stderr,
        )
        rows = [
            {"": name, "steps": steps[name], "s a step": seconds[name], "s to the loss": total[name]}
            for name in sorted(total, key=total.get)
        ]
        show([row | {"times faster than DDP": total["DDP"] / row["s to the loss"]} for row in rows], given.json)
    if given.plot is not None:
        draw(totals, given.plot)


def draw(totals: Mapping[str, Mapping[str, float]], path: Path) -> None:
    """Draw how many times sooner than DDP each subject is at the loss, by network."""
    names = [name for name in next(iter(totals.values())) if name != "DDP"]
    with styled():
        figure = new_figure(7, 3.2)
        axes = figure.add_subplot()
        for name, style in zip(names, line_styles(len(names)), strict=True):
            axes.plot([total["DDP"] / total[name] for total in totals.values()], label=name, **style)
        axes.axhline(1, color="0.6", lw=1)
        axes.set_xticks(range(len(totals)), list(totals))
        scale_to(axes.yaxis, axes.dataLim.intervaly.tolist())
        axes.set_ylabel("times sooner at the loss than DDP")
        figure.legend(loc="outside right upper")
        save_figure(figure, path)


if __name__ == "__main__":
    main()
