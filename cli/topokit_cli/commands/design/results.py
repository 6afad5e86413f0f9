"""The results of ``topokit design``: a schedule, added links, and the rankings for agreement and the exact mean."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

import topokit
from topokit.errors import count
from topokit.text.answers import describe_rounds_to_consensus, describe_spectral_gap, format_number
from topokit.text.commands import command_line
from topokit.text.inexact import format_lower_bound
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Block, Code, Result, Table, View
from topokit_cli.printing.schedules import (
    COSTS_LEGEND,
    format_node_numbers,
    matrix_appendix,
    spectral_gap_or_none,
)

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.learned.graphs import LearnedGraph
    from topokit.request.exact_mean import ExactMeanRecommendation
    from topokit.request.new_links import AddedEdges
    from topokit.request.ranking import Candidate, Recommendation

ADDED_JSON_KEYS = ("added", "added_ids", "gap_before", "gap_after", "rounds_before", "rounds_after", "why_fewer")
MAX_TOP_ROWS = 4  # rows of a ranking, not counting the baselines
BASELINE_NAMES = ("one-peer-exponential", "ring")
FOR_TRAINING_ADVICE = "To rank by what predicts the training loss, add --for training."
DRIFT_LEGEND = "Drift: how far lost messages move the mean, relative to the initial error."
MESSAGES_LEGEND = "Messages: what the busiest node sends in all rounds together."
# An exact mean of the models leaves each node with Adam's second moment of its own labels. The correction shares it.
CORRECT_ADAM_ADVICE = "With Adam and different labels, add --correct-drift (mixer: optimizer= and correct_drift=True)."
AVERAGE_GRADIENTS_ADVICE = (
    "With Adam and different labels, average the gradients instead: use DDP, or topokit_trainer.ddp."
)


@dataclass(frozen=True)
class ScheduleResult(Result):
    """A designed schedule, with the search that found its graph, if there was one."""

    schedule: Schedule
    file: str | None
    search: LearnedGraph | None

    def warning(self) -> str:
        """Return why the schedule's weights should not be used, if there is a reason."""
        return self.schedule.origin.warning or ""

    def headline(self) -> str:
        """Return how well the schedule mixes."""
        out.status("computing the spectral gap")
        return f"{self._reliable_links_prefix}{self._mixing_sentence()}."

    @property
    def pipes_headline(self) -> bool:
        """False, so that a script with --quiet does not wait for the spectral gap."""
        return False

    def print_json(self) -> None:
        """Print the schedule's description."""
        out.json(schedule_as_json(self.schedule, self.file), indent=2)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield what the schedule consists of, and how it was found. --all adds its analysis."""
        schedule = self.schedule
        if view is not View.SHORT:
            yield self._reliable_links_prefix + schedule.sentence()
        yield Table.of_facts((label, text) for label, text in self._facts_by_label(view).items() if text)
        yield from matrix_appendix(schedule, view)

    def _facts_by_label(self, view: View) -> dict[str, str | None]:
        """Return the lines below the answer. Those without a text keep their place, in case the analysis has one."""
        from topokit.kinds import Teleport
        from topokit.request.ranking import SAMPLED_ROUNDS, max_peers_per_round

        schedule = self.schedule
        facts: dict[str, str | None] = dict.fromkeys(("peers", "period", "weights", "mixing", "copies"))
        if schedule.period is None:
            facts["period"] = "none, the rounds are random"
            when = f"in each of the first {SAMPLED_ROUNDS} rounds"
        else:
            facts["period"] = count(schedule.period, "round")
            when = "and round"
        if isinstance(schedule.rule, Teleport):
            team_sizes = " + ".join(str(team.active) for team in schedule.rule.teams)
            facts["active nodes"] = f"{team_sizes} of {schedule.nodes} in each round"
        else:
            facts["peers"] = f"at most {max_peers_per_round(schedule)} per node {when}"
        facts["weights"] = schedule.origin.weights
        if schedule.mixing != "doubly-stochastic":
            facts["mixing"] = schedule.mixing
        if schedule.copies > 1:
            facts["copies"] = f"{schedule.copies} per node"
        if view is View.ALL:
            facts.update(topokit.analyze(schedule).lines())
        facts.update(_optimization_details(schedule))
        labels = schedule.labels or ()
        if any(str(node) != str(name) for node, name in enumerate(labels)):
            facts["node numbers"] = format_node_numbers(labels)
        return facts

    @property
    def _reliable_links_prefix(self) -> str:
        if self.schedule.origin.loss_rates and self.schedule.kind != "failures":
            return "On reliable links, "
        return ""

    def _mixing_sentence(self) -> str:
        schedule = self.schedule
        if schedule.trees is not None:
            return schedule.sentence()
        if schedule.claims.exact_averaging and schedule.period:
            return f"{schedule.name} {describe_rounds_to_consensus(schedule.period, exact=True)} (spectral gap 1)"
        gap = spectral_gap_or_none(schedule)
        if gap is None:
            return schedule.sentence()
        if schedule.kind == "pairwise":
            return f"{schedule.name} has a spectral gap of {format_number(gap)} per step"
        sentence = describe_spectral_gap(schedule.name, gap, schedule.period)
        # The bound holds only for the weights that the search assumed.
        if self.search and self.search.stopped == "bound" and self.search.objective == schedule.origin.weights:
            return f"{sentence}, the best of any {self.search.rival}"
        return sentence


def schedule_as_json(schedule: Schedule, file: str | None) -> dict[str, Any]:
    """Return the description of a schedule that --json prints."""
    from topokit.weights.optimal.recheck import provenance_without_certificates

    return {
        "name": schedule.name,
        "kind": schedule.kind,
        "nodes": schedule.nodes,
        "period": schedule.period,
        "provenance": provenance_without_certificates(schedule.provenance),
        "claims": schedule.claims.to_dict(),
        "hash": schedule.content_hash,
        "file": file,
    }


def _optimization_details(schedule: Schedule) -> dict[str, str]:
    """Return what is known about the optimization or the search that found the schedule, by label."""
    from topokit.weights.optimal.recheck import check_optimality

    details = {}
    if schedule.trees is not None and schedule.origin.is_packed:
        seconds = schedule.origin.tree_seconds
        bound = format_lower_bound(schedule.origin.tree_bound or 0, 4)
        details["predicted"] = f"{seconds:.4g} s; the lower bound for trees that use each edge both ways is {bound} s"
    proof = check_optimality(schedule)
    optimality = schedule.origin.optimality.summary if proof is None else proof.sentence(as_gap=True)
    if optimality:
        details["optimal weights"] = optimality
    if schedule.origin.search.summary:
        details["learned"] = schedule.origin.search.summary
    return details


@dataclass(frozen=True)
class AddedLinksResult(Result):
    """The links that were added to a graph, and the schedule with them."""

    schedule: Schedule
    links: AddedEdges
    file: str | None

    def print_json(self) -> None:
        """Print the schedule's description, the new links and their effect."""
        values = {name: getattr(self.links, name) for name in ADDED_JSON_KEYS}
        out.json(schedule_as_json(self.schedule, self.file) | values, indent=2)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the new links, and the rounds before and after. --all adds the analysis of the new graph."""
        yield Table.of_facts(self._facts())
        if view is View.ALL:
            yield from ScheduleResult(self.schedule, self.file, None).blocks(view)

    def headline(self) -> str:
        """Return the number of new links, and the gap before and after."""
        links = self.links
        name = links.schedule.name
        if self.schedule.kind == "failures":  # they were added after the search
            name += " on reliable links"
        after = format_number(links.gap_after)
        weights = self.schedule.origin.weights  # `analyze` may give the user's graph other weights by default
        if not links.added:
            return f"No link was added to {name}, whose spectral gap stays {after} with {weights} weights."
        gaps = f"from {format_number(links.gap_before)} to {after}"
        added = count(len(links.added), "link")
        return f"With {weights} weights, adding {added} raises the spectral gap of {name} {gaps}."

    def _facts(self) -> list[tuple[str, str]]:
        links = self.links
        rounds = _format_rounds(links.rounds_after)
        weights = str(self.schedule.origin.weights)
        facts = []
        if links.added:
            facts.append(("new links", ", ".join(links.describe_added())))
            rounds += f" (before: {_format_rounds(links.rounds_before)})"
            weights += ", both before and after"
        if links.describe_weights():
            weights += f"; {links.describe_weights()}"
        if links.why_fewer:
            facts.append(("why not more" if links.added else "why", links.why_fewer))
        facts += [("rounds to agree", rounds), ("weights", weights)]
        if links.stopped != "end":
            facts.append(("search", "stopped at the time limit" if links.stopped == "time" else "interrupted"))
        return facts


def _format_rounds(rounds: int | None) -> str:
    return "never" if rounds is None else f"{rounds:,}"


@dataclass(frozen=True)
class RankingResult(Result):
    """A ranking of topologies, and the schedule of the best."""

    schedule: Schedule
    ranking: Recommendation
    file: str | None

    def headline(self) -> str:
        """Return the best topology, and how soon its nodes agree."""
        ranking = self.ranking
        best = next(candidate for candidate in ranking.candidates if candidate.ranked)
        return f"{winner_heading(ranking, 'for')}: {best.label}. It {_describe_convergence(best)}{ranking.doubt}."

    def print_json(self) -> None:
        """Print the descriptions of the schedule and of all candidates."""
        ranking = {
            "best": self.ranking.candidates[0].name,
            "why": self.ranking.sentence(),
            "all_reduce_seconds": self.ranking.all_reduce,
            "exact_mean": exact_mean_as_json(self.ranking),
            "ranking": [candidate.to_dict() for candidate in self.ranking.candidates],
        }
        out.json(schedule_as_json(self.schedule, self.file) | ranking, indent=2)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the ranking. Its short view has the best topology, its closest rivals and the usual baselines."""
        ranking = self.ranking
        shown = [candidate for candidate in ranking.candidates if candidate.ranked]
        if view is View.SHORT:
            shown = [each for place, each in enumerate(shown) if place < MAX_TOP_ROWS or each.name in BASELINE_NAMES]
            yield Table.of_records([_table_row(candidate) for candidate in shown])
            hidden = len(ranking.candidates) - len(shown)
        else:
            yield _full_ranking_table(ranking, with_gaps=view is View.ALL)
            hidden = 0
        yield from _ranking_legend(ranking, shown, hidden)
        yield from exact_mean_reference(ranking)
        yield from matrix_appendix(self.schedule, view)


