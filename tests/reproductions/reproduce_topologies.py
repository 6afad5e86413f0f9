"""The families side by side: degree, period, contraction and rounds of each, at several numbers of nodes.

``make reproduce NAME=topologies`` computes the tables, and writes them into docs/topologies.md and
tests/reproductions/results. For the table of losses, it trains the runs that
results/topologies.jsonl lacks. Delete that file to repeat them all, which takes about 40 minutes. The three seeds of a
setting train on the same draw of each random topology. The table of losses needs Fashion-MNIST.
"""

import argparse
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

from reproduce_ways import Runs
from results_page import RAW_PAGE, documented
from topology_measures import gain_on_digits, loss_figure, training_tables
from topology_runs import RESULTS, perform
from training_runs import DOCS, FIGURES, Results, Table

from topokit import design
from topokit.convergence.consensus import worst_case_rounds
from topokit.convergence.proofs.numerical import contraction_norm
from topokit.convergence.transient import effective_mixing_time
from topokit.errors import GraphError
from topokit.matrix import MixingMatrix
from topokit.matrix.traffic import count_traffic
from topokit.pictures.style import SCREEN_DPI, save_figure
from topokit.registry import TOPOLOGIES
from topokit.spectral import beta
from topokit.topologies.equitopo import d_equistatic, u_equistatic

PAGE = DOCS / "topologies.md"
KINDS = ("static", "sequence", "random")

COMPARED = ("ring", "torus", "exponential", "one-peer-exponential", "base-2", "base-3", "base-4", "base-5", "ceca-2p")
COMPARED_AT = (8, 16, 24, 25, 32, 64, 100)
SHOWN = (*COMPARED[:5], "euclid", "base-3", "ceca-2p")
SHOWN_AT = (8, 16, 24, 64, 100)
TIMED = ("ring", "torus", "star", *COMPARED[2:8], "od-equidyn")
TIMED_AT = (8, 16, 24, 25, 32, 64, 100, 128, 256)
DRAWN = ((64, 6), (64, 20), (300, 9), (300, 28))  # nodes and shifts: the degree of exponential, and the paper's rule
MOST_ROUNDS = 5000


@cache
def comparison_cell(name: str, nodes: int) -> str:
    """Most peers in a round, rounds of a period, ||period - J||_2, rounds that shrink every error 1000 times."""
    schedule = design(name, nodes)
    degree = max(int(count_traffic(W, schedule.copies).in_degree.max()) for W in schedule.rounds)
    period = len(schedule.rounds)
    left = 0 if schedule.claims.exact_averaging else contraction_norm(schedule.rounds)
    if left == 0:
        return f"{degree}/{period}/0/{period}"
    rounds = worst_case_rounds(schedule.rounds, 1000)
    contraction = f"{left:.4f}" if left > 0.998 else f"{left:.3f}"
    shown = f">{MOST_ROUNDS}" if rounds > MOST_ROUNDS else rounds
    return f"{degree}/{period}/{contraction.removeprefix('0')}/{shown}"


def time_cell(name: str, nodes: int) -> str:
    return f"{float(f'{effective_mixing_time(design(name, nodes)).value:.3g}'):g}"


def drawn(family: Callable[..., MixingMatrix], nodes: int, shifts: int, tries: int, seeds: int) -> list[str]:
    """Mean and largest ||W - J||_2 over seeds; 1 where the shifts drawn do not connect the nodes."""

    def norm(seed: int) -> float:
        try:
            return beta(family(nodes, shifts, tries=tries, seed=seed))
        except GraphError:
            return 1.0

    norms = [norm(seed) for seed in range(seeds)]
    return [f"{sum(norms) / seeds:.3f}", f"{max(norms):.3f}"]


def equistatic() -> Table:
    """The heavy tail of a single set of shifts, and what is left of it in the best of 20 sets."""
    columns = [(family, tries) for family in (d_equistatic, u_equistatic) for tries in (1, 20)]
    head = [f"{family.__name__}, best of {tries}, {what}" for family, tries in columns for what in ("mean", "largest")]
    rows = []
    for nodes, shifts in DRAWN:
        cells = [cell for family, tries in columns for cell in drawn(family, nodes, shifts, tries, 2000 // tries)]
        rows.append([str(nodes), str(shifts), *cells])
    return Table(["n", "shifts", *head], rows)


def table(names: Sequence[str], sizes: Sequence[int], cell: Callable[[str, int], str]) -> Table:
    return Table(["n", *names], [[str(nodes), *(cell(name, nodes) for name in names)] for nodes in sizes])


def rounds_row(name: str) -> list[str]:
    """The peers of a round, and for each size the rounds that shrink every error 1000 times: bold if it is gone."""
    peers, _, contractions, rounds = zip(*(comparison_cell(name, nodes).split("/") for nodes in SHOWN_AT), strict=True)
    cells = [f"**{count}**" if left == "0" else count for left, count in zip(contractions, rounds, strict=True)]
    return [f"`{name}`", " to ".join(dict.fromkeys([min(peers, key=int), max(peers, key=int)])), *cells]


def families() -> Table:
    """The table of `topokit list topologies`."""
    head = ["name", "sizes", "degree", "period", "exact", "directed", "source"]
    entries = [entry for kind in KINDS for entry in TOPOLOGIES.values() if entry.kind == kind]
    return Table(head, [[str(getattr(entry, column)) for column in head] for entry in entries])


def tables() -> dict[str, Table]:
    """All tables but those of EquiStatic graphs and of training, which are slow."""
    return {
        "rounds": Table(["topology", "peers", *(f"n={nodes}" for nodes in SHOWN_AT)], list(map(rounds_row, SHOWN))),
        "topologies": families(),
        "topology-comparison": table(COMPARED, COMPARED_AT, comparison_cell),
        "mixing-times": table(TIMED, TIMED_AT, time_cell),
    }


def write_tables(tables_by_name: dict[str, Table], page: Path) -> None:
    for path, text in documented(tables_by_name, page).items():
        path.write_text(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="skip the tables of EquiStatic graphs and of training")
    options = parser.parse_args()
    write_tables(tables(), PAGE)
    if options.quick:
        return
    runs = Runs(Results(RESULTS), perform)
    write_tables({"equistatic": equistatic(), **training_tables(runs)}, RAW_PAGE)
    save_figure(loss_figure(runs), FIGURES / "loss-against-measures.png", SCREEN_DPI)
    print(f"On sorted digits with three peers, --for training lowers the loss by {gain_on_digits(runs):.0%}.")


if __name__ == "__main__":
    main()
