"""The results of ``topokit design --for training``, and the all-reduces with which they compare gossip."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from topokit.errors import count, join_with_and
from topokit.text.commands import command_line
from topokit.text.tables import format_for_display
from topokit_cli.commands.design.results import (
    advice_for_exact_steps,
    exact_mean_as_json,
    exact_mean_reference,
    format_mixer_code,
    schedule_as_json,
    winner_heading,
)
from topokit_cli.commands.race_files import NON_IID_SETTINGS, PLAN_FILE, plan_label, race_folder
from topokit_cli.options.shared import header_for_table
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Block, Code, Result, Table, View
from topokit_cli.printing.schedules import DISTANCE_LEGEND, matrix_appendix
from topokit_trainer.runner.config.catalog import DIGIT_CLASSES, DIGIT_SAMPLES

if TYPE_CHECKING:
    from topokit import Schedule
    from topokit.request import Request
    from topokit.request.on_network import NetworkRecommendation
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
AS_TRAINED_LEGEND = (
    "As trained: the distance with the settings for training, such as the drift correction, instead of plain steps, "
    "and at the memory 0.9."
)
SEVERAL_ROUNDS_ADVICE = (
    "`--rounds-per-step 4` trains closer to an all-reduce, at 4 times the latency. With SGD, messages of 8 bits keep "
    "the bytes the same."
)
TIME_LEGEND = "Time: a rough prediction of the time to a target loss, relative to the first row, which -o saves."
TIGHTER_TARGET_NOTE = "A tighter target favours denser schedules, which have a smaller distance."
PERIODIC_LABEL = "all-reduce, every 2 steps"
PERIODIC_SETTINGS = {"algorithm": "local-sgd", "local_steps": 2}
PERIODIC_MIXER_CODE = 'mixer = GossipMixer(model, "complete", every=2, outer="average")'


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

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the ranking, the advice on it, and how to train. The short view leaves out the alternatives."""
        yield from self._faster_plan()
        if view is View.SHORT:
            table = self._short_table()
            yield table
            yield self.legend
            yield from self._remarks_on_short_table({str(row[0]) for row in table.rows})
        else:
            yield Table(*self.ranking.printed_table(), keys=2)
            yield from self._reference_table()
            yield self.legend
            yield from self._advice()
            if self._was_cut_short:
                yield TIME_LIMIT_HINT
            yield from exact_mean_reference(self.ranking)
            yield from matrix_appendix(self.schedule, view)
            yield from self._gossip_or_all_reduce()
        if view is not View.SHORT or not self._advises_plan:
            yield ""
            yield from self._how_to_train()
        if view is not View.SHORT:
            yield from self._alternatives()

    def _remarks_on_short_table(self, shown_labels: set[str]) -> Iterator[str]:
        yield from self._baselines_over_degree_limit(shown_labels)
        hidden = len({candidate.label for candidate in self.ranking.candidates} - shown_labels)
        more = f"See {hidden} more with --all." if hidden else "See more advice with --all."
        yield f"{TIME_LIMIT_HINT} {more}" if self._was_cut_short else more
        if self._periodic is not None:
            yield PERIODIC_ADVICE

    @property
    def _file_in_commands(self) -> str:
        """The schedule's file in the printed commands. Without one, the command suggests this name."""
        if self.file is None or self.file == "-":
            return "schedule.json"
        return self.file

    @property
    def _all_reduce_models_sent(self) -> float:
        return _all_reduce_models_sent(self.ranking.nodes)

    @property
    def _relative_bytes(self) -> float:
        """The bytes of the recommended schedule, as a multiple of an all-reduce's."""
        return round(self.ranking.candidates[0].models_sent / self._all_reduce_models_sent, 2)

    @cached_property
    def _periodic(self) -> PeriodicAllReduce | None:
        """The all-reduce in every second step, if the links allow it. On a network, the ranking has a plan instead."""
        if self.request.network is not None or not _links_all_nodes(self.request):
            return None
        return PeriodicAllReduce(self.request, self.ranking.memory, self.conditions)

    @cached_property
    def _cheaper(self) -> Candidate | None:
        """The best schedule that sends less than an all-reduce, if the recommended one sends more."""
        if self._periodic is None or self._relative_bytes <= 1:
            return None
        return _best_with_fewer_bytes(self.ranking)

    def _gossip_or_all_reduce(self) -> Iterator[Block]:
        """Yield when to choose gossip, and how to train with its strongest rival."""
        from topokit.request.training_settings import may_drift

        periodic = self._periodic
        if periodic is None:
            return
        rounds = count(self.ranking.rounds_per_step, "round")
        yield ""
        yield (
            f"Gossip needs only {rounds} per step, and no wait for all nodes: choose it if latency or slow nodes "
            "delay your steps. `topokit plan` predicts the times on your network."
        )
        without_failures = " without failures" if any(self.request.failures) else ""
        yield (
            "Otherwise, use an all-reduce (DDP). To halve its bytes, run it in every second step, at a distance of "
            f"{format_for_display(periodic.steady_distance)}{without_failures}:"
        )
        yield Code(periodic.command)
        yield Code(PERIODIC_MIXER_CODE)
        yield PERIODIC_ADVICE
        if may_drift(self.request.label_counts):
            yield CORRECTED_PAIRS_NOTE

    def _how_to_save_cheaper(self) -> Iterator[Block]:
        from topokit.page.design_command import design_command

        cheaper = self._cheaper
        if cheaper is None or cheaper.schedule is None:
            return
        command = design_command(cheaper.schedule)
        if command is not None:
            yield f"To save {cheaper.label} instead:"
            yield Code(command)

    @property
    def _advises_plan(self) -> bool:
        """Whether the answer is a way to train that is faster than any schedule."""
        return False

    def _faster_plan(self) -> Iterator[Block]:
        """Yield the commands of a way to train that is faster than any schedule, if the ranking knows one."""
        yield from ()

    def _how_to_train(self) -> Iterator[Block]:
        """Yield how to train with the recommended schedule, in the command and in the user's own loop."""
        from topokit.request.training_settings import may_drift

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
        yield f"{introduction}:"
        if self.file is None:
            yield Code(f"{out.command} -o {self._file_in_commands}")
        yield Code(command_line("train", self._file_in_commands, **best.settings, **self.conditions))
        yield Code(format_mixer_code(self._file_in_commands, best.settings))
        lacking = default_dataset_shortage(self.request)
        if lacking:
            yield f"Add your own --data; the built-in digits have too few {lacking}."
        if best.steady_distance == 0 and may_drift(self.request.label_counts):
            yield advice_for_exact_steps(self.schedule)

    def _alternatives(self) -> Iterator[Block]:
        """Yield another momentum to try, and how to save a schedule that sends less."""
        from topokit.convergence.stability import quasi_global_instability_warning

        best = self.ranking.candidates[0]
        rounds = self.ranking.rounds_per_step
        if best.steady_distance and not quasi_global_instability_warning(
            self.schedule.rule, "", rounds_per_step=rounds
        ):
            instead = " instead" if best.settings.get("correct_drift") else ""
            yield f"{QUASI_GLOBAL_ADVICE}{instead}."
        yield from self._how_to_save_cheaper()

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

    def _short_table(self) -> Table:
        """Return the best topologies for some numbers of peers, the usual baselines and the exact references."""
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
        shown = _first_labels(by_priority, max_rows - len(references))
        rows: list[list[Any]] = []
        for candidate, role in roles.values():
            if candidate.label in shown:
                rows.append([candidate.label, role, _models_per_step(candidate, ranking), candidate.distance_cell])
        return self._table_of_roles(rows + references)

    def _reference_table(self) -> Iterator[Table]:
        """Yield the exact references, which the full ranking does not list."""
        yield self._table_of_roles(self._reference_rows())

    def _table_of_roles(self, rows: list[list[Any]]) -> Table:
        from topokit.skew.decay_factors import append_distance_settings

        ranking = self.ranking
        sent = "models per step" if ranking.rounds_per_step > 1 else "messages"
        distance = append_distance_settings("distance", ranking.memory, ranking.rounds_per_step)
        return Table(["topology", "role", sent, distance], rows)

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

    def _baselines_over_degree_limit(self, shown: set[str]) -> Iterator[str]:
        """Name the baselines in the table that could not win, because they have too many peers."""
        limit = self.request.max_degree
        if limit is None:
            return
        names = [c.name for c in self.ranking.baselines if c.label in shown and (c.max_degree or 0) > limit]
        if names:
            yield (f"Over the limit of {count(limit, 'peer')} per round, only for comparison: {join_with_and(names)}.")

    def _advice(self) -> Iterator[Block]:
        ranking = self.ranking
        best = ranking.candidates[0]
        relative_bytes = self._relative_bytes
        if best.score is not None:
            yield AS_TRAINED_LEGEND
        yield "The ranking is by this distance, not by a measured loss."
        if ranking.rounds_per_step > 1:
            yield "An 8-bit message counts as about a quarter of a model in float32."
        if relative_bytes > 1:
            yield (
                f"{best.label} sends {relative_bytes:g} times the bytes of an all-reduce, "
                "which computes the exact mean."
            )
        if self._cheaper is not None:
            yield f"The best schedule that sends less than an all-reduce is {self._cheaper.label}."
        if self.request.graph is not None and ranking.rounds_per_step == 1 and best.steady_distance:
            yield SEVERAL_ROUNDS_ADVICE
        if len(ranking.candidates) == 1:
            return
        equals = ranking.equals(best)
        if equals:
            yield f"About the same distance: {join_with_and((other.label for other in equals), most=3)}."
        if best.period == 1 and not best.symmetric and not ranking.on_links:
            yield "The best graph is directed; for links that work both ways, pass --undirected."
        enough_peers = ranking.enough.max_degree or 0
        max_peers_tried = ranking.peers_tried[-1]
        if enough_peers < max_peers_tried:
            helps = "did not help in the time limit" if self._was_cut_short else "would hardly lower the distance"
            yield f"More than {count(enough_peers, 'peer')} per round {helps} (tried up to {max_peers_tried})."
        elif enough_peers < self.request.possible_peers and relative_bytes <= 1 and best.steady_distance:
            yield f"More than {count(enough_peers, 'peer')} per round may still help; raise --max-degree to see."


