"""The rows of a comparison for all-reduce, which gossip has to beat on a network."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from topokit.analysis.figures import Cell
from topokit.analysis.table import Compared
from topokit.convergence.transient import transient_iterations
from topokit.errors import GraphError, LinkError
from topokit.kinds import Trees
from topokit.network import Network
from topokit.network.allreduce import Algorithm, linked_allreduce_seconds
from topokit.schedule import Schedule
from topokit.topologies.tree_packing import TREE_PACKING
from topokit.trees import pack_trees


def all_reduce_rows(
    schedules: Sequence[Schedule], network: Network, size: float, sigma: float, zeta: float, left_out: list[str]
) -> list[Compared]:
    """Return the table rows of the all-reduce baselines. Add a note to `left_out` for each that cannot run."""
    rows = []
    for cells in _all_reduces(network, size, sigma, zeta):
        if cells["seconds_per_round"] is None:
            left_out.append(f"{cells['name']} left out: it needs a link that the network does not have")
        else:
            rows.append(Compared(str(cells["name"]), cells))
    if all(schedule.trees is None for schedule in schedules):
        try:
            rows.append(_packed_trees(network, size, sigma, zeta))
        except (GraphError, LinkError) as error:
            left_out.append(f"all-reduce ({TREE_PACKING}) left out: {error}")
    return rows


def _all_reduces(network: Network, size: float, sigma: float, zeta: float) -> Iterator[dict[str, Cell]]:
    """Yield the table cells of a ring all-reduce and of a tree all-reduce. Seconds are None if a link is missing."""
    n = network.nodes
    share, transient = 2 * (n - 1) / n, transient_iterations(n, 1, noise=sigma, heterogeneity=zeta)
    degrees: dict[Algorithm, int] = {"ring": 1, "tree": 3 if n > 4 else min(2, n - 1)}
    for algorithm, degree in degrees.items():
        seconds = linked_allreduce_seconds(network, size, algorithm)
        yield {
            "name": f"all-reduce ({algorithm})",
            "max_degree": degree,
            "period": 1,
            "gap_per_round": 1.0,
            "contraction": 0.0,
            "exact_averaging": "proved",
            "effective_neighbours": float(n),
            "steady_distance": 0.0,
            "worst_case_rounds": 1,
            "simulated_rounds": 1,
            "messages_per_node_and_round": share,
            "messages_to_shrink": share,
            "bytes_per_node": share * size,
            "seconds_per_round": seconds,
            "seconds_to_shrink": seconds,
            "transient_iid": transient.iid,
            "transient_non_iid": transient.non_iid,
        }


def _packed_trees(network: Network, message_bytes: float, sigma: float, zeta: float) -> Compared:
    """Return the row of the all-reduce along trees that are designed for the network."""
    packing = pack_trees(network, message_bytes)
    rule = Trees(packing.trees)
    # Start from the ring's cells: most are equal for all all-reduces.
    cells = next(_all_reduces(network, message_bytes, sigma, zeta))
    cells |= {
        "name": f"all-reduce ({TREE_PACKING})",
        "max_degree": int(rule.traffic(0).out_degree.max()),
        "messages_to_shrink": float(rule.vectors_sent().max()),
        "seconds_per_round": packing.seconds,
        "seconds_to_shrink": packing.seconds,
    }
    return Compared(str(cells["name"]), cells)
