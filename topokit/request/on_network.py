"""The ranking for training on a network, by the predicted seconds to a target loss.

The steps to a target grow like 1 + c D, where D is the steady distance, and c grows with the skew of the labels.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from topokit.errors import InputError
from topokit.network import seconds_per_step
from topokit.request.fast_links import BASELINES
from topokit.request.model import Request
from topokit.request.ranking import Candidate
from topokit.request.training import Training, TrainingRecommendation
from topokit.schedule import Schedule

# These were fitted to eight cases with two small models; `make reproduce NAME=links` tests them on other cases.
NOISE_COST, SKEW_COST = 3, 2000  # c = NOISE_COST + SKEW_COST * heterogeneity^2
UNKNOWN_COST = 15  # c without label counts, where D is that of the worst bias
SHOWN = 5  # candidates of the front


@dataclass(frozen=True, kw_only=True)
class NetworkRecommendation(TrainingRecommendation):
    """A ranking by the predicted time to a target loss.

    A candidate's ``seconds`` are those of one step. Its ``score`` is ``seconds * (1 + distance_cost *
    steady_distance)``: the seconds for the progress that exact averaging makes in one step.
    """

    distance_cost: float

    @property
    def front(self) -> list[Candidate]:
        """The best five of the candidates that no other beats in both seconds per step and distance, best first."""
        ranked = [(c, c.seconds or 0, c.steady_distance or 0) for c in self.candidates if c.ranked]
        # Whatever beats a candidate in both has a better score, and so comes before it.
        unbeaten = (c for k, (c, s, d) in enumerate(ranked) if not any(t <= s and e <= d for _, t, e in ranked[:k]))
        return list(unbeaten)[:SHOWN]

    @property
    def baselines(self) -> list[Candidate]:
        """The shortest ring, the minimum spanning tree and the complete graph, as far as they were measured."""
        return [c for c in self.candidates if c.name in BASELINES and c.score is not None]

    def relative_time(self, candidate: Candidate) -> float | None:
        """Return the predicted time to a target loss, divided by that of the recommended candidate."""
        return candidate.score and candidate.score / (self.candidates[0].score or 1)

    def sentence(self) -> str:
        """Return one sentence that names the recommended schedule."""
        if self.best is None:
            return super().sentence()
        step = f"with {self.best.seconds:.3g} s per step{self.doubt}"
        return f"{self.best.label} is predicted to reach a target loss soonest{self.condition}, {step}"

    def _with_error(self, c: Candidate) -> tuple[float, float]:
        return c.score or 0, (c.seconds or 0) * self.distance_cost * (c.steady_distance_error or 0)

    def table(self) -> tuple[list[str], list[list[Any]]]:
        """Return the column headings and one row per candidate. Each row begins with the rank, or with ``"out"``."""
        return ["", "topology", "peers", "step [s]", "steady distance", "relative time", "why"], [
            [k if c.ranked else "out", c.label, c.max_degree, c.seconds, c.distance_cell, self.relative_time(c), c.why]
            for k, c in enumerate(self.candidates, start=1)
        ]


class TrainingOnNetwork(Training):
    """Ranks by the seconds per step times the predicted steps to a target loss."""

    @property
    def most_peers(self) -> int:
        """The limit on the peers. Without one, the seconds decide how many are worth it."""
        return self.request.max_degree or self.request.nodes - 1

    @property
    def distance_cost(self) -> float:
        """The further steps per unit of the steady distance, relative to the steps of exact averaging."""
        is_known = self.request.label_counts is not None
        return NOISE_COST + SKEW_COST * heterogeneity(self.request) ** 2 if is_known else UNKNOWN_COST

    def sort_key(self, candidate: Candidate) -> tuple[object, ...]:
        """Return the sort key. It is rounded, so that all machines let a baseline win against an equal schedule."""
        return not candidate.ranked, float(f"{candidate.score or np.inf:.5g}"), candidate.name not in BASELINES

    def measured(self, name: str, parameters: Mapping[str, Any], schedule: Schedule) -> Candidate:
        """Return the candidate of a schedule, with its steady distance, its seconds per step and its score."""
        request = self.request
        if request.names is not None:  # `topokit train` finds the hosts and the label counts by these names
            schedule = replace(schedule, provenance={**schedule.provenance, "labels": list(request.names)})
        found = super().measured(name, parameters, schedule)
        if found.steady_distance is None:
            return found
        seconds = seconds_per_step(schedule, *_timing(request), waiting=request.waiting)
        return replace(found, seconds=seconds, score=seconds * (1 + self.distance_cost * found.steady_distance))

    def ranking(self) -> NetworkRecommendation:
        """Rank the candidates that were added."""
        return NetworkRecommendation(
            self.request.nodes,
            tuple(sorted(self.found, key=self.sort_key)),
            on_links=True,
            peers_tried=self.peer_counts,
            failures=self.request.failures,
            memory=self.memory,
            distance_cost=self.distance_cost,
        )


def _timing(request: Request) -> tuple[Any, Any, Any]:
    return request.network, request.message_bytes, request.step_seconds


def heterogeneity(request: Request) -> float:
    """Return the skew of the labels, from 0 (equal or unknown) to 1 (one class per node), as in `topokit.plan`."""
    if request.label_counts is None:
        return 0.0
    bias = request.label_counts.bias
    return min(float(np.square(bias).sum(axis=1).mean() / (1 - 1 / max(bias.shape[1], 2))), 1.0)


def outer_speedup(request: Request, best: Candidate) -> float | None:
    """Return how many times sooner `topokit.plan` predicts outer steps on all nodes to reach the target loss.

    Return None if the request has a limit or failures, which that plan would not respect.
    """
    from topokit.planner import plan  # slow to import

    if not request.form.is_free or request.max_degree or any(request.failures):
        return None
    network, size, step = _timing(request)
    with suppress(InputError):  # the planner refuses steps without computation, for example
        plans = plan(
            request.nodes, network=network, message_bytes=size, step_seconds=step, heterogeneity=heterogeneity(request)
        )
        for one in plans.plans:
            if one.method.has_outer_momentum and len(one.machines) == request.nodes:
                return (best.score or 0) / (one.step_seconds * one.steps)
    return None
