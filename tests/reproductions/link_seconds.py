"""Seconds to a target loss: the recommended schedule against the other candidates, RING, MST and the complete graph.

``make reproduce NAME=links OPTIONS="--networks FOLDER"`` trains the cases that results/link-seconds.jsonl lacks,
and writes the tables. Delete that file to repeat all cases. The steps are measured, and the seconds per step are
predicted. The folder holds two links files:

- aws-10-regions.csv, from Yuan et al., Decentralized training of foundation models in heterogeneous environments, 2022.
- three-clouds.csv, from Jain et al., Skyplane, 2023. Every third region is used, with an assumed latency of 50 ms.

The constants of the ranking were fitted on eight other cases, before any of these had been run. Those used the same
models and targets. Three of them also used these files, with other labels and model sizes, and other cloud regions.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import pairwise
from math import ceil, inf, prod
from pathlib import Path
from statistics import mean

import numpy as np
from results_page import documented
from topology_runs import small_images, small_model
from torch import nn
from torch.utils.data import TensorDataset
from training_runs import COMMON, DOCS, RESULTS_FOLDER, Table, rounded

from topokit import recommend
from topokit.network import Host, Link, Network, parse_rate, without_hosts
from topokit.request.fast_links import COMPLETE, RING, TREE
from topokit_trainer import Data, TrainConfig, train

PAGE = DOCS / "network.md"
RESULTS = RESULTS_FOLDER / "link-seconds.jsonl"
SEEDS, CLASSES, SAMPLES, TESTED = 3, 10, 50_000, 1000
# Each model's learning rate, which is halved for as long as that helps, and its two targets. The MLP has momentum.
MODELS = {"linear": (0.6, (0.85, 0.75)), "mlp": (0.12, (0.75, 0.65))}
MOST_STEPS, MOST_BASELINE_STEPS, EVERY = 240, 1500, 8
PATIENCE = 2  # RING and the MST get this many times the recommendation's seconds


def generated(nodes: int, regions: int, card: str, seed: int, _folder: Path | None) -> Network:
    """Scatter sites around the centres of regions, in a square that a signal crosses in 120 ms."""
    rng = np.random.default_rng(seed)
    places = rng.random((regions, 2))[np.arange(nodes) % regions] + rng.normal(0, 0.04, (nodes, 2))
    latency = 0.002 + 0.12 * np.linalg.norm(places[:, None] - places, axis=2)
    hosts = tuple(Host(f"site{k}", (k,), parse_rate(card), parse_rate(card)) for k in range(nodes))
    pairs = np.argwhere(~np.eye(nodes, dtype=bool)).tolist()
    return Network(hosts, tuple(Link(i, j, parse_rate(card), float(latency[i, j])) for i, j in pairs))


def from_file(name: str, folder: Path | None, **options) -> Network:
    if folder is None:
        raise SystemExit(f"error: {name} is needed; pass its folder with --networks")
    return Network.load(folder / name, **options)


def clouds(folder: Path | None) -> Network:
    network = replace(from_file("three-clouds.csv", folder, latency="50ms"), window=inf)  # it has 64 connections
    return without_hosts(network, [host.name for k, host in enumerate(network.hosts) if k % 3 != 1])


@dataclass(frozen=True)
class Case:
    """A network, the concentration of its Dirichlet labels, and the model whose seconds are predicted."""

    network: Callable[[Path | None], Network]
    alpha: float
    size: str = "5.6MB"
    step: str = "25ms"


CASES = {
    "AWS, 20 MB": Case(partial(from_file, "aws-10-regions.csv"), 0.1, "20MB", "100ms"),
    "AWS, 1 MB": Case(partial(from_file, "aws-10-regions.csv"), 1, "1MB"),
    "three clouds, 200 MB": Case(clouds, 0.1, "200MB", "1s"),
    "4 regions, 300 Mbit/s": Case(partial(generated, 20, 4, "300Mbit/s", 11), 0.1),
    "scattered, 1 Gbit/s": Case(partial(generated, 14, 14, "1Gbit/s", 12), 0.1),
    "scattered, 200 Mbit/s": Case(partial(generated, 20, 20, "200Mbit/s", 13), 0.3),
    "3 regions, 10 Gbit/s": Case(partial(generated, 12, 3, "10Gbit/s", 14), 1),
    "6 regions, 1 Gbit/s": Case(partial(generated, 18, 6, "1Gbit/s", 15), 100),
}


def label_counts(nodes: int, alpha: float) -> np.ndarray:
    """Draw label shares, and scale them so that all nodes, and all classes, have equally many samples."""
    shares = np.random.default_rng([nodes, 1]).dirichlet([alpha] * CLASSES, nodes) + 1e-6
    for _ in range(500):
        shares = shares / shares.sum(axis=0)
        shares = shares / shares.sum(axis=1, keepdims=True)
    return (shares * SAMPLES / nodes).astype(int)


@cache
def images() -> Data:
    data = small_images("fashion-mnist")
    return Data(data.train, TensorDataset(*(tensor[:TESTED] for tensor in data.test.tensors)))


def new_model(kind: str) -> nn.Module:
    if kind == "mlp":
        return small_model(kind, images(), 32)
    return nn.Sequential(nn.Flatten(), nn.Linear(prod(images().sample_shape), CLASSES))


class Arrived(Exception):  # noqa: N818
    """Ends a run at its last target."""


def steps_to_targets(schedule, counts: np.ndarray, model: str, lr: float, seed: int, limit: int) -> list[float | None]:
    """Return the steps to each target, interpolated between evaluations, or None for more than `limit`."""
    targets, curve = MODELS[model][1], []

    def observe(row: dict) -> None:
        curve.append((row["step"], row["node_loss_mean"] or inf))
        if curve[-1][1] <= min(targets):
            raise Arrived

    settings = {"lr": lr, "momentum": 0.9 * (model == "mlp"), "batch_size": 32, "seed": seed, "partition": counts}
    config = TrainConfig(**COMMON, **settings, steps=limit, eval_every=EVERY)
    with suppress(Arrived):
        train(schedule, config, data=images(), model=partial(new_model, model), on_evaluation=observe)

    def first(target: float) -> float | None:
        for (start, above), (end, loss) in pairwise(curve):
            if loss <= target:
                return round(float(np.interp(target, (loss, above), (end, start))), 1)
        return None

    return [first(target) for target in targets]


def trained(schedule, counts: np.ndarray, model: str, limit: int) -> list[dict]:
    """Return for each target the steps of all seeds, at the rate that is best for the first seed."""
    run = cache(partial(steps_to_targets, schedule, counts, model))
    first, most = {}, limit
    for lr in (MODELS[model][0] / 2**k for k in range(4)):
        first[lr] = run(lr, 0, most)
        most = min(most, EVERY * ceil((first[lr][-1] or most) / EVERY))  # other rates matter only if they are faster
        before = first.get(2 * lr)
        if before and not any((new or inf) < (old or inf) for new, old in zip(first[lr], before, strict=True)):
            break
    found = []
    for target in range(len(MODELS[model][1])):
        steps, lr = min((steps[target] or inf, lr) for lr, steps in first.items())
        others = [] if steps == inf else [run(lr, seed, 2 * limit)[target] for seed in range(1, SEEDS)]
        found.append({"limit": limit, "lr": lr if others else None, "steps": [first[lr][target], *others]})
    return found


def mean_steps(run: dict) -> float:
    """Return the mean over the seeds, which is infinite if one did not arrive."""
    return mean(steps or inf for steps in run["steps"])


def raced(record: dict, runs_of: Callable[[str, int], list[dict]]) -> dict[str, list[dict]]:
    """Train the recommendation and the complete graph, and then the others until they can no longer be the best.

    A candidate is left out if it would lose even with the steps of the complete graph.
    """
    winner, candidates = record["recommended"], record["candidates"]
    runs = {label: runs_of(label, MOST_STEPS) for label in dict.fromkeys([winner, COMPLETE])}

    def seconds(label: str) -> np.ndarray:
        return np.array([mean_steps(run) for run in runs[label]]) * candidates[label]["seconds"]

    for label, candidate in candidates.items():
        is_baseline = label in (RING, TREE)
        to_beat = PATIENCE * seconds(winner) if is_baseline else np.min([seconds(other) for other in runs], axis=0)
        may_win = any(to_beat / candidate["seconds"] > [mean_steps(run) + 1e-6 for run in runs[COMPLETE]])
        if label not in runs and (is_baseline or may_win):
            most = MOST_BASELINE_STEPS if is_baseline else MOST_STEPS
            runs[label] = runs_of(label, ceil(min(max(to_beat) / candidate["seconds"], most)))
    return runs


def perform(name: str, folder: Path | None) -> dict:
    """Design the candidates of a case, and race them with each model to each target."""
    case = CASES[name]
    network = case.network(folder)
    counts = label_counts(network.nodes, case.alpha)
    known = {"network": network, "message_bytes": case.size, "step_seconds": case.step, "label_counts": counts}
    ranking = recommend(**known, time_limit=3600)
    ranked = {c.label: c for c in ranking.candidates if c.ranked}
    record = {
        "case": name,
        "nodes": network.nodes,
        "distance_cost": ranking.distance_cost,
        "candidates": {
            label: {"distance": rounded(c.steady_distance), "seconds": rounded(c.seconds)}
            for label, c in ranked.items()
        },
        "recommended": ranking.best.label,
        "races": [],
    }
    for model, (_, targets) in MODELS.items():
        runs = raced(record, lambda label, limit, model=model: trained(ranked[label].schedule, counts, model, limit))
        for k, target in enumerate(targets):
            record["races"].append({"model": model, "target": target, "runs": {n: r[k] for n, r in runs.items()}})
    return record


def stored() -> list[dict]:
    return [json.loads(line) for line in RESULTS.read_text().splitlines()] if RESULTS.exists() else []


@dataclass(frozen=True)
class Race:
    """The predicted seconds of one case, with one model and one target."""

    record: dict
    model: str
    target: float
    runs: dict

    def seconds(self, label: str) -> float:
        return mean_steps(self.runs[label]) * self.record["candidates"][label]["seconds"]

    def at_least(self, label: str) -> float:
        """Return the seconds. A seed that did not arrive counts with the steps that it was given."""
        run = self.runs[label]
        given = run["limit"] if run["lr"] is None else 2 * run["limit"]
        return mean(steps or given for steps in run["steps"]) * self.record["candidates"][label]["seconds"]

    @property
    def best(self) -> str:
        return min(self.runs, key=self.seconds)

    def over(self, label: str) -> float:
        """Return at least how many times the recommendation's seconds a candidate needs."""
        return self.at_least(label) / self.seconds(self.record["recommended"])


