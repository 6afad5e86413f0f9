"""What gossip, 8-bit messages and the 4-bit hook cost in held-out loss, and the loss against wall time on a slow link.

    adam      gossip with AdamW and with Decent-DP's AccumAdamW, on virtual nodes
    messages  int8 messages against float32 messages, on non-i.i.d. data and in a full fine-tuning
    hook      the 4-bit hook against DDP, on real ranks
    tasks     the same on eight small tasks of other kinds, which need no TEXT
    outer     auto with int:4 against uncompressed averaging, on these tasks and three badly scaled ones
    tuning    the learning rates of the timed runs; the loss does not depend on the link, so these runs have none
    time      the timed runs on two hosts; they need root and an idle machine

To tune a learning rate, it is doubled or halved until neither helps. The script trains the runs that the results file
lacks, and writes the tables and the picture of the manual.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import floor, inf, log10

import numpy as np
import outer_tasks
import rank_runs
import varied_tasks
from matplotlib.figure import Figure
from results_file import add_results_option
from results_page import FOLDERS, command, folder_of, write_pages
from torch import nn, optim
from training_runs import FIGURES, RESULTS_FOLDER, Result, Results, Run, Spread, Table

from topokit.errors import InputError
from topokit.pictures.style import figure_style, line_styles, new_figure, save_figure

from support.gossip.ways import LABELS, LOW_RANK, TOPOLOGY, peers_folder, use_peers

RESULTS = RESULTS_FOLDER / "ways.jsonl"
FIGURE = FIGURES / "loss-against-time.png"
MBIT = 200
TIMED_SEEDS = 2
# The timed ways, with their bucket sizes in MiB.
TIMED = {"ddp": 0.5, "fp16": 0.5, "powersgd-16": None, "hook-int4": 1.0, "overlap-int8": None, "outer-15": None}
OF_PYTORCH = ("ddp", "fp16", *LOW_RANK)


@dataclass(frozen=True)
class Setup:
    """A task of `outer_tasks`. `batch` counts the samples of all nodes together, and tuning starts at `lr`."""

    label: str
    task: str
    steps: int
    batch: int
    lr: float
    split: dict = field(default_factory=dict)

    def on_ranks(self, way: str, nodes: int, **options) -> Run:
        sizes = {"nodes": nodes, "steps": self.steps, "every": self.steps, "batch_size": self.batch // nodes}
        unused = {"algorithm": "", "topology": "", "partition": "", "hidden": 0}
        return Run(
            experiment="ranks", method=way, data=self.task, lr=self.lr, seed=0, options=options, **sizes, **unused
        )

    def virtual(self, optimizer: str, nodes: int, algorithm: str = "dsgd", **options) -> Run:
        options.setdefault("gradients", "vmap" if nodes > 2 else "loop")
        run = self.on_ranks(optimizer, nodes, **self.split, **options)
        return replace(run, experiment="virtual", algorithm=algorithm, topology=TOPOLOGY)


SMALL_GPT = Setup("small GPT", "small-gpt", 800, 32, 0.016)
GPT = Setup("GPT", "gpt", 600, 32, 0.004)
CNN = Setup("CNN", "fashion", 600, 64, 0.008)
DISTILGPT2 = Setup("distilgpt2", "distilgpt2", 60, 4, 1e-4)
SKEWED_CNN = replace(CNN, label="CNN, Dirichlet split", split={"partition": "dirichlet", "alpha": 0.1})
ENCODER = Setup("MiniLM with LoRA", "encoder-lora", 120, 8, 0.008)
MLP_MIXER = Setup("MLP-Mixer", "mlp-mixer", 600, 64, 0.016)
VARIED = [Setup(name, name, 400, 128, task.lr) for name, task in varied_tasks.TASKS.items()]
BADLY_SCALED = [Setup(name, name, steps=0, batch=0, lr=0) for name in varied_tasks.BADLY_SCALED]


def accum_adamw(model: nn.Module, lr: float) -> optim.Optimizer:
    """Return Decent-DP's optimizer, which updates its moments with the mean gradient of four steps."""
    use_peers(peers_folder())
    from decent_dp.optim import AccumAdamW

    # Its moments decay once in four steps. With AdamW's own betas they lag, and two nodes end 14 % above DDP.
    betas = tuple(beta**4 for beta in outer_tasks.ADAMW["betas"])
    return AccumAdamW(outer_tasks.trained(model), lr, accum_iter=4, **outer_tasks.ADAMW | {"betas": betas})


def optimizer_of(run: Run, model: nn.Module, lr: float) -> optim.Optimizer:
    return (outer_tasks.OPTIMIZERS | {"AccumAdamW": accum_adamw})[run.method](model, lr)


