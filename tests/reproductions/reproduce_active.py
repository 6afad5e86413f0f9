"""How well does the recommended number of active nodes train?

``make reproduce NAME=active`` trains the runs that results/active.jsonl lacks, and writes the tables. Repeating all
runs takes about an hour of one core. It needs Fashion-MNIST's files, as `topokit train --data fashion-mnist` does.

Each setting trains with the powers of two, all nodes, and the numbers that the rules choose. Each number has three
seeds, and the learning rate whose mean validation loss beats those at sqrt(2) times more and less. The tables compare
the mean test losses of the averaged models. The rule's constants were fixed before NEURAL and CONVEX were trained.
Where `topokit active-nodes` chooses the topology of a setting, the cheaper topology that it offers is trained too.
"""

import argparse
from dataclasses import replace
from functools import cache
from math import inf, isfinite
from pathlib import Path
from statistics import fmean

import torch
from active_runs import Setting, final_losses
from results_file import ResultsFile, add_results_option
from results_page import command, documented
from training_runs import RESULTS_FOLDER, Table, rounded

from topokit import optimal_active_nodes
from topokit.topologies.teleportation.active_nodes import ActiveNodes, cheapest_equal_result
from topokit_cli.commands.active_nodes.command import DEFAULT_BOUND_TOPOLOGIES

RESULTS = RESULTS_FOLDER / "active.jsonl"
PAGE = RESULTS_FOLDER / "README.md"
CALIBRATION = (
    Setting("base-2", 256, 150, "perceptron", "SGD", 16, 0.1),
    Setting("ring", 128, 150, "perceptron", "AdamW", 8, 0.1),
    Setting("exponential", 128, 500, "perceptron", "AdamW", 8, None),
    Setting("torus", 256, 250, "deep perceptron", "SGD", 8, None),
    Setting("base-2", 128, 2000, "perceptron", "SGD", 16, 0.1),
    Setting("ring", 64, 2000, "perceptron", "AdamW", 8, 0.1),
    Setting("base-2", 128, 150, "CNN", "AdamW", 8, 0.3),
)
NEURAL = (
    Setting("ring", 24, 3000, "perceptron", "SGD", 8, 0.1),
    Setting("ring", 100, 300, "CNN", "SGD", 8, 0.1),
    Setting("ring", 500, 200, "perceptron", "AdamW", 16, None),
    Setting("torus", 36, 1000, "CNN", "AdamW", 8, None),
    Setting("torus", 144, 600, "deep perceptron", "SGD", 16, 0.3),
    Setting("torus", 400, 100, "wide perceptron", "SGD", 8, 0.1),
    Setting("base-2", 48, 100, "wide perceptron", "AdamW", 32, None),
    Setting("base-2", 100, 3000, "perceptron", "SGD", 8, None),
    Setting("base-2", 300, 300, "perceptron", "AdamW", 4, 0.1),
    Setting("exponential", 64, 1500, "deep perceptron", "AdamW", 16, 0.1),
    Setting("exponential", 200, 200, "CNN", "SGD", 8, None),
    Setting("exponential", 500, 500, "perceptron", "SGD", 16, 0.1),
)
CONVEX = (
    Setting("ring", 100, 1000, "logistic", "SGD", 8, 0.1),
    Setting("base-2", 200, 300, "logistic", "SGD", 4, None),
)
CHOSEN = tuple(setting for setting in NEURAL if setting.inner == "exponential")  # the command's choice
FIRST_EXPONENT = -6.0  # learning rates are 2 ** exponent
RIVAL_EXPONENTS = (-0.5, 0.0, 0.5)  # relative to the best so far


class Losses:
    """The stored runs: for a setting, a number of active nodes and a rate, the final losses of all seeds."""

    def __init__(self, path: Path) -> None:
        self.file = ResultsFile(path)

    def by_exponent(self, setting: Setting, active: int, part: str) -> dict[float, float]:
        """Return the mean loss of the seeds at each rate. It is infinite if a seed has diverged."""
        key = (str(setting), active)
        rows = [row for row in self.file.records if (row["setting"], row["active"]) == key]
        return {row["log2_lr"]: inf if None in row[part] else fmean(row[part]) for row in rows}

    def best_exponent(self, setting: Setting, active: int, default: float = FIRST_EXPONENT) -> float:
        losses = self.by_exponent(setting, active, "validation")
        return min(sorted(losses), key=losses.get, default=default)

    def missing_exponents(self, setting: Setting, active: int, start: float = FIRST_EXPONENT) -> list[float]:
        """Return the rates that are yet to be compared with the best one."""
        best = self.best_exponent(setting, active, start)
        tried = self.by_exponent(setting, active, "validation")
        return [best + offset for offset in RIVAL_EXPONENTS if best + offset not in tried]

    def tuned(self, setting: Setting, active: int, part: str = "test") -> float:
        return self.by_exponent(setting, active, part)[self.best_exponent(setting, active)]

    def train(self, setting: Setting, active: int, exponents: list[float]) -> None:
        trained = final_losses(setting, active, [2**exponent for exponent in exponents])
        for exponent, losses in zip(exponents, trained, strict=True):
            row = {"setting": str(setting), "active": active, "log2_lr": exponent}
            for part, values in zip(("validation", "test"), losses.T, strict=True):
                row[part] = [rounded(value) if isfinite(value) else None for value in values]
            self.file.append(row)


