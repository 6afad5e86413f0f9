"""The ranking for the exact mean: the shortest sequences whose product is proved to be the mean."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
from scipy import sparse

from topokit.convergence.messages import messages_of_busiest_node
from topokit.designer import design
from topokit.errors import GraphError, count
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.graphs.messages import require_connected
from topokit.learned.exact_mean.bounds import LowerBound, bound_from_peers, bounds_from_cut_nodes, eccentricities
from topokit.learned.exact_mean.broadcast import find_broadcast
from topokit.learned.exact_mean.rounds import (
    ALTERNATING_PAIRS_NAME,
    TREE_MEAN_NAME,
    alternating_pairs_schedule,
    is_even_ring,
    tree_mean_schedule,
)
from topokit.matrix import Graph, IntArray
from topokit.network import Network
from topokit.request.agreement import AgreementJudge
from topokit.request.model import Request, Task
from topokit.request.ranking import Candidate, Recommendation, candidate_from_schedule, why_outside_limits
from topokit.request.settings import training_keywords
from topokit.schedule import Schedule
from topokit.system.sizes import EXACT_MEAN_SIZE_LIMIT

HYPERCUBE = "one-peer-hypercube"
WITHIN_LIMITS = "within these limits"


@dataclass(frozen=True, kw_only=True)
class ExactMeanRecommendation(Recommendation):
    """A ranking of sequences whose product is the mean. A candidate's ``settings`` run one period in every step.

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

    @property
    def graph(self) -> Graph:
        """The given links."""
        assert self.request.graph is not None
        return self.request.graph

    @cached_property
    def adjacency(self) -> sparse.csr_array:
        """The adjacency matrix of the given links."""
        return adjacency_of_edges(self.request.nodes, np.array(self.graph.edges))

    @cached_property
    def eccentricity(self) -> IntArray:
        """Each node's distance to the farthest node on the given links."""
        return eccentricities(self.adjacency)

    @cached_property
    def lower_bound_on_links(self) -> LowerBound:
        """The largest lower bound on the given links. Raises `GraphError` if so many rounds are too large to store."""
        nodes = self.request.nodes
        bounds = [
            bound_from_peers(nodes, self.max_peers),
            *bounds_from_cut_nodes(self.graph, self.adjacency, self.max_peers),
        ]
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
            candidate = replace(candidate, settings={"rounds_per_step": period})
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


def exact_candidates_on_links(judge: ExactMeanJudge) -> Iterator[Candidate]:
    """Yield the rounds along a tree, which every connected graph has, and the shorter ones of special graphs."""
    request = judge.request
    graph = judge.graph
    bound = judge.lower_bound_on_links
    if is_even_ring(graph):
        yield judge.try_build(ALTERNATING_PAIRS_NAME, {}, partial(alternating_pairs_schedule, graph))
        if judge.fewest == "rounds":  # they reach the diameter, and a tree needs about twice as many
            return
    if _contains_hypercube(graph):
        yield judge.try_build(HYPERCUBE, {}, partial(design, HYPERCUBE, request.nodes))
    judge.report_progress("searching for a tree")
    broadcast = find_broadcast(
        judge.adjacency, judge.eccentricity, judge.max_peers, lower_bound=bound.rounds, seed=request.seed
    )
    EXACT_MEAN_SIZE_LIMIT.check(request.nodes * broadcast.period)
    yield judge.try_build(TREE_MEAN_NAME, {}, partial(tree_mean_schedule, request.nodes, broadcast))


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
