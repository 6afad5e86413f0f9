"""How ``topokit design --for training`` prints its ranking."""

from __future__ import annotations

from collections.abc import Sequence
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
from topokit_cli.commands.design.how_to_train import advice_for_exact_steps, format_mixer_code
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

MAX_SHORT_TABLE_ROWS = 6  # with more, an answer and its commands can exceed 20 lines
MAX_ROWS_ON_LINKS = 5  # notes on the graph's file and on the baselines need lines too
QUASI_GLOBAL_ADVICE = "With SGD's momentum, also try --momentum-mixing quasi-global"
PERIODIC_ADVICE = "The all-reduce every 2 steps suits SGD, if neither latency nor slow nodes delay it."
CORRECTED_PAIRS_NOTE = (
    "The distance ignores the drift correction. With it, random pairs train almost as well as this all-reduce with "
    "SGD, and better with Adam on different labels."
)
TIME_LIMIT_HINT = "Some searches were cut short; raise --time-limit for better schedules."
DRIFT_CORRECTION_NOTE = "The distance is for plain steps; the ranking also counts the drift correction."
SEVERAL_ROUNDS_ADVICE = (
    "`--rounds-per-step 4` trains closer to an all-reduce, at 4 times the latency. With SGD, messages of 8 bits keep "
    "the bytes the same."
)


def first_labels(candidates: Sequence[Candidate], most: int) -> list[str]:
    """Return the first distinct labels of the candidates."""
    return list(dict.fromkeys(candidate.label for candidate in candidates))[:most]


