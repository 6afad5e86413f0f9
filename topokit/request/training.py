"""The ranking for training, by the steady distance at each number of peers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import ceil, log2
from typing import Any

from topokit.convergence.drift import StepOperators
from topokit.convergence.message_cost import expected_messages
from topokit.convergence.stability import step_amplifies_error
from topokit.errors import ConvergenceError, InputError, count
from topokit.kinds import Kind
from topokit.kinds.failing import Failing, LinkLosses, describe_failures
from topokit.learned.rounds.search import LEARNED_ROUNDS_NAME
from topokit.request.judge import Judge
from topokit.request.model import Request, Task
from topokit.request.on_links import ALL_LINKS, MATCHA
from topokit.request.ranking import Candidate, Recommendation, candidate_from_schedule, why_outside_limits
from topokit.request.training_settings import (
    amplification_reason,
    may_drift,
    settings_for,
    stable_drift_correction,
    training_keywords,
)
from topokit.schedule import Schedule
from topokit.skew.decay_factors import DEFAULT_DECAY, GIVEN_LINKS_DECAY, append_distance_settings
from topokit.skew.steady import (
    DISTANCE_RELATIVE_TOLERANCE,
    DISTANCE_TIE_FACTOR,
    distance_with_drift_correction,
    estimate_distance,
)

MIN_GAIN_PER_PEER = 0.05  # each further peer should remove this share of the distance that the fewest peers leave
MAX_TRAINING_PEERS = 32
SCORE_HEADING = "as trained"  # the heading of the scores


@dataclass(frozen=True, kw_only=True)
class TrainingRecommendation(Recommendation):
    """A ranking by `topokit.skew.steady_distance`. The recommended candidate comes first, and `fewest` has no effect.

    On given links, unless the labels are equal, the candidates are ranked as they will be trained. Their ``score`` is
    the distance with their settings, including the scale and the gain of the drift correction, at the memory 0.9. It is
    sampled, so the steady distance of plain steps decides between scores within 5 %.

    Attributes
    ----------
    peers_tried : tuple of int
        The numbers of peers at which the families were tried, in ascending order.
    failures : tuple of float
        The probabilities with which links and nodes fail.
    memory : float
        The memory of the steady distance: 0.98 on given links, and otherwise 0.9.
    rounds_per_step : int
        The rounds after each training step, for which the distances hold.
    """

    peers_tried: tuple[int, ...]
    failures: tuple[float | LinkLosses, float] = (0.0, 0.0)
    memory: float = DEFAULT_DECAY
    rounds_per_step: int = 1

    @property
    def condition(self) -> str:
        """The failures that the ranking assumes, such as " if 10% of the links fail"; usually empty."""
        if not any(self.failures):
            return ""
        return f" if {describe_failures(*self.failures)} fail"

    @property
    def by_peers(self) -> list[Candidate]:
        """The best candidate for each number of peers that was tried, if it beats all with fewer peers."""
        best_by_label = {}
        for peers in self.peers_tried:
            fitting = [c for c in self.candidates if c.ranked and _peer_count(c) <= peers]
            if fitting:
                best = _sort_by_trained_distance(fitting)[0]
                best_by_label[best.label] = best
        return list(best_by_label.values())

    @property
    def enough(self) -> Candidate:
        """The candidate of `by_peers` after which more peers hardly help."""
        price_per_peer = MIN_GAIN_PER_PEER * _ranking_distance(self.by_peers[0])
        return min(
            self.by_peers, key=lambda candidate: _ranking_distance(candidate) + price_per_peer * _peer_count(candidate)
        )

    @property
    def baselines(self) -> list[Candidate]:
        """The best candidates of the usual choices, such as MATCHA on given links. They may have too many peers."""
        measured = sorted((c for c in self.candidates if c.steady_distance is not None), key=_ranking_distance)
        names = (MATCHA, ALL_LINKS) if self.on_links else ("one-peer-exponential", "ring")
        best_of_names = (next((c for c in measured if c.name == name), None) for name in names)
        return [candidate for candidate in best_of_names if candidate is not None]

    @property
    def finalists(self) -> list[Candidate]:
        """The recommended candidate, its rivals and the baselines, each once. ``topokit design`` lets them race.

        The others' schedules have their place here as ``provenance["rival"]``, which sets their colour in all figures.
        """
        if self.best is None:
            return []
        by_label = {c.label: c for c in (self.best, *self._rival_candidates(), *self.baselines)}
        best, *others = by_label.values()
        finalists = [best]
        for place, other in enumerate(others, start=1):
            if other.schedule:
                finalists.append(replace(other, schedule=_record_rival_place(other.schedule, other.name, place)))
        return finalists

    def _rival_candidates(self) -> list[Candidate]:
        """Return the best candidate for each number of peers, and the best other topology with as few peers."""
        best, *others = (c for c in self.candidates if c.ranked)
        other_topologies = [c for c in others if c.name != best.name and _peer_count(c) <= _peer_count(best)]
        return self.by_peers + other_topologies[:1]

    def equals(self, candidate: Candidate) -> list[Candidate]:
        """Return the other candidates that have no more peers, and at most 10 % more distance."""
        others = (
            c for c in self.candidates if c.ranked and c is not candidate and _peer_count(c) <= _peer_count(candidate)
        )
        return [
            other for other in others if _ranking_distance(other) <= DISTANCE_TIE_FACTOR * _ranking_distance(candidate)
        ]

    def sentence(self) -> str:
        """Return one sentence that names the recommended topology."""
        if self.best is None:
            return super().sentence()
        limit = f"at most {count(_peer_count(self.best), 'peer')} per round"
        if self.rounds_per_step > 1:
            limit += f" and {self.rounds_per_step} rounds per step"
        return f"{self.best.label} keeps the nodes' models closest with {limit}{self.condition}{self.doubt}"

    def _value_and_error(self, candidate: Candidate) -> tuple[float, float]:
        score = _distance_as_trained(candidate)
        if score is not None:
            return score, DISTANCE_RELATIVE_TOLERANCE * score / 2
        return _ranking_distance(candidate), candidate.steady_distance_error or 0

    def table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the column headings and one row per candidate. Each row begins with the rank, or with ``"out"``."""
        return self._table_with_measures({"distance": "distance_cell"})

    def printed_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return `table` with the memory in the distance's heading, and with the scores if there are any."""
        measures = {append_distance_settings("distance", self.memory, self.rounds_per_step): "distance_cell"}
        if any(c.score is not None for c in self.candidates):
            measures[SCORE_HEADING] = "score"
        return self._table_with_measures(measures)

    def _table_with_measures(self, measures: dict[str, str]) -> tuple[list[str], list[list[Any]]]:
        """Return the table with these headings and attributes of the candidates before the reason."""
        columns = {"topology": "label", "peers": "max_degree", "messages": "messages_per_round", **measures}
        return self._table_of_attributes(columns | {"why": "why"})


