"""How ``topokit design --add-edges`` prints the new links."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from topokit.errors import count
from topokit.text.answers import format_number
from topokit_cli.commands.design.result import ScheduleResult, schedule_as_json
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request.new_links import AddedEdges

JSON_FIELDS = ("added", "added_ids", "gap_before", "gap_after", "rounds_before", "rounds_after", "why_fewer")


@dataclass(frozen=True)
class AddedLinksResult(Result):
    """The links that were added to a graph, and the schedule with them."""

    schedule: Schedule
    links: AddedEdges
    file: str | None

    def print_json(self) -> None:
        """Print the schedule's description, the new links and their effect."""
        values = {name: getattr(self.links, name) for name in JSON_FIELDS}
        out.json(schedule_as_json(self.schedule, self.file) | values, indent=2)

    def print_report(self) -> None:
        """Print the new links, and the gap and the rounds before and after."""
        out.text(self.headline())
        for label, text in self._facts():
            out.text(f"{label}: {text}")

    def print_answer(self, everything: bool) -> None:
        """Print the same for a terminal. `everything` adds the analysis of the new graph."""
        out.answer(f"{self.headline()}\n")
        out.facts(self._facts())
        if everything:
            out.text()
            ScheduleResult(self.schedule, self.file, None).print_answer(everything)

    @property
    def report_has_headline(self) -> bool:
        """True, because the report begins with it."""
        return True

    def headline(self) -> str:
        """Return the number of new links, and the gap before and after."""
        links = self.links
        name = links.schedule.name
        if self.schedule.kind == "failures":  # they were added after the search
            name += " on reliable links"
        after = format_number(links.gap_after)
        if not links.added:
            return f"No link was added to {name}, whose spectral gap stays {after}."
        gaps = f"from {format_number(links.gap_before)} to {after}"
        return f"Adding {count(len(links.added), 'link')} raises the spectral gap of {name} {gaps}."

    def _facts(self) -> list[tuple[str, str]]:
        links = self.links
        rounds = _format_rounds(links.rounds_after)
        weights = str(self.schedule.origin.weights)
        facts = []
        if links.added:
            facts.append(("new links", ", ".join(links.describe_added())))
            rounds += f" (before: {_format_rounds(links.rounds_before)})"
            weights += ", both before and after"
        if links.why_fewer:
            facts.append(("why not more" if links.added else "why", links.why_fewer))
        facts += [("rounds to agree", rounds), ("weights", weights)]
        if links.stopped != "end":
            facts.append(("search", "stopped at the time limit" if links.stopped == "time" else "interrupted"))
        return facts


def _format_rounds(rounds: int | None) -> str:
    return "never" if rounds is None else f"{rounds:,}"
