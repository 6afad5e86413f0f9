"""How ``topokit design --for training`` prints its ranking."""

from __future__ import annotations

import json
import shlex
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from topokit.errors import count, listed
from topokit_cli.commands.design.ranking import heading
from topokit_cli.commands.design.result import described
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_cli.printing.schedules import DISTANCE, show_matrix

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request import Request
    from topokit.request.training import TrainingRecommendation

QUASI_GLOBAL = "With SGD's momentum, also try --momentum-mixing quasi-global"
EXACT_WITH_ADAM = "With Adam and different labels, average the gradients instead: use DDP, or topokit_trainer.ddp."


@dataclass(frozen=True)
class TrainingResult(Result):
    """A ranking for training, and the recommended schedule."""

    schedule: Schedule
    ranking: TrainingRecommendation
    file: str | None
    request: Request

    legend = DISTANCE

    def print_json(self) -> None:
        """Print the descriptions of the schedule and of all candidates."""
        ranking = self.ranking
        keys = dict.fromkeys(ranking.candidates[0].to_dict())  # so that unranked candidates have a null distance
        found = {
            "best": ranking.candidates[0].name,
            "why": ranking.sentence(),
            "settings": ranking.candidates[0].settings,
            **self._summary(),
            "ranking": [keys | candidate.to_dict() for candidate in ranking.candidates],
        }
        out.json(described(self.schedule, self.file) | found, indent=2)

    def print_report(self) -> None:
        """Print the whole ranking."""
        out.table(*self.ranking.table(), keys=2)
        out.text(self.ranking.sentence())
        self._print_faster_way()
        self._print_advice()
        self._print_settings()

    def print_answer(self, everything: bool) -> None:
        """Print the winner, its closest rivals and the baselines, or else all candidates."""
        out.answer(f"{self._verdict()}.")
        self._print_faster_way()
        out.text()
        headings, rows = self.ranking.table() if everything else self._short_table()
        out.table(headings, rows, keys=2 if everything else 1)
        out.text(f"\n{self.legend}")
        self._print_advice()
        if everything:
            show_matrix(self.schedule)
        elif hidden := len({c.label for c in self.ranking.candidates} - {row[0] for row in rows}):
            out.text(f"See {hidden} more with --all.")
        out.text()
        self._print_settings()

    @property
    def _file(self) -> str:
        """The schedule's file in the printed commands. Without one, the command suggests this name."""
        file = "schedule.json" if self.file is None or self.file == "-" else self.file
        return f"./{file}" if file.startswith("-") else file

    @property
    def _instead(self) -> str:
        """Words that set the recommended schedule apart from a faster way to train."""
        return ""

    def _print_faster_way(self) -> None:
        """Print the commands of a way to train that is faster than any schedule, if the ranking knows one."""

    def _print_settings(self) -> None:
        """Print how to train with the recommended schedule, in the command and in the user's own loop."""
        from topokit.convergence.stability import quasi_global_instability

        best = self.ranking.candidates[0]
        is_corrected = best.settings.get("correct_drift", False)
        arguments = ", optimizer=optimizer, correct_drift=True" * is_corrected
        out.text(f"To train with {best.label}{self._instead}{', correct the drift' * is_corrected}:")
        out.code(f"  topokit train {shlex.quote(self._file)}{' --correct-drift' * is_corrected}")
        out.code(f"  mixer = GossipMixer(model, {json.dumps(self._file, ensure_ascii=False)}{arguments})")
        if best.steady_distance and not quasi_global_instability(self.schedule.rule, best.label):
            out.text(f"{QUASI_GLOBAL}{' instead' * is_corrected}.")
        elif best.steady_distance == 0:
            out.text(EXACT_WITH_ADAM)

    def _summary(self) -> dict[str, Any]:
        ranking = self.ranking
        by_peers = [c.to_dict() | {"equal": [other.label for other in ranking.equals(c)]} for c in ranking.by_peers]
        return {"enough_peers": ranking.enough.max_degree, "by_peers": by_peers, "memory": ranking.memory}

    def _verdict(self) -> str:
        return f"{heading(self.ranking, 'for training on')}: {self.ranking.candidates[0].label}{self.ranking.doubt}"

    def _short_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the best topology for each number of peers, and the usual baselines."""
        from topokit.skew.memories import with_memory

        shown = {c.label: (c, f"best with {count(c.max_degree or 0, 'peer')}") for c in self.ranking.by_peers}
        for candidate in self.ranking.baselines:
            shown.setdefault(candidate.label, (candidate, "baseline"))
        rows = [[c.label, role, c.messages_per_round, c.distance_cell] for c, role in shown.values()]
        return ["topology", "role", "messages", with_memory("distance", self.ranking.memory)], rows

    @property
    def _was_cut_short(self) -> bool:
        return any(candidate.is_cut_short for candidate in self.ranking.candidates)

    def _print_if_cut_short(self) -> None:
        if self._was_cut_short:
            out.text("Some searches were cut short; raise --time-limit for better schedules.")

    def _print_advice(self) -> None:
        ranking = self.ranking
        best = ranking.candidates[0]
        if len(ranking.candidates) == 1:
            return
        if equals := ranking.equals(best):
            out.text(f"About as good: {listed((other.label for other in equals), most=3)}.")
        if best.period == 1 and not best.symmetric and not ranking.on_links:
            out.text("The best graph is directed; for links that work both ways, pass --undirected.")
        enough = ranking.enough.max_degree or 0
        most = ranking.peers_tried[-1]
        if enough < most:
            helps = "did not help in the time limit" if self._was_cut_short else "would hardly help"
            out.text(f"More than {count(enough, 'peer')} per round {helps} (tried up to {most}).")
        elif enough < self.request.possible_peers:
            out.text(f"More than {count(enough, 'peer')} per round may still help; raise --max-degree to see.")
        self._print_if_cut_short()
        if best.steady_distance == 0 and ranking.nodes > 3:
            out.text("An all-reduce computes the same exact mean with fewer bytes.")
