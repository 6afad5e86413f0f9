"""TELEPORTATION: how many nodes should be active at once.

The recommendation comes from the rule in the module `noise`. If the task's constants are known, the paper's bound can
raise it. The bound never lowers it: it assumes the worst about mixing, so its k can be far too small.

With k of n nodes active, mixing by a topology of k nodes whose effective mixing time is h_k, the mean squared gradient
norm after T iterations is, up to constants, at most

    sqrt(L r0 (sigma^2 + (n - k)/(n - 1) zeta^2) / (k T)) + (L^2 r0^2 (h_k - 1) s^2 / T^2)^(1/3) + L r0 h_k / T,

where s^2 = sigma^2 + zeta^2. More active nodes average more gradients, but mix more slowly. The factor (n - k)/(n - 1)
corrects for drawing k of n nodes without replacement. For one matrix with squared contraction 1 - p, h_k = 1/p, and the
published bound writes h_k - 1 as (1 - p)/p. The second term is exactly 0 on the complete graph, which leaves no
consensus error. For a period of tau rounds, h_k = tau/p. The best k balances the first two terms, and grows slowly
with T.

The bound is that of Takezawa and Stich, "Scalable Decentralized Learning with Teleportation", ICLR 2025; tau/p is from
Koloskova et al., "A Unified Theory of Decentralized SGD with Changing Topology and Local Updates", ICML 2020.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, inf, pi
from typing import Any

import numpy as np

from topokit.building.find_topology import InnerTopology, find_topology, is_name
from topokit.building.find_weighting import find_weighting
from topokit.errors import InputError, count
from topokit.matrix import FloatArray, IntArray
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.system.arguments import checks_keywords, require_integer
from topokit.system.sizes import ACTIVE_NODE_CHOICE_LIMIT
from topokit.topologies.teleportation.mixing_times import mixing_times_by_size
from topokit.topologies.teleportation.noise import (
    CANDIDATE_COUNTS,
    NOISE_TOLERANCE,
    Prediction,
    candidate_counts,
    fewest_with_low_noise,
    predict_noise,
)
from topokit.topologies.teleportation.topology import search_plan
from topokit.topologies.underlying import underlying_schedule

BOUND_TIE_FACTOR = 1.25  # bounds within this factor count as equal, because their constants are unknown
MAX_LISTED_COUNTS = 12  # a note lists up to this many numbers of active nodes

# How the best k grows with the iterations T, and how the bound falls, while k < n.
LOG_DEGREE_GROWTH_LAW = ("T^(1/3), up to logarithms", "T^(-2/3), up to logarithms")
GROWTH_LAWS = {
    "ring": ("T^(1/7)", "T^(-4/7)"),
    "torus": ("T^(1/5)", "T^(-3/5)"),
    "complete": ("n for any T", "T^(-1/2)"),
    **dict.fromkeys(
        ("exponential", "one-peer-exponential", "k-peer-exponential", "base", "simple-base"), LOG_DEGREE_GROWTH_LAW
    ),
    **dict.fromkeys(("hypercube", "one-peer-hypercube", "hyper-hypercube"), LOG_DEGREE_GROWTH_LAW),
}
# c and a of h_k = c k^a, for large k.
MIXING_TIME_POWER_LAWS = {"ring": (3 / (8 * pi**2), 2), "torus": (5 / (8 * pi**2), 1)}


@dataclass(frozen=True)
class CandidatePlan:
    """A plan to find the best number of active nodes experimentally, at the cost of two training runs.

    Attributes
    ----------
    together : tuple of int
        Numbers of active nodes (powers of two) that the first run tries simultaneously, on disjoint nodes.
    alone : int or None
        Number of active nodes in the second run, which is n. None if the inner topology does not exist for n nodes.
    """

    together: tuple[int, ...]
    alone: int | None


@dataclass(frozen=True, eq=False)
class ActiveNodes:
    """The recommended number of active nodes, and the number with the lowest bound.

    The bound's constant factors are set to 1, and L, r0, sigma and zeta are the user's estimates.

    Attributes
    ----------
    active : int
        The number to train with: `rule_active`, or `bound_active` if that is larger and you passed a constant.
    predictions : tuple of Prediction
        For each number that topokit's rule compared: ``active``, the ``noise`` that stays in a model, and the
        ``messages`` of a step.
    bound_active : int
        The bound's number: the k with the lowest bound, or n if the bound for n is at most 1.25 times the lowest.
    bound : float
        The bound on the mean squared gradient norm for that k.
    nodes, inner, iterations : int, str, int
        n, the topology among the active nodes, and T.
    counts : ndarray of int64, shape (c,)
        Every k for which the inner topology exists and was evaluated, in ascending order.
    bounds, mixing_times : ndarray of float64, shape (c,)
        The bound and the effective mixing time h_k for each k in `counts`.
    left_out : tuple of int
        Every k that was skipped as too expensive to compute. The best k might be among them.
    closed_form : int or None
        If h_k follows a power law (ring, torus), the k that balances the first two terms. This gives only the order of
        magnitude of the best k. For the complete graph it is n.
    growth, rate : str or None
        How the best k grows with T and the bound falls, while k < n; None if that is not known.
    plan : CandidatePlan
        The values of k that a search would try, limited to those for which the inner topology exists.
    candidate : int
        The best k of the plan, by the same rule as `bound_active`.
    weights : str or None
        The name of the weighting, if you chose one.
    refusal : str or None
        For which k the topology could not be built, and the first error. A function need not exist for every size.
    """

    active: int
    predictions: tuple[Prediction, ...] = field(repr=False)
    bound_active: int
    bound: float
    nodes: int
    inner: str
    iterations: int
    counts: IntArray = field(repr=False)
    bounds: FloatArray = field(repr=False)
    mixing_times: FloatArray = field(repr=False)
    left_out: tuple[int, ...] = field(repr=False)
    closed_form: int | None
    growth: str | None
    rate: str | None
    plan: CandidatePlan
    candidate: int
    weights: str | None = None
    refusal: str | None = None

    @property
    def recommended(self) -> int:
        """The same as `active`."""
        return self.active

    @property
    def rule_active(self) -> int:
        """The fewest active nodes that are predicted to train a neural network about as well as the best number."""
        return fewest_with_low_noise(self.predictions)

    @property
    def prediction(self) -> Prediction:
        """The noise and the messages of `active`.

        If that is not among the `predictions`, the noise and the messages per node are those of the nearest that is.
        """
        nearest = min(self.predictions, key=lambda prediction: abs(prediction.active - self.active))
        return Prediction(self.active, nearest.noise, nearest.messages * (self.active / nearest.active))

    @property
    def lowest_noise(self) -> float:
        """The lowest predicted noise of any compared number."""
        return min(prediction.noise for prediction in self.predictions)

    @property
    def less_noisy(self) -> Prediction | None:
        """The compared number with the lowest noise, if that is at most half of the noise of `active`."""
        lowest = min(self.predictions, key=lambda prediction: prediction.noise)
        return lowest if 2 * lowest.noise <= self.prediction.noise else None

    @property
    def gradients_saved(self) -> float:
        """The share of the gradients that `active` saves, compared with all nodes active."""
        return 1 - self.active / self.nodes

    @property
    def messages_saved(self) -> float:
        """The share of the messages that `active` saves, compared with all nodes active.

        If n is not among the `predictions`, its messages per node are taken from the largest number that is. The true
        share is then higher if the degree grows with the nodes.
        """
        messages = self.prediction.messages
        largest = self.predictions[-1]
        return 1 - messages / largest.messages * largest.active / self.nodes

    def __str__(self) -> str:
        return "\n".join(f"{label}: {text}" for label, text in self.lines())

    def lines(self) -> list[tuple[str, str]]:
        """Describe the result as pairs of a label and a text.

        Examples
        --------
        >>> for label, text in optimal_active_nodes(25, "ring", iterations=10_000).lines():
        ...     print(f"{label}: {text}")
        recommended: 24 of 25 nodes active on ring
        paper's bound: 3 of 25 on ring, with a bound of 0.008093 after 10000 iterations (unit constants)
        growth: the bound's k grows like T^(1/7) and the bound falls like T^(-4/7), while k < 25
        search: try 1, 2, 4, 8 in one run, then 25; the bound picks 8 of these
        """
        bound = f"a bound of {self.bound:.4g} after {self.iterations} iterations (unit constants)"
        lines = [("recommended", f"{self.active} of {self.nodes} nodes active on {self.inner}")]
        if self.less_noisy is not None:
            lines.append(("noise", f"{self.less_noisy.active} active nodes would at least halve the remaining noise"))
        lines.append(("paper's bound", f"{self.bound_active} of {self.nodes} on {self.inner}, with {bound}"))
        if self.growth is not None:
            growth = f"the bound's k grows like {self.growth} and the bound falls like {self.rate}"
            lines.append(("growth", f"{growth}, while k < {self.nodes}"))
        runs = f"try {', '.join(map(str, self.plan.together))} in one run"
        if self.plan.alone is not None:
            runs += f", then {self.plan.alone}"
        lines.append(("search", f"{runs}; the bound picks {self.candidate} of these"))
        return lines + [("note", note) for note in self.notes]

    @property
    def notes(self) -> list[str]:
        """Which numbers of active nodes were not compared, and why."""
        notes = []
        if self.left_out:
            note = f"{_describe_sizes(self.left_out)} skipped: too expensive to compute"
            if len(self.counts) <= MAX_LISTED_COUNTS:
                note += f"; only {', '.join(map(str, self.counts))} were compared"
            notes.append(note)
        if self.refusal is not None:
            notes.append(self.refusal)
        return notes


def _describe_sizes(sizes: Sequence[int]) -> str:
    if len(sizes) == 1:
        return f"the number {sizes[0]}"
    return f"{count(len(sizes), 'number')} from {sizes[0]} to {sizes[-1]}"


def best_inner_result(results: Sequence[ActiveNodes]) -> ActiveNodes:
    """Return the result with the lowest bound, among the results for several inner topologies.

    A result with inactive nodes is chosen only if its bound is lower by the factor `BOUND_TIE_FACTOR`.
    """

    def penalised_bound(result: ActiveNodes) -> float:
        if result.bound_active == result.nodes:
            return result.bound
        return result.bound * BOUND_TIE_FACTOR

    return min(_without_complete_graph(results), key=penalised_bound)


def recommended_inner_result(results: Sequence[ActiveNodes]) -> ActiveNodes:
    """Return the result whose inner topology reaches the lowest noise. Of equal ones, the fewest messages win."""
    return min(
        _without_complete_graph(results), key=lambda result: (round(result.lowest_noise, 9), result.prediction.messages)
    )


def cheapest_equal_result(results: Sequence[ActiveNodes]) -> ActiveNodes | None:
    """Return the topology and number with the fewest messages whose noise is within the tolerance of the lowest.

    Return None unless they save messages over those of `recommended_inner_result`. Only their noise is about equal:
    in training, the sparser topology ends at a higher loss.
    """
    chosen = recommended_inner_result(results)
    cheapest = chosen
    for result in _without_complete_graph(results):
        for prediction in result.predictions:
            is_equal = prediction.noise <= chosen.lowest_noise + NOISE_TOLERANCE
            if result is not chosen and is_equal and prediction.messages < cheapest.prediction.messages:
                cheapest = replace(result, active=prediction.active)
    return None if cheapest is chosen else cheapest


def _without_complete_graph(results: Sequence[ActiveNodes]) -> Sequence[ActiveNodes]:
    """Leave out the complete graph if there is another topology, because an all-reduce would be cheaper."""
    return [result for result in results if result.inner != "complete"] or results


def conclusion(found: Sequence[ActiveNodes]) -> str:
    """Return a sentence on the inner topology and the number of active nodes that the bound prefers."""
    best = best_inner_result(found)
    largest = int(best.counts[-1])
    on_inner = f"{best.nodes} nodes active on {best.inner}"
    if best.bound_active == largest:
        if max(best.left_out, default=0) > largest:
            return f"By the bound, {largest} of {on_inner} are best, but more were not compared"
        if largest == best.nodes:
            return f"By the bound, keep all {on_inner}"
        return f"By the bound, keep the largest possible number, {largest} of {on_inner}"
    ratio = best.bound / float(best.bounds[-1])
    return (
        f"By the bound, {best.bound_active} of {on_inner} are best, "
        f"with {ratio:.4g} times the bound of {largest} active nodes"
    )


@checks_keywords
def optimal_active_nodes(
    nodes: int,
    inner: Any = "ring",
    *,
    iterations: int,
    weights: WeightsLike | None = None,
    smoothness: float | None = None,
    initial_gap: float | None = None,
    noise: float | None = None,
    heterogeneity: float | None = None,
    seed: int = 0,
) -> ActiveNodes:
    """Recommend a number of active nodes for TELEPORTATION, and find the number with the lowest bound.

    TELEPORTATION [1]_ trains on k of the n nodes in each iteration, and only these gossip.

    topokit's rule takes the smallest k that leaves about as little gradient noise in the models as the best k. It
    compares 1, 2, 3, 4, 6, 8, 12, ... 128 and 256, each rounded up to a size that exists and limited to n, and needs
    none of the constants below. It was fitted to small neural networks with tuned learning rates.

    If you pass any of the four constants, the recommendation is the larger of the rule's k and that of the paper's
    bound. The bound then shows when noise limits your loss so much that more nodes pay. It is a worst case, so a
    smaller k is not used. Constants that you omit count as 1.

    The bound is computed for every k up to n for which the inner topology exists. Closed forms or Fourier modes are
    used for ring, torus, complete, exponential, hypercube, one-peer exponential and all exact families. For other
    families the matrices are built, for as many k as fit in a few seconds. A learned graph takes seconds for each k, so
    only the powers of two and n are compared, up to 128. The result's ``notes`` say which k were skipped.

    Parameters
    ----------
    nodes : int
        The number n of all nodes.
    inner : str or function, default "ring"
        Topology among the active nodes, as in `topokit.design`. The result holds for this topology only, as with
        ``topokit active-nodes ring``. Without a name, that command compares six topologies. If your function raises an
        exception for some k, that k is left out.
    iterations : int
        The number T of training iterations.
    weights : str or function, optional
        The weights of the inner graph, as in `topokit.design`.
    smoothness : float, optional
        The Lipschitz constant L of the gradient.
    initial_gap : float, optional
        The initial loss above the minimum, r0 = f(x0) - f*.
    noise : float, optional
        The standard deviation sigma of the gradients within a node.
    heterogeneity : float, optional
        The standard deviation zeta of the gradients between nodes.
    seed : int, default 0
        Seed for random inner graphs.

    Returns
    -------
    ActiveNodes
        Its ``active``, also called ``recommended``, is the number to train with. ``bound_active`` is the bound's k.
        ``counts`` and ``bounds`` hold every k that was compared and its bound.

    Raises
    ------
    InputError
        If a number is out of range, `noise` and `heterogeneity` are both 0, or the topology is unknown.

    See Also
    --------
    topokit.design : Create the schedule of a named topology.
    topokit.pictures.plot_active_nodes : Plot the result against the number of active nodes.
    topokit_trainer.train : Run one experiment with the built-in training loop.

    Notes
    -----
    For T iterations, topokit's rule takes the smallest k with ``1 / N_k <= min_j (1 / N_j) + 0.01``. Here ``1 / N_k``
    is the gradient noise that stays in a model: ``N_k`` counts the effective neighbours on k nodes, with the decay
    ``T / (T + 2)``. The rounds must repeat.

    On the command line, the bound's constants are ``--smoothness``, ``--initial-gap``, ``--sigma`` and ``--zeta``.

    References
    ----------
    .. [1] Takezawa and Stich (2025). Scalable Decentralized Learning with Teleportation.
       https://arxiv.org/abs/2501.15259

    Examples
    --------
    >>> optimal_active_nodes(100, "ring", iterations=1000).active
    48
    >>> found = optimal_active_nodes(1000, "ring", iterations=10**7, heterogeneity=0)
    >>> found.bound_active, found.closed_form, found.growth
    (18, 26, 'T^(1/7)')
    """
    require_integer("the number of nodes", nodes)
    constants = (smoothness, initial_gap, noise, heterogeneity)
    smoothness, initial_gap, noise, heterogeneity = (1.0 if value is None else value for value in constants)
    _check_bound_arguments(nodes, iterations, smoothness, initial_gap, noise, heterogeneity)
    ACTIVE_NODE_CHOICE_LIMIT.check(nodes)
    topology = InnerTopology(inner, weights)
    build = _builder_that_keeps_candidates(topology, nodes, seed)
    times, left_out, errors = mixing_times_by_size(topology, nodes, seed, build)
    counts = np.flatnonzero(np.isfinite(times)) + 1
    if counts.size == 1 and errors:
        raise errors[max(errors)]  # the smallest sizes often fail for reasons of their own
    if counts.size == 1 and nodes > 1:
        raise InputError(f"{topology.name} does not converge for any number of active nodes from 2 to {nodes}")
    h = times[counts - 1]
    L_r0 = smoothness * initial_gap
    variance = noise**2 + heterogeneity**2
    idle_share = (nodes - counts) / max(nodes - 1, 1)
    noise_term = np.sqrt(L_r0 * (noise**2 + idle_share * heterogeneity**2) / (counts * iterations))
    consensus_term = np.cbrt(L_r0**2 * (h - 1) * variance / iterations**2)
    bounds = noise_term + consensus_term + L_r0 * h / iterations
    family = _family_for_growth_laws(topology)
    growth, rate = GROWTH_LAWS.get(family, (None, None))
    bound_by_count = dict(zip(counts.tolist(), bounds.tolist(), strict=True))
    best_count = _best_active_count(bound_by_count, nodes)
    together = tuple(k for k in search_plan(nodes) if k in bound_by_count)
    plan = CandidatePlan(together, alone=nodes if nodes in bound_by_count else None)
    planned_bounds = {k: bound_by_count[k] for k in (*together, nodes) if k in bound_by_count}
    predictions = predict_noise({k: times[k - 1] for k in candidate_counts(counts.tolist())}, build, iterations)
    active = fewest_with_low_noise(predictions)
    if any(value is not None for value in constants):
        active = max(active, best_count)
    return ActiveNodes(
        active=active,
        predictions=predictions,
        bound_active=best_count,
        bound=bound_by_count[best_count],
        nodes=nodes,
        inner=topology.name,
        iterations=iterations,
        counts=counts,
        bounds=bounds,
        mixing_times=h,
        left_out=left_out,
        closed_form=_closed_form_active_count(nodes, family, iterations * variance / L_r0),
        growth=growth,
        rate=rate,
        plan=plan,
        candidate=_best_active_count(planned_bounds, nodes),
        weights=None if weights is None else find_weighting(weights).name,
        refusal=_describe_build_errors(errors),
    )


def _check_bound_arguments(
    nodes: int, iterations: int, smoothness: float, initial_gap: float, noise: float, heterogeneity: float
) -> None:
    must_be_positive = {
        "the number of nodes": nodes,
        "the number of iterations": iterations,
        "smoothness": smoothness,
        "initial_gap": initial_gap,
    }
    for name, value in must_be_positive.items():
        if not 0 < value < inf:
            raise InputError(f"{name} must be a positive number, got {value}")
    for name, value in (("noise", noise), ("heterogeneity", heterogeneity)):
        if not 0 <= value < inf:
            raise InputError(f"{name} must be a nonnegative number, got {value}")
    if noise == heterogeneity == 0:
        raise InputError("noise and heterogeneity are both 0: in that case one active node is as good as many")


def _builder_that_keeps_candidates(inner: InnerTopology, nodes: int, seed: int) -> Callable[[int], Schedule]:
    """Return a function that designs the topology for a size, so that the bound and the noise share that work."""
    schedules: dict[int, Schedule] = {}

    def build(size: int) -> Schedule:
        if size in schedules:
            return schedules[size]
        schedule = underlying_schedule(size, inner, seed)
        if size in CANDIDATE_COUNTS or size == nodes:  # all sizes together could fill the memory
            schedules[size] = schedule
        return schedule

    return build


def _family_for_growth_laws(inner: InnerTopology) -> str:
    """Return the topology's key for `GROWTH_LAWS` and `MIXING_TIME_POWER_LAWS`, or "" if they do not apply."""
    if not isinstance(inner.topology, str) or not is_name(inner.topology) or inner.weights is not None:
        return ""
    entry, parameters = find_topology(inner.topology)
    if parameters.keys() - {"peers"}:  # the rows of a torus, for example, change its law
        return ""
    return entry.name