@dataclass(frozen=True)
class NetworkTrainingResult(TrainingResult):
    """A ranking for training on a network, and the recommended schedule."""

    ranking: NetworkRecommendation

    legend = f"{DISTANCE_LEGEND}\n{TIME_LEGEND}"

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

    def _faster_plan(self) -> Iterator[Block]:
        plan = self.ranking.plan
        if plan is not None and self.ranking.advises_plan:
            command = plan.command(self._plan_file, **self.conditions)
            if command:
                yield Code(command)
            mixer = plan.in_a_loop(self._plan_file)
            if mixer:
                yield Code(f"mixer = {mixer}")
            if self.file in (None, "-"):
                yield f"Pass -o {self._file_in_commands} to write that file."

    def _short_table(self) -> Table:
        """Return the candidates that no other beats in both seconds per step and steps, and the baselines."""
        ranking = self.ranking
        by_priority = [ranking.candidates[0], *ranking.baselines[:1], *ranking.finalists]
        shown = _first_labels(by_priority, MAX_SHORT_TABLE_ROWS - (ranking.plan is not None))
        finalists = [candidate for candidate in ranking.finalists if candidate.label in shown]
        rows = [[c.label, c.max_degree, c.seconds, c.distance_cell, ranking.relative_time(c)] for c in finalists]
        if ranking.plan is not None:
            rows.append([plan_label(ranking.plan), None, ranking.plan.step_seconds, None, 1 / ranking.plan_speedup])
        return Table(["topology", "peers", "step [s]", "distance", "time"], rows)

    def _reference_table(self) -> Iterator[Table]:
        """Yield nothing, because on a network the reference is the fastest plan."""
        yield from ()

    def _advice(self) -> Iterator[Block]:
        best = self.ranking.candidates[0]
        if best is not min(self.ranking.front, key=lambda candidate: candidate.steady_distance or 0):
            yield TIGHTER_TARGET_NOTE


