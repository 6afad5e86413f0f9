"""Where the candidates of a ranking come from. To add a source, write its function and add a row to `SOURCES`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from topokit.kinds.link_losses import LinkLosses
from topokit.request import below_delays, families, for_data, on_links
from topokit.request.chosen import chosen_candidate
from topokit.request.model import Request
from topokit.request.ranking import Candidate

MOST_FREE_NODES = 200  # if any node can talk to any other, the search for rounds is tried up to this size


class Source(NamedTuple):
    """A source of candidates.

    Attributes
    ----------
    candidates : callable
        Takes the `Judge` of the goal, and yields candidates, usually from `Judge.tried`. `Judge.found` has those of the
        rows above.
    serves : callable
        Whether the source has candidates for a request.
    searches : bool
        Whether it takes a share of the time limit, with `Judge.seconds`.
    """

    candidates: Callable[[Any], Iterable[Candidate]]
    serves: Callable[[Request], bool]
    searches: bool = False


def _any_links_to_agree(request: Request) -> bool:
    return request.is_free and not request.for_training


def _any_links_to_train(request: Request) -> bool:
    return request.is_free and request.for_training


def _any_links_and_data(request: Request) -> bool:
    return _any_links_to_train(request) and request.label_counts is not None


def _trees_may_win(request: Request) -> bool:
    by_seconds = request.network is not None and request.fewest in (None, "seconds")
    # Trees are designed for specific hosts, so they cannot be renumbered.
    is_allowed = request.trees and not request.renumbers and not any(request.failures)
    return _any_links_to_agree(request) and by_seconds and is_allowed


def _given_links(request: Request) -> bool:
    return request.graph is not None


def _rounds_may_win(request: Request) -> bool:
    # If all nodes and links are alike, new random peers in every round have a smaller distance than a short period.
    knows_differences = request.label_counts is not None or isinstance(request.link_failures, LinkLosses)
    is_worth_it = _any_links_to_train(request) and knows_differences and request.nodes <= MOST_FREE_NODES
    return is_worth_it or (_given_links(request) and on_links.measures_quickly(request))


def _own_choice(request: Request) -> bool:
    return not request.is_free and request.graph is None


def _left_open(request: Request) -> bool:
    return not _own_choice(request)


SOURCES = (
    Source(families.fastest_of_each, _any_links_to_agree),
    Source(families.exact_sequence, _any_links_to_agree),
    Source(families.packed_trees, _trees_may_win),
    Source(families.closest_of_each, _any_links_to_train),
    Source(on_links.searched_rounds, _rounds_may_win, searches=True),
    Source(for_data.placed_and_learned, _any_links_and_data, searches=True),
    Source(on_links.weightings, _given_links, searches=True),
    Source(on_links.topologies, _given_links),
    Source(on_links.simple_rules, _given_links),
    Source(chosen_candidate, _own_choice),
)
# Seconds on a network decide between other candidates than the steady distance alone.
ON_NETWORK = (
    Source(below_delays.baselines, _left_open),
    Source(below_delays.searched_below_delays, _left_open, searches=True),
    Source(chosen_candidate, _own_choice),
)


def sources_for(request: Request) -> list[Source]:
    """Return the sources that serve a request."""
    table = ON_NETWORK if request.for_training and request.network is not None else SOURCES
    return [source for source in table if source.serves(request)]
