"""How ``topokit design --for training`` prints its ranking."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from topokit.errors import count, join_with_and
from topokit.text.commands import command_line
from topokit.text.tables import format_for_display
from topokit_cli.commands.design.all_reduce import (
    PERIODIC_LABEL,
    PERIODIC_MIXER_CODE,
    PeriodicAllReduce,
    all_reduce_models_sent,
    best_with_fewer_bytes,
    links_all_nodes,
    models_per_step,
)
from topokit_cli.commands.design.conditions import default_dataset_shortage
from topokit_cli.commands.design.ranking import exact_mean_as_json, print_exact_mean_reference, winner_heading
from topokit_cli.commands.design.result import schedule_as_json
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result
from topokit_cli.printing.schedules import DISTANCE_LEGEND, show_matrix

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request import Request
    from topokit.request.ranking import Candidate
    from topokit.request.training import TrainingRecommendation

QUASI_GLOBAL_ADVICE = "With SGD's momentum, also try --momentum-mixing quasi-global"
EXACT_WITH_ADAM_ADVICE = (
    "With Adam and different labels, average the gradients instead: use DDP, or topokit_trainer.ddp."
)
CORRECTED_PAIRS_NOTE = (
    "The distance ignores the drift correction. With it, random pairs trained about as well as this all-reduce on "
    "Fashion-MNIST."
)
DRIFT_CORRECTION_NOTE = "The distance is for plain steps; the ranking also counts the drift correction."
SEVERAL_ROUNDS_ADVICE = (
    "`--rounds-per-step 4` trains closer to an all-reduce, with the same bytes in 8 bits, at 4 times the latency."
)


def format_mixer_code(file: str, settings: Mapping[str, Any]) -> str:
    """Return the line of Python that creates a mixer with a schedule's file and its settings."""

    def literal(value: object) -> str:
        return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)

    arguments = ["model", literal(file)]
    if settings.get("correct_drift"):
        arguments.append("optimizer=optimizer")
    arguments += [f"{name}={literal(value)}" for name, value in settings.items()]
    return f"mixer = GossipMixer({', '.join(arguments)})"


