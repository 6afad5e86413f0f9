"""TELEPORTATION: a few models (tokens) move to random nodes in every round, and mix with a small topology."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any

from topokit.building.design_hashes import recipe_provenance_of_teams
from topokit.building.find_topology import InnerTopology
from topokit.errors import InputError
from topokit.kinds import Cyclic, Teleport
from topokit.matrix import MixingMatrix
from topokit.registry import Promise, topology
from topokit.schedule import Schedule
from topokit.system.integers import converts_numpy_arguments
from topokit.topologies.underlying import inner_topology_size_error, underlying_schedule


@converts_numpy_arguments
def search_plan(nodes: int) -> tuple[int, ...]:
    """Return the numbers of active nodes that a search tries simultaneously: 1, 2, 4, ... 2^m.

    m = floor(log2(n + 1)) - 1, so that the numbers add up to at most n, and 2^m is at least (n + 1)/4. Some candidate
    is within a factor of 2 of every number up to 2^(m + 1); n itself needs a separate run. The search is from Takezawa
    and Stich, "Scalable Decentralized Learning with Teleportation", ICLR 2025.

    Examples
    --------
    >>> search_plan(25), sum(search_plan(31))
    ((1, 2, 4, 8), 31)
    """
    if nodes < 1:
        raise InputError(f"a search needs at least 1 node, got {nodes}")
    return tuple(1 << i for i in range((nodes + 1).bit_length() - 1))


def _parse_team_sizes(active: Sequence[int] | int) -> tuple[int, ...]:
    """Validate the parameter `active`, and return the number of active nodes of each team."""
    sizes = (active,) if isinstance(active, int) else active
    try:
        teams = tuple(operator.index(k) for k in sizes)
    except TypeError:
        raise InputError(f"active must be integers such as '4' or '1,2,4', got {active!r}") from None
    if not teams or min(teams) < 1:
        raise InputError(f"each number of active nodes must be at least 1, got {active!r}")
    return teams


def _teleportation_size_error(
    nodes: int, active: Sequence[int] | None = None, inner: Any = "base-2", **_: Any
) -> str | None:
    if active is None:
        return "needs the parameter active (the number of active nodes, such as 4 or 1,2,4) besides the number of nodes"
    teams = _parse_team_sizes(active)
    for k in teams:
        if k == 1:  # a single model needs no topology
            continue
        reason = inner_topology_size_error(k, inner)
        if reason is not None:
            raise InputError(f"{InnerTopology.of(inner).name} {reason}, got {k} active nodes")
    if nodes < 2:
        return "needs at least 2 nodes"
    total = sum(teams)
    if total > nodes:
        return f"with {'+'.join(map(str, teams))} active nodes needs at least {total} nodes"
    return None


def _team_schedule(active: int, inner: Any, seed: int) -> Schedule:
    """Return the schedule with which the models of one team mix."""
    if active == 1:
        return Schedule(Cyclic([MixingMatrix.from_quotients(1, [0], [0], 1, 1)]))
    return underlying_schedule(active, inner, seed)


def _teleportation_promise(
    nodes: int, active: Sequence[int] | None = None, inner: Any = "base-2", seed: int = 0
) -> Promise:
    rounds = [W for k in _parse_team_sizes(active or ()) for W in _team_schedule(k, inner, seed).rounds]
    degrees = [int(max(W.in_degree.max(), W.out_degree.max())) for W in rounds]
    return Promise(degree=max(degrees), period=None)


@topology(
    "teleportation",
    "random",
    summary=(
        "k models move to k random nodes in every round and mix with a small topology: cost and rate do not depend on n"
    ),
    source="Takezawa, Stich 2025 (Scalable Decentralized Learning with Teleportation, ICLR)",
    obstacle=_teleportation_size_error,
    directed=True,
    sizes="n >= active",
    degree="inner's + hand-over",
    period="random",
    promise=_teleportation_promise,
    ranked=False,
    instead=(),
    nested="inner",
    passes_weights=True,
)
def teleportation_topology(
    nodes: int, active: Sequence[int] | None = None, inner: Any = "base-2", seed: int = 0
) -> Teleport:
    """Build a schedule in which k models (tokens) move to k random nodes in every round, train there, and mix.

    Besides the messages to its peers, an active node hands its model over to the next active node. With k = 1 this is
    SGD on a random walk. Even k = n is not plain decentralized SGD, because the nodes still change their positions in
    the topology.

    Parameters
    ----------
    active : sequence of int
        Number k of simultaneously active nodes, at most n. Several numbers train in parallel on disjoint nodes, to find
        the best one (`search_plan`). Required.
    inner : str, function or graph, default "base-2"
        The topology among the k models: a name with its parameters, such as ``learned:degree=3``; your own function;
        or a graph, a file or matrices of k nodes. Its rounds must repeat, and be doubly stochastic. The chosen weights
        apply to it. It is ignored if k = 1.
    seed : int, default 0
        Seed for the active nodes of each round, and for the inner graph if it is random.

    Examples
    --------
    >>> kind = teleportation_topology(16, active=(4,))
    >>> kind.active, len(kind.teams[0].rounds), [holders.tolist() for holders in kind.holders(0)]
    (4, 2, [[11, 9, 15, 6]])
    >>> [team.active for team in teleportation_topology(16, active=search_plan(16)).teams]
    [1, 2, 4, 8]
    """
    teams = [_team_schedule(k, inner, seed) for k in _parse_team_sizes(active or ())]
    kind = Teleport(nodes, [team.rounds for team in teams], seed)
    kind.remarks = recipe_provenance_of_teams(kind, teams)
    distinct_notes = list(dict.fromkeys(note for team in teams for note in team.notes))
    if distinct_notes:
        kind.remarks = {**kind.remarks, "notes": distinct_notes}
    return kind
