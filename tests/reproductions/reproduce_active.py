"""How well does the recommended number of active nodes train?"""

import json
from math import inf, isfinite
from pathlib import Path
from statistics import fmean

import torch
from active_runs import Setting, final_losses
from results_page import command
from training_runs import RESULTS_FOLDER, rounded

from topokit import optimal_active_nodes

RESULTS = RESULTS_FOLDER / "active.jsonl"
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
FIRST_EXPONENT = -6.0  # learning rates are 2 ** exponent
RIVAL_EXPONENTS = (-0.5, 0.0, 0.5)  # relative to the best so far


class Losses:
    """The stored runs: for a setting, a number of active nodes and a rate, the final losses of all seeds."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.rows = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def by_exponent(self, setting: Setting, active: int, part: str) -> dict[float, float]:
        """Return the mean loss of the seeds at each rate. It is infinite if a seed has diverged."""
        key = (str(setting), active)
        rows = [row for row in self.rows if (row["setting"], row["active"]) == key]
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
            self.rows.append(row)
            with self.path.open("a") as file:
                print(json.dumps(row), file=file)


def numbers_to_train(setting: Setting) -> list[int]:
    advice = optimal_active_nodes(setting.nodes, setting.inner, iterations=setting.steps)
    powers = [k for k in advice.counts.tolist() if k.bit_count() == 1]
    return sorted({*powers, advice.active, setting.nodes})


def train_missing(losses: Losses, setting: Setting) -> None:
    exponent = FIRST_EXPONENT
    for active in numbers_to_train(setting):
        while missing := losses.missing_exponents(setting, active, exponent):
            print(f"{setting}: {active} active, rates 2^{missing}", flush=True)
            losses.train(setting, active, missing)
        exponent = losses.best_exponent(setting, active)


def main() -> int:
    torch.set_flush_denormal(True)  # the momentum of inactive units would otherwise slow every step
    losses = Losses(RESULTS)
    for setting in CALIBRATION + NEURAL + CONVEX:
        train_missing(losses, setting)
    return 0


if __name__ == "__main__":
    command(main)
