"""Rank topologies for training, by the steady distance of each family at each number of peers."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import ceil, log2
from typing import Any

from topokit.designer import design, finished
from topokit.errors import ConvergenceError, GraphError, InputError, count
from topokit.kinds.failing import Failing, failure_words
from topokit.learned.for_data import learn_for_data
from topokit.learned.limits import Limits
from topokit.learned.placement.for_data import place_for_data
from topokit.ranking import DRAWN, Candidate, Recommendation, described, misfit
from topokit.registry import TOPOLOGIES, Topology
from topokit.schedule import Schedule
from topokit.skew import LabelCounts, steady_distance
from topokit.system.search import ENDINGS, Search, Tell, deadline_of
from topokit.system.sizes import TRAINING_RANKING
from topokit.system.threads import few_threads

EQUAL = 1.1  # distances within this factor do not predict which schedule trains better
WORTH_A_PEER = 0.05  # each further peer should remove this share of the distance that the fewest peers leave
MOST_PEERS = 32
SEARCH_SECONDS = 30.0  # default time limit of all searches for label counts together
# The parameters that set a static graph's degree, and their smallest useful values. Degree 2 would be a ring.
LEAST_VALUES = {"degree": 3, "base": 2, "shifts": 1}


@dataclass(frozen=True, kw_only=True)
class TrainingRecommendation(Recommendation):
    """A ranking by `topokit.skew.steady_distance`. The recommended candidate comes first, and `fewest` has no effect.

    Attributes
    ----------
    peers_tried : tuple of int
        The numbers of peers at which the families were tried, in ascending order.
    failures : tuple of float
        The probabilities with which links and nodes fail.
    """

    peers_tried: tuple[int, ...]
    failures: tuple[float, float] = (0.0, 0.0)

    @property
    def condition(self) -> str:
        """The failures that the ranking assumes, such as " if 10% of the links fail"; usually empty."""
        return f" if {failure_words(*self.failures)} fail" if any(self.failures) else ""

    @property
    def by_peers(self) -> list[Candidate]:
        """The best candidate for each number of peers that was tried, if it beats all with fewer peers."""
        ranked = sorted((c for c in self.candidates if c.ranked), key=_place)
        best = (next((c for c in ranked if _peers(c) <= peers), None) for peers in self.peers_tried)
        return list({c.label: c for c in best if c is not None}.values())

    @property
    def enough(self) -> Candidate:
        """The candidate of `by_peers` after which more peers hardly help."""
        price = WORTH_A_PEER * _distance(self.by_peers[0])
        return min(self.by_peers, key=lambda candidate: _distance(candidate) + price * _peers(candidate))

    def equals(self, candidate: Candidate) -> list[Candidate]:
        """Return the other candidates that have no more peers, and at most 10 % more distance."""
        others = (c for c in self.candidates if c.ranked and c is not candidate and _peers(c) <= _peers(candidate))
        return [other for other in others if _distance(other) <= EQUAL * _distance(candidate)]

    def sentence(self) -> str:
        """Return one sentence that names the recommended topology."""
        if self.best is None:
            return super().sentence()
        peers = count(_peers(self.best), "peer")
        return f"{self.best.label} keeps the nodes' models closest with at most {peers} per round{self.condition}"

    def table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the column headings and one row per candidate. Each row begins with the rank, or with ``"out"``."""
        return ["", "topology", "peers", "messages", "steady distance", "why"], [
            [place if c.ranked else "out", c.label, c.max_degree, c.messages_per_round, c.steady_distance, c.why]
            for place, c in enumerate(self.candidates, start=1)
        ]


def _distance(candidate: Candidate) -> float:
    return round(candidate.steady_distance or 0, 9)  # rounded, so that all machines break ties alike


def _peers(candidate: Candidate) -> int:
    return candidate.max_degree or 0


def _place(c: Candidate) -> tuple[object, ...]:
    """Return the sort key. Symmetric rounds win ties, because they preserve the mean if links fail."""
    return not c.ranked, _distance(c), _peers(c), not c.symmetric, len(c.parameters), c.name != "complete"


