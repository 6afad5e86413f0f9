"""One-peer exponential rounds against the static exponential graph and a ring: accuracy, consensus and bytes."""

from collections.abc import Sequence
from itertools import product

from matplotlib.figure import Figure
from training_runs import ACCURACIES, Results, Run, Spread, Table, mean_curve

from topokit.pictures.style import line_styles

EXPERIMENT = "one-peer"
TOPOLOGIES = ("one-peer-exponential", "exponential", "ring")
PARTITIONS = ("iid", "sorted")
SETTING = {"nodes": 32, "steps": 1000, "every": 50, "lr": 0.1, "hidden": 16, "batch_size": 8}


def plan(seeds: Sequence[int], partitions: Sequence[str] = PARTITIONS) -> list[Run]:
    return [
        Run(experiment=EXPERIMENT, method=name, algorithm="dsgd", topology=name, partition=split, seed=seed, **SETTING)
        for seed, split, name in product(seeds, partitions, TOPOLOGIES)
    ]


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    """After all iterations: accuracies in per cent, consensus distance, megabytes that a node has sent."""
    rows = []
    for partition in PARTITIONS:
        for topology, done in results.by(plan(seeds, [partition]), "method").items():
            accuracies = [Spread.of(done, column, 100).text(2) for column in ACCURACIES]
            consensus = Spread.of(done, "consensus_distance").text(3)
            sent = f"{Spread.of(done, 'bytes_sent_per_node', 1e-6).mean:.1f}"
            rows.append([partition, topology, *accuracies, consensus, sent, str(len(done))])
    head = ["data", "topology", "averaged model, %", "nodes' models, %", "worst node, %", "consensus distance"]
    return {EXPERIMENT: Table([*head, "MB sent by a node", "seeds"], rows)}


def figure(results: Results, seeds: Sequence[int]) -> Figure:
    drawn = Figure(figsize=(8.5, 5.5))
    panels = drawn.subplots(2, len(PARTITIONS))
    styles = dict(zip(TOPOLOGIES, line_styles(len(TOPOLOGIES)), strict=True))
    for (above, below), partition in zip(panels.T, PARTITIONS, strict=True):
        for topology, done in results.by(plan(seeds, [partition]), "method").items():
            steps = mean_curve(done, "step")
            above.plot(steps, mean_curve(done, "node_accuracy_mean", 100), label=topology, **styles[topology])
            below.plot(steps, mean_curve(done, "consensus_distance"), **styles[topology])
        above.set(title=f"{partition} data: accuracy of the nodes' models", ylabel="test accuracy, %")
        below.set(title=f"{partition} data: consensus distance", xlabel="iteration", ylim=(0, None))
    panels[0, 0].legend(loc="lower right", fontsize=8)
    return drawn
