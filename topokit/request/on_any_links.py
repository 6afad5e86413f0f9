"""The candidates if any node can talk to any other: families, exact sequences, trees, and graphs for the data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from math import inf, isnan
from typing import Any, NamedTuple

import numpy as np

from topokit.building.designer import design
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.lower_bounds import min_mean_degree
from topokit.convergence.message_cost import expected_rounds
from topokit.errors import ConvergenceError, GraphError, LinkError
from topokit.learned import Limits, learn_for_data, place_for_data
from topokit.learned.rounds.search import LEARNED_ROUNDS_NAME
from topokit.learned.schedules import sequence_schedule
from topokit.learned.sequences.sequences import learn_sequence
from topokit.network import Link
from topokit.registry import TOPOLOGIES, Topology
from topokit.request.for_agreement import MAX_PEERS, AgreementJudge
from topokit.request.judge import Judge
from topokit.request.model import Request
from topokit.request.ranking import LEARNED_SEQUENCE, Candidate, ranking_cost
from topokit.request.training import TrainingJudge
from topokit.schedule import Schedule
from topokit.spectral import DENSE_LIMIT
from topokit.system.sizes import RANKED_PERIOD_NONZEROS_LIMIT
from topokit.topologies.tree_packing import TREE_PACKING

MAX_RANKED_PERIOD = 200  # topologies with a longer period, in rounds, are not ranked
MAX_NODES_FOR_SEQUENCE_SEARCH = 10  # up to this size, the search for an exact sequence takes about a second
SEQUENCE_SEARCH_STEPS = 50  # number of moves in each chain of the search for exact sequences
# Above this many nodes, the complete graph is not built, because all its metrics are known.
MAX_NODES_TO_BUILD_COMPLETE = 300
MAX_NODES_TO_PLACE_ALL_EXACT = 64  # up to this many nodes, a placement is so fast that every exact sequence gets one
# The parameters that set a static graph's degree, and their smallest useful values. Degree 2 would be a ring.
MIN_DEGREE_PARAMETERS = {"degree": 3, "base": 2, "shifts": 1}


def _families_with_progress(judge: Judge) -> Iterator[Topology]:
    entries = [entry for entry in TOPOLOGIES.values() if entry.ranked]
    for number, entry in enumerate(entries, start=1):
        judge.report_progress(f"ranking {number} of {len(entries)}: {entry.name}")
        yield entry


def fastest_of_each_family(judge: AgreementJudge) -> Iterator[Candidate]:
    """Yield the member of each family that agrees fastest."""
    for entry in _families_with_progress(judge):
        yield judge.best_of(_family_candidates(judge, entry))


def shortest_exact_of_each_family(judge: AgreementJudge) -> Iterator[Candidate]:
    """Yield the best member of each family of sequences that can be exact, and the complete graph."""
    for entry in _families_with_progress(judge):
        if entry.name == "complete" or (entry.kind == "sequence" and entry.exact != "no"):
            yield judge.best_of(_family_candidates(judge, entry))


def _family_candidates(judge: AgreementJudge, entry: Topology) -> Iterator[Candidate]:
    """Yield the candidates of one topology family, one for each number of peers that is worth trying.

    If the family has a ``degree`` parameter, the largest feasible degree up to its default is used.
    """
    request = judge.request
    parameters: dict[str, Any] = {"seed": request.seed} if "seed" in entry.parameters else {}
    if "degree" in entry.parameters:
        default_degree = int(entry.parameters["degree"])
        highest_degree = min(default_degree, request.max_degree or default_degree)
        parameters["degree"] = default_degree
        for degree in range(highest_degree, 1, -1):
            if entry.obstacle(request.nodes, degree=degree) is None:
                parameters["degree"] = degree
                break
    if "peers" not in entry.parameters:
        yield _build_agreement_candidate(judge, entry, parameters)
        return
    min_peers = int(entry.parameters["peers"])
    max_peers = max(min_peers, min(MAX_PEERS, request.max_degree or MAX_PEERS))
    peer_counts = set(range(min_peers, max_peers + 1))
    if judge.fewest == "rounds":
        peer_counts.update(_fewest_peers_per_exact_period(judge, entry, min_peers))
    # On a network, a candidate can still turn out to need a missing link, so it must not rule out others.
    may_prune = judge.fewest == "messages" and request.network is None and request.nodes > DENSE_LIMIT
    messages_to_beat = inf
    for peers in sorted(peer_counts):
        variant = {**parameters, "peers": peers}
        has_reliable_rival = messages_to_beat < inf and not any(request.failures)
        if has_reliable_rival and _lower_bound_on_messages(judge, entry, variant) > messages_to_beat:
            continue  # a ranking shows only the best candidate of a family
        candidate = _build_agreement_candidate(judge, entry, variant)
        if candidate.ranked and may_prune:
            messages_to_beat = min(messages_to_beat, ranking_cost(candidate, "messages"))
        yield candidate


def _lower_bound_on_messages(judge: AgreementJudge, entry: Topology, parameters: Mapping[str, Any]) -> float:
    """Return a lower bound on the messages of a random topology without drawing its rounds, and 0 for others."""
    request = judge.request
    if entry.kind != "random" or entry.obstacle(request.nodes, **parameters) is not None:
        return 0
    contraction = design(entry.name, request.nodes, **parameters).claims.expected_contraction
    if contraction is None:
        return 0
    return (expected_rounds(contraction, ERROR_REDUCTION_FACTOR) or 0) * min_mean_degree(request.nodes, contraction)


def _fewest_peers_per_exact_period(judge: AgreementJudge, entry: Topology, min_peers: int) -> list[int]:
    """Return the numbers of peers to try when minimising rounds: the smallest for each achievable exact period.

    All-to-all exchanges are excluded.
    """
    request = judge.request
    peers_by_period: dict[int, int] = {}  # maps each period to the fewest peers that achieve it
    for peers in range(min_peers, min(request.nodes - 2, request.max_degree or request.nodes) + 1):
        if entry.obstacle(request.nodes, peers=peers) is None and entry.promise is not None:
            promise = entry.promise(request.nodes, peers=peers)
            if promise.exact and promise.period is not None:
                peers_by_period.setdefault(promise.period, peers)
    return list(peers_by_period.values())


def _build_agreement_candidate(judge: AgreementJudge, entry: Topology, parameters: dict[str, Any]) -> Candidate:
    """Build and evaluate one topology. It is not ranked if it does not exist or would take too long to evaluate."""
    request = judge.request
    name, other_parameters = _name_and_parameters(entry, parameters)
    obstacle = entry.obstacle(request.nodes, **parameters)
    if obstacle is not None:
        nearest_sizes = " or ".join(map(str, entry.nearest(request.nodes, **parameters)))
        if nearest_sizes:
            obstacle += f": use {nearest_sizes} nodes"
        return Candidate(name, other_parameters, False, obstacle)
    promise = None if entry.promise is None else entry.promise(request.nodes, **parameters)
    if promise is not None and promise.period is not None and promise.period > MAX_RANKED_PERIOD:
        return Candidate(name, other_parameters, False, f"its period of {promise.period} rounds is too long")
    if entry.name == "random-regular" and parameters["degree"] == 2 and request.nodes > DENSE_LIMIT:
        # Few such graphs are connected, so drawing one can take minutes.
        return Candidate(
            name, other_parameters, False, "not measured: it is a ring in random order, and mixes as slowly"
        )
    if entry.name == "complete" and request.nodes > MAX_NODES_TO_BUILD_COMPLETE:
        peers = request.nodes - 1  # the metrics are known without building the n(n - 1) messages
        candidate = Candidate(name, other_parameters, True, "", period=1, max_degree=peers, rounds=1, score=peers)
        return judge.apply_limits(replace(candidate, exact=True, contraction=0.0, symmetric=True))
    try:
        if promise is not None:
            RANKED_PERIOD_NONZEROS_LIMIT.check(promise.nonzeros(request.nodes))
        return judge.measure_rounds(name, other_parameters, design(name, request.nodes, **other_parameters))
    except (GraphError, ConvergenceError) as error:
        return Candidate(name, other_parameters, False, str(error))


def search_exact_sequence(judge: AgreementJudge) -> Iterator[Candidate]:
    """Yield the best result of a short search for exact sequences, which `topokit design --learn` reproduces."""
    nodes = judge.request.nodes
    seed = judge.request.seed
    candidates = []
    for degree in judge.peer_counts:
        judge.report_progress(f"searching for an exact sequence of degree {degree}")
        trial = learn_sequence(nodes, degree=degree, seed=seed, steps=SEQUENCE_SEARCH_STEPS)
        if trial.method == "search" and trial.exact:
            parameters = {"period": trial.period, "max_degree": degree, "seed": seed}
            # Search again with the options of the command, so that it gives the same rounds.
            sequence = learn_sequence(nodes, degree=degree, seed=seed, period=trial.period)
            candidates.append(judge.measure_rounds(LEARNED_SEQUENCE, parameters, sequence_schedule(sequence)))
    if candidates:
        yield judge.best_of(candidates)


def tree_packing_candidates(judge: Judge) -> Iterator[Candidate]:
    """Yield trees for the network, unless it is too large or is not connected by links in both directions."""
    request = judge.request
    if request.graph is not None:
        yield judge.try_build(TREE_PACKING, {}, partial(_pack_trees_on_given_links, request))
        return
    judge.report_progress("packing trees")
    try:
        schedule = design(TREE_PACKING, request.nodes, network=request.network, message_bytes=request.message_bytes)
    except (GraphError, LinkError) as error:
        yield Candidate(TREE_PACKING, {}, False, str(error))
    else:
        yield judge.measure(TREE_PACKING, {}, schedule)


def _pack_trees_on_given_links(request: Request) -> Schedule:
    """Design trees for the network, without its links that the graph lacks."""
    assert request.network is not None
    assert request.graph is not None
    pairs = np.array(request.graph.to_directed().edges)
    bandwidths, latencies = request.network.bare_link(*pairs.T)
    rows = zip(*pairs.T.tolist(), bandwidths.tolist(), latencies.tolist(), strict=True)
    links = tuple(Link(source, target, rate, delay) for source, target, rate, delay in rows if not isnan(rate))
    network = replace(request.network, links=links)
    return design(TREE_PACKING, request.nodes, network=network, message_bytes=request.message_bytes)


def best_for_training_of_each_family(judge: TrainingJudge) -> Iterator[Candidate]:
    """Yield each family's best candidate for training with each number of peers, or one that says why none fits."""
    for entry in _families_with_progress(judge):
        candidates = [
            _build_training_candidate(judge, entry, parameters) for parameters in _parameters_to_try(judge, entry)
        ]
        candidates.sort(key=judge.sort_key)
        # In reverse order, a better candidate replaces a worse one with as many peers.
        best_by_peers = {c.max_degree: c for c in reversed(candidates) if c.ranked}
        if best_by_peers:
            yield from best_by_peers.values()
        else:
            yield candidates[0]


