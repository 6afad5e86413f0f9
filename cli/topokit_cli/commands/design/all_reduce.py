"""The rivals of gossip where every node can reach every other: an all-reduce in every step, or in every second one."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from topokit.text.commands import command_line
from topokit_cli.commands.design.race import NON_IID_SETTINGS
from topokit_cli.options.shared import header_for_table

if TYPE_CHECKING:
    from topokit.request import Request
    from topokit.request.ranking import Candidate
    from topokit.request.training import TrainingRecommendation

PERIODIC_LABEL = "all-reduce, every 2 steps"
PERIODIC_SETTINGS = {"algorithm": "local-sgd", "local_steps": 2}
PERIODIC_MIXER_CODE = 'mixer = GossipMixer(model, "complete", every=2, outer="average")'


def all_reduce_models_sent(nodes: int) -> float:
    """Return the models that a node sends in an all-reduce on average, along a ring or along any tree."""
    return 2 * (nodes - 1) / nodes


def links_all_nodes(request: Request) -> bool:
    """Return whether every node can reach every other directly."""
    graph = request.graph
    if graph is None:
        return request.form.is_free
    return all(len(set(graph[node]) - {node}) == request.nodes - 1 for node in graph)


def best_with_fewer_bytes(ranking: TrainingRecommendation) -> Candidate | None:
    """Return the first candidate of the ranking that sends less than an all-reduce."""
    limit = all_reduce_models_sent(ranking.nodes)
    for candidate in ranking.candidates:
        if candidate.ranked and models_per_step(candidate, ranking) < limit:
            return candidate
    return None


def models_per_step(candidate: Candidate, ranking: TrainingRecommendation) -> float:
    """Return what a node sends in a step. With one round, this avoids the simulation that finds the settings."""
    if ranking.rounds_per_step > 1:
        return candidate.models_sent
    return candidate.messages_per_round or 0


@dataclass(frozen=True)
class PeriodicAllReduce:
    """An all-reduce of the models in every second step, which sends about as much as one peer per round."""

    request: Request
    memory: float  # of the ranking's steady distance
    conditions: dict[str, Any]  # the options of `topokit train` for the request's labels and failures

    @property
    def models_sent(self) -> float:
        """The models that a node sends per step, on average."""
        return all_reduce_models_sent(self.request.nodes) / 2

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
