"""Where the candidates of a ranking come from. To add a source, write its function and add a row to `SOURCES`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from topokit.kinds.failing import LinkLosses
from topokit.learned.rounds.search import LEARNED_ROUNDS_NAME
from topokit.request import exact_mean, on_any_links, on_links, on_network
from topokit.request.chosen import candidate_of_chosen_schedule
from topokit.request.judge import Judge
from topokit.request.model import Request, Scope, Task
from topokit.request.on_any_links import MAX_NODES_FOR_SEQUENCE_SEARCH
from topokit.request.ranking import LEARNED_SEQUENCE, Candidate
from topokit.topologies.tree_packing import TREE_PACKING

MAX_NODES_FOR_ROUND_SEARCH = 200  # if any node can talk to any other, the search for rounds is tried up to this size


class Source(NamedTuple):
    """A source of candidates.

    Attributes
    ----------
    candidates : callable
        Takes the `Judge` of the task, and yields candidates, usually from `Judge.try_build`. `Judge.candidates` has
        those of the rows above.
    tasks, scopes
        The forms of the requests that it serves.
    name, obstacle
        If ``obstacle(request)`` returns a reason, the source is left out, and the ranking lists it by this name.
    searches : bool
        Whether it takes a share of the time limit, with `Judge.share_of_time_left`.
    """

    candidates: Callable[[Any], Iterable[Candidate]]
    tasks: Task
    scopes: Scope
    name: str = ""
    obstacle: Callable[[Request], str | None] = lambda request: None
    searches: bool = False


def _why_no_sequence_search(request: Request) -> str | None:
    if request.nodes > MAX_NODES_FOR_SEQUENCE_SEARCH:
        return f"not searched above {MAX_NODES_FOR_SEQUENCE_SEARCH} nodes"
    return None


def _why_no_tree_packing(request: Request) -> str | None:
    if request.network is None or request.fewest not in (None, "seconds"):
        return "only tried in a ranking by seconds on a network"
    if request.renumbers:
        return "not tried: trees are designed for specific hosts, so they cannot be renumbered"
    if any(request.failures):
        return "not tried with failures"
    if request.rounds_per_step > 1:
        return "not tried with several rounds per step"
    if not request.trees:
        return "not tried: only gossip topologies were requested"
    return None


def _tree_candidates_on_links(judge: Judge) -> Iterable[Candidate]:
    """Return the trees on given links. Without a network, the ranking has the exact mean as its reference instead."""
    if judge.request.network is None:
        return []
    why = _why_no_tree_packing(judge.request)
    if why:
        return [Candidate(TREE_PACKING, {}, False, why)]
    return on_any_links.tree_packing_candidates(judge)


def _why_no_round_search(request: Request) -> str | None:
    if request.label_counts is None and not isinstance(request.link_failures, LinkLosses):
        return "not searched without label counts or each link's loss rate, where new random peers are closer"
    if request.nodes > MAX_NODES_FOR_ROUND_SEARCH:
        return f"not searched above {MAX_NODES_FOR_ROUND_SEARCH} nodes"
    return None


def _why_no_search_for_data(request: Request) -> str | None:
    if request.label_counts is None:
        return "not searched without label counts"
    return None


SOURCES = (
    Source(on_any_links.fastest_of_each_family, Task.AGREEMENT, Scope.ANY_LINKS),
    Source(on_any_links.shortest_exact_of_each_family, Task.EXACT_MEAN, Scope.ANY_LINKS),
    Source(exact_mean.exact_candidates_on_links, Task.EXACT_MEAN, Scope.GIVEN_LINKS),
    Source(
        on_any_links.search_exact_sequence,
        Task.AGREEMENT | Task.EXACT_MEAN,
        Scope.ANY_LINKS,
        LEARNED_SEQUENCE,
        _why_no_sequence_search,
    ),
    Source(on_any_links.tree_packing_candidates, Task.AGREEMENT, Scope.ANY_LINKS, TREE_PACKING, _why_no_tree_packing),
    Source(on_any_links.best_for_training_of_each_family, Task.TRAINING, Scope.ANY_LINKS),
    Source(
        on_links.search_rounds_per_peer_count,
        Task.TRAINING,
        Scope.ANY_LINKS,
        LEARNED_ROUNDS_NAME,
        _why_no_round_search,
        searches=True,
    ),
    Source(
        on_any_links.candidates_for_label_counts,
        Task.TRAINING,
        Scope.ANY_LINKS,
        "learned",
        _why_no_search_for_data,
        searches=True,
    ),
    Source(on_links.search_rounds_per_peer_count, Task.TRAINING, Scope.GIVEN_LINKS, searches=True),
    Source(
        on_links.search_rounds_per_peer_count,
        Task.AGREEMENT,
        Scope.GIVEN_LINKS,
        LEARNED_ROUNDS_NAME,
        on_links.why_too_large_to_search,
        searches=True,
    ),
    Source(on_links.all_links_candidates, Task.AGREEMENT | Task.TRAINING, Scope.GIVEN_LINKS, searches=True),
    Source(on_links.graph_topology_candidates, Task.AGREEMENT | Task.TRAINING, Scope.GIVEN_LINKS),
    Source(on_links.colouring_and_random_pairs, Task.AGREEMENT | Task.TRAINING, Scope.GIVEN_LINKS),
    Source(_tree_candidates_on_links, Task.AGREEMENT, Scope.GIVEN_LINKS),
    Source(on_network.baseline_candidates, Task.TRAINING_ON_NETWORK, Scope.ANY_LINKS | Scope.GIVEN_LINKS),
    Source(
        on_any_links.tree_packing_candidates,
        Task.TRAINING_ON_NETWORK,
        Scope.ANY_LINKS | Scope.GIVEN_LINKS,
        TREE_PACKING,
        _why_no_tree_packing,
    ),
    Source(
        on_network.search_on_fast_links, Task.TRAINING_ON_NETWORK, Scope.ANY_LINKS | Scope.GIVEN_LINKS, searches=True
    ),
    Source(candidate_of_chosen_schedule, ~Task.LEARN, Scope.OWN_CHOICE),
)


def sources_for(request: Request) -> list[Source]:
    """Return the sources that serve the form of a request."""
    return [source for source in SOURCES if request.form.task in source.tasks and request.form.scope in source.scopes]
