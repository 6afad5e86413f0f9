"""The candidates for known label counts if any node can talk to any other: placed schedules, and learned graphs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from topokit.learned import Limits, learn_for_data, place_for_data
from topokit.learned.rounds.search import LEARNED_ROUNDS
from topokit.request.ranking import Candidate
from topokit.request.training import Training, sort_key
from topokit.schedule import Schedule

ALL_EXACT_NODES = 64  # up to this many nodes, a placement is so fast that every exact sequence gets one


def placed_and_learned(judge: Training) -> Iterator[Candidate]:
    """Yield for each number of peers the most promising periodic schedules after placing them, and a learned graph."""
    request = judge.request
    jobs: list[tuple[str, Mapping[str, Any], partial[Schedule]]] = []
    for peers in judge.peer_counts:
        for named in _worth_placing(judge, peers):
            assert named.schedule is not None
            jobs.append((f"placed {named.name}", named.parameters, partial(place_for_data, named.schedule)))
        if 1 < peers < request.nodes - 1:
            learn = partial(learn_for_data, Limits(request.nodes, peers), undirected=request.undirected, restarts=1)
            jobs.append(("learned", {"degree": peers}, learn))
    for done, (name, parameters, find) in enumerate(jobs):
        seconds = judge.seconds(1 / (len(jobs) - done))
        build = partial(find, request.label_counts, seed=request.seed, time_limit=seconds)
        yield judge.try_build(name, parameters, build)


def _worth_placing(judge: Training, peers: int) -> list[Candidate]:
    """Return the best named periodic schedule, and the exact ones, whose distance depends most on the rows' order."""
    named = (c for c in judge.found if c.ranked and c.period and c.max_degree == peers and c.name != LEARNED_ROUNDS)
    periodic = sorted(named, key=sort_key)
    exact = [c for c in periodic[1:] if c.exact and judge.request.nodes <= ALL_EXACT_NODES]
    return [c for c in periodic[:1] + exact if c.steady_distance]
