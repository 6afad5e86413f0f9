"""Training with the schedule that `add_edges` saves, against the same graph without new links, with default weights.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_added_links_training.py
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_added_links_training.py karate barbell --unblended

A perceptron learns the digits on a Dirichlet split, with and without momentum. Each ratio is the mean of the seeds
after adding the links, over that before. ``--unblended`` saves the weights of the search instead of the default ones.
It takes a few minutes, and exits with 1 if the nodes' loss or their consensus error has grown.
"""

import argparse
import sys
from collections.abc import Callable, Sequence

import networkx as nx
import numpy as np

from topokit import Schedule, add_edges, design, spectral_gap
from topokit_trainer import train

SETTINGS = {"steps": 80, "eval_every": 80, "lr": 0.1, "partition": "dirichlet", "batch_size": 16}
MOMENTA = (0.9, 0.0)
METRICS = ("node_loss_mean", "consensus_distance")

CASES: dict[str, Callable[[], nx.Graph]] = {
    "karate": nx.karate_club_graph,
    "florentine": nx.florentine_families_graph,
    "southern-women": nx.davis_southern_women_graph,
    "scale-free-tree-20": lambda: nx.barabasi_albert_graph(20, 1, seed=5),
    "scale-free-24": lambda: nx.barabasi_albert_graph(24, 2, seed=2),
    "clustered-20": lambda: nx.powerlaw_cluster_graph(20, 2, 0.4, seed=7),
    "two-stars-20": lambda: nx.Graph([(0, 1), *((leaf % 2, leaf) for leaf in range(2, 20))]),
    "wheel-16": lambda: nx.wheel_graph(16),
    "ternary-tree-13": lambda: nx.balanced_tree(3, 2),
    "barbell": lambda: nx.barbell_graph(6, 2),
}


def final_metrics(schedule: Schedule, momentum: float, seeds: int) -> np.ndarray:
    """Return the mean of each of the `METRICS` over the seeds."""
    finals = [train(schedule, momentum=momentum, seed=seed, **SETTINGS).final for seed in range(seeds)]
    return np.mean([[final[metric] for metric in METRICS] for final in finals], axis=0)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=list(CASES), metavar="CASE")
    parser.add_argument("--links", type=int, default=3)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--unblended", action="store_true")
    options = parser.parse_args(arguments)
    print("| graph | weights | gap before | saved | unblended | loss, momentum | error, momentum | loss | error |")
    print(f"|{'---|' * 9}")
    worst_ratio = 0.0
    for name in options.cases:
        graph = nx.convert_node_labels_to_integers(nx.Graph(CASES[name]().edges()))
        result = add_edges(graph, options.links)
        unblended = design(nx.Graph([*graph.edges, *result.added]), weights=result.schedule.origin.search.objective)
        before = design(graph)
        after = unblended if options.unblended else result.schedule
        ratios = []
        for momentum in MOMENTA:
            ratios.extend(
                final_metrics(after, momentum, options.seeds) / final_metrics(before, momentum, options.seeds)
            )
        worst_ratio = np.max([worst_ratio, *ratios])  # unlike max, this keeps the NaN of a diverged run
        gaps = [f"{spectral_gap(schedule):.3f}" for schedule in (before, result.schedule, unblended)]
        cells = [name, str(after.origin.weights), *gaps, *(f"{ratio:.2f}" for ratio in ratios)]
        print(f"| {' | '.join(cells)} |", flush=True)
    if not worst_ratio <= 1:
        sys.exit("training is worse with the new links")


if __name__ == "__main__":
    main()