def _parameters_to_try(judge: TrainingJudge, entry: Topology) -> list[dict[str, Any]]:
    """Return a family's parameters for each number of peers, or only the seed if no parameter sets the peers."""
    seed = judge.request.seed
    seed_parameter: dict[str, Any] = {}
    if seed and "seed" in entry.parameters:
        seed_parameter["seed"] = seed
    min_values: dict[str, Any] = MIN_DEGREE_PARAMETERS
    if entry.kind != "static":
        min_values = {"peers": entry.parameters.get("peers")}
    variants = []
    for name in entry.parameters:
        if name in min_values:
            variants += [{name: k} | seed_parameter for k in judge.peer_counts if k >= min_values[name]]
    return variants or [seed_parameter]


def _build_training_candidate(judge: TrainingJudge, entry: Topology, parameters: Mapping[str, Any]) -> Candidate:
    nodes = judge.request.nodes
    name, other_parameters = _name_and_parameters(entry, parameters)
    obstacle = entry.obstacle(nodes, **parameters)
    if obstacle is not None:
        return Candidate(name, other_parameters, False, obstacle)
    try:
        promise = None if entry.promise is None else entry.promise(nodes, **parameters)
        # Dense graphs take long to build. The factor allows for promises that are loose upper bounds.
        if promise is not None and (promise.mean_degree or promise.degree) > 2 * judge.most_peers:
            why = f"a node has up to {promise.degree} peers, more than the limit of {judge.most_peers}"
            return Candidate(name, other_parameters, False, why)
        return judge.measure(name, other_parameters, design(name, nodes, **other_parameters))
    except (GraphError, ConvergenceError) as error:
        return Candidate(name, other_parameters, False, str(error))


