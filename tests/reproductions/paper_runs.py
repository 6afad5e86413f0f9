"""The runs of the five papers on Fashion-MNIST: planned from their settings files, and stored one per line."""

import json
from collections.abc import Iterator
from dataclasses import replace
from math import inf
from pathlib import Path

from topokit_cli.sweep import MethodSweep, Run, methods_of, plan
from topokit_trainer import train
from topokit_trainer.runner.config_file import COMMAND, read_settings

SETTINGS = Path(__file__).parents[2] / "docs" / "examples" / "papers" / "fashion-mnist"
CURVES = ("step", "round", "bytes_sent_per_node", "node_accuracy_mean", "consensus_distance")
FINAL = ("accuracy", "validation_loss", "messages_per_node", "silent_per_node")


def methods(paper: str, **overrides) -> list[MethodSweep]:
    """Return the methods in a paper's settings file."""
    settings = read_settings(SETTINGS / f"{paper}.toml")
    return methods_of({name: value for name, value in settings.items() if name not in COMMAND}, overrides)


def planned(method: MethodSweep, lr: float, seed: int) -> Run:
    """Return the run that `topokit train` plans for one learning rate and seed."""
    [run] = plan([replace(method, values=method.values | {"lr": [lr], "seed": [seed], "validate": [True]})])
    return run


def settings_of(method: MethodSweep, lr: float, seed: int) -> dict:
    """Return the settings under which a run is stored. After a settings file is edited, its runs are missing."""
    return {name: values[0] for name, values in method.values.items()} | {"lr": lr, "seed": seed}


class PaperResults:
    """The finished runs in a file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lines = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def find(self, method: MethodSweep, lr: float, seed: int) -> dict | None:
        wanted = settings_of(method, lr, seed)
        return next((line for line in self.lines if line["settings"] == wanted), None)

    def compute(self, method: MethodSweep, lr: float, seed: int) -> None:
        """Train a run, and append it to the file."""
        run = planned(method, lr, seed)
        rows = train(run.schedule, run.config).metrics[1:]  # without the untrained model
        line = {
            "settings": settings_of(method, lr, seed),
            "curves": {key: [_rounded(row[key]) for row in rows] for key in CURVES},
            "final": {key: _rounded(rows[-1][key]) for key in FINAL if key in rows[-1]},
        }
        self.lines.append(line)
        with self.path.open("a") as file:
            file.write(json.dumps(line, sort_keys=True) + "\n")

    def best_rate(self, method: MethodSweep) -> float:
        """Return the learning rate with the lowest validation loss on the first seed."""

        def loss(lr: float) -> float:
            value = self.find(method, lr, method.values["seed"][0])["final"]["validation_loss"]
            return inf if value is None else value  # None if the run diverged

        return min(method.values["lr"], key=loss)

    def missing(self, method: MethodSweep) -> Iterator[tuple[float, int]]:
        """Yield the rate and seed of each missing run. Compute each run before asking for the next one."""
        first, *others = method.values["seed"]
        yield from ((lr, first) for lr in method.values["lr"] if self.find(method, lr, first) is None)
        best = self.best_rate(method)
        yield from ((best, seed) for seed in others if self.find(method, best, seed) is None)

    def chosen(self, method: MethodSweep) -> list[dict]:
        """Return the runs of all seeds at the best learning rate."""
        return [self.find(method, self.best_rate(method), seed) for seed in method.values["seed"]]


def _rounded(value):
    return float(f"{value:.5g}") if isinstance(value, float) else value
