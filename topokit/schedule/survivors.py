"""Remove lost nodes from a schedule, with new weights that preserve the mean of the survivors.

With L the surviving and d the lost nodes, the round W becomes the stochastic complement

    W' = W_LL + W_Ld (I - W_dd)^-1 W_dL

Values that a lost node would have forwarded go directly from its senders to its receivers. In terms of random walks, W'
is the walk of W observed only while it is on surviving nodes. Rows and columns still sum to one, even for directed
rounds. Adding the lost weights to the self weights instead would preserve the row sums, but not the column sums, and so
not the mean. See C. D. Meyer, Stochastic complementation, uncoupling Markov chains, and the theory of nearly reducible
systems, SIAM Review 31, 1989.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.errors import InputError, ScheduleError, count, join_with_and
from topokit.graphs.provenance import provenance_for_node_subset
from topokit.kinds import Cyclic, Matchings, Pairwise, Sampled
from topokit.kinds.faults import find_mixing_violation
from topokit.kinds.kind import matrix_of_entries, pair_averages
from topokit.matrix import IntArray, MixingMatrix
from topokit.schedule.model import Schedule
from topokit.schedule.unused_links import unused_link_provenance

NEGLIGIBLE_WEIGHT = 1e-12  # entries up to this size are rounding errors, and count as zero
# Number of random rounds that are sampled to check whether the survivors are connected.
CONNECTIVITY_SAMPLE_ROUNDS = 256


def stochastic_complement(matrix: MixingMatrix, lost: Iterable[int]) -> MixingMatrix:
    """Remove nodes from a doubly stochastic round, preserving the mean of the others. Exact weights stay exact.

    The lost nodes are eliminated one at a time, which is equivalent to the block formula. For each node, 1 - w_dd is
    computed as the sum of its other weights. This avoids cancellation, so nonnegative weights stay nonnegative.
    Removing a group of nodes that has no edges to the others leaves the others unchanged.
    """
    lost_nodes = _validate_lost_nodes(matrix.nodes, lost)
    if not len(lost_nodes):
        return matrix
    fault = find_mixing_violation(matrix, "doubly-stochastic")
    if fault is not None:
        raise InputError(f"lost nodes can be removed only from doubly stochastic rounds, but {fault}")
    weights = _NodeEliminator(matrix)
    remaining = set(lost_nodes.tolist())
    while remaining:
        node = max(remaining, key=lambda node: abs(weights.off_diagonal_sum(node)))  # the largest divisor first
        remaining.remove(node)
        weights.eliminate(node)
    living = np.delete(np.arange(matrix.nodes), lost_nodes).tolist()
    return matrix_of_entries(len(living), weights.renumbered_weights(living))


class _NodeEliminator:
    """The weights of a round, fractions or floats, from which nodes are eliminated one at a time."""

    def __init__(self, matrix: MixingMatrix) -> None:
        self._rows: list[dict[int, Any]] = [{} for _ in range(matrix.nodes)]  # `_rows[target][source]` is a weight
        self._targets: list[set[int]] = [set() for _ in range(matrix.nodes)]  # the nodes that receive from each source
        for k, (target, source) in enumerate(zip(matrix.target.tolist(), matrix.source.tolist(), strict=True)):
            self._rows[target][source] = matrix.value(k)
            self._targets[source].add(target)

    def off_diagonal_sum(self, node: int) -> Any:
        """Return the total weight that a node gives to the values of other nodes, excluding its self weight."""
        return sum(weight for source, weight in self._rows[node].items() if source != node)

    def eliminate(self, node: int) -> None:
        """Remove a node by connecting its senders directly to its receivers (one step of the stochastic complement)."""
        total = self.off_diagonal_sum(node)
        incoming = {source: weight for source, weight in self._rows[node].items() if source != node}
        outgoing = {target: self._rows[target].pop(node) for target in self._targets[node] if target != node}
        for source in incoming:
            self._targets[source].discard(node)
        if total == 0:
            if any(abs(weight) > NEGLIGIBLE_WEIGHT for weight in (*incoming.values(), *outgoing.values())):
                raise InputError(
                    f"node {node} cannot be removed: its self weight is exactly 1, and its other weights cancel"
                )
            return
        for target, weight_out in outgoing.items():
            row = self._rows[target]
            for source, weight_in in incoming.items():
                row[source] = row.get(source, 0) + weight_out * weight_in / total
                self._targets[source].add(target)

    def renumbered_weights(self, living: Sequence[int]) -> dict[tuple[int, int], Any]:
        """Return the nonzero weights among the survivors by target and source, which are renumbered from 0."""
        new_index = {node: i for i, node in enumerate(living)}
        weights = {}
        for target in living:
            for source, weight in self._rows[target].items():
                if weight and source in new_index:
                    weights[new_index[target], new_index[source]] = weight
        return weights


def _validate_lost_nodes(nodes: int, lost: Iterable[int]) -> IntArray:
    lost_nodes = np.unique(np.array(list(lost), dtype=np.int64))
    if len(lost_nodes) and not (lost_nodes[0] >= 0 and lost_nodes[-1] < nodes):
        invalid_node = int(lost_nodes[0] if lost_nodes[0] < 0 else lost_nodes[-1])
        raise InputError(f"there is no node {invalid_node} to lose; nodes are numbered 0 to {nodes - 1}")
    if len(lost_nodes) == nodes:
        raise InputError(f"all {nodes} nodes are lost; at least one must remain")
    return lost_nodes


class SurvivorRounds:
    """The rounds of a schedule after removing the `lost` nodes, computed on demand.

    Row i of each round corresponds to node ``living[i]`` of the original schedule.
    """

    def __init__(self, schedule: Schedule, lost: Iterable[int]) -> None:
        if schedule.mixing != "doubly-stochastic" or schedule.copies != 1 or schedule.kind == "teleport":
            raise InputError(
                f"lost nodes can be removed only from schedules of doubly stochastic rounds; {schedule.name} is a "
                f"{schedule.kind} schedule, {schedule.mixing}, with {count(schedule.copies, 'state')} per node"
            )
        self.schedule = schedule
        lost_nodes = _validate_lost_nodes(schedule.nodes, lost)
        self.lost: tuple[int, ...] = tuple(lost_nodes.tolist())
        self.living: tuple[int, ...] = tuple(np.delete(np.arange(schedule.nodes), lost_nodes).tolist())
        self.nodes = len(self.living)
        self.period = schedule.period
        self._round_cache: dict[int, MixingMatrix] = {}

    def round(self, t: int) -> MixingMatrix:
        """Return the mixing matrix of round t on the surviving nodes."""
        if self.period is None:
            return stochastic_complement(self.schedule.round(t), self.lost)
        index = t % self.period
        if index not in self._round_cache:
            self._round_cache[index] = stochastic_complement(self.schedule.round(index), self.lost)
        return self._round_cache[index]

    def connected_components(self) -> list[tuple[int, ...]]:
        """Return the connected components of the survivors, numbered as in the schedule."""
        union: Any = sparse.csr_array((self.nodes, self.nodes))
        component_of: Any = None
        for matrix in self._connectivity_matrices():
            union = union + abs(matrix.to_csr())
            # For doubly stochastic rounds, weakly connected is strongly connected.
            num_components, component_of = connected_components(union, directed=False)
            if num_components == 1:
                break
        components = []
        for k in range(num_components):
            members = np.flatnonzero(component_of == k).tolist()
            components.append(tuple(self.living[i] for i in members))
        return sorted(components)

    def _connectivity_matrices(self) -> Iterator[MixingMatrix]:
        rule = self.schedule.rule
        if isinstance(rule, Pairwise):
            yield pair_averages(self.nodes, self._surviving_edges(rule), Fraction(1, 2 * self.nodes))
        elif isinstance(rule, Sampled | Matchings):
            # For matchings, the round with all of them active is enough: it contains every path of any other round.
            yield from (stochastic_complement(matrix, self.lost) for matrix in rule.connections())
        else:
            yield from (self.round(t) for t in range(self.period or CONNECTIVITY_SAMPLE_ROUNDS))

    def _surviving_edges(self, rule: Pairwise) -> IntArray:
        new_index = np.full(self.schedule.nodes, -1)
        new_index[list(self.living)] = np.arange(self.nodes)
        edges: IntArray = new_index[rule.edges]
        return edges[(edges >= 0).all(axis=1)]

    def sentence(self) -> str:
        """Return a sentence that states whether the new weights, which may add links, connect the survivors."""
        if not self.lost:
            return "no node is lost"
        names = self.schedule.names.display_names()
        parts = [[names[node] for node in part] for part in self.connected_components()]
        noun = "nodes" if len(self.lost) > 1 else "node"
        lost_text = f"{noun} {_format_node_list([names[node] for node in self.lost])}"
        if len(parts) == 1:
            return f"without {lost_text} the new weights connect the survivors"
        return f"without {lost_text} the survivors are no longer connected: {' | '.join(map(_format_node_list, parts))}"


def _format_node_list(part: Sequence[int | str]) -> str:
    """Format a list of nodes for a message, abbreviating long lists."""
    if len(part) > 8:
        return f"{part[0]}, {part[1]} ... {part[-1]} ({len(part)} nodes)"
    return join_with_and(part)


def remove_lost_nodes(schedule: Schedule, lost: Iterable[int]) -> Schedule:
    """Return the schedule without the `lost` nodes, with the remaining nodes renumbered in order.

    In a pairwise schedule, the edges of lost nodes are dropped. Other rounds become their stochastic complements.
    """
    remaining = SurvivorRounds(schedule, lost)
    rule = schedule.rule
    provenance = {**schedule.provenance, **unused_link_provenance(schedule), "without": list(remaining.lost)}
    provenance = provenance_for_node_subset(provenance, schedule.nodes, remaining.living)
    provenance.pop("optimality", None)  # the certificate applies only to the original weights
    new_rule: Cyclic | Sampled | Pairwise
    if not remaining.lost:
        return schedule
    if len(remaining.connected_components()) > 1:
        raise ScheduleError(remaining.sentence())
    if isinstance(rule, Cyclic):
        new_rule = Cyclic([remaining.round(t) for t in range(len(rule.rounds))])
    elif isinstance(rule, Sampled):
        rounds = [stochastic_complement(matrix, remaining.lost) for matrix in rule.rounds]
        new_rule = Sampled(rounds, rule.probabilities, rule.seed)
    elif isinstance(rule, Pairwise):
        edge_survives = ~np.isin(rule.edges, remaining.lost).any(axis=1)
        rates = [rule.rates[k] for k in np.flatnonzero(edge_survives).tolist()]
        new_rule = Pairwise(remaining.nodes, remaining._surviving_edges(rule), rates, rule.seed)
    else:
        raise InputError(
            f"{schedule.name} has random rounds ({schedule.kind}); with nodes removed they cannot be stored as a "
            "schedule, and can only be computed one round at a time"
        )
    return Schedule.of(new_rule, provenance=provenance)
