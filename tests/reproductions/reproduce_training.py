"""Training experiments on MNIST with virtual nodes, against published results and the theory.

``make reproduce NAME=training MNIST=FOLDER`` runs what the results file does not hold yet, and draws the tables and
pictures of docs/reproductions.md from it:

a  twelve methods on data sorted by label: is the published order found again?
b  TELEPORTATION against D-SGD for 8 to 256 nodes
d  the number of active nodes that the parallel search finds, against an exhaustive sweep

One-peer exponential rounds against the static graph are ``topokit train docs/examples/papers/exponential.toml``.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import training_heterogeneity
import training_search
import training_teleportation
from matplotlib.figure import Figure
from results_page import Reproduction, command, parser, run, seconds, seeds_of
from training_runs import RESULTS_FOLDER, Results, Run, Table

# Each module has plan(seeds), tables(results, seeds) and figure(results, seeds).
EXPERIMENTS = {"a": training_heterogeneity, "b": training_teleportation, "d": training_search}


def stages(results: Results, seeds: Sequence[int], wanted: str = "abd") -> list[list[Run]]:
    return [EXPERIMENTS[letter].plan(seeds) for letter in wanted]


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    made = {name: table for module in EXPERIMENTS.values() for name, table in module.tables(results, seeds).items()}
    return made | {"training-seconds": seconds(results)}


def figures(results: Results, seeds: Sequence[int]) -> dict[str, Figure]:
    return {f"training-{module.EXPERIMENT}.png": module.figure(results, seeds) for module in EXPERIMENTS.values()}


REPRODUCTION = Reproduction(
    "reproduce NAME=training", RESULTS_FOLDER / "training-results.jsonl", stages, seeds_of, tables, figures
)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser(REPRODUCTION, __doc__)
    options.add_argument("--only", default="abd", help="experiments to run, such as a or bd (default: abd)")
    parsed = options.parse_args(arguments)
    if not set(parsed.only) <= set(EXPERIMENTS):
        options.error(f"--only takes letters of {''.join(EXPERIMENTS)}, got {parsed.only!r}")
    return run(replace(REPRODUCTION, stages=partial(stages, wanted=parsed.only)), parsed)


if __name__ == "__main__":
    command(main)
