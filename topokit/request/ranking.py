"""A ranking of topologies, as returned by `topokit.recommend`: its candidates, its sentence and its table."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from html import escape
from typing import Any, Literal

from topokit.building.designer import design
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.failures import UnderFailures
from topokit.errors import count, join_with_and
from topokit.kinds.failing import describe_failures
from topokit.request.training_settings import INT8_BYTES_RATIO
from topokit.schedule import Schedule
from topokit.skew.steady import distance_cell
from topokit.system.lazy_fields import lazy_field, unevaluated_fields, with_lazy_fields
from topokit.system.search import STOP_REASON_SUFFIXES
from topokit.text.inexact import AtMost
from topokit.text.tables import Mean, to_html
from topokit.topologies.tree_packing import TREE_PACKING

Fewest = Literal["rounds", "messages", "seconds"]

LEARNED_SEQUENCE = "learned-sequence"
UPPER_BOUND_NOTE = "the rounds are too many to follow, so their number is an upper bound"
SAMPLED_ROUNDS = 20  # number of rounds that are sampled to measure a random schedule
MAX_NOTEBOOK_ROWS = 8  # number of candidates that a notebook displays


@with_lazy_fields
@dataclass(frozen=True)
class Candidate:
    """One topology in a ranking, with its metrics.

    Attributes
    ----------
    name, parameters
        Name and parameters of the topology, including its seed. The parameters of ``"learned-sequence"`` are options of
        `topokit design --learn`.
    ranked, why
        Whether the topology fits the limits and was measured, and a short explanation of its result.
    schedule, period, exact, contraction, symmetric
        The schedule, if it was built, and its `topokit.Claims`. Above 1,000 nodes, only the best candidate keeps its
        schedule in memory; the other schedules are rebuilt on first access.
    max_degree : int or None
        Maximum in-degree and out-degree in a round.
    rounds, score, seconds
        The cost of reducing the consensus error 1000-fold (in the worst case, or in expectation for random schedules):
        the number of rounds, which is the period if averaging is exact; the messages that the busiest node sends; and
        the predicted seconds, if a network was given.
    failures
        The result with failing links or nodes, if the ranking has any. The costs then follow from it, while
        `schedule` and its claims are without failures.
    steady_distance, messages_per_round : float or None
        In a ranking for training, these replace the costs: `topokit.skew.steady_distance`, and the mean number of
        messages that a node sends in a round.
    steady_distance_error : float or None
        How far a sampled distance may be off; tables show it if it is above 5 %.
    settings : mapping
        In a ranking for training, how to train with the schedule: ``train(best.schedule, **best.settings)``. They
        correct the drift, unless the labels are equal, every round averages exactly, or the correction is unstable on
        the schedule with its failures. They are computed on first access. Those of an exact mean run its whole period
        in every step. With Adam and different labels, add ``correct_drift=True`` to those of exact rounds too.
    is_cut_short, is_bound : bool
        Whether the time limit ended or prevented its search, and whether `rounds` is only an upper bound.
    """

    name: str
    parameters: Mapping[str, Any]
    ranked: bool
    why: str
    schedule: Schedule | None = lazy_field(default=None, repr=False)
    period: int | None = None
    max_degree: int | None = None
    rounds: int | None = None
    score: float | None = None
    seconds: float | None = None
    exact: bool | None = None
    contraction: float | None = None
    symmetric: bool | None = None
    failures: UnderFailures | None = None
    steady_distance: float | None = None
    messages_per_round: float | None = None
    steady_distance_error: float | None = None
    settings: Mapping[str, Any] = lazy_field(default_factory=dict, repr=False)
    is_cut_short: bool = field(default=False, repr=False)
    is_bound: bool = field(default=False, repr=False)

    def marked(self, cost: float | None) -> float | None:
        """Return a cost of its rounds, as a number that prints with "at most" if these are a bound."""
        if cost is not None and self.is_bound and self.failures is None:
            return AtMost(cost)
        return cost

    def cut_short(self) -> Candidate:
        """Return the candidate, marked as one whose search the time limit has ended."""
        return replace(self, why=self.why + STOP_REASON_SUFFIXES["time"], is_cut_short=True)

    def edited(self, edit: Callable[[Schedule], Schedule]) -> Candidate:
        """Return the candidate with an edited schedule, without building a schedule that was released."""
        values = unevaluated_fields(self)
        schedule = values["schedule"]
        if isinstance(schedule, partial):
            values["schedule"] = partial(_edited, edit, schedule)
        elif schedule is not None:
            values["schedule"] = edit(schedule)
        return type(self)(**values)

    def __getstate__(self) -> dict[str, Any]:
        return unevaluated_fields(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            object.__setattr__(self, name, value)

    @property
    def label(self) -> str:
        """The name with the parameters that were chosen, for instance ``random-regular degree=4 seed=0``."""
        return " ".join([self.name, *(f"{name}={value}" for name, value in self.parameters.items())])

    @property
    def models_sent(self) -> float:
        """The mean bytes that a node sends in a training step with the `settings`, in float32 models."""
        rounds: int = self.settings.get("rounds_per_step", 1)
        messages = (self.messages_per_round or 0) * rounds
        if self.settings.get("message_dtype") == "int8":
            return messages * INT8_BYTES_RATIO
        return messages

    @property
    def distance_cell(self) -> float | Mean | None:
        """The steady distance as a table shows it."""
        return distance_cell(self.steady_distance, self.steady_distance_error)

    def to_dict(self) -> dict[str, Any]:
        """Return all attributes except the schedule as a JSON-serializable dict."""
        omitted = ("schedule", "is_cut_short", "is_bound", "failures")
        values = {each.name: getattr(self, each.name) for each in fields(self) if each.name not in omitted}
        if self.failures is not None:
            values["failures"] = self.failures.to_dict()
        if self.steady_distance is None:
            for key in ("steady_distance", "messages_per_round", "steady_distance_error", "settings"):
                del values[key]
        return values | {"parameters": dict(self.parameters)}


def with_deferred_schedule(candidate: Candidate) -> Candidate:
    """Return a copy that saves memory by designing its schedule again on first access, if that is possible."""
    values = unevaluated_fields(candidate)
    schedule = values["schedule"]
    # Searched sequences and packed trees cannot be designed from a name and parameters alone.
    if not isinstance(schedule, Schedule) or candidate.name in (LEARNED_SEQUENCE, TREE_PACKING):
        return candidate
    values["schedule"] = partial(design, candidate.name, schedule.nodes, **candidate.parameters)
    return Candidate(**values)


def _edited(edit: Callable[[Schedule], Schedule], build: Callable[[], Schedule]) -> Schedule:
    """Build a schedule and edit it. Unlike a closure, this function can be pickled."""
    return edit(build())


@dataclass(frozen=True)
class Recommendation:
    """A ranking of topologies, best first. Topologies that do not fit the limits come last.

    Attributes
    ----------
    all_reduce : float or None
        Predicted seconds of a ring all-reduce of the same vector, if a network was given.
    fewest : {"rounds", "messages", "seconds"}
        The metric that the topologies are ranked by.
    on_links : bool
        Whether the candidates use only given links, or the request chose its schedule.
    exact_mean : Candidate or None
        On given links that are reliable and go both ways, the result of ``goal="exact-mean"`` with the same limit on
        the peers. It is a reference, and not a candidate, because a step must run all its rounds.
    """

    nodes: int
    candidates: tuple[Candidate, ...]
    all_reduce: float | None = None
    fewest: Fewest = "messages"
    on_links: bool = False
    exact_mean: Candidate | None = field(default=None, kw_only=True)

    @property
    def best(self) -> Candidate | None:
        """The best candidate, or None if no topology fits the limits."""
        return next((c for c in self.candidates if c.ranked), None)

    @property
    def condition(self) -> str:
        """The failures that the ranking assumes, such as " if 10% of the links fail"; usually empty."""
        if self.best is None or self.best.failures is None:
            return ""
        failures = self.best.failures
        return f" if {describe_failures(failures.link_failures, failures.node_failures)} fail"

    @property
    def doubt(self) -> str:
        """A clause such as "; its lead over ring is within the sampling error", or an empty string."""
        ranked = [candidate for candidate in self.candidates if candidate.ranked]
        if not ranked:
            return ""
        best_value, best_error = self._value_and_error(ranked[0])
        close_labels = []
        for other in ranked[1:]:
            value, error = self._value_and_error(other)
            if 0 <= value - best_value < error + best_error:
                close_labels.append(other.label)
        if not close_labels:
            return ""
        return f"; its lead over {join_with_and(close_labels, most=2)} is within the sampling error"

    def _value_and_error(self, candidate: Candidate) -> tuple[float, float]:
        """Return the value that a candidate is ranked by, and how far it may be off."""
        cost = ranking_cost(candidate, self.fewest)
        if candidate.failures is None:
            return cost, 0
        return cost, cost * (candidate.failures.margin or 0) / (candidate.rounds or 1)

    def with_round_time(self, seconds: float) -> Recommendation:
        """Return the ranking with other seconds per round for its first candidate, such as those after placing it."""
        first, *others = self.candidates
        return replace(self, candidates=(replace(first, seconds=seconds * (first.rounds or 0)), *others))

    def sentence(self) -> str:
        """Return one sentence that names the best topology and its cost.

        Examples
        --------
        >>> from topokit import recommend
        >>> print(recommend(24, max_degree=2).sentence())
        base-3 reduces the consensus error 1000-fold with the fewest messages: at most 5 per node
        """
        best = self.best
        if best is None:
            return f"no topology fits: {self._explain_why_nothing_fits()}"
        amount = ranking_cost(best, self.fewest)
        # All-to-all exchanges are ranked last even if they are cheaper.
        has_cheaper = any(ranking_cost(other, self.fewest) < amount for other in self.candidates if other.ranked)
        aside = " (excluding all-to-all)" if has_cheaper else ""
        cost = {
            "rounds": f"in the fewest rounds{aside}: {best.marked(best.rounds)}",
            "messages": f"with the fewest messages{aside}: at most {amount:.4g} per node",
            "seconds": f"in the least time{aside}: {amount:.4g} s",
        }
        text = f"{best.label} reduces the consensus error {ERROR_REDUCTION_FACTOR}-fold {cost[self.fewest]}"
        if best.period is None or self.condition:
            text += f" in expectation{self.condition}"
        if self.all_reduce is None:
            return text + self.doubt
        per_round = (best.seconds or 0) / (best.rounds or 1)
        return f"{text} (one round: {per_round:.4g} s; ring all-reduce: {self.all_reduce:.4g} s){self.doubt}"

    def reference_sentence(self) -> str:
        """Return one sentence with the rounds and the messages of `exact_mean`, or an empty string.

        Examples
        --------
        >>> from topokit import recommend
        >>> print(recommend("path", 4, max_degree=1).reference_sentence())
        the exact mean takes 3 rounds and up to 2 messages per node
        """
        exact = self.exact_mean
        if exact is None:
            return ""
        rounds = count(exact.rounds or 0, "round")
        messages = count(int(exact.score or 0), "message")
        sentence = f"the exact mean takes {rounds} and up to {messages} per node"
        if "message_dtype" in exact.settings and exact.schedule is not None and not suits_plain_dsgd(exact.schedule):
            sentence += "; with 8-bit messages it is no longer exact, so `train` runs it, but a mixer does not"
        return sentence

    def __str__(self) -> str:
        return self.sentence()

    def table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the column headings and one row per candidate. Each row begins with the rank, or with ``"out"``."""
        columns = {"topology": "label", "peers": "max_degree", "rounds": "rounds", "messages": "score"}
        if any(c.seconds is not None for c in self.candidates):
            columns["seconds"] = "seconds"
        return self._table_of_attributes(columns | {"symmetric": "symmetric", "why": "why"})

    def _table_of_attributes(self, attribute_by_heading: Mapping[str, str]) -> tuple[list[str], list[list[Any]]]:
        """Return a table with each candidate's rank, followed by some of its attributes."""
        rows = []
        for place, candidate in enumerate(self.candidates, start=1):
            cells = [getattr(candidate, name) for name in attribute_by_heading.values()]
            rows.append([place if candidate.ranked else "out", *cells])
        return ["", *attribute_by_heading], rows

    def printed_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the table that is shown to people. Unlike those of `table`, its columns depend on the request."""
        headings, rows = self.table()
        for candidate, row in zip(self.candidates, rows, strict=True):
            for k, heading in enumerate(headings):
                if heading in ("rounds", "messages", "seconds"):
                    row[k] = candidate.marked(row[k])
        return headings, rows

    def _repr_html_(self) -> str:
        headings, rows = self.printed_table()
        html = f"<p>{escape(self.sentence())}</p>{to_html(headings, rows[:MAX_NOTEBOOK_ROWS])}"
        if self.exact_mean is not None:
            html += f"<p>For reference, {escape(self.reference_sentence())}.</p>"
        return html

    def _explain_why_nothing_fits(self) -> str:
        if self.on_links:
            # Each reason is given once, with the first candidate that has it.
            text_by_reason = {c.why: f"{c.name}: {c.why}" for c in reversed(self.candidates)}
            return "; ".join(text_by_reason.values())
        unlinked = [c for c in self.candidates if c.score is not None]  # unranked only because a link is missing
        if unlinked:
            return (
                f"every topology needs links that the network does not have ({unlinked[0].name}: "
                f"{unlinked[0].why}); each row of a links file describes one direction only; `topokit design "
                "--learn` uses only links that exist in both directions"
            )
        with_degree = [c for c in self.candidates if c.max_degree is not None]
        if not with_degree:
            return "; ".join(f"{c.name} {c.why}" for c in self.candidates)
        sparsest = min(with_degree, key=lambda candidate: candidate.max_degree or 0)
        nodes = count(self.nodes, "node")
        return f"the smallest degree of any candidate for {nodes} is {sparsest.max_degree} ({sparsest.name})"


def ranking_cost(candidate: Candidate, fewest: Fewest) -> float:
    """Return the cost of a candidate in the metric of a ranking, or 0 if it has none."""
    return {"rounds": candidate.rounds, "messages": candidate.score, "seconds": candidate.seconds}[fewest] or 0


def candidate_from_schedule(name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
    """Return a candidate with the properties of its schedule, but without its costs."""
    claims = schedule.claims
    return Candidate(
        name,
        parameters,
        ranked=True,
        why="",
        schedule=schedule,
        period=schedule.period,
        max_degree=max_peers_per_round(schedule),
        exact=claims.exact_averaging,
        contraction=claims.period_contraction,
        symmetric=claims.symmetric,
    )


def max_peers_per_round(schedule: Schedule) -> int:
    """Return the maximum in-degree or out-degree in a round. Random schedules are measured on 20 rounds."""
    flows = [schedule.rule.traffic(t) for t in range(schedule.period or SAMPLED_ROUNDS)]
    return max(int(max(flow.in_degree.max(), flow.out_degree.max())) for flow in flows)


def suits_plain_dsgd(schedule: Schedule) -> bool:
    """Return whether plain D-SGD can use a schedule."""
    return schedule.copies == 1 and schedule.mixing == "doubly-stochastic"


def why_outside_limits(candidate: Candidate, max_degree: int | None, undirected: bool) -> str | None:
    """Return why a candidate does not fit plain D-SGD or the user's limits, or None if it fits."""
    schedule = candidate.schedule
    peers = candidate.max_degree or 0
    if schedule is not None and not suits_plain_dsgd(schedule):
        what = f"keeps {schedule.copies} copies of the model" if schedule.copies > 1 else f"is {schedule.mixing}"
        return f"{what}, which plain D-SGD cannot use"
    if max_degree is not None and peers > max_degree:
        return f"a node sends {count(peers, 'message')} per round, more than the limit of {max_degree}"
    if undirected and not candidate.symmetric:
        return "it is directed, but an undirected topology was requested"
    return None
