"""Gossip on different data: the drift correction beside shared momentum, exact diffusion and gradient tracking.

Each method's learning rate is doubled or halved until neither lowers the averaged model's validation loss on the first
seed. The table has the test losses of three seeds. A second one has Adam's validation losses on sorted labels.
The script needs TEXT=FOLDER and Debian's wordnet-base, downloads MiniLM, and takes about 45 CPU minutes.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from drift_tasks import TASKS
from outer_tasks import OPTIMIZERS, train_on, trained
from reproduce_ways import Runs, Setup
from results_file import add_results_option
from results_page import FOLDERS, RAW_PAGE, command, folder_of, write_pages
from torch import nn, optim
from training_runs import RESULTS_FOLDER, Result, Results, Run, Table

from topokit.errors import InputError

RESULTS = RESULTS_FOLDER / "drift.jsonl"
SEEDS = 3
STEPS = 600
OWN_LOSS = "node_loss_mean"
VALIDATION = "validation"
ONE_PEER = "one-peer-exponential"
METHODS = {
    "plain": ("dsgd", {}),
    "mixed momentum": ("dsgd", {"momentum_mixing": "mixed"}),
    "quasi-global": ("dsgd", {"momentum_mixing": "quasi-global"}),
    "exact diffusion": ("exact-diffusion", {}),
    "gradient tracking": ("gradient-tracking", {}),
    "corrected": ("dsgd", {"correct_drift": True}),
}


@dataclass(frozen=True)
class Row:
    """A task of `drift_tasks` on a topology. `batch` counts all nodes' samples, and tuning starts at `lr`."""

    optimizer: str
    task: str
    topology: str
    nodes: int
    batch: int
    lr: float

    def run(self, algorithm: str, **options) -> Run:
        setup = Setup(self.task, self.task, STEPS, self.batch, self.lr, {"partition": "dirichlet", "alpha": 0.1})
        if algorithm == "dsgd" and self.topology == ONE_PEER:
            options["order"] = "awc"
        if self.task == "BatchNorm":  # vmap cannot update its buffers
            options["gradients"] = "loop"
        # Clipping each node's gradient would bias the mean, because their data differs.
        run = setup.virtual(self.optimizer, self.nodes, algorithm, clip=None, average_only=False, **options)
        return replace(run, topology=self.topology)

    def allows(self, algorithm: str, options: dict) -> bool:
        if algorithm == "exact-diffusion":
            return self.topology != ONE_PEER
        return self.optimizer == "SGD" or "momentum_mixing" not in options


ROWS = (
    Row("SGD", "MLP", "grid", 24, 96, 0.05),
    Row("SGD", "BatchNorm", "ring", 16, 128, 0.05),
    Row("SGD", "words", ONE_PEER, 12, 96, 0.1),
    Row("AdamW", "MLP", "grid", 24, 96, 0.016),
    Row("AdamW", "BatchNorm", "ring", 16, 128, 0.016),
    Row("AdamW", "words", ONE_PEER, 12, 96, 0.008),
    Row("AdamW", "GPT", ONE_PEER, 8, 32, 0.016),
)


SORTED = (
    Setup("MLP", "MLP", STEPS, 128, 0.001, {"partition": "sorted"}),
    Setup("MiniLM with LoRA", "LoRA", 300, 64, 0.001, {"partition": "sorted"}),
)
RATES = [0.001 * 2**k for k in range(7)]  # from Adam's default
BY_RATE = {"DDP": ("allreduce", {}), "plain": METHODS["plain"], "corrected": METHODS["corrected"]}


def adam(model: nn.Module, lr: float) -> optim.Optimizer:
    return optim.Adam(trained(model), lr, fused=True)


def perform(run: Run, text: str) -> Result:
    task = TASKS[run.data]
    data = task.data(folder_of(text, "reproduce NAME=drift", "TEXT"), run.experiment == VALIDATION)
    result = train_on(data, task, run, (OPTIMIZERS | {"Adam": adam})[run.method], columns=("loss", OWN_LOSS))
    what = f"{run.data}, {run.method}, {run.algorithm}, lr {run.lr:g}, seed {run.seed}"
    print(f"{what}: loss {result.last('loss'):.4f}, {result.seconds:.0f} s", flush=True)
    return result


def losses(runs: Runs, run: Run) -> list[float]:
    """Return the test loss of the averaged model and of the nodes' own, at the rate that is best for validation."""
    best = replace(run, lr=runs.tuned(replace(run, experiment=VALIDATION)).lr)
    return [runs.loss(best, SEEDS, column).mean for column in ("loss", OWN_LOSS)]


def gaps(runs: Runs, row: Row) -> dict[str, list[float]]:
    """Return by how many percent the two `losses` of each method lie above that of DDP."""
    ddp = losses(runs, row.run("allreduce"))[0]
    return {
        name: [100 * (loss / ddp - 1) for loss in losses(runs, row.run(algorithm, **options))]
        for name, (algorithm, options) in METHODS.items()
        if row.allows(algorithm, options)
    }


def table(runs: Runs) -> Table:
    rows = []
    for row in ROWS:
        cells = {name: f"{average:z.0f} / {own:z.0f}" for name, (average, own) in gaps(runs, row).items()}
        nodes = f"{'one-peer' if row.topology == ONE_PEER else row.topology}, {row.nodes}"
        rows.append([f"{row.task}, {row.optimizer}", nodes, *(cells.get(name, "") for name in METHODS)])
    return Table(["task", "nodes", *METHODS], rows)


def by_rate(runs: Runs, setup: Setup, method: str) -> dict[float, float]:
    """Return the averaged model's validation loss at each of Adam's learning rates, on a ring of 16."""
    algorithm, options = BY_RATE[method]
    run = replace(setup.virtual("Adam", 16, algorithm, clip=None, **options), topology="ring", experiment=VALIDATION)
    return {lr: runs.loss(replace(run, lr=lr), SEEDS).mean for lr in RATES}


def rates_table(runs: Runs) -> Table:
    rows = [
        [setup.label, method, *(f"{loss:.3f}" for loss in by_rate(runs, setup, method).values())]
        for setup in SORTED
        for method in BY_RATE
    ]
    return Table(["task", "method", *(f"{lr:g}" for lr in RATES)], rows)


def tables(runs: Runs) -> dict[str, Table]:
    return {"drift": table(runs), "drift-rates": rates_table(runs)}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", default="", help=FOLDERS["TEXT"])
    add_results_option(parser, RESULTS)
    options = parser.parse_args(arguments)
    try:
        made = tables(Runs(Results(options.results), partial(perform, text=options.text)))
    except InputError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print(*(each.markdown for each in made.values()), sep="\n\n")
    if options.results == RESULTS:
        write_pages(made, RAW_PAGE)
    return 0


if __name__ == "__main__":
    command(main)
