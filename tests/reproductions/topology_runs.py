"""What a topology gains in training: six topologies on 100 virtual nodes with non-i.i.d. Fashion-MNIST."""

import json
import time
from dataclasses import replace
from datetime import date
from functools import cache, partial

from reproduce_ways import Runs, scaled
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import TensorDataset
from training_runs import COMMON, RESULTS_FOLDER, Result, Run, Spread, Table, rounded

from topokit import as_schedule
from topokit.convergence.averaging import worst_case_rounds
from topokit.matrix.traffic import traffic
from topokit_trainer import Data, TrainConfig, train
from topokit_trainer.runner.local.data import load_data

RESULTS = RESULTS_FOLDER / "topologies.jsonl"
SEEDS = 3
TOPOLOGIES = ("ring", "torus", "learned:degree=4", "one-peer-exponential", "euclid", "complete")
MOMENTA = ("local", "mixed")
LOSSES = {"averaged": "loss", "own": "node_loss_mean"}
TASK = Run(
    experiment="topologies",
    method="local",
    algorithm="dsgd",
    topology="ring",
    nodes=100,
    steps=600,
    every=600,
    lr=0.1,  # where tuning starts
    batch_size=16,
    partition="dirichlet",
    seed=0,
    hidden=32,
    data="fashion-mnist",
    options={"alpha": 0.1, "momentum": 0.9, "split_eval": True},
)

cached_schedule = cache(as_schedule)  # the learned graph takes seconds


@cache
def small_images(name: str) -> Data:
    """Return a dataset's images, standardized and at half their width."""
    data = load_data(TrainConfig(data=name))
    pixels = data.train.tensors[0]

    def shrunk(images, labels):
        standardized = (nn.functional.avg_pool2d(images, 2) - pixels.mean()) / pixels.std()
        return TensorDataset(standardized.flatten(1), labels)

    return Data(shrunk(*data.train.tensors), shrunk(*data.test.tensors))


def mlp(data: Data, width: int) -> nn.Module:
    [inputs] = data.sample_shape
    hidden = [nn.Linear(inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    return nn.Sequential(*hidden, nn.Linear(width, data.classes))


def perform(run: Run) -> Result:
    """Train one run. Return its final test losses, and the peers and rounds of its schedule."""
    schedule, data = cached_schedule(run.topology, run.nodes), small_images(run.data)
    settings = {name: getattr(run, name) for name in ("algorithm", "steps", "lr", "batch_size", "partition", "seed")}
    config = TrainConfig(**COMMON, **settings, **run.options, eval_every=run.every, momentum_mixing=run.method)
    # The rate decays to a tenth. At zero, the last steps would only gossip, which hides the nodes' disagreement.
    scheduler = partial(CosineAnnealingLR, T_max=run.steps, eta_min=run.lr / 10)
    started = time.perf_counter()
    final = train(schedule, config, data=data, model=lambda: mlp(data, run.hidden), scheduler=scheduler).final
    seconds = round(time.perf_counter() - started, 2)
    columns = {column: [rounded(final[column])] for column in LOSSES.values()}
    print(f"{run.topology}, {run.method} momentum, lr {run.lr:g}, seed {run.seed}: {columns}", flush=True)
    columns["peers"] = [max(int(traffic(W).in_degree.max()) for W in schedule.rounds)]
    columns["rounds"] = [worst_case_rounds(schedule.rounds, 1000)]
    return Result(json.loads(run.key), columns, teams={}, notes=[], seconds=seconds, day=date.today().isoformat())


def tuned_loss(runs: Runs, topology: str, momentum: str, column: str) -> Spread:
    """Return the losses of all seeds, at a rate that beats both twice and half that rate on the first seed."""
    # On the complete graph, only the mean of the momenta moves the model, so mixing them changes nothing.
    run = replace(TASK, topology=topology, method="local" if topology == "complete" else momentum)
    for factor in (2, 0.5):
        while runs.loss(scaled(run, factor), 1, column).mean < runs.loss(run, 1, column).mean:
            run = scaled(run, factor)
    return runs.loss(run, SEEDS, column)


def training_table(runs: Runs) -> Table:
    cells = [(momentum, model) for momentum in MOMENTA for model in LOSSES]
    rows = []
    for topology in TOPOLOGIES:
        [first] = runs.of(replace(TASK, topology=topology), 1)
        losses = [tuned_loss(runs, topology, momentum, LOSSES[model]).mean for momentum, model in cells]
        counts = [str(first.last(column)) for column in ("peers", "rounds")]
        rows.append([f"`{topology}`", *counts, *(f"{loss:.3f}" for loss in losses)])
    return Table(["topology", "peers", "rounds", *map(", ".join, cells)], rows)
