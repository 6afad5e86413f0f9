"""Laplacian against Metropolis-Hastings weights, on learned graphs, ring lattices and random graphs, on MNIST.

Jameel, Jawed and Schmidt-Thieme (PAKDD 2020) claim that Laplacian link weights on learned topologies beat
Metropolis-Hastings weights, and that both beat ring lattices with Metropolis-Hastings weights.

``make reproduce NAME=learned MNIST=FOLDER`` learns the graphs and does the runs that the results file does not hold
yet, and draws the tables and the picture of docs/reproductions.md from it. A graph that was learned is a line of that
file.
"""

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import date
from functools import cache
from itertools import product
from math import inf, sqrt
from operator import itemgetter
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.figure import Figure
from results_page import Reproduction, command, parser, run
from scipy.stats import spearmanr
from scipy.stats import t as student
from training_runs import ACCURACIES, RESULTS_FOLDER, Result, Results, Run, Spread, Table, edges_in, schedule_of

from topokit.learned import Limits, learn
from topokit.learned.starts import random_start
from topokit.pictures.style import line_styles
from topokit.spectral import slem

RESULTS = RESULTS_FOLDER / "learned-results.jsonl"
LAPLACIAN, METROPOLIS = "laplacian", "metropolis-hastings"
SHORT = {LAPLACIAN: "Laplacian", METROPOLIS: "MH", "fmmc": "FMMC"}
FOR_LAPLACIAN, FOR_METROPOLIS, LATTICE, RANDOM = "learned for Laplacian", "learned for MH", "ring lattice", "random"
LEARNED = {FOR_LAPLACIAN: LAPLACIAN, FOR_METROPOLIS: METROPOLIS}  # by their objectives
SETTING = {"algorithm": "dsgd", "topology": "edges", "steps": 400, "every": 100, "lr": 0.02, "batch_size": 8}
SEARCHES, RADIUS = 4, 0.35
OUTCOMES = {"node_accuracy_mean": "accuracy of the nodes' models", "consensus_distance": "consensus distance"}

Method = tuple[str, str]  # a graph, and the weights of its links
BEST, SAME_GRAPH, RIVAL = (FOR_LAPLACIAN, LAPLACIAN), (FOR_LAPLACIAN, METROPOLIS), (LATTICE, METROPOLIS)
METHODS: tuple[Method, ...] = (
    BEST,
    SAME_GRAPH,
    (FOR_LAPLACIAN, "fmmc"),
    (FOR_METROPOLIS, METROPOLIS),
    RIVAL,
    (LATTICE, LAPLACIAN),
    (RANDOM, METROPOLIS),
    (RANDOM, LAPLACIAN),
)


