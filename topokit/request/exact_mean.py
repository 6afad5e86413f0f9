"""The ranking for the exact mean: the shortest sequences whose product is proved to be the mean."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.building.designer import design
from topokit.convergence.message_cost import messages_of_busiest_node
from topokit.errors import GraphError, count
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.graphs.message_lists import require_connected
from topokit.graphs.products import cartesian_factors
from topokit.learned.exact_mean.broadcast import find_broadcast, find_one_way_broadcast
from topokit.learned.exact_mean.known import (
    ALTERNATING_PAIRS_NAME,
    FACTOR_MEANS_NAME,
    HOPS_NAME,
    MATRIX_POWERS_NAME,
    MERGED_GROUPS_NAME,
    TREE_MEAN_NAME,
    alternating_pairs_schedule,
    exact_schedule,
    factor_means_schedule,
    find_hops,
    find_matrix_powers,
    is_even_ring,
    tree_mean_schedule,
    uses_only_links,
)
from topokit.learned.exact_mean.merging import find_merging_rounds
from topokit.learned.exact_mean.round_bounds import LowerBound, bound_from_peers, bounds_from_cut_nodes, eccentricities
from topokit.matrix import Graph, IntArray, MixingMatrix
from topokit.network import Network
from topokit.request.for_agreement import AgreementJudge
from topokit.request.model import Request, Task
from topokit.request.on_any_links import (
    MAX_NODES_FOR_SEQUENCE_SEARCH,
    search_exact_sequence,
    shortest_exact_of_each_family,
)
from topokit.request.ranking import Candidate, Recommendation, candidate_from_schedule, why_outside_limits
from topokit.request.training_settings import training_keywords
from topokit.schedule import Schedule
from topokit.schedule.model import with_period_as_step
from topokit.system.sizes import EXACT_MEAN_SIZE_LIMIT
from topokit.topologies.base_k import base_graph
from topokit.topologies.euclid import euclid_sequence

HYPERCUBE = "one-peer-hypercube"
WITHIN_LIMITS = "within these limits"
# Up to these sizes, families are built to see whether a graph has their links.
MAX_NODES_FOR_FAMILIES = 4096
MAX_BASE_PEERS = 4


@dataclass(frozen=True, kw_only=True)
class ExactMeanRecommendation(Recommendation):
    """A ranking of sequences whose product is the mean. A candidate's ``settings`` run one period in every step.

    To train with Adam on different labels, add ``correct_drift=True`` to them.

    On given links, factors, merged groups and known sequences are listed only if they save rounds over the tree, and
    not with ``fewest="messages"``. Their weights are nonnegative fractions.

    Attributes
    ----------
    lower_bound : LowerBound
        The ``rounds`` below which no sequence within the limits gives the mean, and the ``reason``. For a number of
        nodes without a limit on the peers, it holds for as many peers as the best candidate has.
    bound_condition : str
        The sequences for which the bound holds, in words.
    """

    lower_bound: LowerBound
    bound_condition: str = WITHIN_LIMITS

    @property
    def reaches_bound(self) -> bool:
        """Whether the best candidate is proved to have the fewest rounds."""
        return self.best is not None and self.best.rounds == self.lower_bound.rounds

    def bound_sentence(self) -> str:
        """Return one sentence with the lower bound and its reason."""
        claim = f"every sequence needs at least {count(self.lower_bound.rounds, 'round')}"
        if self.reaches_bound:
            claim = "no sequence is shorter"
        return f"{claim} {self.bound_condition}: {self.lower_bound.reason}"

    def sentence(self) -> str:
        """Return one sentence that names the best sequence, its rounds and the lower bound."""
        if self.best is None:
            return super().sentence()
        return f"{self.best.label} is {self.best.why}; {self.bound_sentence()}"


class ExactMeanJudge(AgreementJudge):
    """Ranks the sequences that are proved to be exact by their rounds, or by their messages.

    In a request with another goal, it finds the reference: only the links and the limit on the peers then apply.
    """

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        self.fewest = "rounds"
        self.needs_symmetry = False
        if request.form.task is Task.EXACT_MEAN:
            self.fewest = request.fewest or "rounds"
            self.needs_symmetry = request.undirected
        self.max_peers = min(request.max_degree or request.possible_peers, request.possible_peers)
        if request.graph is not None:
            require_connected(request.graph)

    def for_part(self, what: int | Graph) -> ExactMeanJudge:
        """Return a judge with the same limits for a part of the graph, or for a number of nodes that are all linked."""
        request = Request.of(
            what, goal="exact-mean", max_degree=self.max_peers, undirected=self.needs_symmetry, seed=self.request.seed
        )
        return ExactMeanJudge(request)

    def with_symmetry(self) -> ExactMeanJudge:
        """Return a copy that accepts only symmetric rounds."""
        judge = copy(self)
        judge.needs_symmetry = True
        return judge

    @property
    def graph(self) -> Graph:
        """The given links."""
        assert self.request.graph is not None
        return self.request.graph

    @cached_property
    def adjacency(self) -> sparse.csr_array:
        """The adjacency matrix of the given links."""
        return adjacency_of_edges(self.request.nodes, np.array(self.graph.edges), directed=self.graph.is_directed())

    @cached_property
    def eccentricity(self) -> IntArray:
        """Each node's distance to the farthest node on the given links."""
        return eccentricities(self.adjacency)

    @cached_property
    def lower_bound_on_links(self) -> LowerBound:
        """The largest lower bound on the given links. Raises `GraphError` if so many rounds are too large to store."""
        nodes = self.request.nodes
        bounds = [bound_from_peers(nodes, self.max_peers)]
        if not self.graph.is_directed():
            bounds += bounds_from_cut_nodes(self.graph, self.adjacency, self.max_peers)
        # The diameter takes longest to compute, and is at least the eccentricity of one node.
        min_rounds = max(eccentricities(self.adjacency, first=1)[0], *(bound.rounds for bound in bounds))
        EXACT_MEAN_SIZE_LIMIT.check(nodes * min_rounds)
        diameter = int(self.eccentricity.max())
        bounds.insert(0, LowerBound(diameter, f"the graph's diameter is {diameter}"))
        return max(bounds, key=lambda bound: bound.rounds)

    def measure_rounds(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule, with the rounds and the messages of one period."""
        candidate = candidate_from_schedule(name, parameters, schedule)
        period = schedule.period
        rule = schedule.rule
        if period is not None and candidate.exact:
            messages = sum(map(rule.messages, range(period))) / period / schedule.nodes
            candidate = replace(
                candidate, rounds=period, score=messages_of_busiest_node(rule, period), messages_per_round=messages
            )
            candidate = replace(candidate, settings={"rounds_per_step": period}).edited(with_period_as_step)
        return self.apply_limits(candidate)

    def add_seconds(self, candidate: Candidate) -> Candidate:
        """Return the candidate without seconds, which this ranking does not predict."""
        return candidate

    def apply_limits(self, candidate: Candidate) -> Candidate:
        """Rank a candidate only if it is proved to be exact, and fits the limits."""
        why_excluded = self._why_excluded(candidate)
        if why_excluded is not None:
            return replace(candidate, ranked=False, why=why_excluded, rounds=None, score=None)
        if self.is_all_to_all(candidate):
            return replace(candidate, why=self.describe_convergence(candidate))
        is_unchecked = candidate.schedule is not None and "exact_averaging" in candidate.schedule.unchecked
        proof = "by construction" if is_unchecked else "proved"
        return replace(candidate, why=f"exact after {count(candidate.period or 0, 'round')}, {proof}")

    def _why_excluded(self, candidate: Candidate) -> str | None:
        request = self.request
        if candidate.exact is False:
            return "not exact"
        if candidate.exact is None:
            return "not proved to be exact"
        if candidate.schedule is not None and candidate.schedule.copies > 1:
            return why_outside_limits(candidate, None, undirected=False)
        if self.needs_symmetry and not candidate.symmetric:
            return request.caller.fill_in_option_names("its rounds are not symmetric, which {undirected} requires")
        # Single rounds may be row-stochastic, which would be refused if the schedule were passed.
        return why_outside_limits(replace(candidate, schedule=None), request.max_degree, undirected=False)

    def build_ranking(self) -> ExactMeanRecommendation:
        """Rank the candidates that were added, and bound the rounds of all others."""
        request = self.request
        condition = WITHIN_LIMITS
        if request.form.is_free:
            peers = self.max_peers
            if peers == request.possible_peers and self.leader is not None:  # all-to-all is ranked last
                peers = self.leader.max_degree or peers
                condition = "without more peers"
            bound = bound_from_peers(request.nodes, peers, symmetric=self.needs_symmetry)
        else:
            bound = self.lower_bound_on_links
            if request.max_degree is None:
                condition = "on these links"
        return ExactMeanRecommendation(
            request.nodes,
            tuple(self.candidates),
            fewest=self.fewest,
            on_links=not request.form.is_free,
            lower_bound=bound,
            bound_condition=condition,
        )


def exact_candidates_on_links(judge: ExactMeanJudge, *, is_factor: bool = False) -> list[Candidate]:
    """Return the basic constructions, and those others that need fewer rounds. So a tie goes to a basic one."""
    bound = judge.lower_bound_on_links.rounds
    storable_rounds = int(EXACT_MEAN_SIZE_LIMIT.most // judge.request.nodes)
    try:
        basic = list(_basic_candidates(judge))
    except GraphError as error:  # the tree has too many rounds to store, but the factors may have fewer
        shorter = list(_shorter_candidates(judge, storable_rounds))
        if not shorter:
            raise
        return [Candidate(TREE_MEAN_NAME, {}, False, str(error)), *shorter]
    best = min(basic, key=judge.sort_key)
    if best.schedule is None or best.rounds is None:  # symmetric rounds are needed, however many
        return [*basic, *_shorter_candidates(judge, storable_rounds)]
    if judge.fewest == "messages" or best.rounds == bound:  # the others save rounds by sending more messages
        return basic
    if best.symmetric and not is_factor:  # scripts may rely on that, for rounded messages or for single rounds
        judge = judge.with_symmetry()
    return [*basic, *_shorter_candidates(judge, best.rounds - 1)]


def _basic_candidates(judge: ExactMeanJudge) -> Iterator[Candidate]:
    """Yield the rounds along a tree, which every connected graph has, and those of an even ring or a hypercube."""
    request = judge.request
    graph = judge.graph
    if not graph.is_directed() and is_even_ring(graph):
        yield judge.try_build(ALTERNATING_PAIRS_NAME, {}, partial(alternating_pairs_schedule, graph))
        if judge.fewest == "rounds":  # they reach the diameter, and a tree needs about twice as many
            return
    if _contains_hypercube(graph):
        yield judge.try_build(HYPERCUBE, {}, partial(design, HYPERCUBE, request.nodes))
    judge.report_progress("searching for a tree")
    if graph.is_directed():
        broadcast = find_one_way_broadcast(judge.adjacency, judge.eccentricity, judge.max_peers, seed=request.seed)
    else:
        bound = judge.lower_bound_on_links.rounds
        broadcast = find_broadcast(
            judge.adjacency, judge.eccentricity, judge.max_peers, lower_bound=bound, seed=request.seed
        )
    EXACT_MEAN_SIZE_LIMIT.check(request.nodes * broadcast.period)
    yield judge.try_build(TREE_MEAN_NAME, {}, partial(tree_mean_schedule, request.nodes, broadcast))


def _shorter_candidates(judge: ExactMeanJudge, max_rounds: int) -> Iterator[Candidate]:
    """Yield candidates of at most `max_rounds`. Each construction must also beat those before it."""
    constructions = [_best_family, _along_factors, _merged_groups]
    if judge.graph.is_directed():
        constructions = [_on_two_way_links]
    is_best_symmetric = False
    for construct in constructions:
        candidate = construct(judge, max_rounds)
        if candidate is not None and candidate.rounds is not None and candidate.rounds <= max_rounds:
            yield candidate
            max_rounds = candidate.rounds - 1
            is_best_symmetric = bool(candidate.symmetric)
    if max_rounds < judge.lower_bound_on_links.rounds:
        return
    if is_best_symmetric:  # scripts may rely on that, as for the basic constructions
        judge = judge.with_symmetry()
    for name, rounds in _known_sequences(judge, max_rounds):
        if rounds is not None and len(rounds) <= max_rounds:
            candidate = judge.try_build(name, {}, partial(exact_schedule, name, rounds))
            if candidate.ranked:
                yield candidate
                max_rounds = len(rounds) - 1


def _known_sequences(judge: ExactMeanJudge, max_rounds: int) -> Iterator[tuple[str, Sequence[MixingMatrix] | None]]:
    """Yield the names of known exact sequences, and their rounds if the graph has their links."""
    nodes = judge.request.nodes
    links = sparse.csr_array(judge.adjacency.T)
    yield HOPS_NAME, find_hops(links, judge.max_peers, symmetric=judge.needs_symmetry)
    yield MATRIX_POWERS_NAME, find_matrix_powers(links, judge.max_peers, max_rounds)
    mean_degree = links.nnz / nodes
    if nodes > MAX_NODES_FOR_FAMILIES or mean_degree < nodes.bit_length() - 2:  # they need about log2(n) neighbours
        return
    families = {"euclid": euclid_sequence(nodes)}
    for peers in range(1, min(judge.max_peers, MAX_BASE_PEERS) + 1):
        families[f"base-{peers + 1}"] = base_graph(nodes, peers)
    for name, rounds in families.items():
        if uses_only_links(rounds, links):
            yield name, rounds


def _best_family(judge: ExactMeanJudge, max_rounds: int) -> Candidate | None:
    """On a complete graph, return the best sequence for its number of nodes whose weights are nonnegative fractions."""
    nodes = judge.request.nodes
    if judge.adjacency.nnz < nodes * (nodes - 1):
        return None
    free_judge = judge.for_part(nodes)
    candidates = list(shortest_exact_of_each_family(free_judge))
    if judge.request.undirected and nodes <= MAX_NODES_FOR_SEQUENCE_SEARCH:  # otherwise, merging is as good, and faster
        candidates += search_exact_sequence(free_judge)
    return _adopt_best(judge, filter(_has_nonnegative_fractions, candidates), max_rounds)


def _has_nonnegative_fractions(candidate: Candidate) -> bool:
    schedule = candidate.schedule
    return schedule is not None and bool(schedule.claims.nonnegative) and all(W.is_exact for W in schedule.rounds)


def _along_factors(judge: ExactMeanJudge, max_rounds: int) -> Candidate | None:
    """On a Cartesian product, return the best sequences of its factors, one after the other."""
    product = cartesian_factors(judge.adjacency)
    if len(product.factors) == 1:
        return None
    schedules = []
    for factor in product.factors:
        factor_judge = judge.for_part(nx.from_scipy_sparse_array(factor))
        best = min(exact_candidates_on_links(factor_judge, is_factor=True), key=factor_judge.sort_key)
        if not best.ranked or best.schedule is None:
            return None
        schedules.append(best.schedule)
    if sum(len(schedule.rounds) for schedule in schedules) > max_rounds:
        return None
    return judge.try_build(FACTOR_MEANS_NAME, {}, partial(factor_means_schedule, product.node_at, schedules))


def _merged_groups(judge: ExactMeanJudge, max_rounds: int) -> Candidate | None:
    request = judge.request
    if judge.needs_symmetry:  # all nodes must then remain holders, so each round at least halves the groups
        max_rounds = min(max_rounds, bound_from_peers(request.nodes, 1).rounds)
    judge.report_progress("merging groups")
    bound = judge.lower_bound_on_links.rounds
    rounds = find_merging_rounds(judge.adjacency, judge.max_peers, max_rounds, lower_bound=bound, seed=request.seed)
    if rounds is None:
        return None
    return judge.try_build(MERGED_GROUPS_NAME, {}, partial(exact_schedule, MERGED_GROUPS_NAME, rounds))


def _on_two_way_links(judge: ExactMeanJudge, max_rounds: int) -> Candidate | None:
    """Return the best sequence without the one-way links, if the others connect all nodes."""
    two_way: Graph = nx.DiGraph(judge.graph).to_undirected(reciprocal=True)
    if not nx.is_connected(two_way):
        return None
    try:
        candidates = exact_candidates_on_links(judge.for_part(two_way))
    except GraphError:  # too many rounds to store
        return None
    return _adopt_best(judge, (replace(each, parameters={"links": "two-way"}) for each in candidates), max_rounds)


def _adopt_best(judge: ExactMeanJudge, candidates: Iterable[Candidate], max_rounds: int) -> Candidate | None:
    """Return the best of another judge's candidates, with the names and the links of this judge's graph."""
    short = [each for each in candidates if each.rounds is not None and each.rounds <= max_rounds]
    if not short:
        return None
    best = min(short, key=judge.sort_key)
    schedule = best.schedule
    assert schedule is not None
    return judge.try_build(best.name, best.parameters, lambda: schedule)


def exact_mean_reference(request: Request) -> Candidate | None:
    """Return the exact mean that another ranking shows as a reference, with the message dtype of its candidates.

    There is none unless the request has reliable links that go both ways, and its network has them all.
    """
    if request.graph is None or request.graph.is_directed() or any(request.failures):
        return None
    if request.network is not None and not _has_all_links(request.network, request.graph):
        return None
    try:
        judge = ExactMeanJudge(request)
        best = min(exact_candidates_on_links(judge), key=judge.sort_key)
    except GraphError:  # too many rounds to store
        return None
    if not best.ranked:
        return None
    return replace(best, settings={**training_keywords(request.rounds_per_step, corrects=False), **best.settings})


def _has_all_links(network: Network, graph: Graph) -> bool:
    sources, targets = np.array(graph.to_directed().edges).T
    bandwidths, _ = network.bare_link(sources, targets)
    return not np.isnan(bandwidths).any()


def _contains_hypercube(graph: Graph) -> bool:
    """Return whether all nodes whose numbers differ in one bit are linked."""
    nodes = len(graph)
    bits = [1 << k for k in range(nodes.bit_length() - 1)]
    return nodes.bit_count() == 1 and all(graph.has_edge(node, node ^ bit) for node in graph for bit in bits)