def perform(run: Run, text: str) -> Result:
    folder = partial(folder_of, text, "reproduce NAME=ways", "TEXT")
    if run.data in varied_tasks.TASKS | varied_tasks.BADLY_SCALED:
        result = varied_tasks.perform(run)
    elif run.experiment == "ranks":
        result = rank_runs.perform(run, folder())
    else:
        result = outer_tasks.perform(run, folder(), partial(optimizer_of, run))
    what = f"{run.data}, {run.method}, {run.nodes} nodes, lr {run.lr:g}, seed {run.seed}"
    print(f"{what}: loss {result.last('loss'):.4f}, {result.seconds:.0f} s", flush=True)
    return result


@dataclass(frozen=True)
class Runs:
    """Stored results. A missing run is trained with `perform`."""

    results: Results
    perform: Callable[[Run], Result]

    def of(self, run: Run, seeds: int) -> list[Result]:
        runs = [replace(run, seed=seed) for seed in range(seeds)]
        for one in runs:
            if one.key not in self.results.found:
                self.results.add(self.perform(one))
        return self.results.of(runs)

    def loss(self, run: Run, seeds: int, column: str = "loss") -> Spread:
        return Spread.of(self.of(run, seeds), column)

    def tuned(self, run: Run, seeds: int = 1) -> Run:
        """Return the run at a learning rate that is better than both twice and half that rate."""
        while self.loss(run, seeds).mean == inf:  # even a dead network at a higher rate would look better
            run = scaled(run, 0.5)
        for factor in (2, 0.5):
            while self.loss(run, seeds).mean > self.loss(scaled(run, factor), seeds).mean:
                run = scaled(run, factor)
        return run


def scaled(run: Run, factor: float) -> Run:
    return replace(run, lr=factor * run.lr)


def above(loss: Spread, reference: Spread) -> str:
    return f"{100 * (loss.mean / reference.mean - 1):+z.1f} %"


def tuned_ddp(runs: Runs, setup: Setup, nodes: int) -> Run:
    # The batch of all nodes together is fixed, so with equal data, DDP's loss does not depend on their number.
    return runs.tuned(setup.virtual("AdamW", nodes if setup.split else 2, "allreduce"))


def overlapped(setup: Setup, optimizer: str, nodes: int, lr: float) -> Run:
    return replace(setup.virtual(optimizer, nodes, order="awc"), lr=lr)


def adam_row(runs: Runs, setup: Setup, nodes: int) -> list[str]:
    ddp = tuned_ddp(runs, setup, nodes)
    reference = runs.loss(ddp, 3)
    gossip = [
        runs.tuned(overlapped(setup, "AdamW", nodes, ddp.lr)),
        runs.tuned(overlapped(setup, "AccumAdamW", nodes, ddp.lr / 2)),
    ]
    percents = [Spread([100 * (loss / reference.mean - 1) for loss in runs.loss(run, 3).values]) for run in gossip]
    return [setup.label, str(nodes), reference.text(3), *(each.text(1) for each in percents)]


def adam_table(runs: Runs) -> Table:
    setups = GPT, SKEWED_CNN, ENCODER, MLP_MIXER
    rows = [adam_row(runs, setup, nodes) for setup in setups for nodes in (2, 8, 32) if nodes <= setup.batch]
    return Table(["task", "nodes", "DDP's loss", "AdamW, %", "AccumAdamW, %"], rows)


def compared(label: str, nodes: int, reference: Spread, loss: Spread) -> list[str]:
    return [label, str(nodes), reference.text(3), loss.text(3), above(loss, reference)]


def messages_table(runs: Runs) -> Table:
    skewed = runs.tuned(SKEWED_CNN.virtual("AdamW", 8, order="awc"))
    quantized = replace(skewed, options=skewed.options | {"message_dtype": "int8"})
    rows = [compared(SKEWED_CNN.label, skewed.nodes, runs.loss(skewed, 3), runs.loss(quantized, 3))]
    # At a fine-tuning rate, an update is far smaller than a quantization step of the pretrained weights.
    lr = runs.tuned(DISTILGPT2.on_ranks("ddp", 2)).lr
    pair = [replace(DISTILGPT2.on_ranks(way, 2, own_loss=True), lr=lr) for way in ("overlap", "overlap-int8")]
    for label, column in (("distilgpt2", "loss"), ("distilgpt2, nodes' own models", "own_loss")):
        rows.append(compared(label, 2, *(runs.loss(run, 1, column) for run in pair)))
    return Table(["task", "nodes", "float32", "int8", "difference"], rows)


