"""Register optimal weights as weightings: the smallest SLEM that the edges allow, with a proof.

`topokit.weights.optimal.optimal_weights` also returns the proof, and accepts constraints and a time limit. A graph that
is not connected or not simple raises `GraphError`.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial
from math import log
from typing import TYPE_CHECKING, Any, Literal

from topokit.convergence.consensus import worst_case_rounds
from topokit.errors import ConvergenceError, GraphError, InputError, describe_choices
from topokit.graphs.adjacency import GraphLike
from topokit.matrix import MixingMatrix
from topokit.registry import Optimised, weighting
from topokit.system.search import deadline_of, make_value_reporter
from topokit.text.answers import CONSENSUS_GOAL_TEXT
from topokit.weights import optimal
from topokit.weights.directed import balanced_weights

if TYPE_CHECKING:
    from topokit.weights.optimal import NetworkWeights, OptimalWeights

# prefer nonnegative weights if they need at most this many times the rounds of unconstrained weights
MAX_NONNEGATIVE_SLOWDOWN = 1.01
OPTION_DESCRIPTIONS = {
    "upper": "a bound on weights (--max-weight)",
    "self_loops": "disabling self-loops (--no-self-loops)",
    "width": "a certificate width (--width)",
    "method": "a method (--method)",
}


def check_option_names(options: Mapping[str, Any]) -> None:
    """Raise `InputError` for an option that no optimal weights have."""
    known = (*OPTION_DESCRIPTIONS, "time_limit", "progress", "network", "message_bytes")
    for name in options:
        if name not in known:
            intended_name = "upper" if name == "max_weight" else name  # the command line calls it --max-weight
            raise InputError(f"unknown weight option {name!r}; {describe_choices(intended_name, known)}")


def refuse_unknown_options(options: Mapping[str, Any], known: Collection[str], what: str) -> None:
    """Raise `InputError` for any option that is not in `known`. `what` names the weights in the message."""
    for name in options:
        if name not in known:
            raise InputError(
                f"{OPTION_DESCRIPTIONS.get(name, name)} applies only to minimising the SLEM of one graph, not to {what}"
            )


def describe_if_slower_than_balanced(graph: GraphLike, optimum: Optimised, name: str) -> str | None:
    """Return a warning if a directed graph needs more rounds with its optimal weights than with the default ones."""
    # The other methods give normal matrices, whose rounds follow from the norm that was minimised.
    if not isinstance(optimum, optimal.OptimalWeights) or optimum.method != "interior-point":
        return None
    problem = optimum.problem
    if not problem.directed:
        return None
    balanced = balanced_weights(graph)
    senders, receivers = problem.edges.T
    if problem.excess(balanced.to_dense()[receivers, senders]) > 1e-9:  # the user's bounds rule them out
        return None
    rounds = worst_case_rounds([optimum.matrix])
    balanced_rounds = worst_case_rounds([balanced])
    if rounds is None or balanced_rounds is None or rounds <= balanced_rounds:
        return None
    return (
        f"{name} weights need {rounds} rounds to {CONSENSUS_GOAL_TEXT}, but balanced weights only {balanced_rounds}: "
        f"on a directed graph, {name} minimizes the worst error after one round (beta); for fewer rounds, pass "
        '--weights balanced (in Python, weights="balanced")'
    )


def _optimise_weights(
    objective: Literal["fdla", "fmmc"], graph: GraphLike, **options: Any
) -> OptimalWeights | NetworkWeights:
    if "network" not in options:
        return optimal.optimal_weights(graph, objective, **options)
    known = {"network", "message_bytes", "time_limit", "progress"}
    refuse_unknown_options(options, known, "minimising the time on a network")
    options["progress"] = make_value_reporter(options.get("progress"), "{:.4g} s to reduce the error 1000-fold")
    return optimal.network_weights(graph, objective=objective, **options)


def _optimise_with_cvxpy(graph: GraphLike, method: str = "sdp", **options: Any) -> Optimised:
    if method not in ("sdp", "auto"):
        raise InputError(f"the weights sdp always use cvxpy; to choose the method {method}, use --weights fdla")
    if "network" in options:
        raise InputError("the weights sdp do not depend on a network; to minimise the time on it, use --weights fdla")
    return _optimise_weights("fdla", graph, method="sdp", **options)


def _optimise_preferring_nonnegative(graph: GraphLike, time_limit: float | None = None, **options: Any) -> Optimised:
    """Solve both problems, each in half of the time, and prefer the nonnegative weights if they are nearly as fast."""
    deadline = deadline_of(time_limit)
    time_per_solver = None if time_limit is None else time_limit / 2
    solver_options = {**options, "time_limit": time_per_solver}
    unconstrained = _optimise_weights("fdla", graph, **solver_options)
    if unconstrained.stopped == "interrupt" or unconstrained.slem < 1e-12:
        return unconstrained
    if unconstrained.lower == 0 and time.monotonic() > deadline:  # even weights without a solver took all the time
        return unconstrained
    try:
        nonnegative = _optimise_weights("fmmc", graph, **solver_options)
    except KeyboardInterrupt:
        return replace(unconstrained, stopped="interrupt")
    except (ConvergenceError, GraphError):  # nonnegative weights may fail where unconstrained ones succeed
        return unconstrained
    if _relative_cost(nonnegative, unconstrained, on_network="network" in options) <= MAX_NONNEGATIVE_SLOWDOWN:
        return nonnegative
    if nonnegative.stopped == "interrupt":
        return replace(unconstrained, stopped="interrupt")
    return unconstrained


def _relative_cost(
    result: OptimalWeights | NetworkWeights, baseline: OptimalWeights | NetworkWeights, *, on_network: bool
) -> float:
    """Return the ratio of the rounds (on a network: the seconds) that two results need to reach consensus."""
    if on_network:
        return result.seconds / baseline.seconds
    return log(baseline.slem) / log(result.slem)


@weighting(
    "fdla",
    summary="the smallest SLEM of all symmetric weights, with a certificate; weights may be negative",
    source="Xiao, Boyd 2004",
    exact=False,
    optimise=partial(_optimise_weights, "fdla"),
    sparse=True,
)
def fdla_weights(graph: GraphLike) -> MixingMatrix:
    """Return the symmetric weights with the smallest SLEM (fastest distributed linear averaging).

    Examples
    --------
    >>> import networkx as nx
    >>> fdla_weights(nx.path_graph(3)).to_dense().round(6) + 0
    array([[0.5, 0.5, 0. ],
           [0.5, 0. , 0.5],
           [0. , 0.5, 0.5]])
    """
    return _optimise_weights("fdla", graph).matrix


@weighting(
    "fmmc",
    summary="the smallest SLEM of nonnegative symmetric weights, with a certificate",
    source="Boyd, Diaconis, Xiao 2004",
    exact=False,
    optimise=partial(_optimise_weights, "fmmc"),
    sparse=True,
)
def fmmc_weights(graph: GraphLike) -> MixingMatrix:
    """Return the nonnegative symmetric weights with the smallest SLEM (fastest mixing Markov chain).

    The self weights are also nonnegative.

    Examples
    --------
    >>> import networkx as nx
    >>> from topokit.spectral import slem
    >>> round(slem(fmmc_weights(nx.star_graph(4))), 6)
    0.75
    """
    return _optimise_weights("fmmc", graph).matrix


@weighting(
    "auto",
    summary="fmmc if it needs at most 1 % more rounds than fdla, otherwise fdla",
    source="Xiao, Boyd 2004; Boyd, Diaconis, Xiao 2004",
    exact=False,
    optimise=_optimise_preferring_nonnegative,
    sparse=True,
)
def auto_weights(graph: GraphLike) -> MixingMatrix:
    """Return optimal weights, preferring nonnegative ones if they need at most 1 % more rounds.

    Nonnegative weights keep every value within the range of its neighbours' values, even if messages are late or lost.

    Examples
    --------
    >>> import networkx as nx
    >>> auto_weights(nx.cycle_graph(4)).to_dense()[0].round(6).tolist()
    [0.333333, 0.333333, 0.0, 0.333333]
    """
    return _optimise_preferring_nonnegative(graph).matrix


@weighting(
    "sdp",
    summary="the same optimum as fdla, from the semidefinite program (SDP) in cvxpy",
    source="Xiao, Boyd 2004",
    exact=False,
    optimise=_optimise_with_cvxpy,
    sparse=True,
)
def sdp_weights(graph: GraphLike) -> MixingMatrix:
    """Return the symmetric weights with the smallest SLEM, computed by cvxpy. `fdla_weights` is faster.

    Examples
    --------
    >>> import networkx as nx
    >>> sdp_weights(nx.cycle_graph(4)).to_dense()[0].round(4).tolist()
    [0.3333, 0.3333, 0.0, 0.3333]
    """
    return _optimise_with_cvxpy(graph).matrix