def _distance_as_trained(candidate: Candidate) -> float | None:
    """Return the distance with the candidate's settings, if it was measured. On a network, the score is a time."""
    return candidate.score if candidate.seconds is None else None


def _ranking_distance(candidate: Candidate) -> float:
    distance = _distance_as_trained(candidate) or candidate.steady_distance or 0
    return round(distance, 9)  # so that all machines break ties alike


def _sort_by_trained_distance(candidates: Iterable[Candidate]) -> list[Candidate]:
    """Sort by the distance as trained. Within its sampling error, and without one, `plain_step_sort_key` decides."""
    presorted = sorted(candidates, key=plain_step_sort_key)
    remaining = [candidate for candidate in presorted if candidate.ranked]
    ordered = []
    while remaining:
        distances = [_distance_as_trained(candidate) or 0 for candidate in remaining]
        tie_limit = (1 + DISTANCE_RELATIVE_TOLERANCE) * min(distances)
        first_within_limit = next(k for k, distance in enumerate(distances) if distance <= tie_limit)
        ordered.append(remaining.pop(first_within_limit))
    return ordered + [candidate for candidate in presorted if not candidate.ranked]


def _record_rival_place(schedule: Schedule, name: str, place: int) -> Schedule:
    """Record a finalist's place. The search for rounds also finds weights for all links, which keep their own name."""
    renamed = {"topology": name} if schedule.origin.topology == LEARNED_ROUNDS_NAME else {}
    return schedule.recording(rival=place, **renamed)


def _peer_count(candidate: Candidate) -> int:
    return candidate.max_degree or 0


def plain_step_sort_key(c: Candidate) -> tuple[object, ...]:
    """Return the sort key for plain steps. Symmetric rounds win ties, because they preserve the mean if links fail."""
    distance = round(c.steady_distance or 0, 9)
    return not c.ranked, distance, _peer_count(c), not c.symmetric, len(c.parameters), c.name != "complete"


def with_node_names(schedule: Schedule, request: Request) -> Schedule:
    """Add the nodes' names, by which `topokit train` finds the hosts and the label counts."""
    names = request.names
    if names is None:
        return schedule
    return schedule.recording(labels=list(names))


