"""Seconds to a target loss with outer steps by gossip, against DiLoCo, on eight hosts of which one has a slow link.

Hosts are network namespaces of this machine (root is needed), one rank each. The GPT, and the search for each method's
settings, are those of ``make reproduce-outer``. First virtual nodes find the shortest run that ends at the
target; then the methods take turns on the hosts, and their seconds a step are measured::

    python tests/benchmarks/bench_outer.py FOLDER --slow 2 --target 2.25
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from timing import emulated_hosts, options, show, time_training

sys.path.insert(0, str(Path(__file__).parents[1] / "reproductions"))

from reproduce_outer import FULL, REPRODUCTION, TUNED_ON
from training_runs import Results, Run, load, perform, small_gpt

from topokit_trainer import TrainConfig

HOSTS = 8
MOST_STEPS = 1800
SUBJECTS = (
    "diloco",
    "diloco, streaming",
    "diloco, int:4",
    "diloco, int:4, streaming",
    "isotropic, bf16",
    "gossip-isoloco, int:4",
    "isoloco, int:4",
    "isoloco, int:4, streaming",
)


def run_of(name: str, local_steps: int, results: Results) -> Run:
    """A subject at the best setting of its method, with the seed that this was best for."""
    method, *variants = name.split(", ")
    (run,) = FULL.plan(results, [TUNED_ON], method, (HOSTS, local_steps))
    for variant in variants:
        streaming = {"fragments": 2, "outer_overlap": local_steps // 3}
        run = replace(
            run, options=run.options | (streaming if variant == "streaming" else {"outer_compressor": variant})
        )
    return run


def config_of(run: Run) -> TrainConfig:
    """Its settings on a rank."""
    own = {"algorithm": run.algorithm, "lr": run.lr, "batch_size": run.batch_size, "gradients": "loop"}
    return TrainConfig(**(run.options | own), device="cpu", checkpoint_every=0)


def parts(folder: Path) -> dict[str, Any]:
    """Data and model on a rank."""
    data = load(FULL.data, folder, 1)
    return {"data": data, "model": partial(small_gpt, data, FULL.width)}


def fewest(reaches: Callable[[int], bool], first: int, most: int) -> int | None:
    """The least number of rounds that reaches the target, by bisection; None where it takes more than the most."""
    low, high = 0, first
    while not reaches(high):
        if high >= most:
            return None
        low, high = high, min(high + (high + 1) // 2, most)
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if reaches(middle) else (middle, high)
    return high


def steps_to(target: float, run: Run, folder: Path, results: Results) -> int | None:
    """The steps of the shortest run that ends at a validation loss; its learning rate decays over its own length."""
    every = run.options["local_steps"]

    def reaches(rounds: int) -> bool:
        one = replace(run, steps=rounds * every, every=rounds * every)
        if one.key not in results.found:
            results.add(perform(one, folder))
        return results.found[one.key].last("loss") <= target

    rounds = fewest(reaches, run.steps // every, MOST_STEPS // every)
    return rounds and rounds * every


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=2)
    parser.add_argument("folder", type=Path, help="folder with text files")
    parser.add_argument("--rate", type=float, default=50.0, help="Mbit/s of the links")
    parser.add_argument("--slow", type=float, nargs="*", default=[0.4, 2.0], help="Mbit/s of the link of one host")
    parser.add_argument("--target", type=float, default=2.25, help="validation loss of the averaged model")
    given = parser.parse_args(arguments)
    results = Results(Path(".cache") / f"bench-outer-{given.folder.resolve().name}.jsonl")
    results.found |= Results(REPRODUCTION.results).found
    subjects = [*product(SUBJECTS, (30, 100)), *product(SUBJECTS[:2], (200,))]  # float32 may want fewer exchanges still
    while trial := FULL.search(results, "diloco", (HOSTS, 200))[1]:
        results.add(perform(trial, given.folder))
    runs = {f"{name}, every {every}": run_of(name, every, results) for name, every in subjects}
    steps = {name: steps_to(given.target, run, given.folder, results) for name, run in runs.items()}
    configs, make = {name: config_of(run) for name, run in runs.items()}, partial(parts, given.folder)
    for slow in given.slow:
        with emulated_hosts([slow, *[given.rate] * (HOSTS - 1)]) as up:
            found = up.run(time_training, configs, "one-peer-exponential", given.turns, make, timeout=3600.0)[0]
        rows = []
        for name, count in steps.items():
            seconds = found[name]["seconds"]
            total = None if count is None else count * seconds
            rows.append({"Mbit/s": slow, "": name, "steps": count, "s a step": seconds, "s to the loss": total})
        show(rows, given.json)


if __name__ == "__main__":
    main()
