"""The combinations of options that a request cannot have. All others combine.

A refusal is a condition that yields the option to blame, and the reason. The user sees the first one. In a reason,
``{max_degree}`` or ``{goal=training}`` becomes the command's flag or the argument in Python.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from topokit.kinds.failing import LinkLosses
from topokit.request.candidate_sources import sources_for
from topokit.request.model import SEQUENCE_WEIGHTS, Request, Scope, Search, Task, options_that_are_set

Refusals = Iterator[tuple[str, str]]

ONLY_OPTIMAL_WEIGHTS_REASON = "it only applies to optimal weights ({weights} sdp, fdla, fmmc or auto)"
NEEDS_NETWORK_REASON = "predicting seconds requires a network: pass {message_bytes}, and {network}"


def check_option_combinations(request: Request, *, plots: bool = False) -> None:
    """Raise `RefusedError` for the first refusal that applies. `plots` says whether the ranking is to be plotted.

    Examples
    --------
    >>> check_option_combinations(Request.of(8, edges=9))
    Traceback (most recent call last):
    topokit.request.caller.RefusedError: edges: it only applies with learn: add learn
    """
    # These generators run one after the other, and only up to the first refusal.
    refusals = chain(
        _added_edges_refusals(request),
        _exact_mean_refusals(request),
        _unused_option_refusals(request),
        _training_only_refusals(request, plots),
        _conflict_refusals(request),
        _time_prediction_refusals(request),
        _renumbering_refusals(request),
        _learn_refusals(request),
        # The last two depend on the links, which only a valid request may design.
        _exact_mean_link_refusals(request),
        _time_limit_refusals(request),
    )
    first = next(refusals, None)
    if first is not None:
        option, why = first
        raise request.caller.refusal(option, why)


def _added_edges_refusals(request: Request) -> Refusals:
    """Refuse what the search for added links cannot honour. It checks the graph itself."""
    if request.add_edges is None:
        return
    if request.links is None and request.topology is None:
        yield "add_edges", "it adds links to a graph: pass {graph} or {topology}"
    if request.links is not None and request.topology is not None:
        yield "topology", "{add_edges} adds links to one graph: omit {topology} or {graph}"
    for option in options_that_are_set(goal=request.goal, label_counts=request.label_counts):
        why = "{add_edges} maximizes the spectral gap, which depends on no goal and no data: add the links first"
        yield option, why + ", and then design for the saved schedule"
    for option in options_that_are_set(learn=request.learn, period=request.period, **request.edge_limits):
        yield option, "{add_edges} keeps the given links, and is a search of its own: omit this option"
    for option in options_that_are_set(
        objective=request.objective,
        fewest=request.fewest,
        message_bytes=request.message_bytes,
        network=request.network,
        place=request.place,
        keep=request.keep,
        active=request.active,
        max_weight=request.max_weight,
        no_self_loops=request.no_self_loops,
    ):
        yield option, "{add_edges} only maximizes the spectral gap: omit this option"
    if request.weights == "given":
        yield "weights", "'given' reads weights from a file, which has none for the new links: omit {weights}"
    if request.weights == "uniform":
        yield "weights", "uniform weights need a regular graph, which {add_edges} does not keep: choose other {weights}"
    if isinstance(request.link_failures, LinkLosses):
        yield "link_failures", "the new links have no loss rates: pass one probability for all links"


def _exact_mean_refusals(request: Request) -> Refusals:
    """Refuse the options that the exact mean cannot honour."""
    if request.goal != "exact-mean":
        return
    for option in options_that_are_set(
        weights=request.weights, active=request.active, learn=request.learn, place=request.place
    ):
        yield option, "{goal=exact-mean} chooses the rounds and their weights itself: omit this option"
    if request.rounds_per_step > 1:
        yield "rounds_per_step", "{goal=exact-mean} finds the rounds that a step needs: omit this option"
    if any(request.failures):
        why = "one lost message spoils the exact mean, and these links or nodes fail"
        why += ": pass {goal=training} or {goal=agreement}, which design for the failures"
        if request.is_measured:
            why += ", or {link_failures=0} to ignore the loss rates"
        yield "goal", why
    if request.network is not None or request.fewest == "seconds":
        why = "the exact mean is designed for few rounds, not for seconds: on a network, pass {goal=agreement}"
        yield "goal", why + ", whose ranking includes the exact mean along trees (tree-packing)"


def _exact_mean_link_refusals(request: Request) -> Refusals:
    """Refuse links on which the exact mean cannot be designed."""
    if request.goal != "exact-mean":
        return
    if request.form.scope is Scope.OWN_CHOICE:
        why = "the exact mean is designed on one fixed graph, and these links are not one"
        yield "goal", why + ": pass such a graph, or only the number of nodes"


def _unused_option_refusals(request: Request) -> Refusals:
    """Refuse an option that has no effect without another."""
    # Unknown names of topologies and weights raise an error here.
    is_named = request.entry is not None
    is_optimal = request.optimises
    if request.form.task is not Task.LEARN:
        for option in options_that_are_set(
            objective=request.objective, period=request.period, **request.edge_limits, workers=request.workers
        ):
            yield option, "it only applies with {learn}: add {learn}"
    yield from _topology_parameter_refusals(request, is_named)
    if request.weights is not None and not (is_named or request.links is not None or request.learn):
        yield "weights", "weights require a graph: pass {topology} or {graph}"
    if not is_optimal:
        for option in options_that_are_set(
            width=request.width,
            max_weight=request.max_weight,
            no_self_loops=request.no_self_loops,
            method=request.method,
        ):
            yield option, ONLY_OPTIMAL_WEIGHTS_REASON
    if request.pin and not request.renumbers:
        yield "pin", "it only applies when nodes are renumbered: pass {keep} or {place}"
    host_options = options_that_are_set(host_edges=request.host_edges, nodes_per_host=request.nodes_per_host)
    if request.network is None and len(host_options) == 1:
        yield host_options[0], "without a network, pass {host_edges} and {nodes_per_host} together"


def _topology_parameter_refusals(request: Request, is_named: bool) -> Refusals:
    """Refuse parameters without a topology, and an incomplete request to guess the active nodes."""
    if request.parameters and not is_named:
        yield "parameters", "parameters require a topology: pass {topology}"
    if request.active is not None and not is_named:
        yield "active", "only a topology has active nodes: pass {topology=teleportation}"
    if request.iterations is not None and request.active != "auto":
        yield "iterations", "it only serves to guess the active nodes: pass {active=auto} and {iterations} together"
    if request.active == "auto" and request.iterations is None:
        yield "active", "the guess depends on the length of the run: pass {active=auto} and {iterations} together"


def _training_only_refusals(request: Request, plots: bool) -> Refusals:
    """Refuse the options of a ranking for training in any other request."""
    if request.rounds_per_step > 1 and not request.form.for_training:
        yield "rounds_per_step", "only training has steps: pass {goal=training}"
    if plots and not request.form.for_training:
        yield "plot", "it only applies with {goal=training}; to draw a schedule, run `topokit plot`"


def _conflict_refusals(request: Request) -> Refusals:
    """Refuse two options that ask for different things."""
    if request.label_counts is not None and request.network is not None and (request.learn or request.place):
        why = "this search is either for the data or for a network: omit {network}"
        yield "label_counts", why + "; for both, pass {goal=training} and {step_seconds}"
    if request.form.for_training:
        for option in options_that_are_set(fewest=request.fewest, place=request.place, learn=request.learn):
            yield option, "{goal=training} already searches by a measure of its own: omit this option"
        if request.round_time is not None:
            yield "round_time", "{goal=training} predicts the seconds of whole steps: omit it, and pass {step_seconds}"
    if request.fewest is not None and request.learn:
        yield "fewest", "{learn} already searches by a measure of its own: omit this option"
    if request.entry is not None and request.learn:
        yield "learn", "{topology} already chooses the links: pass only one of them"
    if request.entry is not None and request.links is not None and not request.entry.takes_graph:
        yield (
            "graph",
            "only topologies such as matcha can be designed on a graph: omit {topology} or {graph}",
        )


def _time_prediction_refusals(request: Request) -> Refusals:
    """Refuse a prediction of seconds that lacks one of its inputs."""
    if request.network is None:
        by_seconds = options_that_are_set(fewest=request.fewest == "seconds", objective=request.objective == "seconds")
        for option in by_seconds + options_that_are_set(
            message_bytes=request.message_bytes, round_time=request.round_time
        ):
            yield option, NEEDS_NETWORK_REASON
        if request.place and request.label_counts is None:
            yield "place", NEEDS_NETWORK_REASON + "; to place the nodes for their data, pass {label_counts}"
    elif missing := _missing_time_inputs(request):
        yield "network", f"to predict the time, pass {' and '.join(missing)}"
    elif request.links is not None and request.links.rounds:
        yield "network", "designing for a network needs one graph, but these links change by round"
    if request.form.task is not Task.TRAINING_ON_NETWORK:
        for option in options_that_are_set(step_seconds=request.step_seconds, waiting=request.waiting != "mixer"):
            why = "to predict the time to a target loss, pass {goal=training}, {network} and {step_seconds}"
            yield option, why + "; to compare gossip with DDP and outer steps, run `topokit plan`"


def _missing_time_inputs(request: Request) -> list[str]:
    missing = []
    if request.message_bytes is None:
        missing.append("the size of the model as {message_bytes}")
    if request.step_seconds is None and request.form.task is Task.TRAINING_ON_NETWORK:
        missing.append("the time of a step as {step_seconds}")
    return missing


def _renumbering_refusals(request: Request) -> Refusals:
    """Refuse to renumber the nodes if something else depends on their numbers."""
    if request.keep is not None and request.place:
        yield "keep", "{place} also chooses the nodes' numbers: pass only one of them"
    if request.keep is not None and request.links is not None:
        yield "keep", "{graph} already decides which nodes are linked: pass only one of them"
    if request.keep is not None and request.label_counts is not None:
        yield "keep", "{label_counts} already ties the nodes to their data: pass only one of them"
    if request.keep is not None and request.network is not None and (request.learn or request.step_seconds is not None):
        yield "keep", "a search on a network designs links for specific hosts: omit {keep}"
    if request.place and request.form.search is Search.FOR_DATA:
        yield "place", "{learn} already chooses each node's links for its data: pass only one of them"
    for option in options_that_are_set(keep=request.keep, place=request.place):
        if request.packs_trees:
            yield option, "tree-packing is designed for specific hosts, so it cannot be renumbered: omit this option"
        if isinstance(request.link_failures, LinkLosses):
            yield option, "the loss rates of {link_failures} belong to specific links: pass only one of them"


def _learn_refusals(request: Request) -> Refusals:
    """Refuse what the search of `learn` does not support."""
    search = request.form.search
    if search is None:
        return
    if request.objective == "disagreement" and request.label_counts is None:
        yield "objective", "the disagreement depends on the nodes' data: pass {label_counts}"
    for option in options_that_are_set(max_weight=request.max_weight, no_self_loops=request.no_self_loops):
        yield option, "no search limits the weights: omit this option"
    if search in (Search.SEQUENCE, Search.FOR_SECONDS):
        for option in options_that_are_set(width=request.width, method=request.method):
            yield option, "it only applies when minimizing the SLEM of one graph: omit this option"
    if request.objective is not None and request.period is not None:
        yield "objective", "it only applies to one graph, but {period} asks for a sequence: pass only one of them"
    if search is Search.SEQUENCE:
        for option in options_that_are_set(**request.edge_limits, workers=request.workers):
            yield option, "a sequence of rounds has only the limit {max_degree}, and one worker: omit this option"
        if request.weights not in (None, *SEQUENCE_WEIGHTS):
            yield "weights", "a sequence supports only fmmc (nonnegative, the default) and fdla (weights of any sign)"
    if request.weights == "given":
        yield "weights", "'given' reads weights from a file, but a search finds new links: omit {weights}"
    if request.weights is not None and search is Search.FOR_DATA:
        yield "weights", "a graph for the data has its own weights: omit {weights}"
    if request.label_counts is not None and search is not Search.FOR_DATA and not request.place:
        why = "only the search for one graph with the least disagreement uses them"
        yield "label_counts", why + ": omit {period} and {objective}, or add {place}"
    if request.network is not None and request.period not in (None, "auto"):
        yield "period", "on a network the search chooses the period: pass auto"


def _time_limit_refusals(request: Request) -> Refusals:
    """Refuse a time limit if nothing would use it."""
    if request.time_limit is None or request.optimises or request.form.task is Task.LEARN or request.place:
        return
    if request.form.ranks and any(source.searches and not source.obstacle(request) for source in sources_for(request)):
        return
    where = "with {learn} or {place}, and in a ranking for {graph} or {label_counts}"
    yield "time_limit", f"{ONLY_OPTIMAL_WEIGHTS_REASON}, or to searches: {where}"
