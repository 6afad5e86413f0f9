"""Answer a request: check it, rank the candidates or design the user's choice, and assign the nodes to machines."""

from __future__ import annotations

from collections.abc import Callable, Set
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import ParamSpec, Unpack

import numpy as np

from topokit.building.designer import design
from topokit.building.facts import add_failures
from topokit.building.given_graphs import without_edge_values
from topokit.building.inputs import Reading, check_input_keywords
from topokit.building.source import ScheduleLike
from topokit.convergence.failures import DIVERGENCE_MESSAGE, diverges_under_failures
from topokit.errors import InputError, prefixing_errors
from topokit.graphs.attributes import is_weighted
from topokit.kinds.failing import LinkLosses
from topokit.learned import LearnedGraph
from topokit.network import Network
from topokit.network.losses import LinkFailuresLike
from topokit.network.steps import Waiting
from topokit.request.caller import Caller
from topokit.request.candidate_sources import sources_for
from topokit.request.chosen import check_degree_and_symmetry, design_chosen_schedule
from topokit.request.exact_mean import ExactMeanJudge, exact_mean_reference
from topokit.request.for_agreement import AgreementJudge
from topokit.request.given_links import notes_on_reading_links
from topokit.request.judge import Judge
from topokit.request.model import Goal, Request, Task
from topokit.request.new_links import AddedEdges, design_added_edges
from topokit.request.on_network import NetworkTrainingJudge
from topokit.request.placing import (
    assign_to_machines,
    pinned_nodes,
    place_for_label_counts,
    place_on_network,
    with_hosts,
)
from topokit.request.ranking import Candidate, Fewest, Recommendation
from topokit.request.refusals import check_option_combinations
from topokit.request.request_hashes import with_recipe_of_answer, with_recipes_of_candidates
from topokit.request.searches import learn_schedule
from topokit.request.training import TrainingJudge
from topokit.schedule import Schedule
from topokit.schedule.notes import was_interrupted
from topokit.skew import LabelCountsLike
from topokit.system.arguments import checks_keywords
from topokit.system.search import Tell
from topokit.system.threads import limit_blas_threads

__all__ = ["Answer", "Candidate", "Fewest", "NothingFitsError", "Recommendation", "answer", "recommend"]

P = ParamSpec("P")

JUDGE_BY_TASK: dict[Task, Callable[[Request], Judge]] = {
    Task.AGREEMENT: AgreementJudge,
    Task.TRAINING: TrainingJudge,
    Task.TRAINING_ON_NETWORK: NetworkTrainingJudge,
    Task.EXACT_MEAN: ExactMeanJudge,
}


def _accepts_nodes_as_size(function: Callable[P, Recommendation]) -> Callable[P, Recommendation]:
    """Accept ``recommend("grid", nodes=36)`` as other functions do, although the first parameter is called `nodes`."""

    @wraps(function)
    def call(*values: P.args, **named: P.kwargs) -> Recommendation:
        if len(values) == 1 and "nodes" in named:
            named["size"] = named.pop("nodes")
        return function(*values, **named)

    return call


