"""The file in which an experiment stores its finished runs, so that an interrupted experiment continues.

This module imports nothing slow, because the ranks of some experiments import it.
"""

import argparse
import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


class ResultsFile:
    """Records in a file, as one line of JSON each. A line that an interruption has cut short is skipped."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.records: list[dict] = []
        for line in self._text().splitlines():
            with suppress(json.JSONDecodeError):
                self.records.append(json.loads(line))

    def find(self, key: str, value: object) -> dict | None:
        """Return the first record that has this value under `key`."""
        return next((record for record in self.records if record[key] == value), None)

    def append(self, record: dict) -> None:
        text = self._text()
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            if text and not text.endswith("\n"):
                print(file=file)
            print(json.dumps(record), file=file)
        self.records.append(record)

    def find_or_compute(self, key: str, value: object, compute: Callable[[], dict]) -> dict:
        """Return the record that has this value under `key`. If there is none, compute the rest and store it."""
        value = json.loads(json.dumps(value))  # tuples are stored as lists
        if self.find(key, value) is None:
            print(f"{key}: {value}", flush=True)
            self.append({key: value} | compute())
        return self.find(key, value)

    def _text(self) -> str:
        return self.path.read_text() if self.path.exists() else ""


def add_results_option(parser: argparse.ArgumentParser, default: Path) -> None:
    """Add ``--results``. Its value is an absolute path, so it equals `default` if it names the same file."""
    parser.add_argument(
        "--results",
        type=lambda path: Path(path).resolve(),
        default=default,
        help="file that stores the finished runs; with another file than the default, the manual is not changed",
    )


def tune_rate(loss: Callable[[float], float], lr: float) -> float:
    """Double or halve the learning rate until neither lowers the loss."""
    for factor in (2, 0.5):
        while loss(factor * lr) < loss(lr):
            lr *= factor
    return lr
