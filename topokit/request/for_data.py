"""The candidates for known label counts if any node can talk to any other: placed schedules, and learned graphs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from topokit.learned import Limits, learn_for_data, place_for_data
from topokit.request.ranking import Candidate
from topokit.request.training import Training, place
from topokit.schedule import Schedule


def placed_and_learned(judge: Training) -> Iterator[Candidate]:
    """Yield for each number of peers the best periodic schedule after placing it, and a learned graph."""
    request = judge.request
    periodic = {c.max_degree: c for c in sorted(judge.found, key=place, reverse=True) if c.ranked and c.period}
    jobs: list[tuple[str, Mapping[str, Any], partial[Schedule]]] = []
    for peers in judge.peer_counts:
        if (best := periodic.get(peers)) and best.schedule is not None and best.steady_distance:
            jobs.append((f"placed {best.name}", best.parameters, partial(place_for_data, best.schedule)))
        if 1 < peers < request.nodes - 1:
            learn = partial(learn_for_data, Limits(request.nodes, peers), undirected=request.undirected, restarts=1)
            jobs.append(("learned", {"degree": peers}, learn))
    for done, (name, parameters, find) in enumerate(jobs):
        seconds = judge.seconds(1 / (len(jobs) - done))
        yield judge.tried(name, parameters, partial(find, request.label_counts, seed=request.seed, time_limit=seconds))
