"""The links of `add_edges`, beside those of the greedy rule that joins the two ends of the Fiedler vector.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_added_links.py
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_added_links.py karate mesh.csv --links 3

Both get the weights of the search. The time is that of `add_edges` over that of its search for Laplacian
weights, plus those weights for the graph before and after. A name that is no case is read as a graph's file. It
takes a minute, and exits with 1 if a gap is below the greedy one, or the mean gain is below 5 %.
"""

import argparse
import sys
import time
from collections.abc import Callable, Sequence

import networkx as nx
import numpy as np

from topokit import add_edges, read_graph, spectral_gap

MIN_MEAN_RATIO = 1.05
SOLVER_TOLERANCE = 1e-4

CASES: dict[str, Callable[[], nx.Graph]] = {
    "karate": lambda: nx.Graph(nx.karate_club_graph().edges),
    "clustered-30": lambda: nx.powerlaw_cluster_graph(30, 2, 0.4, seed=1),
    "random-tree-40": lambda: nx.random_labeled_tree(40, seed=1),
    "scale-free-tree-60": lambda: nx.barabasi_albert_graph(60, 1, seed=1),
    "scale-free-100": lambda: nx.barabasi_albert_graph(100, 2, seed=1),
    "scale-free-tree-200": lambda: nx.barabasi_albert_graph(200, 1, seed=1),
}


def with_greedy_links(graph: nx.Graph, count: int) -> nx.Graph:
    """Copy a graph with the nodes 0 to n - 1, and add the links of the greedy rule."""
    extended = graph.copy()
    for _ in range(count):
        laplacian = nx.laplacian_matrix(extended, range(len(graph))).toarray()
        vector = np.linalg.eigh(laplacian)[1][:, 1]
        distances = np.where(laplacian == 0, np.subtract.outer(vector, vector), 0)
        extended.add_edge(*divmod(int(distances.argmax()), len(graph)))
    return extended


def measure(graph: nx.Graph, count: int) -> tuple[str, float, float, float]:
    """Return the search's weights, the gaps of `add_edges` and of the greedy links, and the ratio of CPU times."""
    begin = time.process_time()
    result = add_edges(graph, count)
    middle = time.process_time()
    weights = result.schedule.origin.search.objective
    for links in ([], add_edges(graph, count, weights="laplacian").added):
        spectral_gap(nx.Graph([*graph.edges, *links]), weights=weights)
    ratio = (middle - begin) / (time.process_time() - middle)
    extended = graph.copy()
    extended.add_edges_from(result.added)
    gap = spectral_gap(extended, weights=weights)
    return weights, gap, spectral_gap(with_greedy_links(graph, count), weights=weights), ratio


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=list(CASES), metavar="CASE_OR_FILE")
    parser.add_argument("--links", type=int, default=5)
    options = parser.parse_args(arguments)
    spectral_gap(nx.star_graph(4), weights="fmmc")  # loads the modules
    ratios = []
    print("| graph | weights | gap | greedy gap | ratio of gaps | ratio of CPU time |")
    print(f"|{'---|' * 6}")
    for name in options.cases:
        graph = CASES[name]() if name in CASES else nx.Graph(read_graph(name).edges())
        weights, gap, greedy_gap, time_ratio = measure(nx.convert_node_labels_to_integers(graph), options.links)
        ratios.append(gap / greedy_gap)
        print(
            f"| {name} | {weights} | {gap:.5f} | {greedy_gap:.5f} | {ratios[-1]:.3f} | {time_ratio:.2f} |", flush=True
        )
    print(f"mean ratio of gaps: {np.mean(ratios):.3f}")
    if min(ratios) < 1 - SOLVER_TOLERANCE or np.mean(ratios) < MIN_MEAN_RATIO:
        sys.exit("the links are not far enough above the greedy ones")


if __name__ == "__main__":
    main()