@dataclass(frozen=True)
class TrainingResult(Result):
    """A ranking for training, and the recommended schedule."""

    schedule: Schedule
    ranking: TrainingRecommendation
    file: str | None
    request: Request
    conditions: dict[str, Any]  # the options of `topokit train` for the request's labels and failures

    legend = DISTANCE_LEGEND

    def headline(self) -> str:
        """Return the recommended schedule."""
        return f"{self._winner_sentence()}."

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
        self._print_alternatives()

    def print_answer(self, everything: bool) -> None:
        """Print the winner, a short table and the commands to train. `everything` adds all rows and all advice."""
        out.answer(self.headline())
        self._print_faster_plan()
        out.text()
        if everything:
            self._print_full_answer()
        else:
            self._print_short_answer()

    def _print_short_answer(self) -> None:
        headings, rows = self._short_table()
        out.table(headings, rows)
        out.text(f"\n{self.legend}")
        shown_labels = {row[0] for row in rows}
        self._print_baselines_over_degree_limit(shown_labels)
        hidden = len({candidate.label for candidate in self.ranking.candidates} - shown_labels)
        more = f"See {hidden} more with --all." if hidden else "See more advice with --all."
        out.text(f"{TIME_LIMIT_HINT} {more}" if self._was_cut_short else more)
        if self._periodic is not None:
            out.text(PERIODIC_ADVICE)
        if not self._advises_plan:
            out.text()
            self._print_how_to_train()

    def _print_full_answer(self) -> None:
        out.table(*self.ranking.printed_table(), keys=2)
        out.text(f"\n{self._full_legend}")
        self._print_advice()
        print_exact_mean_reference(self.ranking)
        show_matrix(self.schedule)
        if self._periodic is not None:
            out.text()
            self._print_gossip_or_all_reduce()
        out.text()
        self._print_how_to_train()
        self._print_alternatives()

    @property
    def _full_legend(self) -> str:
        return f"{self.legend}\nThe ranking is by this distance, not by a measured loss."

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

    def _print_gossip_or_all_reduce(self) -> None:
        """Print when to choose gossip, and how to train with its strongest rival."""
        from topokit.request.settings import may_drift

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
        out.text(PERIODIC_ADVICE)
        if may_drift(self.request.label_counts):
            out.text(CORRECTED_PAIRS_NOTE)

    def _print_how_to_save_cheaper(self) -> None:
        from topokit.page.design_command import design_command

        cheaper = self._cheaper
        if cheaper is None or cheaper.schedule is None:
            return
        command = design_command(cheaper.schedule)
        if command is not None:
            out.text(f"To save {cheaper.label} instead:")
            out.code(f"  {command}")

    @property
    def _advises_plan(self) -> bool:
        """Whether the answer is a way to train that is faster than any schedule."""
        return False

    def _print_faster_plan(self) -> None:
        """Print the commands of a way to train that is faster than any schedule, if the ranking knows one."""

    def _print_how_to_train(self) -> None:
        """Print how to train with the recommended schedule, in the command and in the user's own loop."""
        from topokit.request.settings import may_drift

        best = self.ranking.candidates[0]
        preparations = []
        if self.file != self._file_in_commands:
            preparations.append(f"save it with -o {self._file_in_commands}")
        if best.settings.get("correct_drift"):
            preparations.append("correct the drift")
        introduction = f"To train with {best.label}"
        if self._advises_plan:
            introduction += " instead"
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
        if best.steady_distance == 0 and may_drift(self.request.label_counts):
            out.text(advice_for_exact_steps(self.schedule))

    def _print_alternatives(self) -> None:
        """Print another momentum to try, and how to save a schedule that sends less."""
        from topokit.convergence.stability import quasi_global_instability_warning

        best = self.ranking.candidates[0]
        rounds = self.ranking.rounds_per_step
        if best.steady_distance and not quasi_global_instability_warning(
            self.schedule.rule, "", rounds_per_step=rounds
        ):
            instead = " instead" if best.settings.get("correct_drift") else ""
            out.text(f"{QUASI_GLOBAL_ADVICE}{instead}.")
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
        """Return the best topologies for some numbers of peers, the usual baselines and the exact references."""
        from topokit.skew.decay_factors import append_distance_settings

        ranking = self.ranking
        cheaper = [self._cheaper] if self._cheaper is not None else []
        roles = {c.label: (c, f"best with {count(c.max_degree or 0, 'peer')}") for c in ranking.by_peers}
        for candidate in cheaper:
            roles.setdefault(candidate.label, (candidate, "best with fewer bytes"))
        for candidate in ranking.baselines:
            roles.setdefault(candidate.label, (candidate, "baseline"))
        references = self._reference_rows()
        baselines = sorted(ranking.baselines, key=lambda candidate: candidate.steady_distance or 0)
        by_priority = [ranking.candidates[0], *cheaper, *baselines[:1], *ranking.by_peers, *baselines]
        max_rows = MAX_SHORT_TABLE_ROWS if self.request.graph is None else MAX_ROWS_ON_LINKS
        shown = first_labels(by_priority, max_rows - len(references))
        rows: list[list[Any]] = []
        for candidate, role in roles.values():
            if candidate.label in shown:
                rows.append([candidate.label, role, models_per_step(candidate, ranking), candidate.distance_cell])
        sent = "models per step" if ranking.rounds_per_step > 1 else "messages"
        return ["topology", "role", sent, append_distance_settings("distance", ranking.memory)], rows + references

    def _reference_rows(self) -> list[list[Any]]:
        rows: list[list[Any]] = []
        exact = self.ranking.exact_mean
        if exact is not None:
            rows.append(["exact mean", "reference", exact.models_sent, 0])
        if self._periodic is not None:
            rows.append([PERIODIC_LABEL, "reference", self._periodic.models_sent, self._periodic.steady_distance])
        rows.append(["all-reduce", "reference", self._all_reduce_models_sent, 0])
        return rows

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
            out.text(TIME_LIMIT_HINT)

    def _print_advice(self) -> None:
        ranking = self.ranking
        best = ranking.candidates[0]
        relative_bytes = self._relative_bytes
        if ranking.rounds_per_step > 1:
            out.text("An 8-bit message counts as about a quarter of a model in float32.")
        if best.score is not None:
            out.text(DRIFT_CORRECTION_NOTE)
        if relative_bytes > 1:
            out.text(
                f"{best.label} sends {relative_bytes:g} times the bytes of an all-reduce, "
                "which computes the exact mean."
            )
        if self._cheaper is not None:
            out.text(f"The best schedule that sends less than an all-reduce is {self._cheaper.label}.")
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
        elif enough_peers < self.request.possible_peers and relative_bytes <= 1 and best.steady_distance:
            out.text(f"More than {count(enough_peers, 'peer')} per round may still help; raise --max-degree to see.")
        self._print_time_limit_hint()
