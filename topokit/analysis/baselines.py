"""The rows of a comparison for all-reduce, which gossip has to beat on a network."""

from __future__ import annotations

from collections.abc import Sequence

from topokit.analysis.line_registry import Cell
from topokit.analysis.table import Compared
from topokit.convergence.transient import Transient, transient_iterations
from topokit.errors import GraphError, LinkError
from topokit.kinds import Trees
from topokit.network import Network
from topokit.network.allreduce import Algorithm, best_allreduce_seconds_or_none
from topokit.schedule import Schedule
from topokit.topologies.tree_packing import TREE_PACKING
from topokit.trees import pack_trees


def all_reduce_rows(
    schedules: Sequence[Schedule],
    network: Network,
    message_bytes: float,
    sigma: float,
    zeta: float,
    left_out: list[str],
) -> list[Compared]:
    """Return the table rows of the all-reduce baselines. Add a note to `left_out` for each that cannot run."""
    n = network.nodes
    transient = transient_iterations(n, 1, noise=sigma, heterogeneity=zeta)
    tree_degree = 3 if n > 4 else min(2, n - 1)  # a parent and two children
    degrees: dict[Algorithm, int] = {"ring": 1, "tree": tree_degree}
    rows = []
    for algorithm, degree in degrees.items():
        seconds = best_allreduce_seconds_or_none(network, message_bytes, algorithm)
        if seconds is None:
            left_out.append(f"all-reduce ({algorithm}) left out: it needs a link that the network does not have")
        else:
            rows.append(_all_reduce_cells(algorithm, degree, seconds, n, message_bytes, transient))
    if all(schedule.trees is None for schedule in schedules):
        try:
            packing = pack_trees(network, message_bytes)
            rule = Trees(packing.trees)
            degree = int(rule.traffic(0).out_degree.max())
            cells = _all_reduce_cells(TREE_PACKING, degree, packing.seconds, n, message_bytes, transient)
            cells["messages_to_shrink"] = float(rule.vectors_sent().max())
            rows.append(cells)
        except (GraphError, LinkError) as error:
            left_out.append(f"all-reduce ({TREE_PACKING}) left out: {error}")
    return [Compared(str(cells["name"]), cells) for cells in rows]


def _all_reduce_cells(
    algorithm: str, degree: int, seconds: float, n: int, message_bytes: float, transient: Transient
) -> dict[str, Cell]:
    """Return the table cells of an all-reduce among `n` nodes."""
    vectors_per_node = 2 * (n - 1) / n
    return {
        "name": f"all-reduce ({algorithm})",
        "max_degree": degree,
        "period": 1,
        "gap_per_round": 1.0,
        "contraction": 0.0,
        "exact_averaging": "proved",
        "effective_neighbours": float(n),
        "steady_distance": 0.0,
        "steady_distance_error": 0.0,
        "worst_case_rounds": 1,
        "simulated_rounds": 1,
        "messages_per_node_and_round": vectors_per_node,
        "messages_to_shrink": vectors_per_node,
        "bytes_per_node": vectors_per_node * message_bytes,
        "seconds_per_round": seconds,
        "seconds_to_shrink": seconds,
        "transient_iid": transient.iid,
        "transient_non_iid": transient.non_iid,
    }
