"""Accuracy against the bytes that a node sends: compressed methods and D-SGD on MNIST, with virtual nodes on a ring.

Every method takes its learning rate from the same few, by the same rule: on one seed that is not used again, and for
each way of dealing the data, the one with which the nodes' models are best on average at the end.

``make reproduce NAME=compression MNIST=FOLDER`` runs what the results file does not hold yet, first the runs that
learning rates are chosen by, then those at the chosen ones, and draws the tables and pictures of docs/reproductions.md
from it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from math import isfinite
from typing import Any

from matplotlib.figure import Figure
from results_page import Reproduction, command, parser, run, seconds, seeds_of, verdict
from training_runs import ACCURACIES, RESULTS_FOLDER, Result, Results, Run, Spread, Table, mean_curve

from topokit.pictures.style import line_styles

MODELS = "node_accuracy_mean"  # what the learning rate is chosen by
SENT = "bytes_sent_per_node"
TARGET = {"iid": 0.93, "dirichlet": 0.90}  # accuracies to reach
LIMITS = {"iid": (80, 97), "dirichlet": (60, 97)}  # of the pictures
WITHIN = 1.0  # points of accuracy
MOMENTUM = {"momentum": 0.9, "nesterov": True}
# Consensus steps are what --consensus-step tuned finds for these compressors, on this ring and model.
TRIGGERED = {"compressor": "top-k:0.2+sign", "consensus_step": "0.464", "local_steps": 5}
TOP_SIGNS = "signs of the top 20 %"


@dataclass(frozen=True)
class Method:
    """A method by the name it has in tables, what it compresses with, and its settings besides the common ones."""

    name: str
    algorithm: str
    compressor: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    curve: bool = True  # whether it is in the pictures


D_SGD = Method("D-SGD", "dsgd")
SPARQ = Method("SPARQ-SGD, H = 5", "sparq-sgd", TOP_SIGNS, TRIGGERED | {"trigger": "constant:40"})
# With momentum 0.9 the same rate moves a model ten times as far: its squared threshold is a hundred times as high.
SQUARM = Method("SQuARM-SGD, H = 5", "squarm-sgd", TOP_SIGNS, TRIGGERED | {"trigger": "constant:4000", "momentum": 0.9})
POWER = Method("PowerGossip, 1 iteration", "power-gossip", "rank 1", {"power_iterations": 1})
POWER_7 = Method(
    "PowerGossip, momentum, H = 5, 7 iterations",
    "power-gossip",
    "rank 1",
    MOMENTUM | {"power_iterations": 7, "local_steps": 5},
)
SAVINGS = ((SQUARM, 50.0), (POWER, 200.0), (POWER_7, 200.0))  # claimed: times fewer bytes than D-SGD
METHODS = (
    Method("no communication", "dsgd", options={"local_steps": 10**6}, curve=False),
    D_SGD,
    Method("D-SGD, momentum", "dsgd", options=MOMENTUM),
    Method("D-SGD, H = 5", "dsgd", options={"local_steps": 5}),
    Method("D-SGD, momentum, H = 5", "dsgd", options=MOMENTUM | {"local_steps": 5}, curve=False),
    SPARQ,
    SQUARM,
    POWER,
    POWER_7,
    Method("CHOCO-SGD, sign", "choco-sgd", "sign", {"compressor": "sign", "consensus_step": "1.0"}),
    Method("CHOCO-SGD, top-k", "choco-sgd", "top 1 %", {"compressor": "top-k:0.01", "consensus_step": "0.0464"}),
    Method(
        "CHOCO-SGD, qsgd", "choco-sgd", "7 levels, buckets of 64", {"compressor": "qsgd:7,64", "consensus_step": "1.0"}
    ),
)
SETTING = {"topology": "ring", "nodes": 8, "steps": 1000, "every": 50, "hidden": 256, "batch_size": 16}
RATES = (0.04, 0.06, 0.1, 0.25, 0.6)
TUNED_ON = 100  # the seed


def run_of(method: Method, deal: str, lr: float, seed: int) -> Run:
    """One run of a method, evaluated along the way."""
    own = {"method": method.name, "algorithm": method.algorithm, "options": {"lr_schedule": "cosine"} | method.options}
    return Run(experiment="compression", lr=lr, partition=deal, seed=seed, **own, **SETTING)


def trials(method: Method, deal: str) -> list[Run]:
    """The runs that a learning rate is chosen by: only their end is evaluated."""
    changed = {"experiment": "compression, choice of rates", "every": SETTING["steps"]}
    return [replace(run_of(method, deal, lr, TUNED_ON), **changed) for lr in RATES]


def accuracy(result: Result, column: str) -> float:
    """The last accuracy in per cent; that of a run that diverged is nought."""
    value = result.last(column)
    return 100 * value if value <= 1 else 0.0


def chosen(results: Results, method: Method, deal: str) -> float | None:
    """The learning rate that was best, the smaller of two alike; None until all have been tried."""
    done = results.of(trials(method, deal))
    return max(done, key=lambda result: accuracy(result, MODELS)).run["lr"] if len(done) == len(RATES) else None


def plan(results: Results, seeds: Sequence[int], method: Method, deal: str) -> list[Run]:
    """The runs at the chosen rate, once that is known."""
    lr = chosen(results, method, deal)
    return [] if lr is None else [run_of(method, deal, lr, seed) for seed in seeds]


@dataclass(frozen=True)
class Line:
    """All seeds of a method on data dealt in one way."""

    method: Method
    done: Sequence[Result]

    def last(self, column: str) -> Spread:
        """An accuracy at the end, in per cent."""
        return Spread([accuracy(result, column) for result in self.done])

    @property
    def sent(self) -> float:
        """Bytes that a node has sent, the mean of the seeds."""
        return Spread.of(self.done, SENT).mean

    @property
    def silent(self) -> str:
        """Share of messages that only said that there is nothing to say, where there is a trigger."""
        if "trigger" not in self.method.options:
            return ""
        said, silent = (
            sum(result.last(column) for result in self.done if column in result.columns)
            for column in ("messages_per_node", "silent_per_node")
        )
        return f"{100 * silent / (said + silent):.0f} %"

    def reaching(self, target: float) -> tuple[Spread, Spread] | None:
        """Steps and bytes until the nodes' models have an accuracy on average; None if a seed does not get there."""
        steps, sent = [], []
        for result in self.done:
            step = result.first_step(MODELS, lambda value: value >= target)
            if not isfinite(step):
                return None
            steps.append(step)
            sent.append(float(result.columns[SENT][result.columns["step"].index(int(step))] or 0))
        return Spread(steps), Spread(sent)

    def within(self, budget: float) -> Spread:
        """Best accuracy of the nodes' models, in per cent, before so many bytes have been sent."""
        best = []
        for result in self.done:
            pairs = zip(result.columns[SENT], result.columns[MODELS], strict=True)
            best.append(100 * max(value or 0.0 for sent, value in pairs if (sent or 0) <= budget))
        return Spread(best)


