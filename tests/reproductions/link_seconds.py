"""Seconds to a target loss: the advice of `design`'s first sentence against all others in its race.

results/link-seconds.jsonl has the steps, which are measured, and the seconds per step, which are predicted. Delete it
to repeat the races. That needs ``MNIST=FOLDER OPTIONS="--networks FOLDER"``, with these links files:

- gaia.csv and geant.csv, from Marfoq et al., Throughput-optimal topology design for cross-silo FL, 2020.
- three-clouds.csv, from Jain et al., Skyplane, 2023. Every third region is used, with an assumed latency of 50 ms.
- gcp-20-regions.csv, the pings of github.com/vitorenesduarte/fantoch, with an assumed bandwidth of 1 Gbit/s.

link_costs.py fits the constants of the ranking on other networks, and only with SGD. The lead that an all-reduce
needs to be advised was set after a race on the first cluster; the second was added to test it.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from math import ceil, inf
from pathlib import Path
from statistics import geometric_mean

from link_steps import FASHION, MNIST_ADAMW, MOST_STEPS, Entry, generated, label_shares, mean_steps
from results_file import ResultsFile
from results_page import write_pages
from training_runs import RESULTS_FOLDER, Table, rounded

from topokit import design, recommend
from topokit.network import Network, without_hosts
from topokit.network.names import node_names

PAGE = RESULTS_FOLDER / "README.md"
RESULTS = RESULTS_FOLDER / "link-seconds.jsonl"
SEEDS = 3
TASKS = {"Fashion-MNIST, SGD": FASHION, "MNIST, AdamW": MNIST_ADAMW}
ALL_REDUCE = "all-reduce"
FACTORS = 1, 0.5, 2, 0.25  # on the rate of a task; tuning goes on from the best
PATIENCE = 1.25  # a rival trains for this many times the best seconds so far
LUCK = 0.7  # no method is expected to need less than this share of the all-reduce's steps


def from_file(name: str, folder: Path | None, **options) -> Network:
    if folder is None:
        raise SystemExit(f"error: {name} is needed; pass its folder with --networks")
    return Network.load(folder / name, **options)


def clouds(folder: Path | None) -> Network:
    network = replace(from_file("three-clouds.csv", folder, latency="50ms"), window=inf)  # it has 64 connections
    return without_hosts(network, [host.name for k, host in enumerate(network.hosts) if k % 3 != 2])


@dataclass(frozen=True)
class Case:
    """A network, the concentration of its Dirichlet labels, and the model whose seconds are predicted."""

    network: Callable[[Path | None], Network]
    alpha: float
    size: str = "5.6MB"
    step: str = "25ms"

    def known(self, folder: Path | None) -> dict:
        """Return the arguments of `recommend`."""
        network = self.network(folder)
        counts = dict(zip(node_names(network), label_shares(network.nodes, self.alpha).tolist(), strict=True))
        return {"network": network, "message_bytes": self.size, "step_seconds": self.step, "label_counts": counts}


CASES = {
    "Gaia": Case(partial(from_file, "gaia.csv"), 0.3, "20MB", "100ms"),
    "Géant": Case(partial(from_file, "geant.csv"), 1),
    "Google Cloud": Case(partial(from_file, "gcp-20-regions.csv", bandwidth="1Gbit/s"), 0.1),
    "three clouds": Case(clouds, 0.1, "200MB", "1s"),
    "5 regions, 500 Mbit/s": Case(lambda _: generated(15, 5, "500Mbit/s", 21), 100, "20MB", "50ms"),
    "scattered, 100 Mbit/s": Case(lambda _: generated(13, 13, "100Mbit/s", 22), 0.03),
    "2 regions, 10 Gbit/s": Case(lambda _: generated(16, 2, "10Gbit/s", 23), 0.3, "1MB", "200ms"),
    "one cluster, 10 Gbit/s": Case(lambda _: Network.uniform(16, "10Gbit/s", "0.1ms"), 0.3, "100MB", "100ms"),
    "one cluster, 25 Gbit/s": Case(lambda _: Network.uniform(12, "25Gbit/s", "0.05ms"), 0.1, "400MB", "150ms"),
}


def entries(ranking) -> Iterator[tuple[str, object, dict]]:
    """Yield the label, the schedule and the settings of each row of the race. The advice follows the all-reduce."""
    yield ALL_REDUCE, design("ring", ranking.nodes), {"algorithm": "allreduce"}
    rows = [(c.label, c.schedule, c.settings) for c in ranking.finalists]
    if (plan := ranking.plan) is not None and plan.algorithm != "allreduce":
        row = plan.label, plan.schedule, {"algorithm": plan.algorithm, **plan.options}
        rows.insert(0 if ranking.advises_plan else 1, row)
    yield from rows


def raced(ranking, advice: str, case: Case, network: Network, entry: Callable[..., Entry]) -> dict[str, dict]:
    """Train the all-reduce and the advice, and each other row until it can no longer win at either target."""
    rows: dict[str, dict] = {}
    for label, schedule, settings in entries(ranking):
        one = entry(schedule, settings)
        step, limit = one.seconds_per_step(network, case.size, case.step), 3 * MOST_STEPS
        if label not in (ALL_REDUCE, advice):
            enough = [min(seconds(row, k) for row in rows.values()) / step for k in range(len(one.task.targets))]
            may_win = any(n > LUCK * mean_steps(run) for n, run in zip(enough, rows[ALL_REDUCE]["runs"], strict=True))
            limit = ceil(min(PATIENCE * max(enough), limit)) if may_win else 0
        rows[label] = {"step": rounded(step), "runs": one.tuned(SEEDS, limit, FACTORS) if limit else []}
    return rows


def perform(name: str, folder: Path | None, mnist: Path | None) -> dict:
    """Design a case, and race its finalists on each task."""
    case = CASES[name]
    known = case.known(folder)
    ranking, network = recommend(**known, time_limit=3600), known["network"]
    advice = ranking.plan.label if ranking.advises_plan else ranking.best.label
    advice = ALL_REDUCE if advice == "allreduce" else advice
    shares = label_shares(network.nodes, case.alpha)
    races = {
        title: raced(ranking, advice, case, network, partial(Entry, task, shares, mnist=mnist))
        for title, task in TASKS.items()
    }
    return {"case": name, "nodes": network.nodes, "best": ranking.best.label, "advice": advice, "races": races}


def stored() -> list[dict]:
    return ResultsFile(RESULTS).records


def seconds(row: dict, target: int) -> float:
    """Return the mean seconds of a row to a target, which are infinite unless all seeds arrived."""
    return row["step"] * mean_steps(row["runs"][target]) if row["runs"] else inf


def results(record: dict) -> Iterator[tuple[str, float, str, list[float]]]:
    """Yield each race's task, target and winner, and the seconds of the advice, the winner and the all-reduce."""
    for title, rows in record["races"].items():
        for k, target in enumerate(TASKS[title].targets):
            winner = min(rows, key=lambda label, rows=rows, k=k: seconds(rows[label], k))
            shown = (rows[label] for label in (record["advice"], winner, ALL_REDUCE))
            yield title, target, winner, [seconds(row, k) for row in shown]