@cache
def advice_for(setting: Setting) -> ActiveNodes:
    return optimal_active_nodes(setting.nodes, setting.inner, iterations=setting.steps)


def numbers_to_train(setting: Setting) -> list[int]:
    advice = advice_for(setting)
    numbers = {k for k in advice.counts.tolist() if k.bit_count() == 1} | {advice.bound_active, setting.nodes}
    if setting not in CALIBRATION:
        numbers.add(advice.recommended)
    return sorted(numbers)


def train_missing(losses: Losses, setting: Setting) -> None:
    exponent = FIRST_EXPONENT
    for active in numbers_to_train(setting):
        while missing := losses.missing_exponents(setting, active, exponent):
            print(f"{setting}: {active} active, rates 2^{missing}", flush=True)
            losses.train(setting, active, missing)
        exponent = losses.best_exponent(setting, active)


@cache
def cheaper_offer(setting: Setting) -> ActiveNodes:
    """Return the topology with fewer messages that `topokit active-nodes` offers beside its choice."""
    return cheapest_equal_result([advice_for(replace(setting, inner=inner)) for inner in DEFAULT_BOUND_TOPOLOGIES])


def train_cheaper_offer(losses: Losses, setting: Setting) -> None:
    offer = cheaper_offer(setting)
    cheaper = replace(setting, inner=offer.inner)
    start = losses.best_exponent(setting, advice_for(setting).recommended)
    while missing := losses.missing_exponents(cheaper, offer.recommended, start):
        print(f"{cheaper}: {offer.recommended} active, rates 2^{missing}", flush=True)
        losses.train(cheaper, offer.recommended, missing)


def cheaper_table(losses: Losses) -> Table:
    """Return the messages and the test loss of each chosen topology, and of the cheaper one."""
    rows = []
    for setting in CHOSEN:
        chosen = advice_for(setting)
        offer = cheaper_offer(setting)
        chosen_loss = losses.tuned(setting, chosen.recommended)
        cheaper_loss = losses.tuned(replace(setting, inner=offer.inner), offer.recommended)
        rows.append(
            [
                f"{setting}, {chosen.recommended} active",
                f"{offer.inner}, {offer.recommended} active",
                f"{100 * offer.prediction.messages / chosen.prediction.messages:.0f}",
                f"{100 * (cheaper_loss / chosen_loss - 1):.1f}",
            ]
        )
    return Table(["setting", "cheaper topology", "% of the messages", "% more test loss"], rows)


def choices(losses: Losses, setting: Setting) -> dict[str, int]:
    """Return the number of active nodes that each rule chooses."""
    advice = advice_for(setting)
    searched = (*advice.plan.together, setting.nodes)
    return {
        "recommended": advice.recommended,
        "bound": advice.bound_active,
        "all nodes": setting.nodes,
        "paper's search": min(searched, key=lambda active: losses.tuned(setting, active, "validation")),
        "32 nodes": min(32, setting.nodes),
        "64 nodes": min(64, setting.nodes),
    }


def best_number(losses: Losses, setting: Setting) -> int:
    return min(numbers_to_train(setting), key=lambda active: losses.tuned(setting, active))


def excess(losses: Losses, setting: Setting, rule: str) -> float:
    """Return by how many percent a rule's test loss exceeds that of the best number."""
    lowest = losses.tuned(setting, best_number(losses, setting))
    return 100 * (losses.tuned(setting, choices(losses, setting)[rule]) / lowest - 1)


def active_share(losses: Losses, rule: str) -> float:
    """Return the mean percentage of active nodes in the neural settings with at least 100 nodes."""
    return fmean(100 * choices(losses, setting)[rule] / setting.nodes for setting in NEURAL if setting.nodes >= 100)


def tables(losses: Losses) -> dict[str, Table]:
    rules = list(choices(losses, NEURAL[0]))
    summary = []
    for rule in rules:
        neural = [excess(losses, setting, rule) for setting in NEURAL]
        convex = [excess(losses, setting, rule) for setting in CONVEX]
        percentages = [f"{value:.1f}" for value in (fmean(neural), max(neural), fmean(convex))]
        summary.append([rule, *percentages, f"{active_share(losses, rule):.0f}"])
    details = []
    for setting in NEURAL + CONVEX:
        best = best_number(losses, setting)
        row = [str(setting), str(best), f"{losses.tuned(setting, best):.4f}"]
        for rule, active in choices(losses, setting).items():
            row += [str(active), f"{excess(losses, setting, rule):.1f}"]
        details.append(row)
    headings = [heading for rule in rules for heading in (rule, f"{rule}: % above the best")]
    return {
        "active": Table(["rule", "mean", "worst", "convex", "active"], summary),
        "active-settings": Table(["setting", "best number", "its test loss", *headings], details),
        "active-cheaper": cheaper_table(losses),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_results_option(parser, RESULTS)
    options = parser.parse_args()
    torch.set_flush_denormal(True)  # the momentum of inactive units would otherwise slow every step
    losses = Losses(options.results)
    for setting in CALIBRATION + NEURAL + CONVEX:
        train_missing(losses, setting)
    for setting in CHOSEN:
        train_cheaper_offer(losses, setting)
    if options.results == RESULTS:
        for path, text in documented(tables(losses), PAGE).items():
            path.write_text(text)
    print(tables(losses)["active"].markdown)
    return 0


if __name__ == "__main__":
    command(main)
