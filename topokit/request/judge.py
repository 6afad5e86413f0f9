"""What the rankings of all goals have in common, and what a source of candidates may use."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Any

from topokit.building.given_graphs import removed_and_listing_provenance
from topokit.errors import ConvergenceError, InputError
from topokit.graphs.provenance import graph_provenance
from topokit.request.model import Request
from topokit.request.ranking import Candidate, Recommendation
from topokit.schedule import Schedule
from topokit.schedule.notes import raise_if_interrupted
from topokit.system.search import Search, deadline_of

DEFAULT_SEARCH_SECONDS = 60.0  # default time limit of all searches of a ranking together
MIN_SEARCH_SECONDS = 1e-3


class Judge(ABC):
    """Measures the candidates for a request by its goal, and ranks them.

    Attributes
    ----------
    candidates : list of Candidate
        The candidates of the sources so far.
    """

    def __init__(self, request: Request) -> None:
        self.request = request
        self.candidates: list[Candidate] = []
        self.report_progress = Search[None](tell=request.caller.status).report_progress

    @property
    @abstractmethod
    def peer_counts(self) -> tuple[int, ...]:
        """The numbers of peers that sources should try, in ascending order."""

    @abstractmethod
    def measure(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule. It is not ranked if it breaks a limit or cannot be measured."""

    @abstractmethod
    def sort_key(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key of a candidate; smaller is better."""

    @abstractmethod
    def build_ranking(self) -> Recommendation:
        """Rank the candidates that were added."""

    def add(self, candidate: Candidate) -> None:
        """Add a candidate to the ranking."""
        self.candidates.append(candidate)

    def try_build(self, name: str, parameters: Mapping[str, Any], build: Callable[[], Schedule]) -> Candidate:
        """Build a schedule and measure it, or return a candidate that says why it cannot be built.

        On the user's links, the schedule keeps the graph's names and positions. Ctrl-C ends the ranking.
        """
        self.report_progress(f"trying {Candidate(name, parameters, False, '').label}")
        try:
            schedule = raise_if_interrupted(build())
            candidate = self.measure(name, parameters, schedule.recording(**self._link_provenance))
        except (InputError, ConvergenceError) as error:
            return Candidate(name, parameters, False, str(error))
        if schedule.origin.was_stopped_by("time"):
            return candidate.cut_short()
        return candidate

    def try_search(
        self, name: str, parameters: Mapping[str, Any], search: Callable[[float], Schedule], share: float
    ) -> Candidate:
        """Like `try_build`, for a search that takes a time limit. It does not start if no time is left."""
        seconds = self.share_of_time_left(share)
        if seconds == MIN_SEARCH_SECONDS:
            return Candidate(name, parameters, False, "not searched").cut_short()
        return self.try_build(name, parameters, partial(search, seconds))

    def share_of_time_left(self, share: float) -> float:
        """Return a time limit for one search: this share of the time that is left for all searches."""
        return max(share * (self._deadline - time.monotonic()), MIN_SEARCH_SECONDS)

    @cached_property
    def _deadline(self) -> float:
        """The clock starts with the first search."""
        limit = self.request.design_time_limit
        return deadline_of(DEFAULT_SEARCH_SECONDS if limit is None else limit)

    @cached_property
    def _link_provenance(self) -> dict[str, Any]:
        """What every schedule's provenance says about the user's links."""
        request = self.request
        provenance = graph_provenance(request.graph, with_links=True)
        if request.label_counts is not None and request.label_counts.names:  # they may name the nodes
            names = request.node_names
            if names.has_names and names.labels:
                provenance["labels"] = list(names.labels)
            if names.has_names and names.aliases:
                provenance["aliases"] = dict(names.aliases)
        if request.links is not None:
            provenance |= removed_and_listing_provenance(request.node_names)
        return provenance
