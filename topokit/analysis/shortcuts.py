"""Single metrics of anything that describes a schedule. The modules that compute them take only matrices."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from os import PathLike
from typing import Any, Unpack, cast

import networkx as nx
import numpy as np
from numpy.typing import ArrayLike

from topokit import spectral
from topokit.analysis.report import Report
from topokit.convergence import FACTOR, averaging
from topokit.convergence.failures import under_failures, with_worst_case
from topokit.convergence.push_sum import one_sided, worst_case_of_any
from topokit.errors import InputError, warn_of
from topokit.facts import warn_of_columns
from topokit.graphs.edge_weights import warn_if_weighted
from topokit.graphs.links import Links
from topokit.inputs import Inputs, Keywords
from topokit.kinds import Cyclic, Kind
from topokit.kinds.failing import Failing
from topokit.matrix import FloatArray
from topokit.names import ScheduleLike, Source, as_schedule
from topokit.readers.objects import needs_conversion
from topokit.schedule import Schedule
from topokit.schedule.arguments import checks_positions
from topokit.schedule.given import are_graphs, is_adjacency
from topokit.system.own_code import is_function
from topokit.text.frames import by_names


def are_matrices(what: object) -> bool:
    """Return whether `what` is none of the other forms of a schedule."""
    if isinstance(what, Schedule | str | PathLike | nx.Graph) or is_function(what):
        return False
    return not (are_graphs(what) or needs_conversion(what))


def is_several(what: object) -> bool:
    """Return whether `what` is a list of schedules, names or graphs, and not the rounds of one period."""
    if not isinstance(what, list | tuple) or are_rounds(what):
        return False
    return not needs_conversion(what) and not all(map(are_matrices, what))


def are_rounds(what: Any) -> bool:
    """Return whether `what` is a list of graphs that cannot be several schedules, because one is disconnected."""
    return are_graphs(what) and not all(
        len(graph) and nx.is_strongly_connected(graph.to_directed(as_view=True)) for graph in what
    )


def _are_weights(what: Any) -> bool:
    """Return whether `what` is matrices to use as they are, which allows weights that no schedule may have."""
    if not are_matrices(what):
        return False
    return isinstance(what, Iterator) or not is_adjacency(what, as_weights=True)


@checks_positions
def prove_exact_averaging(
    rounds: ScheduleLike,
    nodes: int | None = None,
    *,
    copies: int = 1,
    max_work: float | None = None,
    **keywords: Unpack[Keywords],
) -> averaging.AveragingProof:
    """Decide whether one period averages exactly, in exact arithmetic if the weights are known exactly.

    Parameters
    ----------
    rounds, nodes
        A periodic schedule, in any form that `topokit.as_schedule` accepts. Matrices are used as they are.
    copies : {1, 2}, default 1
        For matrices, the number of values that each node keeps: row c * n + i is copy c of node i.
    max_work : float, optional
        Raise `ConvergenceError` if the proof takes more multiplications (1e9 take seconds).
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``.
        The proof is for reliable links, and a warning says so if the graph has loss rates.

    Examples
    --------
    >>> [bool(prove_exact_averaging("one-peer-exponential", n)) for n in (8, 12)]
    [True, False]
    """
    period: Any = rounds  # a proof must be about the user's own matrices, even if they hold only 0 and 1
    if keywords or not are_matrices(rounds):
        period, copies = _period(as_schedule(rounds, nodes, **keywords))
    period = list(period) if isinstance(period, Iterator) else period
    _warn_if_one_sided(period, "the proof", copies)
    return averaging.prove_exact_averaging(period, copies=copies, max_work=max_work)


@checks_positions
def worst_case_rounds(
    rounds: ScheduleLike,
    factor: float = 1000,
    *,
    copies: int = 1,
    nodes: int | None = None,
    **keywords: Unpack[Keywords],
) -> int | None:
    """Return the smallest t with ||W^(t-1) ... W^(0) - J||_2 <= 1/factor, or None if the search finds none.

    The other parameters are those of `prove_exact_averaging`. If only the columns sum to 1, the error is that of
    push-sum. If only the rows do, it is the distance of the nodes from each other.

    If links fail, as they do at a graph's own rates, it counts the rounds for the root of the expected squared error,
    as `topokit.analyze` does. With another `factor` than 1000, it warns and assumes reliable links.

    Examples
    --------
    >>> worst_case_rounds("ring", nodes=12)
    74
    """
    if not keywords and _are_weights(rounds):
        matrices: Any = list(rounds) if isinstance(rounds, Iterator) else rounds
        return worst_case_of_any(matrices, factor, copies)
    base, facts = Source.alone(rounds, Inputs.of(keywords)).design(nodes)
    warn_of_columns(facts.links, keywords.get("header"))
    (schedule,) = (facts if factor == FACTOR else facts.unmeasured()).failing(base)
    if isinstance(rule := schedule.rule, Failing) and rule.base.period and factor == FACTOR:
        found = with_worst_case(rule, under_failures(rule))
        if found.worst_case is None:
            warn_of(f"the worst case is not known; {schedule.name} {found.pace()}")
        return found.worst_case
    period, copies = _period(schedule)
    return worst_case_of_any(period, factor, copies)


@checks_positions
def simulate_consensus(
    rounds: ScheduleLike | Kind,
    steps: int,
    *,
    dim: int = 64,
    seed: int | np.random.Generator = 0,
    start: ArrayLike | None = None,
    nodes: int | None = None,
    **keywords: Unpack[Keywords],
) -> FloatArray:
    """Mix vectors for `steps` rounds, and return their consensus distance before the first round and after each.

    If only the columns sum to 1, this runs push-sum, in which nodes divide their values by their weights.

    Parameters
    ----------
    rounds, nodes
        Anything that `topokit.as_schedule` accepts, or the ``rule`` of a schedule.
    dim, seed
        Length and seed of each node's initial vector, which is drawn from the standard normal distribution.
    start : array_like, shape (n,) or (n, d), optional
        Initial values to use instead of random ones.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``.
        By default, a graph's links fail at its own rates.

    Examples
    --------
    >>> simulate_consensus("complete", 1, nodes=2, start=[1, 3]).tolist()
    [1.0, 0.0]
    """
    rule: Any = rounds
    if keywords or not (isinstance(rounds, Kind) or _are_weights(rounds)):
        given = Schedule(rounds) if isinstance(rounds, Kind) else rounds
        schedule, facts = Source.alone(given, Inputs.of(keywords)).design(nodes)
        warn_of_columns(facts.links, keywords.get("header"))
        rule = facts.failing(schedule, seed if isinstance(seed, int) else 0)[0].rule
    if not isinstance(rule, Kind):
        rule = Cyclic(rule)
        rule = one_sided(rule.rounds) or rule
    return averaging.simulate_consensus(rule, steps, dim=dim, seed=seed, start=start)


@checks_positions
def slem(matrix: ScheduleLike, nodes: int | None = None, **keywords: Unpack[Keywords]) -> float:
    """Return the second largest eigenvalue modulus of a mixing matrix, or of a schedule that repeats one.

    A doubly stochastic matrix must be normal. The `keywords` are those of `topokit.as_schedule`.

    Examples
    --------
    >>> round(slem("hypercube", 16), 12)
    0.6
    """
    W = _one_matrix(matrix, nodes, keywords)
    if (rule := one_sided([W])) is None:
        return spectral.slem(W)
    report = Report.of(rule)
    if report.contraction_per_round is None:
        raise InputError(report.notes[-1])
    return report.contraction_per_round


@checks_positions
def beta(matrix: ScheduleLike, nodes: int | None = None, **keywords: Unpack[Keywords]) -> float:
    """Return ||W - J||_2, the worst-case factor by which one round multiplies the consensus error; see `slem`.

    Examples
    --------
    >>> beta(np.eye(3))
    1.0
    """
    W = _one_matrix(matrix, nodes, keywords)
    _warn_if_one_sided([W], "beta")
    return spectral.beta(W)


@checks_positions
def fiedler_value(graph: ScheduleLike, nodes: int | None = None, **keywords: Unpack[Keywords]) -> float:
    """Return the algebraic connectivity of the unweighted graph, or of the union of a schedule's rounds.

    Examples
    --------
    >>> round(fiedler_value(nx.cycle_graph(4)), 12), round(fiedler_value("ring", 4), 12)
    (2.0, 2.0)
    """
    if Inputs.of(keywords).has_failures:
        raise InputError("the Fiedler value does not depend on failures; omit them, or use topokit.spectral_gap")
    if isinstance(graph, nx.Graph) or (are_matrices(graph) and not keywords):  # it need not be connected
        warn_if_weighted(graph, "fiedler_value")
        numbered: Any = graph
        if isinstance(graph, nx.Graph) and (facts := Source.alone(graph, Inputs.of(keywords)).facts):
            numbered = cast(Links, facts.unmeasured().links).graph
        return spectral.fiedler_value(by_names([numbered])[0])
    schedule = as_schedule(graph, nodes, **keywords)
    report = Report.of(schedule.rule)
    if report.fiedler_value is None:
        why = report.notes[-1] if report.notes else "it does not mix along a fixed graph"
        raise InputError(f"{schedule.name} has no Fiedler value: {why}")
    return report.fiedler_value


def _period(schedule: Schedule) -> tuple[Any, int]:
    """Return the rounds of a period and the copies per node."""
    if not isinstance(schedule.rule, Cyclic):
        raise InputError(f"{schedule.name} has random rounds and no period; use topokit.analyze instead")
    return schedule.rule.rounds, schedule.copies


def _warn_if_one_sided(period: Any, what: str, copies: int = 1) -> None:
    if (rule := one_sided(period, copies)) is not None:
        warnings.warn(
            f"{what} compares the weights with those of the exact mean, which does not show how fast {rule.mixing} "
            "rounds agree; use topokit.spectral_gap or topokit.worst_case_rounds",
            stacklevel=4,
        )


def _one_matrix(what: ScheduleLike, nodes: int | None, keywords: Keywords) -> Any:
    if not keywords and _are_weights(what):
        return what
    schedule = as_schedule(what, nodes, **keywords)
    if schedule.period != 1 or schedule.copies != 1:
        raise InputError(f"{schedule.name} is not a single mixing matrix; use topokit.spectral_gap instead")
    return schedule.rounds[0]
