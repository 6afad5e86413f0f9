"""How ``topokit design --for exact-mean`` prints its ranking."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from topokit.text.commands import command_line
from topokit_cli.commands.design.how_to_train import advice_for_exact_steps, format_mixer_code
from topokit_cli.commands.design.ranking import MAX_TOP_ROWS
from topokit_cli.commands.design.result import schedule_as_json
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_cli.printing.schedules import show_matrix

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request.exact_mean import ExactMeanRecommendation

MESSAGES_LEGEND = "Messages: what the busiest node sends in all rounds together."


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

    def print_report(self) -> None:
        """Print the whole ranking."""
        out.table(*self.ranking.table(), keys=2)
        out.text(self.ranking.sentence())
        self._print_how_to_train()

    def print_answer(self, everything: bool) -> None:
        """Print the best sequence, the lower bound and the closest rivals, or else all candidates."""
        ranking = self.ranking
        bound = ranking.bound_sentence()
        out.answer(self.headline())
        out.text(f"{bound[0].upper()}{bound[1:]}.\n")
        if everything:
            out.table(*ranking.table(), keys=2)
            show_matrix(self.schedule)
        else:
            rows = [[c.label, c.max_degree, c.rounds, c.score] for c in ranking.candidates[:MAX_TOP_ROWS] if c.ranked]
            out.table(["topology", "peers", "rounds", "messages"], rows)
            hidden = len(ranking.candidates) - len(rows)
            out.text(f"\n{MESSAGES_LEGEND}")
            if hidden:
                out.text(f"See {hidden} more with --all.")
        out.text()
        self._print_how_to_train()

    def _print_how_to_train(self) -> None:
        """Print how to compute the mean in every training step."""
        from topokit.kinds.steps import MAX_ROUNDS_PER_STEP

        settings = self.ranking.candidates[0].settings
        if settings["rounds_per_step"] > MAX_ROUNDS_PER_STEP:
            out.text(f"A training step has at most {MAX_ROUNDS_PER_STEP} rounds; to train, pass --for training.")
            return
        if self.file is None or self.file == "-":
            file = "schedule.json"
            out.text(f"To average exactly in every training step, save it with -o {file}:")
        else:
            file = self.file
            out.text("To average exactly in every training step:")
        out.code(f"  {command_line('train', file, **settings)}")
        out.code(f"  {format_mixer_code(file, settings)}")
        out.text(advice_for_exact_steps(self.schedule))