@_accepts_nodes_as_size
@checks_keywords
def recommend(
    nodes: int | ScheduleLike | None = None,
    size: int | None = None,
    *,
    max_degree: int | None = None,
    undirected: bool = False,
    network: Network | None = None,
    message_bytes: str | float | None = None,
    seed: int = 0,
    fewest: Fewest | None = None,
    trees: bool = True,
    progress: Tell | None = None,
    link_failures: LinkFailuresLike | None = None,
    node_failures: float = 0.0,
    round_time: Callable[[Schedule], float] | None = None,
    goal: Goal | None = None,
    label_counts: LabelCountsLike | None = None,
    time_limit: float | None = None,
    step_seconds: str | float | None = None,
    waiting: Waiting = "mixer",
    rounds_per_step: int = 1,
    **reading: Unpack[Reading],
) -> Recommendation:
    """Rank the schedules that fit the limits, for a number of nodes or on the links that exist.

    Parameters
    ----------
    nodes : int, str, Path, graph, matrix or edges
        The number of nodes, at least 2, if any node can talk to any other. Otherwise the links that exist, as any graph
        that `topokit.as_schedule` reads. The candidates then use only these links, and carry the nodes' names.
    size : int, optional
        The number of nodes of a named graph, as in ``recommend("grid", 36)``.
    max_degree : int, optional
        Maximum number of messages that a node may send, and receive, per round.
    undirected : bool, default False
        If True, only topologies whose mixing matrices are all symmetric are ranked.
    network : Network, optional
        The network on which to predict seconds.
    message_bytes : str or float, optional
        The size of the model, and so of a message: a string such as ``"100MB"``, or bytes.
    seed : int, default 0
        Seed for the random topologies and for the search.
    fewest : {"rounds", "messages", "seconds"}, optional
        The metric to rank by. Default: seconds if a network is given, otherwise rounds on a graph, or else messages.
    trees : bool, default True
        Whether a ranking by seconds includes ``tree-packing``, designed for the network. If False, only gossip
        topologies are ranked.
    progress : callable, optional
        Called with the progress before each family of topologies is evaluated.
    link_failures : float, str, Path, DataFrame or array of shape (n, n), optional
        As in `topokit.with_failures`; by default, the graph's own rates. With failures of links or nodes, the ranking
        uses the expected squared error, and counts its rounds as `topokit.analyze` does.
    node_failures : float, default 0
        The probability that a node fails in a round.
    round_time : callable, optional
        Returns the seconds of a schedule's round on the network. By default, node k runs on the network's node k.
    goal : {"agreement", "training", "exact-mean"}, optional
        "training" ranks by `topokit.skew.steady_distance`, and returns a `TrainingRecommendation`. Without
        `max_degree`, it tries up to log2 n peers, or up to all given links, and recommends the number after which more
        hardly help. Named topologies have at most 32. "exact-mean" ranks the sequences whose product is proved to be
        the mean by their rounds, and returns an `ExactMeanRecommendation` with a lower bound. It needs reliable links.
        Default: "training" with `label_counts`, otherwise "agreement".
    label_counts : array_like, DataFrame, mapping, str or Path, optional
        Each node's samples per class (see `topokit.skew.as_label_counts`), matched to a graph's nodes by name. Without
        a graph, placed and learned graphs then compete too. They do not affect agreement.
    time_limit : float, default 60
        The seconds that the searches for label counts or on a graph share.
    step_seconds : str or float, optional
        The time of a step without communication, for training on a network. The result is a `NetworkRecommendation`,
        which ranks by the predicted time to a target loss. Its candidates use the links below several delays.
    waiting : {"mixer", "warm", "published"}
        How the time of a step on the network is predicted; see `topokit.network.seconds_per_step`.
    rounds_per_step : int, default 1
        Search and rank for training steps with this many rounds each. With several, the candidates' ``settings`` have
        this number and 8-bit messages, and predicted seconds take `message_bytes` as the size in float32.
    **reading
        The keywords ``directed``, ``header``, ``round_length`` and ``without`` of `topokit.as_schedule`.

    Returns
    -------
    Recommendation
        The candidates, best first. Ties are broken by fewer rounds, then fewer messages, exact averaging, symmetric
        matrices, and the shorter period. Up to 10 nodes, the result of a short search for sequences is included. The
        complete graph of more than three nodes comes last, because an all-reduce computes the same mean with 2(n-1)/n
        messages per node instead of n-1. That does not apply to a ranking by seconds, or on a graph.
        Above 1,000 nodes, a topology that is slow to measure is not ranked if a lower bound
        shows that it cannot win; its ``why`` says so. On a graph with reliable links, ``exact_mean`` is the result of
        that goal, as a reference.

    Raises
    ------
    InputError
        If there are fewer than 2 nodes, or the arguments do not fit together, such as a ranking by seconds without a
        network.
    GraphError
        If the given links do not connect all nodes.

    See Also
    --------
    topokit.design : Create the schedule of a named topology.
    topokit.compare : Compare several schedules in a table.
    topokit.plan : Rank training plans by their predicted time.
    topokit.steady_distance : The predicted distance between the models in training.

    Notes
    -----
    Label counts, loss rates and hosts are matched to a graph by name. Rows without names are refused if two orders are
    plausible, as when the graph's file lists gpu0, gpu2 and gpu1.

    The search on given links handles up to 2,000 nodes (1,000 for agreement). A node with many links needs more rounds,
    which lowers this limit: with one peer, a star may have 288 nodes.

    If a table of loss rates lists each direction, in rows or with ``--header source,target,delivery,delivery``, the two
    delivery rates multiply, and a pair that never delivers in one direction is no link. If that isolates nodes, the
    error prints the option ``--without`` that removes them.

    A match by position comes with a note, unless the names are numbered in order from 0 or 1, such as ``client_0``,
    ``client_1``. An edge list does not order named nodes, so their counts, rates and hosts need names. Likewise, a list
    of links does not order named hosts, so your graph needs their names. Hosts need no names if their order makes no
    difference.

    On given links, a candidate's ``settings`` for training include the drift correction, unless the labels are equal,
    every round averages exactly, or the correction is unstable on the schedule with its failures.

    Examples
    --------
    >>> recommend(16).best.name
    'one-peer-hypercube'
    >>> recommend(12, max_degree=2, undirected=True).best.label
    'base-3'
    >>> recommend(20, fewest="rounds", max_degree=1).best.label
    'euclid'
    >>> recommend(10, goal="training", max_degree=2).best.max_degree
    2
    >>> recommend("ring", 4, goal="training", max_degree=1).best.max_degree
    1
    >>> print(recommend("ring", 16, goal="exact-mean", max_degree=1))
    alternating-pairs is exact after 8 rounds, proved; no sequence is shorter within these limits: ...
    """
    request = Request.of(
        nodes,
        size,
        goal=goal,
        fewest=fewest,
        max_degree=max_degree,
        undirected=undirected,
        trees=trees,
        label_counts=label_counts,
        link_failures=link_failures,
        node_failures=node_failures,
        network=network,
        message_bytes=message_bytes,
        round_time=round_time,
        step_seconds=step_seconds,
        waiting=waiting,
        rounds_per_step=rounds_per_step,
        seed=seed,
        time_limit=time_limit,
        caller=Caller(status=progress),
        **check_input_keywords(reading),
    )
    if goal is None and not request.form.for_training:
        request = replace(request, goal="agreement")  # without a goal, links that fit the limits would not be ranked
    links = request.links
    if links is not None and not links.rounds and is_weighted(links.graph):
        request = replace(request, links=replace(links, graph=without_edge_values(links.as_one_graph(), links.name)))
    check_request(request)
    ranking = rank_candidates(request)
    if network is None:
        return ranking
    name_nodes = partial(with_hosts, network=network)
    return replace(ranking, candidates=tuple(candidate.edited(name_nodes) for candidate in ranking.candidates))


