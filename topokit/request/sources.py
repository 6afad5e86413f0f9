"""Where the candidates of a ranking come from. To add a source, write its function and add a row to `SOURCES`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from topokit.kinds.link_losses import LinkLosses
from topokit.learned.rounds.search import LEARNED_ROUNDS
from topokit.request import exact_mean, families, fast_links, on_links
from topokit.request.chosen import chosen_candidate
from topokit.request.judge import Judge
from topokit.request.model import Request, Scope, Task
from topokit.request.ranking import LEARNED, Candidate
from topokit.topologies.tree_packing import TREE_PACKING

MOST_FREE_NODES = 200  # if any node can talk to any other, the search for rounds is tried up to this size
MOST_SEQUENCE_NODES = 10  # up to this size, the search for an exact sequence takes about a second


class Source(NamedTuple):
    """A source of candidates.

    Attributes
    ----------
    candidates : callable
        Takes the `Judge` of the task, and yields candidates, usually from `Judge.try_build`. `Judge.found` has
        those of the rows above.
    tasks, scopes
        The forms of the requests that it serves.
    name, obstacle
        If ``obstacle(request)`` returns a reason, the source is left out, and the ranking lists it by this name.
    searches : bool
        Whether it takes a share of the time limit, with `Judge.seconds`.
    """

    candidates: Callable[[Any], Iterable[Candidate]]
    tasks: Task
    scopes: Scope
    name: str = ""
    obstacle: Callable[[Request], str | None] = lambda request: None
    searches: bool = False


def _no_sequence(request: Request) -> str | None:
    return f"not searched above {MOST_SEQUENCE_NODES} nodes" if request.nodes > MOST_SEQUENCE_NODES else None


def _no_trees(request: Request) -> str | None:
    if request.network is None or request.fewest not in (None, "seconds"):
        return "only tried in a ranking by seconds on a network"
    if request.renumbers:
        return "not tried: trees are designed for specific hosts, so they cannot be renumbered"
    if any(request.failures):
        return "not tried with failures"
    if request.rounds_per_step > 1:
        return "not tried with several rounds per step"
    return None if request.trees else "not tried: only gossip topologies were requested"


def _trees_on_network(judge: Judge) -> Iterable[Candidate]:
    """Return the trees on given links. Without a network, the ranking has the exact mean as its reference instead."""
    if judge.request.network is None:
        return []
    if why := _no_trees(judge.request):
        return [Candidate(TREE_PACKING, {}, False, why)]
    return families.packed_trees(judge)


def _no_rounds(request: Request) -> str | None:
    if request.label_counts is None and not isinstance(request.link_failures, LinkLosses):
        return "not searched without label counts or each link's loss rate, where new random peers are closer"
    return f"not searched above {MOST_FREE_NODES} nodes" if request.nodes > MOST_FREE_NODES else None


def _no_data(request: Request) -> str | None:
    return "not searched without label counts" if request.label_counts is None else None


SOURCES = (
    Source(families.fastest_of_each, Task.AGREEMENT, Scope.ANY_LINKS),
    Source(families.shortest_of_each, Task.EXACT_MEAN, Scope.ANY_LINKS),
    Source(exact_mean.rounds_on_links, Task.EXACT_MEAN, Scope.GIVEN_LINKS),
    Source(families.exact_sequence, Task.AGREEMENT | Task.EXACT_MEAN, Scope.ANY_LINKS, LEARNED, _no_sequence),
    Source(families.packed_trees, Task.AGREEMENT, Scope.ANY_LINKS, TREE_PACKING, _no_trees),
    Source(families.closest_of_each, Task.TRAINING, Scope.ANY_LINKS),
    Source(on_links.searched_rounds, Task.TRAINING, Scope.ANY_LINKS, LEARNED_ROUNDS, _no_rounds, searches=True),
    Source(families.placed_and_learned, Task.TRAINING, Scope.ANY_LINKS, "learned", _no_data, searches=True),
    Source(on_links.searched_rounds, Task.TRAINING, Scope.GIVEN_LINKS, searches=True),
    Source(on_links.searched_rounds, Task.AGREEMENT, Scope.GIVEN_LINKS, LEARNED_ROUNDS, on_links.slow_to_count, True),
    Source(on_links.weightings, Task.AGREEMENT | Task.TRAINING, Scope.GIVEN_LINKS, searches=True),
    Source(on_links.topologies, Task.AGREEMENT | Task.TRAINING, Scope.GIVEN_LINKS),
    Source(on_links.simple_rules, Task.AGREEMENT | Task.TRAINING, Scope.GIVEN_LINKS),
    Source(_trees_on_network, Task.AGREEMENT, Scope.GIVEN_LINKS),
    Source(fast_links.baselines, Task.TRAINING_ON_NETWORK, Scope.ANY_LINKS | Scope.GIVEN_LINKS),
    Source(
        families.packed_trees, Task.TRAINING_ON_NETWORK, Scope.ANY_LINKS | Scope.GIVEN_LINKS, TREE_PACKING, _no_trees
    ),
    Source(fast_links.searched_rounds, Task.TRAINING_ON_NETWORK, Scope.ANY_LINKS | Scope.GIVEN_LINKS, searches=True),
    Source(chosen_candidate, ~Task.LEARN, Scope.OWN_CHOICE),
)


def sources_for(request: Request) -> list[Source]:
    """Return the sources that serve the form of a request."""
    return [source for source in SOURCES if request.form.task in source.tasks and request.form.scope in source.scopes]