@dataclass(frozen=True)
class Case:
    """Limits: a degree, or a number of edges, between all pairs or only near ones."""

    name: str
    nodes: int
    degree: int | None = None
    edges: int | None = None
    near: bool = False

    @property
    def limits(self) -> Limits:
        allowed = near_pairs(self.nodes) if self.near else None
        return Limits(self.nodes, max_degree=self.degree, edges=self.edges, allowed=allowed)

    def graph(self, kind: str, seed: int) -> np.ndarray:
        """A random graph, or the ring lattice of most neighbours within the limits, with `near` all allowed edges."""
        if kind == LATTICE and self.near:
            return np.argwhere(np.triu(near_pairs(self.nodes)))
        if kind == LATTICE:
            reach = max(1, (self.degree or 2 * (self.edges or 0) // self.nodes) // 2)
            found = nx.circulant_graph(self.nodes, range(1, reach + 1))
        elif self.degree is None:
            return random_start(self.limits, np.random.default_rng(seed)).edges
        else:
            rng = np.random.default_rng(seed)
            while not nx.is_connected(found := nx.random_regular_graph(self.degree, self.nodes, seed=rng)):
                pass
        return np.array(sorted(tuple(sorted(edge)) for edge in found.edges))


FOUR, SPARSE = Case("32 nodes, degree 4", 32, degree=4), Case("32 nodes, 44 edges", 32, edges=44)
TRAINED = (
    (Case("16 nodes, degree 4", 16, degree=4), "dirichlet"),
    (FOUR, "dirichlet"),
    (SPARSE, "dirichlet"),
    (Case("32 nodes, 64 edges between near ones", 32, edges=64, near=True), "dirichlet"),
    (FOUR, "sorted"),
    (SPARSE, "sorted"),
)


@cache
def near_pairs(nodes: int) -> np.ndarray:
    """Pairs of random points of the unit square that are near each other, shape (n, n)."""
    points = np.random.default_rng(1).random((nodes, 2))
    near = np.linalg.norm(points[:, None] - points[None], axis=2) < RADIUS
    np.fill_diagonal(near, False)
    return near


def text_of(edges: np.ndarray) -> str:
    """Edges as a run's record keeps them: ``0-1 0-3``."""
    return " ".join(f"{u}-{v}" for u, v in edges.tolist())


def learned(path: Path) -> dict[tuple[str, str, int], dict[str, Any]]:
    """The learned graphs of a results file, by case, objective and seed."""
    records = map(json.loads, path.read_text().splitlines() if path.exists() else ())
    graphs = [record for record in records if "graph" in record and record["graph"]["searches"] == SEARCHES]
    return {itemgetter("case", "objective", "seed")(record["graph"]): record for record in graphs}


def search(path: Path, case: Case, objective: str, seed: int) -> None:
    """Learn a graph, unless the results file holds it."""
    if (case.name, objective, seed) in learned(path):
        return
    started = time.perf_counter()
    found = learn(case.limits, objective, seed=seed, searches=SEARCHES)
    record = {
        "graph": {"case": case.name, "objective": objective, "searches": SEARCHES, "seed": seed},
        "edges": text_of(found.edges),
        "value": round(found.value, 6),
        "method": found.method,
        "seconds": round(time.perf_counter() - started, 2),
        "day": date.today().isoformat(),
    }
    with path.open("a") as file:
        file.write(json.dumps(record) + "\n")
    print(f"{case.name}, {objective}, seed {seed}: {found.sentence()}", flush=True)


def planned(path: Path, seed: int) -> Iterator[tuple[Case, Method, Run]]:
    """Give the runs on the graphs that there are.

    Nodes are numbered at random: sorted data goes to nodes by their numbers, which must not say who is near whom.
    """
    known = learned(path)
    for (case, deal), (kind, weights) in product(TRAINED, METHODS):
        if kind not in LEARNED:
            edges = case.graph(kind, seed)
        elif record := known.get((case.name, LEARNED[kind], seed)):
            edges = edges_in(record["edges"])
        else:
            continue
        edges = np.sort(np.random.default_rng(seed).permutation(case.nodes)[edges], axis=1)
        trained = Run(
            experiment="learned",
            method=f"{case.name}: {kind}, {SHORT[weights]} weights",
            parameters={"edges": text_of(edges[np.lexsort(edges.T[::-1])])},
            weights=weights,
            nodes=case.nodes,
            partition=deal,
            seed=seed,
            hidden=16,
            options={"momentum": 0.9},
            **SETTING,
        )
        yield case, (kind, weights), trained


def staged(results: Results, seeds: Sequence[int]) -> Iterator[list[Run]]:
    """First the graphs, then the runs on them, one seed after the other."""
    for seed in seeds:
        for case, objective in product(dict.fromkeys(case for case, _ in TRAINED), LEARNED.values()):
            search(results.path, case, objective, seed)
        yield list({run.key: run for _, _, run in planned(results.path, seed)}.values())


@dataclass(frozen=True)
class Line:
    """One method within one case's limits, trained on data dealt in one way: its results, seed by seed."""

    case: Case
    deal: str
    method: Method
    done: tuple[Result, ...]

    def spread(self, column: str, scale: float = 100) -> Spread:
        return Spread.of(self.done, column, scale)

    @property
    def speeds(self) -> np.ndarray:
        """SLEM, and the weight that a node keeps of its own model in the mean, shape (seeds, 2)."""
        return np.array([speed_of(json.dumps(result.run)) for result in self.done])

    @property
    def name(self) -> str:
        kind, weights = self.method
        return f"{'all allowed edges' if self.case.near and kind == LATTICE else kind}, {SHORT[weights]} weights"


@cache
def speed_of(text: str) -> tuple[float, float]:
    W = schedule_of(Run(**json.loads(text))).round(0)
    return slem(W), float(W.to_dense().diagonal().mean())


def lines(results: Results, seeds: Sequence[int]) -> list[Line]:
    """What has been run, method by method."""
    found: dict[tuple[Case, str, Method], list[Result]] = {
        (case, deal, method): [] for (case, deal), method in product(TRAINED, METHODS)
    }
    for seed in seeds:
        for case, method, trained in planned(results.path, seed):
            found[case, trained.partition, method] += results.of([trained])
    return [Line(*key, tuple(done)) for key, done in found.items() if done]


def gain(better: Line, worse: Line) -> str:
    """Points of the nodes' models between two methods, with the interval of 95 % (Student's t) over the seeds."""
    pairs = zip(better.spread("node_accuracy_mean").values, worse.spread("node_accuracy_mean").values, strict=True)
    gains = Spread([one - other for one, other in pairs])
    count = len(gains.values)
    error = inf if count < 2 else float(student.ppf(0.975, count - 1)) * gains.deviation / sqrt(count)
    return f"{gains.mean:+.2f} ± {error:.2f}"


def headline_table(found: Sequence[Line]) -> Table:
    """What learned graphs with Laplacian weights gain over MH weights, on the same graphs and on ring lattices."""
    by = {(line.case, line.deal, line.method): line for line in found}
    rows = [
        [case.name, deal, *(gain(by[case, deal, BEST], by[case, deal, rival]) for rival in (SAME_GRAPH, RIVAL))]
        for case, deal in dict.fromkeys((line.case, line.deal) for line in found)
    ]
    return Table(["limits", "data", "over MH weights, same graph", "over MH weights, ring lattice"], rows)


def training_table(found: Sequence[Line]) -> Table:
    rows = []
    for line in found:
        speeds = [f"{mean:.3f}" for mean in line.speeds.mean(axis=0)]
        accuracies = [line.spread(column).text(1) for column in ACCURACIES]
        consensus = line.spread("consensus_distance", 1).text(3)
        rows.append([line.case.name, line.deal, line.name, *speeds, *accuracies, consensus, str(len(line.done))])
    head = ["limits", "data", "graph and weights", "SLEM", "own weight", "averaged model, %", "nodes' models, %"]
    return Table([*head, "worst node, %", "consensus distance", "seeds"], rows)


def correlation_table(found: Sequence[Line]) -> Table:
    """Rank correlations of SLEM and own weight with what came of training, over all graphs with weights."""
    rows = []
    for deal, (column, name) in product(dict.fromkeys(line.deal for line in found), OUTCOMES.items()):
        some = [line for line in found if line.deal == deal]
        outcome = [line.spread(column).mean for line in some]
        means = np.array([line.speeds.mean(axis=0) for line in some]).round(4)  # rounding must not break ties
        cells = [f"{spearmanr(quantity, outcome).statistic:.2f}" for quantity in means.T]
        rows.append([deal, str(len(some)), name, *cells])
    return Table(["data", "graphs with weights", "outcome", "with SLEM", "with own weight"], rows)


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    """All tables, by name."""
    found = lines(results, seeds)
    made = {"headline": headline_table, "training": training_table, "correlation": correlation_table}
    return {f"learned-{name}": table(found) for name, table in made.items()} if found else {}


def figures(results: Results, seeds: Sequence[int]) -> dict[str, Figure]:
    """Accuracy of the nodes' models by SLEM and by own weight, for both ways of dealing the data."""
    found, kinds = lines(results, seeds), (*LEARNED, LATTICE, RANDOM)
    drawn = Figure(figsize=(8.5, 6.5))
    panels = drawn.subplots(2, 2, sharey="row", sharex="col")
    for (down, deal), across in product(enumerate(dict.fromkeys(deal for _, deal in TRAINED)), (0, 1)):
        for kind, style in zip(kinds, line_styles(len(kinds)), strict=True):
            some = [line for line in found if (line.deal, line.method[0]) == (deal, kind)]
            x = [speed for line in some for speed in line.speeds[:, across]]
            y = [accuracy for line in some for accuracy in line.spread("node_accuracy_mean").values]
            panels[down, across].scatter(x, y, label=kind, s=14, **style)
        panels[down, across].set(title=f"{deal} data: accuracy of the nodes' models, %")
        panels[1, across].set(xlabel=("SLEM", "own weight")[across])
    panels[0, 0].legend(loc="lower left", fontsize=8)
    return {"learned-accuracy.png": drawn}


def seeds_of(results: Results) -> list[int]:
    """The seeds that graphs have been learned for."""
    return sorted({seed for _, _, seed in learned(results.path)})


REPRODUCTION = Reproduction("reproduce NAME=learned", RESULTS, staged, seeds_of, tables, figures)


def main(arguments: Sequence[str] | None = None) -> int:
    return run(REPRODUCTION, parser(REPRODUCTION, __doc__).parse_args(arguments))


if __name__ == "__main__":
    command(main)