@dataclass(frozen=True)
class Answer:
    """The answer to a request.

    Attributes
    ----------
    ranking : Recommendation or None
        The ranking that the schedule won, unless the request chose a topology, weights or a search.
    search : LearnedGraph or None
        The result of a search for the one graph with the best gap.
    interrupted : bool
        Whether Ctrl-C ended a search, so that the schedule is the best so far.
    added : AddedEdges or None
        The result of a search for links to add.
    """

    schedule: Schedule
    ranking: Recommendation | None = None
    search: LearnedGraph | None = None
    interrupted: bool = False
    added: AddedEdges | None = None


class NothingFitsError(InputError):
    """No candidate fits the limits. The `ranking` says why."""

    ranking: Recommendation


def answer(request: Request, other_options: Set[str] = frozenset()) -> Answer:
    """Return the schedule that ``topokit design`` saves for a request. `other_options` are those only it has.

    Examples
    --------
    >>> answer(Request.of(6, learn=True, period="auto")).schedule.period
    3
    >>> answer(Request.of("ring", 8, max_degree=1)).schedule.period
    2
    """
    check_request(request, other_options)
    result = _place_nodes(_design_answer(request), request)
    if not result.interrupted:
        result = replace(result, schedule=with_recipe_of_answer(result.schedule, request))
    check_degree_and_symmetry(result.schedule, request)
    link_failures, node_failures = request.failures
    asks_for_failures = node_failures or (link_failures and not request.is_measured)
    if result.ranking is not None or not asks_for_failures:
        return result  # the schedule is meant for real links, and so simulates no failures
    if request.form.task is Task.LEARN:
        request.caller.note("the search assumed reliable links; the failures were added afterwards")
    failing = add_failures(result.schedule, link_failures, node_failures, request.seed)
    if diverges_under_failures(failing.rule):
        request.caller.note(DIVERGENCE_MESSAGE)
    return replace(result, schedule=failing, search=None)