def winner_heading(ranking: Recommendation, purpose: str) -> str:
    """Return the words before the winner, such as "Best for training on 8 nodes"."""
    scope = f"{purpose} {ranking.nodes} nodes"
    if len(ranking.candidates) == 1:
        return f"Your choice {scope}{ranking.condition}"
    condition = ranking.condition
    if not condition and ranking.on_links:
        condition = " with these links"
    return f"Best {scope}{condition}"


def exact_mean_as_json(ranking: Recommendation) -> dict[str, Any] | None:
    """Return the description of the exact mean that --json prints beside a ranking."""
    exact = ranking.exact_mean
    if exact is None:
        return None
    return {
        "name": exact.name,
        "max_degree": exact.max_degree,
        "rounds": exact.rounds,
        "messages": exact.score,
        "models_sent": exact.models_sent,
        "settings": exact.settings,
    }


def exact_mean_reference(ranking: Recommendation) -> Iterator[str]:
    """Yield what the exact mean costs on the links of a ranking, if they allow it."""
    if ranking.exact_mean is not None:
        yield f"Reference: {ranking.reference_sentence()} (--for exact-mean)."


def _full_ranking_table(ranking: Recommendation, *, with_gaps: bool) -> Table:
    headings, cells = ranking.printed_table()
    if with_gaps and ranking.candidates[0].failures is None:
        gaps: list[Any] = ["spectral gap", *map(_candidate_spectral_gap, ranking.candidates)]
        for line, gap in zip([headings, *cells], gaps, strict=True):
            line.insert(2, gap)
    return Table(headings, cells, keys=2)


