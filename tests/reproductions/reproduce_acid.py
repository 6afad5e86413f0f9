"""A²CiD² with one averaging for each gradient against plain gossip with two, on rings of 16, 32 and 64 virtual nodes.

The paper's headline is that on a ring A²CiD² is worth twice the communication: with one averaging for each gradient it
is to reach the consensus and the accuracy of plain gossip with two. On complete graphs it is to make no difference. The
paper trains with momentum 0.9; plain SGD is tried besides, because what drives the nodes apart is different then: noise
that each gradient draws anew, not a force that lasts.

``make reproduce NAME=acid MNIST=FOLDER`` runs what the results file does not hold yet, and draws the tables and the
picture of docs/reproductions.md from it.
"""

from collections.abc import Sequence
from itertools import product
from math import sqrt

from matplotlib.figure import Figure
from results_page import Reproduction, command, parser, run, seeds_of, verdict
from training_runs import RESULTS_FOLDER, Result, Results, Run, Spread, Table, mean_curve

from topokit.pictures.style import line_styles

PLAIN, ACID, TWICE = "gossip, 1 averaging", "A²CiD², 1 averaging", "gossip, 2 averagings"
GRAPHS = {"ring": (PLAIN, ACID, TWICE), "complete": (PLAIN, ACID)}
RIVALS = {"ring": TWICE, "complete": PLAIN}
SIZES = (16, 32, 64)
LEARNING_RATES = {("iid", 0.9): 0.02, ("dirichlet", 0.9): 0.02, ("iid", 0.0): 0.1}  # by split of the data and momentum
SETTING = {"experiment": "acid", "steps": 400, "every": 20, "hidden": 32, "batch_size": 8}
CELLS = [(*case, graph, nodes) for case, graph, nodes in product(LEARNING_RATES, GRAPHS, SIZES)]


def plan(seeds: Sequence[int], partition: str, momentum: float, graph: str, nodes: int) -> list[Run]:
    """The runs of a cell."""
    return [
        Run(
            method=method,
            algorithm="async-gossip",
            topology="pairwise",
            parameters={"graph": graph, "rate": 2 if method == TWICE else 1},
            nodes=nodes,
            lr=LEARNING_RATES[partition, momentum],
            partition=partition,
            seed=seed,
            options={"lr_schedule": "cosine", "momentum": momentum} | ({"acid": True} if method == ACID else {}),
            **SETTING,
        )
        for seed, method in product(seeds, GRAPHS[graph])
    ]


def settled(done: Sequence[Result]) -> Spread:
    """Root mean squares of the consensus distances in the second half of runs: a single moment is too noisy."""
    halves = [one.columns["consensus_distance"][len(one.columns["step"]) // 2 :] for one in done]
    return Spread([sqrt(sum((value or 0) ** 2 for value in half) / len(half)) for half in halves])


def claim(acid: Sequence[Result], rival: Sequence[Result]) -> list[str]:
    """Consensus distance over a rival's, and points of the nodes' models over its, each with whether that will do."""
    ratio = settled(acid).mean / settled(rival).mean
    models = [Spread.of(done, "node_accuracy_mean", 100).values for done in (acid, rival)]
    gains = Spread([a - b for a, b in zip(*models, strict=True)])
    error = gains.deviation / sqrt(len(gains.values))
    return [f"{ratio:.3f}", verdict(ratio <= 1.1), f"{gains.mean:+.2f} ± {error:.2f}", verdict(gains.mean >= -error)]


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    """All tables that can be made of what has been run, by name."""
    rows, claims = [], []
    for partition, momentum, graph, nodes in CELLS:
        found = results.by(plan(seeds, partition, momentum, graph, nodes), "method")
        where = [partition, f"{momentum:g}", graph, str(nodes)]
        for method, done in found.items():
            averagings, consensus = Spread.of(done, "averagings_per_gradient").text(3), settled(done).text(4)
            accuracies = [Spread.of(done, column, 100).text(2) for column in ("accuracy", "node_accuracy_mean")]
            rows.append([*where, method, averagings, consensus, *accuracies, str(len(done))])
        if found.keys() >= {ACID, RIVALS[graph]}:
            claims.append([*where, RIVALS[graph], *claim(found[ACID], found[RIVALS[graph]])])
    head = ["data", "momentum", "graph", "n"]
    figures = ["averagings a gradient", "consensus distance", "averaged model, %", "nodes' models, %", "seeds"]
    against = ["A²CiD², 1 averaging, against", "consensus distance, ratio", "at most 1.1"]
    accuracy = ["nodes' models, points (± standard error)", "not worse by more than that error"]
    return {
        "acid": Table([*head, "method", *figures], rows),
        "acid-claims": Table([*head, *against, *accuracy], claims),
    }


def figures(results: Results, seeds: Sequence[int]) -> dict[str, Figure]:
    """Consensus distance and accuracy of the largest ring over time, with momentum."""
    drawn, largest = Figure(figsize=(8.5, 5.5)), max(SIZES)
    panels = drawn.subplots(2, 2)
    for (above, below), partition in zip(panels.T, ("iid", "dirichlet"), strict=True):
        methods = results.by(plan(seeds, partition, 0.9, "ring", largest), "method")
        for (method, done), style in zip(methods.items(), line_styles(len(methods)), strict=True):
            above.plot(mean_curve(done, "step"), mean_curve(done, "consensus_distance"), label=method, **style)
            below.plot(mean_curve(done, "step"), mean_curve(done, "node_accuracy_mean", 100), **style)
        above.set(title=f"ring {largest}, {partition} data: consensus distance", ylim=(0, None))
        below.set(title="accuracy of the nodes' models", ylabel="test accuracy, %", xlabel="time, gradients")
    panels[0, 0].legend(loc="lower right", fontsize=8)
    return {"acid-ring.png": drawn}


def stages(results: Results, seeds: Sequence[int]) -> list[list[Run]]:
    """One seed after the other, so that there is something to compare early."""
    return [[one for cell in CELLS for one in plan([seed], *cell)] for seed in seeds]


REPRODUCTION = Reproduction(
    "reproduce NAME=acid", RESULTS_FOLDER / "acid-results.jsonl", stages, seeds_of, tables, figures
)


def main(arguments: Sequence[str] | None = None) -> int:
    return run(REPRODUCTION, parser(REPRODUCTION, __doc__).parse_args(arguments))


if __name__ == "__main__":
    command(main)