@dataclass(frozen=True)
class PeriodicAllReduce:
    """An all-reduce of the models in every second step, which sends about as much as one peer per round."""

    request: Request
    memory: float  # of the ranking's steady distance
    conditions: dict[str, Any]  # the options of `topokit train` for the request's labels and failures

    @property
    def models_sent(self) -> float:
        """The models that a node sends per step, on average."""
        return _all_reduce_models_sent(self.request.nodes) / 2

    @cached_property
    def steady_distance(self) -> float:
        """The steady distance without failures."""
        import numpy as np

        from topokit import as_schedule
        from topokit.skew import steady_distance

        # Both rounds treat all differences between nodes alike, so two nodes give the value for any nodes and labels.
        schedule = as_schedule([np.eye(2), np.full((2, 2), 0.5)])
        label_counts = None if self.request.label_counts is None else np.eye(2)
        return steady_distance(schedule, label_counts, memory=self.memory)

    @property
    def command(self) -> str:
        """The command that trains with it on the request's labels. An all-reduce cannot have failures."""
        labels = {name: self.conditions.get(name) for name in ("label_counts", *NON_IID_SETTINGS)}
        header = header_for_table("label_counts", [each for each in self.conditions["header"] if each])
        return command_line("train", "complete", n=self.request.nodes, **PERIODIC_SETTINGS, **labels, header=header)

    def to_dict(self) -> dict[str, Any]:
        """Return the description that --json prints."""
        return {
            "models_sent": self.models_sent,
            "steady_distance": self.steady_distance,
            "settings": PERIODIC_SETTINGS,
            "command": self.command,
        }