def _ranking_legend(ranking: Recommendation, shown: list[Candidate], hidden: int) -> Iterator[str]:
    best = shown[0]
    yield COSTS_LEGEND
    if best.failures is not None:
        yield DRIFT_LEGEND
    links = ", on equal links" if best.seconds is None else ""
    more = f" See {hidden} more with --all." if hidden else ""
    all_reduce = "" if ranking.all_reduce is None else f" A ring all-reduce takes {ranking.all_reduce:.4g} s."
    yield f"Best candidate by {ranking.fewest} to agree{links}.{more}{all_reduce}"
    if best.seconds is None:
        yield FOR_TRAINING_ADVICE
    if shown[-1].name == "complete" and ranking.nodes > 3 and best.seconds is None:
        yield "The complete graph comes last, because an all-reduce is cheaper."


def _describe_convergence(best: Candidate) -> str:
    time = "" if best.seconds is None else f" ({format_number(best.marked(best.seconds) or 0)} s)"
    if best.failures is not None:
        return f"{best.failures.describe_convergence()}{time}"
    return (
        describe_rounds_to_consensus(best.marked(best.rounds) or 0, exact=bool(best.exact), random=best.period is None)
        + time
    )


def _table_row(candidate: Candidate) -> dict[str, object]:
    costs = {
        "peers": candidate.max_degree,
        "rounds": candidate.marked(candidate.rounds),
        "messages": candidate.marked(candidate.score),
    }
    if candidate.seconds is not None:
        costs["seconds"] = candidate.marked(candidate.seconds)
    failures = candidate.failures
    if failures is not None:
        rounds = failures.rounds_text if failures.method == "simulated" and failures.margin else candidate.rounds
        reliable_rounds = failures.worst_case_without_failures if failures.worst_case else failures.without_failures
        costs = {"peers": candidate.max_degree, "no failures": reliable_rounds} | costs
        return {"topology": candidate.label, **costs, "rounds": rounds, "drift": failures.drift}
    # A schedule that was checked has a contraction. It claims nothing if it is exact only up to rounding.
    exact: bool | str = bool(candidate.exact)
    if candidate.exact is None and candidate.contraction is not None:
        exact = "numerical"
    return {"topology": candidate.label, "spectral gap": _candidate_spectral_gap(candidate), **costs, "exact": exact}


