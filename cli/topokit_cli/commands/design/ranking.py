"""The ranking of topologies that ``topokit design`` prints for agreement."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from topokit.text.answers import describe_rounds_to_consensus, format_number
from topokit_cli.commands.design.result import schedule_as_json
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_cli.printing.schedules import COSTS_LEGEND, show_matrix, spectral_gap_or_none

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request.ranking import Candidate, Recommendation
    from topokit_cli.commands.design.options import DesignOptions

MAX_TOP_ROWS = 4  # rows of a ranking, not counting the baselines
BASELINE_NAMES = ("one-peer-exponential", "ring")
FOR_TRAINING_ADVICE = "To rank by what predicts the training loss, add --for training."
EQUAL_LINKS_NOTE = "this ranking assumes that all links are equally fast; to plan training on your network"
DRIFT_LEGEND = "Drift: how far lost messages move the mean, relative to the initial error."


@dataclass(frozen=True)
class RankingResult(Result):
    """A ranking of topologies, and the schedule of the best."""

    schedule: Schedule
    ranking: Recommendation
    options: DesignOptions

    def headline(self) -> str:
        """Return the best topology, and how soon its nodes agree."""
        ranking = self.ranking
        best = next(candidate for candidate in ranking.candidates if candidate.ranked)
        return f"{winner_heading(ranking, 'for')}: {best.label}. It {_describe_convergence(best)}{ranking.doubt}."

    def print_json(self) -> None:
        """Print the descriptions of the schedule and of all candidates."""
        self._note_ranking_assumptions()
        ranking = {
            "best": self.ranking.candidates[0].name,
            "why": self.ranking.sentence(),
            "all_reduce_seconds": self.ranking.all_reduce,
            "exact_mean": exact_mean_as_json(self.ranking),
            "ranking": [candidate.to_dict() for candidate in self.ranking.candidates],
        }
        out.json(schedule_as_json(self.schedule, self.options.form.out) | ranking, indent=2)

    def print_report(self) -> None:
        """Print the whole ranking."""
        self._note_ranking_assumptions()
        out.table(*self.ranking.printed_table(), keys=2)
        out.text(self.ranking.sentence())
        print_exact_mean_reference(self.ranking)

    def print_answer(self, everything: bool) -> None:
        """Print the best topology, its closest rivals and the usual baselines."""
        ranking = self.ranking
        ranked_candidates = [candidate for candidate in ranking.candidates if candidate.ranked]
        out.answer(f"{self.headline()}\n")
        if everything:
            _print_full_ranking(ranking)
            _print_table_legend(ranking, ranked_candidates, hidden=0)
        else:
            shown = [
                each
                for place, each in enumerate(ranked_candidates)
                if place < MAX_TOP_ROWS or each.name in BASELINE_NAMES
            ]
            rows = [_table_row(candidate) for candidate in shown]
            out.table(list(rows[0]), [list(row.values()) for row in rows])
            _print_table_legend(ranking, shown, hidden=len(ranking.candidates) - len(shown))
        print_exact_mean_reference(ranking)
        if everything:
            show_matrix(self.schedule)

    def _note_ranking_assumptions(self) -> None:
        if self.options.form.out is None and self.options.network.given is None:
            out.note(f"{EQUAL_LINKS_NOTE}, run `topokit plan`")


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


def print_exact_mean_reference(ranking: Recommendation) -> None:
    """Print what the exact mean costs on the links of a ranking, if they allow it."""
    if ranking.exact_mean is not None:
        out.text(f"Reference: {ranking.reference_sentence()} (--for exact-mean).")


def _print_full_ranking(ranking: Recommendation) -> None:
    headings, cells = ranking.printed_table()
    if ranking.candidates[0].failures is None:
        gaps: list[Any] = ["spectral gap", *map(_candidate_spectral_gap, ranking.candidates)]
        for line, gap in zip([headings, *cells], gaps, strict=True):
            line.insert(2, gap)
    out.table(headings, cells, keys=2)


def _print_table_legend(ranking: Recommendation, shown: list[Candidate], hidden: int) -> None:
    best = shown[0]
    out.text(f"\n{COSTS_LEGEND}")
    if best.failures is not None:
        out.text(DRIFT_LEGEND)
    links = ", on equal links" if best.seconds is None else ""
    more = f" See {hidden} more with --all." if hidden else ""
    all_reduce = "" if ranking.all_reduce is None else f" A ring all-reduce takes {ranking.all_reduce:.4g} s."
    out.text(f"Best candidate by {ranking.fewest} to agree{links}.{more}{all_reduce}")
    if best.seconds is None:
        out.text(FOR_TRAINING_ADVICE)
    if shown[-1].name == "complete" and ranking.nodes > 3 and best.seconds is None:
        out.text("The complete graph comes last, because an all-reduce is cheaper.")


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
