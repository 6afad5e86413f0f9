"""The proofs that `analyze` reports for a schedule of trees: exact averaging, and lower bounds on the time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from topokit.errors import ScheduleError, count
from topokit.kinds.trees import Tree
from topokit.network.capacities import Capacities
from topokit.network.names import node_display_name
from topokit.network.quantities import format_size
from topokit.network.tree_cost import cost_of_trees
from topokit.schedule import Schedule
from topokit.text.bounds import format_lower_bound
from topokit.trees.bottleneck import Bottleneck, find_bottleneck
from topokit.trees.bounds import latency_bound, narrowest_cut, price_bound
from topokit.trees.certificate import PROVENANCE_KEY, stored_design

BOUND_TOLERANCE = 1e-6  # the stored bound may exceed the recomputed bound by this fraction
MAX_NAMED_NODES = 3  # the most nodes of a cut that the report names


@dataclass(frozen=True)
class TreeBounds:
    """Time of one averaging on the network that the trees were designed for, and its bounds, recomputed from the file.

    Attributes
    ----------
    message_bytes, seconds : float
        The size of the vector, and the predicted seconds.
    bound : float
        The maximum of `price_bound`, `latency_bound` and `cut_bound`.
    price_bound, latency_bound : float
        Lower bounds for all schedules that sum each entry along a spanning tree and return it along the same edges.
    cut_bound : float
        Lower bound for every algorithm that sends the vector at this size.
    cut : tuple of str
        The nodes on one side of the cut that gives `cut_bound`.
    bottleneck : Bottleneck
    """

    message_bytes: float
    seconds: float
    bound: float
    price_bound: float
    latency_bound: float
    cut_bound: float
    cut: tuple[str, ...]
    bottleneck: Bottleneck

    def sentence(self) -> str:
        """Describe the proved bound and the schedules that it applies to."""
        bound = format_lower_bound(self.bound, 4)
        ratio = ""
        if self.bound:
            ratio = f" ({self.seconds / self.bound:.2f} times the bound)"
        return (
            f"{self.seconds:.4g} s predicted for {format_size(self.message_bytes)}{ratio}; proved: no schedule that "
            f"sums each entry along a tree and returns it along the same edges takes less than {bound} s"
        )

    def cut_sentence(self) -> str:
        """Describe the bound from the narrowest cut."""
        side = ", ".join(self.cut[:MAX_NAMED_NODES])
        if len(self.cut) > MAX_NAMED_NODES:
            side += f" and {len(self.cut) - MAX_NAMED_NODES} more"
        bound = format_lower_bound(self.cut_bound, 4)
        return f"{bound} s for any exact mean without compression: one vector must leave {side}, and one must enter"


@dataclass(frozen=True)
class TreeProof:
    """The result of verifying a schedule of trees: their number, their largest depth, and bounds on their time.

    `bounds` is None if the schedule does not store the network that it was designed for, or has only one node.
    """

    trees: int
    depth: int
    bounds: TreeBounds | None

    def sentence(self) -> str:
        """Explain why the trees give the exact mean."""
        return (
            f"{count(self.trees, 'tree')}, depth {self.depth}; proved exact: each root sums every node once, "
            "and the shares add up to 1"
        )


def prove_trees(schedule: Schedule) -> TreeProof | None:
    """Check a schedule of trees and its certificate; None for other kinds of schedules.

    Raises
    ------
    ScheduleError
        If the certificate is malformed, or its prices do not prove the bound that the file claims.

    Examples
    --------
    >>> from topokit import design
    >>> from topokit.network import Network
    >>> schedule = design("tree-packing", 4, network=Network.uniform(4, "1Gbit/s"), message_bytes="1GB")
    >>> bounds = prove_trees(schedule).bounds
    >>> round(bounds.bound, 6), round(bounds.cut_bound, 6), bounds.bottleneck.sentence()
    (12.0, 8.0, '4 network cards: doubling their bandwidth would save 50%')
    """
    trees = schedule.trees
    if trees is None:
        return None
    # Exactness needs no further check: `Tree` validates that each node has one path to the root, and `Trees` validates
    # that the shares add up to 1.
    return TreeProof(len(trees), max(tree.depth for tree in trees), _verify_stored_bounds(schedule, trees))


def _verify_stored_bounds(schedule: Schedule, trees: Sequence[Tree]) -> TreeBounds | None:
    stored = stored_design(schedule)
    if stored is None or schedule.nodes == 1:
        return None
    size = stored.message_bytes
    capacities = Capacities(stored.network)
    prices = stored.price_array(capacities)
    from_prices = price_bound(capacities, prices) * size
    from_latency = latency_bound(capacities)
    cut = narrowest_cut(stored.network)
    bound = max(from_prices, from_latency, cut.byte_seconds * size)
    if stored.bound > bound * (1 + BOUND_TOLERANCE):
        raise ScheduleError(
            f"provenance.{PROVENANCE_KEY} claims a lower bound of {stored.bound:.6g} s, but its prices prove only "
            f"{bound:.6g} s; design the trees again"
        )
    seconds = cost_of_trees(trees, capacities, size).seconds
    return TreeBounds(
        message_bytes=size,
        seconds=seconds,
        bound=bound,
        price_bound=from_prices,
        latency_bound=from_latency,
        cut_bound=cut.byte_seconds * size,
        cut=tuple(node_display_name(stored.network, node) for node in cut.nodes),
        bottleneck=find_bottleneck(trees, capacities, prices, size, seconds),
    )
