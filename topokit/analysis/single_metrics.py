"""Single metrics of anything that describes a schedule. The modules that compute them take only matrices."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from numbers import Real
from os import PathLike
from typing import TYPE_CHECKING, Any, Unpack, cast

import networkx as nx
import numpy as np
from numpy.typing import ArrayLike

import topokit
from topokit import readers, spectral
from topokit.analysis.report import Report
from topokit.building.apply_weights import require_node_count
from topokit.building.find_weighting import choose_weighting
from topokit.building.inputs import Inputs, Keywords
from topokit.building.source import ScheduleLike, Source, as_schedule, resolve_schedule
from topokit.convergence import ERROR_REDUCTION_FACTOR, averaging, consensus
from topokit.convergence.failures import convergence_under_failures, with_worst_case
from topokit.convergence.push_sum import as_one_sided_stochastic, worst_case_rounds_for_any_sums
from topokit.convergence.steps import preserves_mean_only_over_several_rounds
from topokit.errors import ConvergenceError, InputError, warn_user
from topokit.graphs.links import Links
from topokit.kinds import Cyclic, Kind
from topokit.kinds.failing import Failing
from topokit.kinds.kind import rounds_of
from topokit.kinds.teleport import Teleport
from topokit.matrix import FloatArray
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.system.arguments import checks_keywords, require_integer, require_type
from topokit.text.frames import align_frames_by_name

if TYPE_CHECKING:
    import topokit.schedule.given


def are_matrices(what: object) -> bool:
    """Return whether `what` is none of the other forms of a schedule."""
    if isinstance(what, Schedule | str | PathLike | nx.Graph) or not topokit.schedule.given.is_collection(what):
        return False
    return not (topokit.schedule.given.is_list_of_graphs(what) or readers.objects.is_table_or_edge_data(what))


def is_list_of_schedules(what: object) -> bool:
    """Return whether `what` is a list of schedules, names or graphs, and not the rounds of one period."""
    if not isinstance(what, list | tuple) or are_rounds_of_one_schedule(what):
        return False
    return not readers.objects.is_table_or_edge_data(what) and not all(map(are_matrices, what))


def are_rounds_of_one_schedule(what: Any) -> bool:
    """Return whether `what` is a list of graphs that cannot be several schedules, because one is disconnected."""
    if not topokit.schedule.given.is_list_of_graphs(what):
        return False
    return not all(len(graph) and nx.is_strongly_connected(graph.to_directed(as_view=True)) for graph in what)


def _are_raw_mixing_matrices(what: Any) -> bool:
    """Return whether `what` is matrices to use as they are, which allows weights that no schedule may have."""
    if not are_matrices(what):
        return False
    return isinstance(what, Iterator) or not topokit.schedule.given.is_adjacency(what, as_weights=True)


@checks_keywords
def prove_exact_averaging(
    rounds: ScheduleLike,
    nodes: int | None = None,
    *,
    weights: WeightsLike | None = None,
    copies: int = 1,
    max_work: float | None = None,
    **keywords: Unpack[Keywords],
) -> averaging.AveragingProof:
    """Decide whether one period averages exactly, in exact arithmetic if the weights are known exactly.

    A period averages exactly if the product of its matrices is J, whose entries are all 1/n. The one-peer exponential
    graph does so if n is a power of two [1]_, and the Base-(k+1) graph for every n [2]_.

    Parameters
    ----------
    rounds : Schedule, str, Path, graph, matrix, or sequence of matrices
        A periodic schedule, in any form that `topokit.as_schedule` accepts. Matrices are used as they are.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    copies : {1, 2}, default 1
        For matrices, the number of values that each node keeps: row c * n + i is copy c of node i.
    max_work : float, optional
        Raise `ConvergenceError` if the proof takes more multiplications (1e9 take seconds).
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``.
        The proof is for reliable links, so a graph with loss rates needs ``link_failures=0``.

    Returns
    -------
    AveragingProof
        Its ``status`` is ``"proved"``, ``"numerical"`` if floating-point weights are exact up to rounding, or
        ``"false"``. In the last case, ``witness`` is an entry of the product that differs from J.

    Raises
    ------
    InputError
        If the schedule has random rounds, the matrices differ in size, or only the loss of messages prevents the exact
        mean.
    ConvergenceError
        If the proof would take more than `max_work`.

    See Also
    --------
    topokit.worst_case_rounds : The rounds that reduce the consensus error by a factor.
    topokit.analyze : Compute all metrics of a schedule.

    References
    ----------
    .. [1] Ying et al. (2021). Exponential Graph is Provably Efficient for Decentralized Deep Training.
       https://arxiv.org/abs/2110.13363
    .. [2] Takezawa et al. (2023). Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized
       Learning via Finite-time Convergence. https://arxiv.org/abs/2305.11420

    Examples
    --------
    >>> [bool(prove_exact_averaging("one-peer-exponential", n)) for n in (8, 12)]
    [True, False]
    """
    period: Any = rounds  # a proof must be about the user's own matrices, even if they hold only 0 and 1
    facts = None
    if keywords or weights is not None or not are_matrices(rounds):
        schedule, facts = resolve_schedule(rounds, nodes, choose_weighting(weights), Inputs.of(keywords))
        period, copies = _rounds_and_copies(facts.without_measured_rates().schedules_with_failures(schedule)[0])
    if isinstance(period, Iterator):
        period = list(period)
    if facts is None:
        _require_size_of_matrices(period, nodes, copies)
    _warn_if_one_sided(period, "the proof", copies)
    proof = averaging.prove_exact_averaging(period, copies=copies, max_work=max_work)
    if proof.status != "false" and facts is not None:  # failures cannot make a schedule exact
        facts.refuse_loss_rates("a proof of exact averaging")
    return proof


@checks_keywords
def worst_case_rounds(
    rounds: ScheduleLike,
    factor: float = 1000,
    *,
    copies: int = 1,
    nodes: int | None = None,
    weights: WeightsLike | None = None,
    **keywords: Unpack[Keywords],
) -> int | None:
    """Count the rounds that reduce the consensus error by a factor, from the worst initial values.

    If only the columns sum to 1, the error is that of push-sum. If only the rows do, it is the distance of the
    nodes from each other.

    If links fail, as they do at a graph's own rates, it counts the rounds for the root of the expected squared error,
    as `topokit.analyze` does. That needs the `factor` 1000. For TELEPORTATION, it counts the rounds among the active
    models.

    Parameters
    ----------
    rounds : Schedule, str, Path, graph, matrix, or sequence of matrices
        A periodic schedule, in any form that `topokit.as_schedule` accepts. Matrices are used as they are.
    factor : float, default 1000
        The required reduction of the error, above 1.
    copies : {1, 2}, default 1
        For matrices, the number of values that each node keeps: row c * n + i is copy c of node i.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``.

    Returns
    -------
    int or None
        The smallest t with ||W^(t-1) ... W^(0) - J||_2 <= 1/factor, where J computes the exact mean. None if the search
        finds no such t.

    Raises
    ------
    InputError
        If `factor` is not above 1, the topology has random rounds, or links fail and `factor` is not 1000.
    ConvergenceError
        Above 1,000 nodes, if the count would take minutes, or if the gap of one matrix is uncertain by a tenth.

    See Also
    --------
    topokit.spectral_gap : The spectral gap per round, also of schedules that change by round.
    topokit.simulate_consensus : The consensus error after each round, as an array.
    topokit.prove_exact_averaging : Decide whether one period computes the exact mean.

    Examples
    --------
    >>> worst_case_rounds("ring", nodes=12)
    74
    """
    require_type("factor", factor, Real, "a number")
    if not keywords and weights is None and _are_raw_mixing_matrices(rounds):
        matrices: Any = list(rounds) if isinstance(rounds, Iterator) else rounds
        _require_size_of_matrices(matrices, nodes, copies)
        return worst_case_rounds_for_any_sums(matrices, factor, copies)
    base, facts = resolve_schedule(rounds, nodes, choose_weighting(weights), Inputs.of(keywords))
    if factor != ERROR_REDUCTION_FACTOR:
        facts.refuse_loss_rates(f"a factor other than {ERROR_REDUCTION_FACTOR}")
        facts = facts.without_measured_rates()
    (schedule,) = facts.schedules_with_failures(base)
    rule = schedule.rule
    if isinstance(rule, Failing) and rule.base.period and factor == ERROR_REDUCTION_FACTOR:
        expected = with_worst_case(rule, convergence_under_failures(rule))
        if expected.worst_case is None:
            warn_user(f"the worst case is not known; {schedule.name} {expected.describe_convergence()}")
        return expected.worst_case
    if isinstance(rule, Teleport) and (among_active := rule.among_active()):
        return worst_case_rounds_for_any_sums(among_active.rounds, factor, copies=1)
    period, copies = _rounds_and_copies(schedule)
    return worst_case_rounds_for_any_sums(period, factor, copies)


@checks_keywords
def simulate_consensus(
    rounds: ScheduleLike | Kind,
    steps: int,
    *,
    dim: int = 64,
    seed: int | np.random.Generator = 0,
    start: ArrayLike | None = None,
    nodes: int | None = None,
    weights: WeightsLike | None = None,
    **keywords: Unpack[Keywords],
) -> FloatArray:
    """Mix vectors for `steps` rounds, and return their consensus error before the first round and after each.

    If only the columns sum to 1, this runs push-sum, in which nodes divide their values by their weights.

    Parameters
    ----------
    rounds : Schedule, str, Path, graph, matrix, or sequence of matrices
        Anything that `topokit.as_schedule` accepts, or the ``rule`` of a schedule.
    steps : int
        Number of rounds.
    dim : int, default 64
        Length of each node's initial vector, which is drawn from the standard normal distribution.
    seed : int or numpy.random.Generator, default 0
        Seed of the initial vectors. An integer also determines the failures.
    start : array_like, shape (n,) or (n, d), optional
        Initial values to use instead of random ones.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without`` and ``link_failures``.
        By default, a graph's links fail at its own rates.

    Returns
    -------
    ndarray of float64, shape (steps + 1,)
        The root mean square distance of the nodes' vectors from their mean. Entry t is the distance after t rounds.

    Raises
    ------
    InputError
        If `steps` is negative, or `start` does not have one row for each node.

    See Also
    --------
    topokit.plot_consensus : Plot the consensus error by round.
    topokit.worst_case_rounds : The rounds that reduce the consensus error by a factor.

    Examples
    --------
    >>> simulate_consensus("complete", 1, nodes=2, start=[1, 3]).tolist()
    [1.0, 0.0]
    """
    require_integer("steps", steps)
    rule: Any = rounds
    if keywords or weights is not None or not (isinstance(rounds, Kind) or _are_raw_mixing_matrices(rounds)):
        given = Schedule(rounds) if isinstance(rounds, Kind) else rounds
        schedule, facts = resolve_schedule(given, nodes, choose_weighting(weights, seed), Inputs.of(keywords))
        failure_seed = seed if isinstance(seed, int) else 0
        rule = facts.schedules_with_failures(schedule, failure_seed)[0].rule
    else:
        if not isinstance(rule, Kind):
            rule = Cyclic(rule)
            rule = as_one_sided_stochastic(rule.rounds) or rule
        require_node_count("the schedule", rule.nodes, nodes)
    return consensus.simulate_consensus(rule, steps, dim=dim, seed=seed, start=start)


@checks_keywords
def slem(
    matrix: ScheduleLike, nodes: int | None = None, *, weights: WeightsLike | None = None, **keywords: Unpack[Keywords]
) -> float:
    """Return the second largest eigenvalue modulus of a mixing matrix, or of a schedule that repeats one.

    In the long run, each round multiplies the consensus error by this number, the SLEM [1]_.

    If W is not normal, as on most directed graphs, single rounds can be slower; see `beta`. The SLEM is then computed a
    second time with 1000 times larger rounding errors, and both results must agree to 1e-9. Up to 16 nodes, exact
    arithmetic resolves repeated eigenvalues. The SLEM is 0 if a power of W averages exactly, up to rounding.

    Parameters
    ----------
    matrix : matrix, Schedule, str, Path or graph
        A mixing matrix W, or anything that `topokit.as_schedule` turns into a schedule of period 1.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``.

    Returns
    -------
    float
        The largest modulus among the eigenvalues of W, after one eigenvalue 1 is removed.

    Raises
    ------
    InputError
        If the schedule is not a single matrix, or its SLEM cannot be computed accurately.
    ConvergenceError
        If the matrix is normal, and 1 - SLEM is uncertain by more than a tenth. The message gives the interval.

    Warns
    -----
    RuntimeWarning
        If only the rows or only the columns sum to 1, and the result has only about four correct digits.

    See Also
    --------
    topokit.beta : The worst-case contraction of one matrix in a single round.
    topokit.spectral_gap : The spectral gap per round, also of schedules that change by round.
    topokit.plot_spectra : Plot the eigenvalues and the spectral gaps.

    References
    ----------
    .. [1] Boyd, Diaconis and Xiao (2004). Fastest Mixing Markov Chain on a Graph.
       https://doi.org/10.1137/S0036144503423264

    Examples
    --------
    >>> round(slem("hypercube", 16), 12)
    0.6
    """
    W = _as_single_matrix(matrix, nodes, weights, keywords)
    rule = as_one_sided_stochastic([W])
    if rule is None:
        return spectral.slem(W)
    report = Report.of(rule)
    if report.contraction_per_round is None:
        raise InputError(report.notes_so_far[-1])
    if report.slem is None:
        warnings.warn(report.notes_so_far[-1], RuntimeWarning, stacklevel=3)
    return report.contraction_per_round


@checks_keywords
def beta(
    matrix: ScheduleLike, nodes: int | None = None, *, weights: WeightsLike | None = None, **keywords: Unpack[Keywords]
) -> float:
    """Return ||W - J||_2, the worst-case factor by which one round multiplies the consensus error.

    J computes the exact mean. For a symmetric W, this per-step convergence factor [1]_ equals the SLEM. If only the
    rows or only the columns sum to 1, it does not show how fast the nodes agree, and a warning says so.

    Parameters
    ----------
    matrix : matrix, Schedule, str, Path or graph
        A mixing matrix W, or anything that `topokit.as_schedule` turns into a schedule of period 1.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``.

    Returns
    -------
    float
        The largest singular value of W - J.

    Raises
    ------
    InputError
        If the schedule is not a single matrix.
    ConvergenceError
        If 1 - beta is uncertain by more than a tenth. The message gives the interval.

    See Also
    --------
    topokit.slem : The second largest eigenvalue modulus of one matrix.
    topokit.spectral_gap : The spectral gap per round, also of schedules that change by round.

    References
    ----------
    .. [1] Xiao and Boyd (2004). Fast Linear Iterations for Distributed Averaging.
       https://doi.org/10.1016/j.sysconle.2004.02.022

    Examples
    --------
    >>> beta(np.eye(3))
    1.0
    """
    W = _as_single_matrix(matrix, nodes, weights, keywords)
    _warn_if_one_sided([W], "beta")
    return spectral.beta(W)


@checks_keywords
def fiedler_value(graph: ScheduleLike, nodes: int | None = None, **keywords: Unpack[Keywords]) -> float:
    """Return the algebraic connectivity of the unweighted graph, or of the union of a schedule's rounds.

    Parameters
    ----------
    graph : graph, matrix, Schedule, str or Path
        Anything that `topokit.as_schedule` accepts. A networkx graph must be undirected, but need not be connected.
        Edge weights are ignored.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``.

    Returns
    -------
    float
        The second smallest eigenvalue of the graph's Laplacian matrix. It is 0 if the graph is not connected.

    Raises
    ------
    InputError
        If you pass failures or a directed networkx graph, or the schedule does not mix along a fixed graph.
    ConvergenceError
        If the value is uncertain by more than a tenth. The message gives the interval.

    See Also
    --------
    topokit.spectral_gap : The spectral gap per round, also of schedules that change by round.
    topokit.analyze : Compute all metrics of a schedule.

    Examples
    --------
    >>> round(fiedler_value(nx.cycle_graph(4)), 12), round(fiedler_value("ring", 4), 12)
    (2.0, 2.0)
    """
    if Inputs.of(keywords).has_failures:
        raise InputError("the Fiedler value does not depend on failures; omit them, or use topokit.spectral_gap")
    if isinstance(graph, nx.Graph) or (are_matrices(graph) and not keywords):  # it need not be connected
        numbered: Any = graph
        if isinstance(graph, nx.Graph):
            source = Source.read_single(graph, Inputs.of(keywords))
            source.require_nodes(nodes)
            if source.facts:
                numbered = cast(Links, source.facts.links).graph
        else:
            _require_size_of_matrices([graph], nodes)
        return spectral.fiedler_value(align_frames_by_name([numbered])[0])
    schedule = as_schedule(graph, nodes, **keywords)
    report = Report.of(schedule.rule)
    if report.fiedler_value is None:
        if report.unknown:  # the report has computed nothing else
            raise ConvergenceError(report.notes_so_far[-1])
        raise InputError(f"{schedule.name} has no Fiedler value: it does not mix along a fixed graph")
    return report.fiedler_value


def _require_size_of_matrices(matrices: Any, nodes: int | None, copies: int = 1) -> None:
    if nodes is not None:
        require_node_count("the matrix", rounds_of(matrices)[0].nodes // copies, nodes)


def _rounds_and_copies(schedule: Schedule) -> tuple[Any, int]:
    """Return the rounds of a period and the copies per node."""
    if not isinstance(schedule.rule, Cyclic):
        raise InputError(f"{schedule.name} has random rounds and no period; use topokit.analyze instead")
    return schedule.rule.rounds, schedule.copies


def _warn_if_one_sided(period: Any, what: str, copies: int = 1) -> None:
    rule = as_one_sided_stochastic(period, copies)
    if rule is not None and not preserves_mean_only_over_several_rounds(rule):
        warnings.warn(
            f"{what} compares the weights with those of the exact mean, which does not show how fast {rule.mixing} "
            "rounds agree; use topokit.spectral_gap or topokit.worst_case_rounds",
            stacklevel=4,
        )


def _as_single_matrix(what: ScheduleLike, nodes: int | None, weights: WeightsLike | None, keywords: Keywords) -> Any:
    if not keywords and weights is None and _are_raw_mixing_matrices(what):
        _require_size_of_matrices([what], nodes)
        return what
    schedule = as_schedule(what, nodes, weights=weights, **keywords)
    if schedule.period != 1 or schedule.copies != 1:
        raise InputError(f"{schedule.name} is not a single mixing matrix; use topokit.spectral_gap instead")
    return schedule.rounds[0]