def races(record: dict) -> list[Race]:
    return [Race(record, **race) for race in record["races"]]


def tables(records: list[dict] | None = None) -> dict[str, Table]:
    """Return the manual's table, which has each case's worst race, and one with all races."""
    worst, details = [], []
    for record in records or stored():
        name, winner, found = record["case"], record["recommended"], races(record)
        excess = max(race.seconds(winner) / race.seconds(race.best) for race in found)
        gains = [min(race.over(rival) for race in found for rival in rivals) for rivals in ((RING, TREE), (COMPLETE,))]
        worst.append([name, str(record["nodes"]), f"{CASES[name].alpha:g}", *(f"{x:.2f}" for x in (excess, *gains))])
        for race in found:
            labels = winner, race.best, RING, TREE, COMPLETE
            seconds = [f"{'over ' * (race.seconds(label) == inf)}{race.at_least(label):.4g}" for label in labels]
            details.append([name, race.model, str(race.target), winner, race.best, *seconds])
    head = ["case", "model", "target", "recommended", "best"]
    head += [f"{name} [predicted s]" for name in ("recommended", "best", "RING", "MST", "complete")]
    return {
        "link-seconds": Table(["network", "sites", "α", "ours / best", "RING or MST / ours", "complete / ours"], worst),
        "link-seconds-all": Table(head, details),
    }


def main(folder: Path | None = None) -> None:
    """Train the cases that are missing, and write the tables."""
    for name in CASES:
        if name not in {record["case"] for record in stored()}:
            line = json.dumps(perform(name, folder))
            with RESULTS.open("a") as file:
                print(line, file=file)
            print(f"finished {name}", flush=True)
    made = tables()
    print(made["link-seconds"].markdown)
    for path, text in documented(made, PAGE).items():
        path.write_text(text)