def _all_reduce_models_sent(nodes: int) -> float:
    """Return the models that a node sends in an all-reduce on average, along a ring or along any tree."""
    return 2 * (nodes - 1) / nodes


def _links_all_nodes(request: Request) -> bool:
    """Return whether every node can reach every other directly."""
    graph = request.graph
    if graph is None:
        return request.form.is_free
    return all(len(set(graph[node]) - {node}) == request.nodes - 1 for node in graph)


def _best_with_fewer_bytes(ranking: TrainingRecommendation) -> Candidate | None:
    """Return the first candidate of the ranking that sends less than an all-reduce."""
    limit = _all_reduce_models_sent(ranking.nodes)
    for candidate in ranking.candidates:
        if candidate.ranked and _models_per_step(candidate, ranking) < limit:
            return candidate
    return None


def _models_per_step(candidate: Candidate, ranking: TrainingRecommendation) -> float:
    """Return what a node sends in a step. With one round, this avoids the simulation that finds the settings."""
    if ranking.rounds_per_step > 1:
        return candidate.models_sent
    return candidate.messages_per_round or 0


def _first_labels(candidates: Sequence[Candidate], most: int) -> list[str]:
    """Return the first distinct labels of the candidates."""
    return list(dict.fromkeys(candidate.label for candidate in candidates))[:most]


def default_dataset_shortage(request: Request) -> str:
    """Return what the default dataset has too few of for this request, or an empty string."""
    if request.label_counts is not None and request.label_counts.counts.shape[1] > DIGIT_CLASSES:
        return "classes"
    if request.nodes > DIGIT_SAMPLES:
        return "samples"
    return ""
