"""How ``topokit design`` prints a schedule."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import topokit
from topokit.errors import count
from topokit.text.answers import describe_rounds_to_consensus, describe_spectral_gap
from topokit.text.bounds import format_lower_bound
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_cli.printing.schedules import format_node_numbers, show_matrix, spectral_gap_or_none

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.learned.graphs import LearnedGraph


@dataclass(frozen=True)
class ScheduleResult(Result):
    """A designed schedule, with the search that found its graph, if there was one."""

    schedule: Schedule
    file: str | None
    search: LearnedGraph | None

    def headline(self) -> str:
        """Return how well the schedule mixes."""
        return f"{self._reliable_links_prefix}{self._mixing_sentence()}."

    def print_json(self) -> None:
        """Print the schedule's description."""
        out.json(schedule_as_json(self.schedule, self.file), indent=2)

    def print_report(self) -> None:
        """Print what the schedule achieves, and how it was found."""
        self._print_warning()
        out.text(self._reliable_links_prefix + self.schedule.sentence())
        for label, text in _optimization_details(self.schedule).items():
            out.text(f"{label}: {text}")

    def print_answer(self, everything: bool) -> None:
        """Print how well the schedule mixes, what it consists of, and how it was found."""
        schedule = self.schedule
        out.status("computing the spectral gap")
        self._print_warning()
        out.answer(f"{self.headline()}\n")
        out.facts((label, text) for label, text in self._facts_by_label(everything).items() if text)
        if everything:
            show_matrix(schedule)

    def _facts_by_label(self, everything: bool) -> dict[str, str | None]:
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
        if everything:
            facts.update(topokit.analyze(schedule).lines())
        facts.update(_optimization_details(schedule))
        labels = schedule.labels or ()
        if any(str(node) != str(name) for node, name in enumerate(labels)):
            facts["node numbers"] = format_node_numbers(labels)
        return facts

    def _print_warning(self) -> None:
        warning = self.schedule.origin.warning
        if warning:
            out.answer(f"Warning: {warning}.")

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
        sentence = describe_spectral_gap(schedule.name, gap, schedule.period)
        if schedule.kind == "pairwise":
            return f"{sentence} (a round averages one pair)"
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