def hook_table(runs: Runs) -> Table:
    rows = []
    for setup, nodes in ((SMALL_GPT, 4), (CNN, 4), (DISTILGPT2, 2)):
        ddp = runs.tuned(setup.on_ranks("ddp", nodes))
        rows.append(compared(setup.label, nodes, runs.loss(ddp, 3), runs.loss(replace(ddp, method="hook-int4"), 3)))
    return Table(["task", "ranks", "DDP", "4-bit hook", "difference"], rows)


def tasks_table(runs: Runs, nodes: int = 4) -> Table:
    rows = []
    for setup in VARIED:
        ddp = setup.on_ranks("ddp", nodes)
        plain, hooked = runs.loss(ddp, 3), runs.loss(replace(ddp, method="hook-int4"), 3)
        decimals = 2 - floor(log10(plain.mean))
        rows.append([setup.label, plain.text(decimals), hooked.text(decimals), above(hooked, plain)])
    return Table(["task", "DDP", "4-bit hook", "difference"], rows)


def outer_table(runs: Runs, nodes: int = 4) -> Table:
    rows = []
    for setup in VARIED + BADLY_SCALED:
        ddp, average, auto = (runs.loss(setup.on_ranks(way, nodes), 3) for way in ("ddp", "average-15", "outer-15"))
        decimals = 2 - floor(log10(ddp.mean))
        rows.append([setup.label, *(loss.text(decimals) for loss in (ddp, average, auto)), above(auto, average)])
    return Table(["task", "DDP", "averaging", "`auto`, `int:4`", "vs. averaging"], rows)


def tuning_table(runs: Runs) -> Table:
    rows = []
    for way in (way for way in TIMED if way != "fp16"):
        best = runs.tuned(GPT.on_ranks(way, 2))
        rows.append([LABELS[way], f"{best.lr:g}", *(runs.loss(scaled(best, by), 1).text(3) for by in (0.5, 1, 2))])
    return Table(["way", "best rate", "loss at half of it", "at the best rate", "at twice that"], rows)


def curves(runs: Runs) -> dict[str, np.ndarray]:
    """Return the seconds and the losses of each timed way's evaluations, as means over the seeds."""
    found = {}
    for way, bucket in TIMED.items():
        best = runs.tuned(GPT.on_ranks("ddp" if way == "fp16" else way, 2))  # half precision keeps DDP's rate
        timed = replace(best, method=way, every=best.steps // 10, options={"mbit": MBIT, "bucket": bucket})
        columns = [(result.columns["seconds"], result.columns["loss"]) for result in runs.of(timed, TIMED_SEEDS)]
        found[way] = np.mean(columns, axis=0)
    return found


def time_table(runs: Runs) -> Table:
    rows = [[LABELS[way], f"{seconds[-1]:.0f}", f"{loss[-1]:.3f}"] for way, (seconds, loss) in curves(runs).items()]
    return Table(["way", "seconds", "held-out loss"], rows)


def time_figure(runs: Runs) -> Figure:
    figure = new_figure(7, 3.8)
    axes = figure.subplots()
    for (way, (seconds, loss)), style in zip(curves(runs).items(), line_styles(len(TIMED)), strict=True):
        label = f"{LABELS[way]}: {loss[-1]:.3f} after {seconds[-1]:.0f} s"
        axes.plot(seconds, loss, label=label, linestyle="--" if way in OF_PYTORCH else "-", **style)
    title = f"{GPT.steps} steps of a GPT on two hosts, with one CPU core and {MBIT} Mbit/s each"
    axes.set(title=title, xlabel="training time, s", ylabel="held-out loss", xlim=(0, None))
    axes.legend()
    return figure


PARTS = {
    "adam": adam_table,
    "messages": messages_table,
    "hook": hook_table,
    "tasks": tasks_table,
    "outer": outer_table,
    "tuning": tuning_table,
    "time": time_table,
}


def write_into_manual(part: str, runs: Runs) -> None:
    write_pages({f"ways-{part}": PARTS[part](runs)})
    if part == "time":
        with figure_style():
            save_figure(time_figure(runs), FIGURE)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", default="", help=FOLDERS["TEXT"])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="default: all")
    add_results_option(parser, RESULTS)
    options = parser.parse_args(arguments)
    runs = Runs(Results(options.results), partial(perform, text=options.text))
    try:
        for part in options.parts:
            print(f"\n{part}\n\n{PARTS[part](runs).markdown}\n", flush=True)
            if options.results == RESULTS:
                write_into_manual(part, runs)
    except InputError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    command(main)