def _name_and_parameters(entry: Topology, parameters: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return a name such as ``base-3``, and the parameters that are not part of it."""
    in_name = None if entry.numbered is None else entry.numbered.parameter
    return entry.label(parameters), {key: value for key, value in parameters.items() if key != in_name}


class _DataSearch(NamedTuple):
    """A search that takes the label counts, and the name and parameters of its candidate."""

    name: str
    parameters: Mapping[str, Any]
    search: partial[Schedule]


def candidates_for_label_counts(judge: TrainingJudge) -> Iterator[Candidate]:
    """Yield for each number of peers the most promising periodic schedules after placing them, and a learned graph."""
    request = judge.request
    jobs: list[_DataSearch] = []
    for peers in judge.peer_counts:
        for named in _candidates_worth_placing(judge, peers):
            assert named.schedule is not None
            jobs.append(_DataSearch(f"placed {named.name}", named.parameters, partial(place_for_data, named.schedule)))
        if 1 < peers < request.nodes - 1:
            learn = partial(learn_for_data, Limits(request.nodes, peers), undirected=request.undirected, restarts=1)
            jobs.append(_DataSearch("learned", {"degree": peers}, learn))
    for done, job in enumerate(jobs):
        seconds = judge.share_of_time_left(1 / (len(jobs) - done))
        build = partial(job.search, request.label_counts, seed=request.seed, time_limit=seconds)
        yield judge.try_build(job.name, job.parameters, build)


def _candidates_worth_placing(judge: TrainingJudge, peers: int) -> list[Candidate]:
    """Return the best named periodic schedule, and the exact ones, whose distance depends most on the rows' order."""
    named = (
        c for c in judge.candidates if c.ranked and c.period and c.max_degree == peers and c.name != LEARNED_ROUNDS_NAME
    )
    periodic = sorted(named, key=judge.sort_key)
    exact = [c for c in periodic[1:] if c.exact and judge.request.nodes <= MAX_NODES_TO_PLACE_ALL_EXACT]
    return [c for c in periodic[:1] + exact if c.steady_distance]