def _candidate_spectral_gap(candidate: Candidate) -> float | None:
    if not candidate.ranked:
        return None
    out.status(f"computing the spectral gap of {candidate.label}")
    if candidate.exact:
        return 1.0
    return spectral_gap_or_none(candidate.schedule)


@dataclass(frozen=True)
class ExactMeanResult(Result):
    """A ranking of exact sequences, and the schedule of the best."""

    schedule: Schedule
    ranking: ExactMeanRecommendation
    file: str | None

    def headline(self) -> str:
        """Return the best sequence, and what it needs."""
        best = self.ranking.candidates[0]
        return f"Best for the mean of {self.ranking.nodes} nodes: {best.label}. It is {best.why}."

    def print_json(self) -> None:
        """Print the descriptions of the schedule, of the lower bound and of all candidates."""
        ranking = self.ranking
        best = ranking.candidates[0]
        summary = {
            "best": best.name,
            "why": ranking.sentence(),
            "settings": best.settings,
            "lower_bound": asdict(ranking.lower_bound) | {"reached": ranking.reaches_bound},
            "ranking": [candidate.to_dict() for candidate in ranking.candidates],
        }
        out.json(schedule_as_json(self.schedule, self.file) | summary, indent=2)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the lower bound, the ranking or the closest rivals, and how to train."""
        ranking = self.ranking
        bound = ranking.bound_sentence()
        yield f"{bound[0].upper()}{bound[1:]}."
        if view is View.SHORT:
            rows = [[c.label, c.max_degree, c.rounds, c.score] for c in ranking.candidates[:MAX_TOP_ROWS] if c.ranked]
            table = Table(["topology", "peers", "rounds", "messages"], rows)
        else:
            table = Table(*ranking.table(), keys=2)
        yield table
        yield MESSAGES_LEGEND
        hidden = len(ranking.candidates) - len(table.rows)
        if hidden:
            yield f"See {hidden} more with --all."
        yield from matrix_appendix(self.schedule, view)
        yield ""
        yield from self._how_to_train()

    def _how_to_train(self) -> Iterator[Block]:
        """Yield how to compute the mean in every training step."""
        from topokit.kinds.steps import MAX_ROUNDS_PER_STEP

        settings = self.ranking.candidates[0].settings
        if settings["rounds_per_step"] > MAX_ROUNDS_PER_STEP:
            yield f"A training step has at most {MAX_ROUNDS_PER_STEP} rounds; to train, pass --for training."
            return
        if self.file is None or self.file == "-":
            file = "schedule.json"
            yield f"To average exactly in every training step, save it with -o {file}:"
        else:
            file = self.file
            yield "To average exactly in every training step:"
        yield Code(command_line("train", file, **settings))
        yield Code(format_mixer_code(file, settings))
        yield advice_for_exact_steps(self.schedule)


def advice_for_exact_steps(schedule: Schedule) -> str:
    """Return what Adam needs if every step averages exactly. A mixer cannot correct the drift along trees."""
    return CORRECT_ADAM_ADVICE if schedule.trees is None else AVERAGE_GRADIENTS_ADVICE


def format_mixer_code(file: str, settings: Mapping[str, Any]) -> str:
    """Return the line of Python that creates a mixer with a schedule's file and its settings."""

    def literal(value: object) -> str:
        return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)

    arguments = ["model", literal(file)]
    if settings.get("correct_drift"):
        arguments.append("optimizer=optimizer")
    arguments += [f"{name}={literal(value)}" for name, value in settings.items()]
    return f"mixer = GossipMixer({', '.join(arguments)})"
