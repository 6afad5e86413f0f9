"""How ``topokit design --for training`` prints its ranking on a network."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from topokit_cli.commands.design.race import PLAN_FILE, plan_label
from topokit_cli.commands.design.training import MAX_SHORT_TABLE_ROWS, TrainingResult, first_labels
from topokit_cli.printing.output import out
from topokit_cli.printing.race import race_folder
from topokit_cli.printing.schedules import DISTANCE_LEGEND

if TYPE_CHECKING:
    from topokit.request.on_network import NetworkRecommendation

TIME_LEGEND = "Time: a rough prediction of the time to a target loss, relative to the first row, which -o saves."
TIGHTER_TARGET_NOTE = "A tighter target favours denser schedules, which have a smaller distance."


@dataclass(frozen=True)
class NetworkTrainingResult(TrainingResult):
    """A ranking for training on a network, and the recommended schedule."""

    ranking: NetworkRecommendation

    legend = f"{DISTANCE_LEGEND}\n{TIME_LEGEND}"

    @property
    def _full_legend(self) -> str:
        return self.legend

    def _json_summary(self) -> dict[str, Any]:
        ranking = self.ranking
        file = self._plan_file
        plan = None
        if ranking.plan is not None:
            plan = ranking.plan.to_dict(file) | {
                "command": ranking.plan.command(file, **self.conditions),
                "speedup": ranking.plan_speedup,
                "advised": ranking.advises_plan,
            }
        return {
            "front": [candidate.label for candidate in ranking.front],
            "memory": ranking.memory,
            "distance_cost": ranking.distance_cost,
            "corrected_cost": ranking.corrected_cost,
            "plan": plan,
        }

    @property
    def _plan_file(self) -> str:
        return str(race_folder(self._file_in_commands) / PLAN_FILE)

    def _winner_sentence(self) -> str:
        sentence = self.ranking.sentence() + self._rounds_per_step_clause
        if self.ranking.advises_plan:  # otherwise, it starts with the name of a topology
            return sentence[0].upper() + sentence[1:]
        return sentence

    @property
    def _advises_plan(self) -> bool:
        return self.ranking.advises_plan

    def _print_faster_plan(self) -> None:
        plan = self.ranking.plan
        if plan is not None and self.ranking.advises_plan:
            out.code(f"  {plan.command(self._plan_file, **self.conditions)}")
            mixer = plan.in_a_loop(self._plan_file)
            if mixer:
                out.code(f"  mixer = {mixer}")
            if self.file in (None, "-"):
                out.text(f"Pass -o {self._file_in_commands} to write that file.")

    def _short_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the candidates that no other beats in both seconds per step and steps, and the baselines."""
        ranking = self.ranking
        by_priority = [ranking.candidates[0], *ranking.baselines[:1], *ranking.finalists]
        shown = first_labels(by_priority, MAX_SHORT_TABLE_ROWS - (ranking.plan is not None))
        finalists = [candidate for candidate in ranking.finalists if candidate.label in shown]
        rows = [[c.label, c.max_degree, c.seconds, c.distance_cell, ranking.relative_time(c)] for c in finalists]
        if ranking.plan is not None:
            rows.append([plan_label(ranking.plan), None, ranking.plan.step_seconds, None, 1 / ranking.plan_speedup])
        return ["topology", "peers", "step [s]", "distance", "time"], rows

    def _print_advice(self) -> None:
        best = self.ranking.candidates[0]
        if best is not min(self.ranking.front, key=lambda candidate: candidate.steady_distance or 0):
            out.text(TIGHTER_TARGET_NOTE)
        self._print_time_limit_hint()
