"""The graphs of `learned:degree=D` beside the best of 100 random regular graphs, both with Laplacian weights.

The script writes the table of docs/learned.md. The search has its defaults, and so no time limit: a slower machine
searches just as many graphs.
"""

import runpy

from results_page import documented
from training_runs import DOCS, Table

from topokit import design, spectral_gap
from topokit.convergence.consensus import worst_case_rounds

PAGE = DOCS / "learned.md"
SIZES = ((16, 3), (32, 4), (128, 3), (512, 4))  # nodes and degree
FACTOR = 1000  # by which the consensus error must fall

best_random = runpy.run_path(str(DOCS / "examples" / "papers" / "controls.py"))["best_random"]


def row(nodes: int, degree: int) -> list[str]:
    learned = design(f"learned:degree={degree}", nodes)
    random = design(best_random(nodes, degree), weights="laplacian")
    gaps = [f"{spectral_gap(schedule):.3f}" for schedule in (learned, random)]
    rounds = [str(worst_case_rounds(schedule.rounds, FACTOR)) for schedule in (learned, random)]
    return [str(nodes), str(degree), *gaps, *rounds]


def table() -> Table:
    head = ["nodes", "degree", "gap, learned", "gap, random", "rounds, learned", "rounds, random"]
    return Table(head, [row(nodes, degree) for nodes, degree in SIZES])


if __name__ == "__main__":
    made = table()
    print(made.markdown)
    PAGE.write_text(documented({"gaps": made}, PAGE)[PAGE])