Lines = dict[str, Line]
Claim = tuple[str, str, bool]  # its text, the figures it stands or falls by, and whether they bear it out


def lines(results: Results, seeds: Sequence[int], deal: str) -> Lines:
    """What has been run on data dealt in one way, by method."""
    found = [Line(method, results.of(plan(results, seeds, method, deal))) for method in METHODS]
    return {line.method.name: line for line in found if line.done}


def main_table(found: Lines) -> Table:
    """A line a method: what was sent, and the accuracies at the end."""
    rows = []
    for name, line in found.items():
        run = line.done[0].run
        gamma = f"{float(run['options']['consensus_step']):.3g}" if "consensus_step" in run["options"] else ""
        settings = [line.method.compressor, f"{run['lr']:g}", gamma, str(run["steps"])]
        times = f"{found[D_SGD.name].sent / line.sent:.3g}" if D_SGD.name in found and line.sent else ""
        accuracies = [line.last(column).text(2) for column in ACCURACIES]
        rows.append([name, *settings, megabytes(line.sent), times, line.silent, *accuracies])
    head = ["method", "compressor", "lr", "γ", "steps", "MB sent by a node", "times fewer", "silent"]
    return Table([*head, "averaged model, %", "nodes' models, %", "worst node, %"], rows)


def target_table(found: Lines, target: float) -> Table:
    """A line a method: steps and bytes until the nodes' models are as good as wanted, on average."""
    base = found[D_SGD.name].reaching(target) if D_SGD.name in found else None
    rows = []
    for line in found.values():
        reached = line.reaching(target)
        if reached is None:
            rows.append([line.method.name, line.method.compressor, "not by all seeds", "", ""])
            continue
        steps, sent = reached
        times = f"{base[1].mean / sent.mean:.3g}" if base and sent.mean else ""
        rows.append([line.method.name, line.method.compressor, steps.text(0), megabytes(sent.mean), times])
    return Table(["method", "compressor", "steps", "MB sent by a node", "times fewer than D-SGD"], rows)


def megabytes(size: float) -> str:
    """Three digits, never as a power of ten."""
    value = size / 1e6
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def trial_table(results: Results) -> Table:
    """Accuracies of the nodes' models on the extra seed by learning rate, and the chosen one."""
    rows = []
    for deal, method in product(TARGET, METHODS):
        if lr := chosen(results, method, deal):
            cells = [f"{accuracy(result, MODELS):.2f}" for result in results.of(trials(method, deal))]
            rows.append([deal, method.name, *cells, f"{lr:g}"])
    return Table(["data", "method", *(f"lr {lr:g}" for lr in RATES), "chosen"], rows)


