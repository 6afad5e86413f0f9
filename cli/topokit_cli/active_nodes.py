"""``topokit active-nodes``: choose the number of active nodes for TELEPORTATION."""

from __future__ import annotations

from dataclasses import asdict

from topokit_cli.options import JSON, SEED, option
from topokit_cli.output import out

INNER = ["ring", "torus", "exponential", "one-peer-exponential", "base-2", "complete"]


def active_nodes(
    nodes: int = option(..., "--nodes -n", "Number of nodes.", "N", min=2),
    iterations: int = option(..., "--iterations -T", "Number of training steps.", "T", min=1),
    inner: list[str] = option(
        INNER, "--inner", "Name of the topology among the active nodes; may be repeated.", "NAME"
    ),
    smoothness: float = option(1.0, "--smoothness", "Smoothness constant of the loss.", "L"),
    initial_gap: float = option(1.0, "--initial-gap", "Initial loss minus the minimum loss.", "R"),
    noise: float = option(1.0, "--noise --sigma", "Standard deviation of the gradient noise on a node.", "SIGMA"),
    heterogeneity: float = option(
        1.0, "--heterogeneity --zeta", "Standard deviation of the gradients across nodes.", "ZETA"
    ),
    seed: int = SEED,
    json: bool = JSON,
) -> None:
    """Find the best number of active nodes for TELEPORTATION.

    \b
    Examples:
      topokit active-nodes --nodes 64 --iterations 100000
      topokit active-nodes -n 256 -T 1000000 --inner ring --heterogeneity 3
      topokit active-nodes -n 25 -T 5000 --inner base-2 --json

    The best number minimizes the bound on the gradient after T iterations. Using all nodes is preferred if its bound is
    at most 1.25 times the minimum. The column "search" lists the numbers that a search would try. The last line is the
    command that creates the schedule.

    L, R, SIGMA and ZETA are your estimates; the other constants of the bound are set to 1. If you can afford to train
    twice, `topokit train --search-active` finds the number without any constants.
    """
    from topokit.topologies.active_nodes import EQUAL, best_of, conclusion, optimal_active_nodes

    constants = {"smoothness": smoothness, "initial_gap": initial_gap, "noise": noise, "heterogeneity": heterogeneity}
    found = [optimal_active_nodes(nodes, name, iterations=iterations, seed=seed, **constants) for name in inner]
    if json:
        values = [asdict(best) for best in found]
        out.json([one | {"search": one.pop("plan") | {"candidate": one.pop("candidate")}} for one in values], indent=2)
        return
    columns = ["inner", "best", "bound", "best grows", "bound falls", "search", "best of these"]
    rows = []
    for best in found:
        then = "" if best.plan.alone is None else f" then {best.plan.alone}"
        search = ",".join(map(str, best.plan.together)) + then
        rows.append([best.inner, best.active, best.bound, best.growth, best.rate, search, best.candidate])
    out.table(columns, rows)
    out.note(
        f"best: the number of active nodes with the lowest bound; all {nodes} nodes are preferred if their bound is at "
        f"most {EQUAL} times the lowest"
    )
    for best in found:
        for label, text in best.lines():
            if label == "note":
                out.note(f"{best.inner}: {text}")
    out.text(conclusion(found))
    best = best_of(found)
    topology = best.inner if best.active == nodes else f"teleportation --active {best.active} -p inner={best.inner}"
    seeded = f" --seed {seed}" if seed else ""
    out.text(f"topokit design --nodes {nodes} --topology {topology}{seeded} -o schedule.json")
