"""How ``topokit plan`` prints its plans."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from topokit_cli.commands.plan.instructions import (
    cluster_instructions,
    lighthouse_command,
    site_instructions,
    train_command,
)
from topokit_cli.commands.plan.options import TaskOptions
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result

if TYPE_CHECKING:
    from topokit.planner import Plans

TERMS = {
    "allreduce": "is plain DDP",
    "dsgd": "is gossip with neighbours",
    "--order awc": "overlaps messages with the step",
    "outer-auto": "takes local steps, and then an outer step with momentum",
    "average": "takes local steps, and then averages the models",
}


@dataclass(frozen=True)
class PlansResult(Result):
    """The ranked plans, with the words of the user's script and settings for the commands that run the best."""

    plans: Plans
    task: TaskOptions
    file: str | None
    script: list[str]
    settings: list[str]

    def headline(self) -> str:
        """Return the verdict."""
        return self.plans.sentence()

    @property
    def report_has_headline(self) -> bool:
        """True, because the report ends with it."""
        return True

    def print_json(self) -> None:
        """Print all plans. The best one has the same command as in the text."""
        values = self.plans.to_dict(self.file)
        values["plans"][0]["command"] = train_command(self.plans.best, self.file, self.settings)
        if self.task.invite and self.plans.best.elastic:
            values["lighthouse"] = lighthouse_command(self.task.invite)
        out.json(values, indent=2)

    def print_report(self) -> None:
        """Print the table, the instructions, and the verdict."""
        out.table(self.plans.columns, self.plans.rows())
        lines = (*self._remarks(), *self._instructions(), self.plans.comparison(), self.plans.sentence())
        out.text("\n".join(filter(None, lines)))

    def print_answer(self, everything: bool) -> None:
        """Print the verdict, a short table and the instructions, within the width of the terminal."""
        out.answer(self.headline())
        if comparison := self.plans.comparison():
            out.text(comparison)
        out.text()
        rows = self.plans.rows(len(self.plans.plans) if everything else 2)
        out.table(self.plans.columns, rows)
        out.text(f"\n{_legend(str(label) for label, *_ in rows)}")
        if remarks := self._remarks():
            out.text("\n".join(["", *map(str.strip, remarks)]))  # indented lines would not wrap
        for line in self._instructions():
            if not line.startswith(" "):
                out.text(f"\n{line}")
            else:
                out.code(line)

    def _remarks(self) -> list[str]:
        return [*(self.plans.explanation().splitlines() if self.task.explain else ()), *self.plans.caveats()]

    def _instructions(self) -> Iterator[str]:
        if self.task.invite and self.plans.best.elastic:
            return site_instructions(self.plans, self.task.invite, self.script)
        return cluster_instructions(self.plans, self.file, self.script, self.settings)


def _legend(labels: Iterable[str]) -> str:
    """Explain the table's columns, and the terms that occur in the labels of its plans."""
    shown = f" {' '.join(labels)} "
    meanings = [f"`{term}` {meaning}." for term, meaning in TERMS.items() if f" {term} " in shown]
    return " ".join(["Steps and speed-up are relative to one machine.", *meanings, "See `topokit list algorithms`."])