def saves(line: Line, base: Line, times: float) -> Claim:
    """So many times fewer bytes than D-SGD, at accuracies within a point: of the averaged model and of the nodes'."""
    gained = {c: line.last(c).mean - base.last(c).mean for c in ("accuracy", MODELS)}
    fewer = base.sent / line.sent
    return (
        f"{line.method.name}: {times:g} times fewer bytes than D-SGD, within {WITHIN:g} point",
        f"{fewer:.4g} times; averaged model {gained['accuracy']:+.2f}, nodes' models {gained[MODELS]:+.2f} points",
        fewer >= times and min(gained.values()) >= -WITHIN,
    )


def momentum_helps(squarm: Line, sparq: Line, target: float) -> Iterator[Claim]:
    """SQuARM-SGD against SPARQ-SGD: accuracy with the same bytes, steps and bytes to the same accuracy."""
    budget = min(squarm.sent, sparq.sent)
    with_it, without = squarm.within(budget), sparq.within(budget)
    told = f"{with_it.text(2)} % against {without.text(2)} % within {megabytes(budget)} MB"
    yield "momentum: better nodes' models than SPARQ-SGD after the same bytes", told, with_it.mean > without.mean
    one, other = squarm.reaching(target), sparq.reaching(target)
    for number, what in enumerate(("steps", "bytes")):
        told = " against ".join(
            "not by all seeds" if r is None else (f"{r[0].text(0)} steps", f"{megabytes(r[1].mean)} MB")[number]
            for r in (one, other)
        )
        fewer = one is not None and (other is None or one[number].mean < other[number].mean)
        yield f"momentum: {100 * target:g} % in fewer {what} than SPARQ-SGD", told, fewer


def claims(found: Lines, target: float) -> Iterator[Claim]:
    """All claims about the methods that have been run."""
    for method, times in SAVINGS:
        if found.keys() >= {method.name, D_SGD.name}:
            yield saves(found[method.name], found[D_SGD.name], times)
    if found.keys() >= {SQUARM.name, SPARQ.name}:
        yield from momentum_helps(found[SQUARM.name], found[SPARQ.name], target)


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    """All tables that can be made of what has been run, by name."""
    made, claimed = {"compression-rates": trial_table(results), "compression-seconds": seconds(results)}, []
    for deal, target in TARGET.items():
        found = lines(results, seeds, deal)
        made[f"compression-{deal}"] = main_table(found)
        made[f"compression-{deal}-target"] = target_table(found, target)
        claimed += [[deal, text, told, verdict(met)] for text, told, met in claims(found, target)]
    return made | {"compression-claims": Table(["data", "claim", "found", "outcome"], claimed)}


def figure(results: Results, seeds: Sequence[int], across: str) -> Figure:
    """Accuracy of the nodes' models, a panel for each way of dealing the data, against bytes or against steps."""
    shown = [method for method in METHODS if method.curve]
    drawn = Figure(figsize=(10, 4.6))
    panels = drawn.subplots(1, len(TARGET))
    for axes, deal in zip(panels, TARGET, strict=True):
        for method, style in zip(shown, line_styles(len(shown)), strict=True):
            if done := results.of(plan(results, seeds, method, deal)):
                x = mean_curve(done, across, 1e-6 if across == SENT else 1)
                axes.plot(x, mean_curve(done, MODELS, 100), label=method.name, linewidth=1.2, **style)
        axes.set(title=f"{deal} data", ylim=LIMITS[deal], xlabel="gradient steps of each node")
        if across == SENT:
            axes.set(xscale="log", xlabel="megabytes sent by a node")
    panels[0].set_ylabel("test accuracy of the nodes' models, %")
    drawn.legend(*panels[0].get_legend_handles_labels(), loc="outside right upper", fontsize=8)
    return drawn


def figures(results: Results, seeds: Sequence[int]) -> dict[str, Figure]:
    across = {"compression-bytes.png": SENT, "compression-steps.png": "step"}
    return {name: figure(results, seeds, column) for name, column in across.items()}


def stages(results: Results, seeds: Sequence[int]) -> Iterator[list[Run]]:
    """First the runs that learning rates are chosen by, then those at the chosen ones."""
    for deal in TARGET:
        yield [one for method in METHODS for one in trials(method, deal)]
        yield [one for method in METHODS for one in plan(results, seeds, method, deal)]


REPRODUCTION = Reproduction(
    "reproduce NAME=compression",
    RESULTS_FOLDER / "compression-results.jsonl",
    stages,
    lambda results: seeds_of(results, TUNED_ON),
    tables,
    figures,
)


def main(arguments: Sequence[str] | None = None) -> int:
    return run(REPRODUCTION, parser(REPRODUCTION, __doc__).parse_args(arguments))


if __name__ == "__main__":
    command(main)
