"""The combinations of options that a request cannot have. All others combine."""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from topokit.errors import InputError
from topokit.request.caller import Caller


class RefusedError(InputError):
    """An option of a request does not fit the others."""

    def __init__(self, option: str, why: str) -> None:
        super().__init__(option, why)
        self.option, self.why = option, why

    def __str__(self) -> str:
        return f"{self.option}: {self.why}"


class Refusal(NamedTuple):
    """A request is refused if it has one of the `cases`, and none of the cases in `unless`.

    Commas separate the cases, and each case lists facts that all hold; see `Request.facts`. The message begins with the
    first fact of the case, and ``{other}`` stands for the second.
    """

    cases: str
    unless: str
    why: str


NETWORK = "network message_bytes"
NO_NETWORK = "predicting seconds requires a network: pass {message_bytes}, and {network}"
ONE_WAY_TO_NUMBER = (
    "keep place, keep graph, keep label_counts, keep topology=tree-packing, keep learn network, "
    "place topology=tree-packing, place learn for-data, "
    "keep step_seconds, keep link_failures own-rates, place link_failures own-rates"
)
NOT_IN_THIS_SEARCH = (
    "max_weight learn, no_self_loops learn, width sequence, method sequence, width for-seconds, method for-seconds, "
    "objective period, edges sequence, min_edges sequence, host_edges sequence, workers sequence"
)
REFUSALS = (
    # An option has no effect without another.
    Refusal(
        "objective, period, edges, min_edges, host_edges, workers", "learn", "it only applies with {learn}: add {learn}"
    ),
    Refusal("parameters, active", "topology", "parameters require a topology: pass {topology}"),
    Refusal(
        "iterations, active=auto",
        "iterations active=auto",
        "pass {active=auto} and {iterations}, the length of the run, together",
    ),
    Refusal("weights", "topology, graph, learn", "weights require a graph: pass {topology} or {graph}"),
    Refusal(
        "width, max_weight, no_self_loops, method",
        "optimal",
        "it only applies to optimal weights ({weights} sdp, fdla, fmmc or auto)",
    ),
    Refusal(
        "time_limit",
        "optimal, learn, place, searching",
        "it only applies to optimal weights ({weights} sdp, fdla, fmmc or auto), or to searches: with {learn} or "
        "{place}, and in a ranking for {graph} or {label_counts}",
    ),
    Refusal("pin", "keep, place", "it only applies when nodes are renumbered: pass {keep} or {place}"),
    Refusal(
        "host_edges, nodes_per_host",
        "host_edges nodes_per_host, network",
        "without a network, pass {host_edges} and {nodes_per_host} together",
    ),
    Refusal(
        "objective=disagreement", "label_counts", "the disagreement depends on the nodes' data: pass {label_counts}"
    ),
    Refusal("plot", "goal=training", "it only applies with {goal=training}; to draw a schedule, run `topokit plot`"),
    # Two options ask for different things.
    Refusal(
        "label_counts network learn, label_counts network place, round_time goal=training",
        "",
        "this search is either for the data or for a network: omit {other}; for both, pass {goal=training} and "
        "{step_seconds}",
    ),
    Refusal("fewest=seconds, objective=seconds, message_bytes, network, round_time", NETWORK, NO_NETWORK),
    Refusal(
        "step_seconds, waiting=warm, waiting=published, network goal=training",
        "goal=training network step_seconds",
        "to predict the time to a target loss, pass {goal=training}, {network} and {step_seconds} together",
    ),
    Refusal("place", "network, label_counts", NO_NETWORK + "; to place the nodes for their data, pass {label_counts}"),
    Refusal(
        "fewest goal=training, place goal=training, learn goal=training, fewest learn",
        "",
        "{other} already searches by a measure of its own: omit this option",
    ),
    Refusal(
        "learn topology, graph topology own-links",
        "",
        "{other} already chooses the links: pass only one of them; only topologies such as matcha can be designed on "
        "a graph",
    ),
    Refusal(ONE_WAY_TO_NUMBER, "", "{other} already decides which nodes are linked: pass only one of them"),
    Refusal("network changing-links", "", "designing for a network needs one graph, but these links change by round"),
    # The searches of `learn` support different options.
    Refusal(
        NOT_IN_THIS_SEARCH,
        "",
        "this search does not support it, so omit it: no search limits the weights, a sequence of rounds has only the "
        "limit {max_degree}, and the solver's options apply only when minimizing the SLEM of one graph",
    ),
    Refusal(
        "weights=given learn, weights other-weights sequence, weights for-data",
        "",
        "omit {weights}: a sequence supports only fmmc (nonnegative weights, the default) and fdla "
        "(weights of any sign), a graph for the data has its own, and 'given' reads weights from a file",
    ),
    Refusal(
        "label_counts learn",
        "for-data, place",
        "only the search for one graph with the least disagreement uses them: omit {period} and {objective}, or add "
        "{place}",
    ),
    Refusal("period network", "period=auto", "on a network the search chooses the period: pass auto"),
    # With --step-time, but not for training, the command is `topokit plan`.
    # It names the first option of only one of them `design` or `task`.
    Refusal(
        "step_time design",
        "",
        "it ranks complete training plans, so omit {other}; you can then pass it with the plan's {topology}",
    ),
    Refusal("task", "step_time", "it only applies to training plans: run `topokit plan`"),
)


def refuse_misfits(facts: Set[str], caller: Caller) -> None:
    """Raise `RefusedError` for the first refusal that applies.

    Examples
    --------
    >>> refuse_misfits({"edges"}, Caller())
    Traceback (most recent call last):
    topokit.request.refusals.RefusedError: edges: it only applies with learn: add learn
    """
    for cases, unless, why in REFUSALS:
        case = _holding(cases, facts)
        if case and not _holding(unless, facts):
            other = "{" + case[1] + "}" if case[1:] else ""
            raise RefusedError(caller.name(case[0].partition("=")[0]), caller.spelled(why.replace("{other}", other)))


def _holding(cases: str, facts: Set[str]) -> list[str]:
    """Return the first case whose facts all hold, or an empty list."""
    return next((case for case in map(str.split, cases.split(",")) if facts >= set(case)), [])
