"""The combinations of options that a request cannot have. All others combine.

A refusal is a condition that yields the option to blame, and the reason. The user sees the first one. In a reason,
``{max_degree}`` or ``{goal=training}`` becomes the command's flag or the argument in Python.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from topokit.kinds.link_losses import LinkLosses
from topokit.request.model import SEQUENCE_WEIGHTS, Request, Scope, Search, Task
from topokit.request.options import passed
from topokit.request.sources import sources_for

Refusals = Iterator[tuple[str, str]]

ONLY_OPTIMAL = "it only applies to optimal weights ({weights} sdp, fdla, fmmc or auto)"
NO_NETWORK = "predicting seconds requires a network: pass {message_bytes}, and {network}"


def refuse_misfits(request: Request, *, plots: bool = False) -> None:
    """Raise `RefusedError` for the first refusal that applies. `plots` says whether the ranking is to be plotted.

    Examples
    --------
    >>> refuse_misfits(Request.of(8, edges=9))
    Traceback (most recent call last):
    topokit.request.caller.RefusedError: edges: it only applies with learn: add learn
    """
    groups = (
        _exact_mean(request),
        _without_effect(request),
        _only_for_training(request, plots),
        _conflicts(request),
        _seconds(request),
        _renumbering(request),
    )
    # The last two depend on the links, which only a valid request may design.
    for option, why in chain(*groups, _learning(request), _links_for_exact_mean(request), _time_limit(request)):
        raise request.caller.refusal(option, why)


def _exact_mean(r: Request) -> Refusals:
    """Refuse the options that the exact mean cannot honour."""
    if r.goal != "exact-mean":
        return
    for option in passed(weights=r.weights, active=r.active, learn=r.learn, place=r.place):
        yield option, "{goal=exact-mean} chooses the rounds and their weights itself: omit this option"
    if r.rounds_per_step > 1:
        yield "rounds_per_step", "{goal=exact-mean} finds the rounds that a step needs: omit this option"
    if any(r.failures):
        why = "one lost message spoils the exact mean, and these links or nodes fail"
        why += ": pass {goal=training} or {goal=agreement}, which design for the failures"
        if r.is_measured:
            why += ", or {link_failures=0} to ignore the loss rates"
        yield "goal", why
    if r.network is not None or r.fewest == "seconds":
        why = "the exact mean is designed for few rounds, not for seconds: on a network, pass {goal=agreement}"
        yield "goal", why + ", whose ranking includes the exact mean along trees (tree-packing)"


def _links_for_exact_mean(r: Request) -> Refusals:
    """Refuse links on which the exact mean cannot be designed."""
    if r.goal != "exact-mean":
        return
    if r.form.scope is Scope.OWN_CHOICE:
        why = "the exact mean is designed on one fixed graph, and these links are not one"
        yield "goal", why + ": pass such a graph, or only the number of nodes"
    if r.graph is not None and r.graph.is_directed():
        one_way = next(edge for edge in r.graph.edges if not r.graph.has_edge(*edge[::-1]))
        names = [str(r.graph.nodes[node].get("label", node)) for node in reversed(one_way)]
        why = "the exact mean needs links that go both ways, but there is none back from " + " to ".join(names)
        yield "goal", why + ": pass only the two-way links, or {goal=agreement}, or {weights=push-sum} without a goal"


def _without_effect(r: Request) -> Refusals:
    """Refuse an option that has no effect without another."""
    is_named, is_optimal = r.entry is not None, r.optimises  # unknown names raise an error here
    if not r.learn:
        for option in passed(objective=r.objective, period=r.period, **r.edge_limits, workers=r.workers):
            yield option, "it only applies with {learn}: add {learn}"
    yield from _topology_parameters(r, is_named)
    if r.weights is not None and not (is_named or r.links is not None or r.learn):
        yield "weights", "weights require a graph: pass {topology} or {graph}"
    if not is_optimal:
        for option in passed(width=r.width, max_weight=r.max_weight, no_self_loops=r.no_self_loops, method=r.method):
            yield option, ONLY_OPTIMAL
    if r.pin and not r.renumbers:
        yield "pin", "it only applies when nodes are renumbered: pass {keep} or {place}"
    if r.network is None and len(hosts := passed(host_edges=r.host_edges, nodes_per_host=r.nodes_per_host)) == 1:
        yield hosts[0], "without a network, pass {host_edges} and {nodes_per_host} together"


def _topology_parameters(r: Request, is_named: bool) -> Refusals:
    """Refuse parameters without a topology, and an incomplete request to guess the active nodes."""
    if r.parameters and not is_named:
        yield "parameters", "parameters require a topology: pass {topology}"
    if r.active is not None and not is_named:
        yield "active", "only a topology has active nodes: pass {topology=teleportation}"
    if r.iterations is not None and r.active != "auto":
        yield "iterations", "it only serves to guess the active nodes: pass {active=auto} and {iterations} together"
    if r.active == "auto" and r.iterations is None:
        yield "active", "the guess depends on the length of the run: pass {active=auto} and {iterations} together"


def _only_for_training(r: Request, plots: bool) -> Refusals:
    """Refuse the options of a ranking for training in any other request."""
    if r.rounds_per_step > 1 and not r.form.for_training:
        yield "rounds_per_step", "only training has steps: pass {goal=training}"
    if plots and not r.form.for_training:
        yield "plot", "it only applies with {goal=training}; to draw a schedule, run `topokit plot`"


def _conflicts(r: Request) -> Refusals:
    """Refuse two options that ask for different things."""
    if r.label_counts is not None and r.network is not None and (r.learn or r.place):
        why = "this search is either for the data or for a network: omit {network}"
        yield "label_counts", why + "; for both, pass {goal=training} and {step_seconds}"
    if r.form.for_training:
        for option in passed(fewest=r.fewest, place=r.place, learn=r.learn):
            yield option, "{goal=training} already searches by a measure of its own: omit this option"
        if r.round_time is not None:
            yield "round_time", "{goal=training} predicts the seconds of whole steps: omit it, and pass {step_seconds}"
    if r.fewest is not None and r.learn:
        yield "fewest", "{learn} already searches by a measure of its own: omit this option"
    if r.entry is not None and r.learn:
        yield "learn", "{topology} already chooses the links: pass only one of them"
    if r.entry is not None and r.links is not None and not r.entry.takes_graph:
        yield (
            "graph",
            "only topologies such as matcha can be designed on a graph: omit {topology} or {graph}",
        )


def _seconds(r: Request) -> Refusals:
    """Refuse a prediction of seconds that lacks one of its inputs."""
    if r.network is None:
        by_seconds = passed(fewest=r.fewest == "seconds", objective=r.objective == "seconds")
        for option in by_seconds + passed(message_bytes=r.message_bytes, round_time=r.round_time):
            yield option, NO_NETWORK
        if r.place and r.label_counts is None:
            yield "place", NO_NETWORK + "; to place the nodes for their data, pass {label_counts}"
    elif r.message_bytes is None:
        yield "network", "predicting seconds requires the size of the model: pass {message_bytes}"
    elif r.links is not None and r.links.rounds:
        yield "network", "designing for a network needs one graph, but these links change by round"
    if r.form.task is not Task.TRAINING_ON_NETWORK:
        for option in passed(step_seconds=r.step_seconds, waiting=r.waiting != "mixer"):
            yield option, "to predict the time to a target loss, pass {goal=training}, {network} and {step_seconds}"
    elif r.step_seconds is None:
        yield "network", "to predict the time to a target loss, pass the time of a step as {step_seconds}"


def _renumbering(r: Request) -> Refusals:
    """Refuse to renumber the nodes if something else depends on their numbers."""
    if r.keep is not None and r.place:
        yield "keep", "{place} also chooses the nodes' numbers: pass only one of them"
    if r.keep is not None and r.links is not None:
        yield "keep", "{graph} already decides which nodes are linked: pass only one of them"
    if r.keep is not None and r.label_counts is not None:
        yield "keep", "{label_counts} already ties the nodes to their data: pass only one of them"
    if r.keep is not None and r.network is not None and (r.learn or r.step_seconds is not None):
        yield "keep", "a search on a network designs links for specific hosts: omit {keep}"
    if r.place and r.form.search is Search.FOR_DATA:
        yield "place", "{learn} already chooses each node's links for its data: pass only one of them"
    for option in passed(keep=r.keep, place=r.place):
        if r.packs_trees:
            yield option, "tree-packing is designed for specific hosts, so it cannot be renumbered: omit this option"
        if isinstance(r.link_failures, LinkLosses):
            yield option, "the loss rates of {link_failures} belong to specific links: pass only one of them"


def _learning(r: Request) -> Refusals:
    """Refuse what the search of `learn` does not support."""
    if (search := r.form.search) is None:
        return
    if r.objective == "disagreement" and r.label_counts is None:
        yield "objective", "the disagreement depends on the nodes' data: pass {label_counts}"
    for option in passed(max_weight=r.max_weight, no_self_loops=r.no_self_loops):
        yield option, "no search limits the weights: omit this option"
    if search in (Search.SEQUENCE, Search.FOR_SECONDS):
        for option in passed(width=r.width, method=r.method):
            yield option, "it only applies when minimizing the SLEM of one graph: omit this option"
    if r.objective is not None and r.period is not None:
        yield "objective", "it only applies to one graph, but {period} asks for a sequence: pass only one of them"
    if search is Search.SEQUENCE:
        for option in passed(**r.edge_limits, workers=r.workers):
            yield option, "a sequence of rounds has only the limit {max_degree}, and one worker: omit this option"
        if r.weights not in (None, *SEQUENCE_WEIGHTS):
            yield "weights", "a sequence supports only fmmc (nonnegative, the default) and fdla (weights of any sign)"
    if r.weights == "given":
        yield "weights", "'given' reads weights from a file, but a search finds new links: omit {weights}"
    if r.weights is not None and search is Search.FOR_DATA:
        yield "weights", "a graph for the data has its own weights: omit {weights}"
    if r.label_counts is not None and search is not Search.FOR_DATA and not r.place:
        why = "only the search for one graph with the least disagreement uses them"
        yield "label_counts", why + ": omit {period} and {objective}, or add {place}"
    if r.network is not None and r.period not in (None, "auto"):
        yield "period", "on a network the search chooses the period: pass auto"


def _time_limit(r: Request) -> Refusals:
    """Refuse a time limit if nothing would use it."""
    if r.time_limit is None or r.optimises or r.learn or r.place:
        return
    if not (r.form.ranks and any(source.searches and not source.obstacle(r) for source in sources_for(r))):
        where = "with {learn} or {place}, and in a ranking for {graph} or {label_counts}"
        yield "time_limit", f"{ONLY_OPTIMAL}, or to searches: {where}"