class TrainingJudge(Judge):
    """Ranks by the steady distance. Without a limit on the peers, it recommends those after which more hardly help."""

    @property
    def most_peers(self) -> int:
        """The limit on the peers. On given links, it is by default the most that a node has."""
        request = self.request
        if not request.form.is_free:
            return min(request.max_degree or request.possible_peers, request.possible_peers)
        return min(request.max_degree or self._log2_nodes, request.nodes - 1, MAX_TRAINING_PEERS)

    @property
    def _log2_nodes(self) -> int:
        return ceil(log2(self.request.nodes))

    @property
    def peer_counts(self) -> tuple[int, ...]:
        """The numbers of peers to try: all up to log2 n, and then only powers of two and the limit."""
        most = self.most_peers
        return tuple(k for k in range(1, most + 1) if k <= self._log2_nodes or k.bit_count() == 1 or k == most)

    @property
    def memory(self) -> float:
        """The memory of the steady distance."""
        return GIVEN_LINKS_DECAY if self._is_on_links else DEFAULT_DECAY

    @property
    def _is_on_links(self) -> bool:
        return self.request.form.task is Task.TRAINING and self.request.graph is not None

    @property
    def _ranks_as_trained(self) -> bool:
        return self._is_on_links and may_drift(self.request.label_counts)

    def sort_key(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key of a candidate; smaller is better."""
        return plain_step_sort_key(candidate)

    def measure(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule, with its steady distance for the label counts and the failures."""
        if self.request.form.is_free or self.request.network is not None:  # otherwise, it has the graph's names
            schedule = with_node_names(schedule, self.request)
        if self.memory != DEFAULT_DECAY:  # `analyze` and `compare` then measure the schedule in the same way
            schedule = schedule.recording(memory=self.memory)
        if self.request.rounds_per_step > 1:
            schedule = schedule.recording(rounds_per_step=int(self.request.rounds_per_step))
        request = self.request
        rule = schedule.rule
        rounds_per_step = request.rounds_per_step
        candidate = candidate_from_schedule(name, parameters, schedule)
        why_excluded = why_outside_limits(candidate, self.most_peers, request.undirected)
        if why_excluded is not None and request.graph is None:  # on given links, the baselines may break the limits
            return replace(candidate, ranked=False, why=why_excluded)
        if not request.form.is_free and step_amplifies_error(rule):
            return replace(candidate, ranked=False, why=amplification_reason(request.rounds_per_step))
        try:
            failing = self._with_failures(rule)
            distance, margin = estimate_distance(
                failing, request.label_counts, memory=self.memory, rounds_per_step=rounds_per_step
            )
        except (InputError, ConvergenceError) as error:
            return replace(candidate, ranked=False, why=str(error))
        period = rule.period
        if period:
            messages = sum(map(rule.messages, range(period))) / period / request.nodes
            why = "one graph" if period == 1 else f"a period of {period} rounds"
        else:
            messages = float(expected_messages(rule).mean())
            why = "new peers in every round"
        candidate = replace(
            candidate, steady_distance=distance, steady_distance_error=margin, messages_per_round=messages
        )
        settings: Any
        if not distance:
            settings = training_keywords(rounds_per_step, corrects=False)
        elif self._ranks_as_trained:
            settings = {}  # `add` finds them
        else:
            # They need a simulation of their own, so they wait until they are read.
            settings = partial(settings_for, failing, request.label_counts, rounds_per_step)
        return replace(candidate, ranked=why_excluded is None, why=why_excluded or why, settings=settings)

    def _with_failures(self, rule: Kind) -> Kind:
        if any(self.request.failures):
            return Failing(rule, *self.request.failures, self.request.seed)
        return rule

    def add(self, candidate: Candidate) -> None:
        """Add a candidate to the ranking. On given links, first measure it with its settings."""
        if self._ranks_as_trained:
            candidate = self._measure_with_settings(candidate)
        super().add(candidate)

    def _measure_with_settings(self, candidate: Candidate) -> Candidate:
        if not candidate.steady_distance or candidate.schedule is None:
            return replace(candidate, score=candidate.steady_distance)
        rule = self._with_failures(candidate.schedule.rule)
        rounds_per_step = self.request.rounds_per_step
        drift = stable_drift_correction(rule, rounds_per_step)
        score = distance_with_drift_correction(
            StepOperators(rule, rounds_per_step), drift, self.request.label_counts, DEFAULT_DECAY
        )
        return replace(candidate, score=score, settings=training_keywords(rounds_per_step, corrects=drift is not None))

    def build_ranking(self) -> TrainingRecommendation:
        """Rank the candidates that were added."""
        request = self.request
        candidates = _sort_by_trained_distance(self.candidates)
        ranking = TrainingRecommendation(
            request.nodes,
            tuple(candidates),
            on_links=not request.form.is_free,
            peers_tried=self.peer_counts,
            failures=request.failures,
            memory=self.memory,
            rounds_per_step=request.rounds_per_step,
        )
        if request.max_degree is None and ranking.best is not None:
            enough = _peer_count(ranking.enough)
            first = _sort_by_trained_distance(c for c in candidates if c.ranked and _peer_count(c) <= enough)
            candidates = first + [c for c in candidates if not c.ranked or _peer_count(c) > enough]
        return replace(ranking, candidates=tuple(candidates))