def tables() -> dict[str, Table]:
    """Return a table with one row per case, and one with all races."""
    cases, details = [], []
    for record in stored():
        name, advice, found = record["case"], record["advice"], list(results(record))
        arrived = [times for *_, times in found if times[0] < inf]
        means = (f"{geometric_mean(times[0] / times[k] for times in arrived):.2f}" for k in (1, 2))
        worst = f"{max(ours / best for ours, best, _ in arrived):.2f}" if len(arrived) == len(found) else "missed"
        ratios = next(means), worst, next(means)
        way = "outer steps" if advice.startswith("outer") else advice.split()[0]
        cases.append([name, str(record["nodes"]), f"{CASES[name].alpha:g}", way, *ratios])
        details += [[name, task, str(to), advice, won, *(f"{x:.4g}" for x in times)] for task, to, won, times in found]
    head = ["case", "task", "target", "advice", "winner"]
    head += [f"{name} [predicted s]" for name in ("advice", "winner", ALL_REDUCE)]
    brief = ["network", "sites", "α", "advice", "ratio to fastest", "worst ratio", "ratio to all-reduce"]
    return {"link-seconds": Table(brief, cases), "link-seconds-all": Table(head, details)}


def main(folder: Path | None = None, mnist: Path | None = None) -> None:
    """Train the cases that are missing, and write the tables."""
    file = ResultsFile(RESULTS)
    for name in CASES:
        file.find_or_compute("case", name, partial(perform, name, folder, mnist))
    made = tables()
    print(made["link-seconds"].markdown)
    write_pages(made, PAGE)