@dataclass(frozen=True)
class TrainingResult(Result):
    """A ranking for training, and the recommended schedule."""

    schedule: Schedule
    ranking: TrainingRecommendation
    file: str | None
    request: Request
    conditions: dict[str, Any]  # the options of `topokit train` for the request's labels and failures

    legend = f"{DISTANCE_LEGEND}\nThe ranking is by this distance, not by a measured loss."

    def headline(self) -> str:
        """Return the recommended schedule, and on a second line how an all-reduce beats it."""
        lines = [f"{self._winner_sentence()}.", self._lead_of_all_reduce()]
        return "\n".join(filter(None, lines))

    def print_json(self) -> None:
        """Print the descriptions of the schedule and of all candidates."""
        ranking = self.ranking
        keys = dict.fromkeys(ranking.candidates[0].to_dict())  # so that unranked candidates have a null distance
        summary = {
            "best": ranking.candidates[0].name,
            "why": ranking.sentence(),
            "settings": ranking.candidates[0].settings,
            **self._json_summary(),
            "exact_mean": exact_mean_as_json(ranking),
            "ranking": [keys | candidate.to_dict() for candidate in ranking.candidates],
        }
        out.json(schedule_as_json(self.schedule, self.file) | summary, indent=2)

    def print_report(self) -> None:
        """Print the whole ranking."""
        out.table(*self.ranking.printed_table(), keys=2)
        out.text(self.ranking.sentence())
        self._print_faster_plan()
        self._print_advice()
        print_exact_mean_reference(self.ranking)
        self._print_gossip_or_all_reduce()
        self._print_how_to_train()

    def print_answer(self, everything: bool) -> None:
        """Print the winner, its closest rivals and the baselines, or else all candidates."""
        out.answer(self.headline())
        self._print_faster_plan()
        out.text()
        if everything:
            headings, rows = self.ranking.printed_table()
            out.table(headings, rows, keys=2)
        else:
            headings, rows = self._short_table()
            out.table(headings, rows)
        out.text(f"\n{self.legend}")
        shown_labels = {row[0] for row in rows}
        self._print_baselines_over_degree_limit(shown_labels)
        self._print_advice()
        print_exact_mean_reference(self.ranking)
        if everything:
            show_matrix(self.schedule)
        else:
            hidden_labels = {candidate.label for candidate in self.ranking.candidates} - shown_labels
            if hidden_labels:
                out.text(f"See {len(hidden_labels)} more with --all.")
        if self._periodic is not None:
            out.text()
            self._print_gossip_or_all_reduce()
        out.text()
        self._print_how_to_train()

    @property
    def _file_in_commands(self) -> str:
        """The schedule's file in the printed commands. Without one, the command suggests this name."""
        if self.file is None or self.file == "-":
            return "schedule.json"
        return self.file

    @property
    def _all_reduce_models_sent(self) -> float:
        return all_reduce_models_sent(self.ranking.nodes)

    @property
    def _relative_bytes(self) -> float:
        """The bytes of the recommended schedule, as a multiple of an all-reduce's."""
        return round(self.ranking.candidates[0].models_sent / self._all_reduce_models_sent, 2)

    @cached_property
    def _periodic(self) -> PeriodicAllReduce | None:
        """The all-reduce in every second step, if the links allow it. On a network, the ranking has a plan instead."""
        if self.request.network is not None or not links_all_nodes(self.request):
            return None
        return PeriodicAllReduce(self.request, self.ranking.memory, self.conditions)

    @cached_property
    def _cheaper(self) -> Candidate | None:
        """The best schedule that sends less than an all-reduce, if the recommended one sends more."""
        if self._periodic is None or self._relative_bytes <= 1:
            return None
        return best_with_fewer_bytes(self.ranking)

    def _lead_of_all_reduce(self) -> str:
        """Return the sentences that say how an all-reduce beats the recommended schedule, if it does."""
        periodic = self._periodic
        if periodic is None:
            return ""
        if self._relative_bytes > 1:
            text = f"But it sends {self._relative_bytes:g} times the bytes of an all-reduce, which is exact."
            if self._cheaper is not None:
                text += f" The best schedule that sends less than an all-reduce is {self._cheaper.label}."
            return text
        best = self.ranking.candidates[0]
        if periodic.models_sent <= best.models_sent and periodic.steady_distance < (best.steady_distance or 0):
            return "But an all-reduce in every second step sends no more bytes, and keeps the models closer."
        return ""

    def _print_gossip_or_all_reduce(self) -> None:
        """Print when to choose gossip, and how to train with its strongest rival."""
        periodic = self._periodic
        if periodic is None:
            return
        rounds = count(self.ranking.rounds_per_step, "round")
        out.text(
            f"Gossip needs only {rounds} per step, and no wait for all nodes: choose it if latency or slow nodes "
            "delay your steps. `topokit plan` predicts the times on your network."
        )
        without_failures = " without failures" if any(self.request.failures) else ""
        out.text(
            "Otherwise, use an all-reduce (DDP). To halve its bytes, run it in every second step, at a distance of "
            f"{format_for_display(periodic.steady_distance)}{without_failures}:"
        )
        out.code(f"  {periodic.command}")
        out.code(f"  {PERIODIC_MIXER_CODE}")
        if self.ranking.candidates[0].settings.get("correct_drift"):
            out.text(CORRECTED_PAIRS_NOTE)

    def _print_how_to_save_cheaper(self) -> None:
        from topokit.page.command import design_command

        cheaper = self._cheaper
        if cheaper is None or cheaper.schedule is None:
            return
        command = design_command(cheaper.schedule)
        if command is not None:
            out.text(f"To save {cheaper.label} instead:")
            out.code(f"  {command}")

    @property
    def _instead_clause(self) -> str:
        """Words that set the recommended schedule apart from a faster way to train."""
        return ""

    def _print_faster_plan(self) -> None:
        """Print the commands of a way to train that is faster than any schedule, if the ranking knows one."""

    def _print_how_to_train(self) -> None:
        """Print how to train with the recommended schedule, in the command and in the user's own loop."""
        from topokit.convergence.stability import quasi_global_instability_warning

        best = self.ranking.candidates[0]
        is_corrected = best.settings.get("correct_drift", False)
        preparations = []
        if self.file != self._file_in_commands:
            preparations.append(f"save it with -o {self._file_in_commands}")
        if is_corrected:
            preparations.append("correct the drift")
        introduction = f"To train with {best.label}{self._instead_clause}"
        if preparations:
            introduction += f", {' and '.join(preparations)}"
        out.text(f"{introduction}:")
        if self.file is None:
            out.code(f"  {out.command} -o {self._file_in_commands}")
        out.code(f"  {command_line('train', self._file_in_commands, **best.settings, **self.conditions)}")
        out.code(f"  {format_mixer_code(self._file_in_commands, best.settings)}")
        lacking = default_dataset_shortage(self.request)
        if lacking:
            out.text(f"Add your own --data; the built-in digits have too few {lacking}.")
        rounds = self.ranking.rounds_per_step
        if best.steady_distance and not quasi_global_instability_warning(
            self.schedule.rule, "", rounds_per_step=rounds
        ):
            instead = " instead" if is_corrected else ""
            out.text(f"{QUASI_GLOBAL_ADVICE}{instead}.")
        elif best.steady_distance == 0:
            out.text(EXACT_WITH_ADAM_ADVICE)
        self._print_how_to_save_cheaper()

    def _json_summary(self) -> dict[str, Any]:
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
            "all_reduce_models_sent": self._all_reduce_models_sent,
            "periodic_all_reduce": self._periodic.to_dict() if self._periodic else None,
            "best_with_fewer_bytes": self._cheaper.to_dict() if self._cheaper else None,
        }

    @property
    def _rounds_per_step_clause(self) -> str:
        rounds = self.ranking.rounds_per_step
        return f", at {rounds} rounds per step" if rounds > 1 else ""

    def _winner_sentence(self) -> str:
        scope = winner_heading(self.ranking, "for training on") + self._rounds_per_step_clause
        return f"{scope}: {self.ranking.candidates[0].label}{self.ranking.doubt}"

    def _short_table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the best topology for each number of peers, the usual baselines and the exact references."""
        from topokit.skew.decay_factors import append_distance_settings

        shown = {c.label: (c, f"best with {count(c.max_degree or 0, 'peer')}") for c in self.ranking.by_peers}
        if self._cheaper is not None:
            shown.setdefault(self._cheaper.label, (self._cheaper, "best with fewer bytes"))
        for candidate in self.ranking.baselines:
            shown.setdefault(candidate.label, (candidate, "baseline"))
        sent = "models per step" if self.ranking.rounds_per_step > 1 else "messages"
        rows: list[list[Any]] = []
        for candidate, role in shown.values():
            rows.append([candidate.label, role, models_per_step(candidate, self.ranking), candidate.distance_cell])
        exact = self.ranking.exact_mean
        if exact is not None:
            rows.append(["exact mean", "reference", exact.models_sent, 0])
        if self._periodic is not None:
            rows.append([PERIODIC_LABEL, "reference", self._periodic.models_sent, self._periodic.steady_distance])
        rows.append(["all-reduce", "reference", self._all_reduce_models_sent, 0])
        return ["topology", "role", sent, append_distance_settings("distance", self.ranking.memory)], rows

    @property
    def _was_cut_short(self) -> bool:
        return any(candidate.is_cut_short for candidate in self.ranking.candidates)

    def _print_baselines_over_degree_limit(self, shown: set[str]) -> None:
        """Name the baselines in the table that could not win, because they have too many peers."""
        limit = self.request.max_degree
        if limit is None:
            return
        names = [c.name for c in self.ranking.baselines if c.label in shown and (c.max_degree or 0) > limit]
        if names:
            out.text(
                f"Over the limit of {count(limit, 'peer')} per round, only for comparison: {join_with_and(names)}."
            )

    def _print_time_limit_hint(self) -> None:
        if self._was_cut_short:
            out.text("Some searches were cut short; raise --time-limit for better schedules.")

    def _print_advice(self) -> None:
        ranking = self.ranking
        best = ranking.candidates[0]
        relative_bytes = self._relative_bytes
        if ranking.rounds_per_step > 1:
            out.text("An 8-bit message counts as about a quarter of a model in float32.")
        if best.score is not None:
            out.text(DRIFT_CORRECTION_NOTE)
        is_in_headline = out.terminal and self._periodic is not None
        if relative_bytes > 1 and not is_in_headline:
            out.text(
                f"{best.label} sends {relative_bytes:g} times the bytes of an all-reduce, "
                "which computes the exact mean."
            )
        if self.request.graph is not None and ranking.rounds_per_step == 1 and best.steady_distance:
            out.text(SEVERAL_ROUNDS_ADVICE)
        if len(ranking.candidates) == 1:
            return
        equals = ranking.equals(best)
        if equals:
            out.text(f"About the same distance: {join_with_and((other.label for other in equals), most=3)}.")
        if best.period == 1 and not best.symmetric and not ranking.on_links:
            out.text("The best graph is directed; for links that work both ways, pass --undirected.")
        enough_peers = ranking.enough.max_degree or 0
        max_peers_tried = ranking.peers_tried[-1]
        if enough_peers < max_peers_tried:
            helps = "did not help in the time limit" if self._was_cut_short else "would hardly lower the distance"
            out.text(f"More than {count(enough_peers, 'peer')} per round {helps} (tried up to {max_peers_tried}).")
        elif enough_peers < self.request.possible_peers and relative_bytes <= 1:
            out.text(f"More than {count(enough_peers, 'peer')} per round may still help; raise --max-degree to see.")
        self._print_time_limit_hint()
