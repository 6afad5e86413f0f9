"""How ``topokit design --for training`` prints its ranking."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from topokit.errors import count, listed
from topokit.text.commands import command_line
from topokit_cli.commands.design.conditions import digits_lack
from topokit_cli.commands.design.ranking import heading, print_reference, reference_of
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
AS_TRAINED = "The distance is for plain steps; the ranking also counts the drift correction."
SEVERAL_ROUNDS = (
    "`--rounds-per-step 4` trains closer to an all-reduce, with the same bytes in 8 bits, at 4 times the latency."
)


def mixer_line(file: str, settings: Mapping[str, Any]) -> str:
    """Return the line of Python that creates a mixer with a schedule's file and its settings."""

    def code(value: object) -> str:
        return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)

    arguments = ["model", code(file)]
    if settings.get("correct_drift"):
        arguments.append("optimizer=optimizer")
    arguments += [f"{name}={code(value)}" for name, value in settings.items()]
    return f"mixer = GossipMixer({', '.join(arguments)})"


@dataclass(frozen=True)
class TrainingResult(Result):
    """A ranking for training, and the recommended schedule."""

    schedule: Schedule
    ranking: TrainingRecommendation
    file: str | None
    request: Request
    conditions: dict[str, Any]  # the options of `topokit train` for the request's labels and failures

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
            "exact_mean": reference_of(ranking),
            "ranking": [keys | candidate.to_dict() for candidate in ranking.candidates],
        }
        out.json(described(self.schedule, self.file) | found, indent=2)

    def print_report(self) -> None:
        """Print the whole ranking."""
        out.table(*self.ranking.printed_table(), keys=2)
        out.text(self.ranking.sentence())
        self._print_faster_way()
        self._print_advice()
        print_reference(self.ranking)
        self._print_settings()

    def print_answer(self, everything: bool) -> None:
        """Print the winner, its closest rivals and the baselines, or else all candidates."""
        out.answer(f"{self._verdict()}.")
        self._print_faster_way()
        out.text()
        if everything:
            headings, rows = self.ranking.printed_table()
            out.table(headings, rows, keys=2)
        else:
            headings, rows = self._short_table()
            out.table(headings, rows)
        out.text(f"\n{self.legend}")
        shown_labels = {row[0] for row in rows}
        self._print_over_the_limit(shown_labels)
        self._print_advice()
        print_reference(self.ranking)
        if everything:
            show_matrix(self.schedule)
        else:
            hidden_labels = {candidate.label for candidate in self.ranking.candidates} - shown_labels
            if hidden_labels:
                out.text(f"See {len(hidden_labels)} more with --all.")
        out.text()
        self._print_settings()

    @property
    def _file(self) -> str:
        """The schedule's file in the printed commands. Without one, the command suggests this name."""
        if self.file is None or self.file == "-":
            return "schedule.json"
        return self.file

    @property
    def _all_reduce(self) -> float:
        """The models that a node sends in an all-reduce on average, along a ring or along any tree."""
        return 2 * (self.ranking.nodes - 1) / self.ranking.nodes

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
        preparations = []
        if self.file != self._file:
            preparations.append(f"save it with -o {self._file}")
        if is_corrected:
            preparations.append("correct the drift")
        introduction = f"To train with {best.label}{self._instead}"
        if preparations:
            introduction += f", {' and '.join(preparations)}"
        out.text(f"{introduction}:")
        out.code(f"  {command_line('train', self._file, **best.settings, **self.conditions)}")
        out.code(f"  {mixer_line(self._file, best.settings)}")
        lacking = digits_lack(self.request)
        if lacking:
            out.text(f"Add your own --data; the built-in digits have too few {lacking}.")
        rounds = self.ranking.rounds_per_step
        if best.steady_distance and not quasi_global_instability(self.schedule.rule, "", rounds_per_step=rounds):
            instead = " instead" if is_corrected else ""
            out.text(f"{QUASI_GLOBAL}{instead}.")
        elif best.steady_distance == 0:
            out.text(EXACT_WITH_ADAM)

    def _summary(self) -> dict[str, Any]:
        ranking = self.ranking
        by_peers = []
        for candidate in ranking.by_peers:
            equal_labels = [other.label for other in ranking.equals(candidate)]
            by_peers.append(candidate.to_dict() | {"equal": equal_labels})
        return {
            "enough_peers": ranking.enough.max_degree,
            "by_peers": by_peers,
            "memory": ranking.memory,
            "models_sent": ranking.candidates[0].models_sent,
            "all_reduce_models_sent": self._all_reduce,
        }

    @property
    def _per_step(self) -> str:
        rounds = self.ranking.rounds_per_step
        return f", at {rounds} rounds per step" if rounds > 1 else ""

    def _verdict(self) -> str:
        scope = heading(self.ranking, "for training on") + self._per_step
        return f"{scope}: {self.ranking.candidates[0].label}{self.ranking.doubt}"

    def _short_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the best topology for each number of peers, the usual baselines and the exact references."""
        from topokit.skew.memories import with_memory

        shown = {c.label: (c, f"best with {count(c.max_degree or 0, 'peer')}") for c in self.ranking.by_peers}
        for candidate in self.ranking.baselines:
            shown.setdefault(candidate.label, (candidate, "baseline"))
        # With one round, the messages are whole models. Reading the settings of each row would take a simulation.
        has_several_rounds = self.ranking.rounds_per_step > 1
        sent = "models per step" if has_several_rounds else "messages"
        rows: list[list[Any]] = []
        for candidate, role in shown.values():
            traffic = candidate.models_sent if has_several_rounds else candidate.messages_per_round
            rows.append([candidate.label, role, traffic, candidate.distance_cell])
        exact = self.ranking.exact_mean
        if exact is not None:
            rows.append(["exact mean", "reference", exact.models_sent, 0])
        rows.append(["all-reduce", "reference", self._all_reduce, 0])
        return ["topology", "role", sent, with_memory("distance", self.ranking.memory)], rows

    @property
    def _was_cut_short(self) -> bool:
        return any(candidate.is_cut_short for candidate in self.ranking.candidates)

    def _print_over_the_limit(self, shown: set[str]) -> None:
        """Name the baselines in the table that could not win, because they have too many peers."""
        limit = self.request.max_degree
        if limit is None:
            return
        names = [c.name for c in self.ranking.baselines if c.label in shown and (c.max_degree or 0) > limit]
        if names:
            out.text(f"Over the limit of {count(limit, 'peer')} per round, only for comparison: {listed(names)}.")

    def _print_if_cut_short(self) -> None:
        if self._was_cut_short:
            out.text("Some searches were cut short; raise --time-limit for better schedules.")

    def _print_advice(self) -> None:
        ranking = self.ranking
        best = ranking.candidates[0]
        cost = round(best.models_sent / self._all_reduce, 2)
        if ranking.rounds_per_step > 1:
            out.text("An 8-bit message counts as about a quarter of a model in float32.")
        if best.score is not None:
            out.text(AS_TRAINED)
        if cost > 1:
            out.text(f"{best.label} sends {cost:g} times the bytes of an all-reduce, which computes the exact mean.")
        if self.request.graph is not None and ranking.rounds_per_step == 1 and best.steady_distance:
            out.text(SEVERAL_ROUNDS)
        if len(ranking.candidates) == 1:
            return
        equals = ranking.equals(best)
        if equals:
            out.text(f"About as good: {listed((other.label for other in equals), most=3)}.")
        if best.period == 1 and not best.symmetric and not ranking.on_links:
            out.text("The best graph is directed; for links that work both ways, pass --undirected.")
        enough = ranking.enough.max_degree or 0
        most = ranking.peers_tried[-1]
        if enough < most:
            helps = "did not help in the time limit" if self._was_cut_short else "would hardly help"
            out.text(f"More than {count(enough, 'peer')} per round {helps} (tried up to {most}).")
        elif enough < self.request.possible_peers and cost <= 1:
            out.text(f"More than {count(enough, 'peer')} per round may still help; raise --max-degree to see.")
        self._print_if_cut_short()