def _describe_build_errors(errors: Mapping[int, Exception]) -> str | None:
    if not errors:
        return None
    smallest_size = min(errors)
    error = errors[smallest_size]
    return f"{_describe_sizes(list(errors))} left out; for {smallest_size} nodes, {type(error).__name__}: {error}"


def _best_active_count(bound_by_count: dict[int, float], nodes: int) -> int:
    """Return the number of active nodes with the lowest bound, or n if its bound is within `BOUND_TIE_FACTOR`."""
    lowest = min(bound_by_count, key=bound_by_count.__getitem__)
    if bound_by_count.get(nodes, inf) <= BOUND_TIE_FACTOR * bound_by_count[lowest]:
        return nodes
    return lowest


def _closed_form_active_count(nodes: int, family: str, ratio: float) -> int | None:
    """Solve sqrt(L r0 s^2 / (k T)) = (L^2 r0^2 c k^a s^2 / T^2)^(1/3) for k; ratio is T s^2 / (L r0)."""
    if family == "complete":
        return nodes
    if family not in MIXING_TIME_POWER_LAWS:
        return None
    c, a = MIXING_TIME_POWER_LAWS[family]
    k = (ratio / c**2) ** (1 / (3 + 2 * a))
    return int(np.clip(ceil(k), 1, nodes))