@dataclass(frozen=True)
class TrainingRequest:
    """The arguments of `topokit.recommend` that apply to training."""

    nodes: int
    max_degree: int | None
    undirected: bool
    seed: int
    failures: tuple[float, float]
    counts: LabelCounts | None

    @property
    def _most_peers(self) -> int:
        return min(self.max_degree or self._usual_peers, self.nodes - 1, MOST_PEERS)

    @property
    def _usual_peers(self) -> int:
        return ceil(log2(self.nodes))

    @property
    def _peer_counts(self) -> tuple[int, ...]:
        """The numbers of peers to try: all up to log2 n, and then only powers of two and the limit."""
        most = self._most_peers
        return tuple(k for k in range(1, most + 1) if k <= self._usual_peers or k.bit_count() == 1 or k == most)

    def ranking(self, time_limit: float | None, progress: Tell | None) -> TrainingRecommendation:
        """Measure all candidates. Without a limit on the peers, recommend the one after which more hardly help."""
        TRAINING_RANKING.check(self.nodes)
        if time_limit is not None and self.counts is None:
            raise InputError("time_limit only applies to the searches for label_counts: omit it")
        search: Search[None] = Search(tell=progress)
        families = [entry for entry in TOPOLOGIES.values() if entry.ranked]
        found: list[Candidate] = []
        with few_threads(self.nodes):
            for number, entry in enumerate(families, start=1):
                search.say(f"ranking {number} of {len(families)}: {entry.name}")
                found += self._of_family(entry)
            if self.counts is not None:
                deadline = deadline_of(SEARCH_SECONDS if time_limit is None else time_limit)
                found += self._for_data(self.counts, tuple(found), deadline, search)
        found.sort(key=_place)
        ranking = TrainingRecommendation(
            self.nodes, tuple(found), peers_tried=self._peer_counts, failures=self.failures
        )
        if self.max_degree is None and ranking.best is not None:
            enough = _peers(ranking.enough)
            found.sort(key=lambda candidate: (not candidate.ranked, _peers(candidate) > enough))
        return replace(ranking, candidates=tuple(found))

    def _of_family(self, entry: Topology) -> list[Candidate]:
        """Return a family's best candidate for each number of peers, or else one that says why none fits."""
        fixed: dict[str, Any] = {"seed": self.seed} if self.seed and "seed" in entry.parameters else {}
        least: dict[str, Any] = LEAST_VALUES if entry.kind == "static" else {"peers": entry.parameters.get("peers")}
        variants = [
            {name: k} for name in entry.parameters if name in least for k in self._peer_counts if k >= least[name]
        ]
        tried = sorted((self._named(entry, variant | fixed) for variant in variants or [{}]), key=_place)
        return list({c.max_degree: c for c in reversed(tried) if c.ranked}.values()) or tried[:1]

    def _named(self, entry: Topology, parameters: Mapping[str, Any]) -> Candidate:
        name = entry.label(parameters)
        in_name = None if entry.numbered is None else entry.numbered.parameter
        shown = {key: value for key, value in parameters.items() if key != in_name}
        if (obstacle := entry.obstacle(self.nodes, **parameters)) is not None:
            return Candidate(name, shown, False, obstacle)
        try:
            promise = None if entry.promise is None else entry.promise(self.nodes, **parameters)
            # Dense graphs take long to build. The factor allows for promises that are loose upper bounds.
            if promise is not None and (promise.mean_degree or promise.degree) > 2 * self._most_peers:
                why = f"a node has up to {promise.degree} peers, more than the limit of {self._most_peers}"
                return Candidate(name, shown, False, why)
            return self._measured(name, shown, design(name, self.nodes, **shown))
        except (GraphError, ConvergenceError) as error:
            return Candidate(name, shown, False, str(error))

    def _measured(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        found, rule = described(name, parameters, schedule), schedule.rule
        if (why := misfit(found, self._most_peers, self.undirected)) is not None:
            return replace(found, ranked=False, why=why)
        try:
            failing = Failing(rule, *self.failures, self.seed) if any(self.failures) else rule
            distance = steady_distance(failing, self.counts)
        except (InputError, ConvergenceError) as error:
            return replace(found, ranked=False, why=str(error))
        rounds = rule.period or DRAWN
        messages = sum(map(rule.messages, range(rounds))) / rounds / self.nodes
        why = {None: "new peers in every round", 1: "one graph"}.get(rule.period, f"a period of {rounds} rounds")
        return replace(found, why=why, steady_distance=distance, messages_per_round=messages)

    def _for_data(
        self, counts: LabelCounts, named: Sequence[Candidate], deadline: float, search: Search[None]
    ) -> Iterator[Candidate]:
        """Yield for each number of peers the best periodic schedule after placing it, and a learned graph."""
        periodic = {c.max_degree: c for c in sorted(named, key=_place, reverse=True) if c.ranked and c.period}
        jobs: list[tuple[str, Mapping[str, Any], partial[Schedule]]] = []
        for peers in self._peer_counts:
            if (best := periodic.get(peers)) and best.schedule is not None and best.steady_distance:
                jobs.append((f"placed {best.name}", best.parameters, partial(place_for_data, best.schedule)))
            if 1 < peers < self.nodes - 1:
                learn = partial(learn_for_data, Limits(self.nodes, peers), undirected=self.undirected, restarts=1)
                jobs.append(("learned", {"degree": peers}, learn))
        for done, (name, parameters, find) in enumerate(jobs):
            search.say(f"search {done + 1} of {len(jobs)} for the data: {name}")
            seconds = max((deadline - time.monotonic()) / (len(jobs) - done), 1e-3)
            schedule = finished(find(counts, seed=self.seed, time_limit=seconds))
            found = self._measured(name, parameters, schedule)
            ending = ENDINGS.get(schedule.provenance["search"]["stopped"], "")
            yield replace(found, why=found.why + ending)