def check_request(request: Request, other_options: Set[str] = frozenset()) -> None:
    """Refuse options that do not combine, before any time is spent on a search."""
    check_option_combinations(request, plots="plot" in other_options)
    pinned_nodes(request)
    if request.label_counts is not None and not (request.form.for_training or request.learn or request.place):
        goal = "the exact mean" if request.form.task is Task.EXACT_MEAN else "agreement"
        why = goal + " does not depend on {label_counts}; to use them, pass {goal=training}"
        request.caller.warn(request.caller.fill_in_option_names(why))


def rank_candidates(request: Request) -> Recommendation:
    """Rank the candidates of all sources that serve a request, by the measure of its goal."""
    _require_loss_rates(request)
    judge = JUDGE_BY_TASK[request.form.task](request)
    thread_limit = limit_blas_threads(request.nodes) if request.form.for_training else nullcontext()
    with thread_limit:
        for source in sources_for(request):
            why = source.obstacle(request)
            if why:
                judge.add(Candidate(source.name, {}, False, why))
                continue
            for candidate in source.candidates(judge):
                judge.add(candidate)
                del candidate  # free the schedule of a loser before the next one is built
    ranking = judge.build_ranking()
    if request.form.task is not Task.EXACT_MEAN:
        ranking = replace(ranking, exact_mean=exact_mean_reference(request))
    return with_recipes_of_candidates(ranking, request)


def _require_loss_rates(request: Request) -> None:
    """Raise an error if the links have their own loss rates, but one that a candidate may use has none."""
    losses = request.link_failures
    if isinstance(losses, LinkLosses) and request.graph is not None:
        losses.rates(*np.array(request.graph.edges).T)
    elif isinstance(losses, LinkLosses) and request.form.is_free:
        linked = np.ones((request.nodes,) * 2) if request.network is None else request.network.linked
        with prefixing_errors("without a graph, any two nodes may be linked"):
            losses.rates(*np.nonzero(np.triu(linked + linked.T, 1)))


def _design_answer(request: Request) -> Answer:
    caller = request.caller
    if request.add_edges:
        added = design_added_edges(request)
        return Answer(added.schedule, added=added)
    if request.learn:
        schedule, search = learn_schedule(request)
        return Answer(schedule, search=search)
    if not request.form.ranks:
        return Answer(design_chosen_schedule(request))
    if request.graph is not None and request.links is not None:
        for note in notes_on_reading_links(request.links):
            caller.note(f"{caller.origin('graph')}: {note}")
    ranking = rank_candidates(request)
    if ranking.best is None:
        error = NothingFitsError(ranking.sentence())
        error.ranking = ranking
        raise error
    # A ranking does not build a large complete graph.
    return Answer(ranking.best.schedule or design(ranking.best.name, request.nodes), ranking)


def _place_nodes(result: Answer, request: Request) -> Answer:
    """Place the nodes for their data or on the network, or so that they keep the links of an older schedule."""
    if request.place and request.label_counts is not None and not was_interrupted(result.schedule):
        # The schedule then describes the search for its placement.
        result = replace(result, schedule=place_for_label_counts(result.schedule, request), search=None)
    result = replace(result, interrupted=was_interrupted(result.schedule))
    if request.place and request.network is not None and not result.interrupted:
        schedule, placement = place_on_network(result.schedule, request)
        ranking = None if result.ranking is None else result.ranking.with_round_time(placement.seconds)
        result = Answer(schedule, ranking, result.search, placement.stopped == "interrupt")
    return replace(result, schedule=assign_to_machines(result.schedule, request))
