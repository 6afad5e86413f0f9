"""Draw all events of one unit of simulated time, and group them into waves that can be processed together.

Clocks are Poisson processes. Node i's clock ticks at its speed, and an edge's clock at its rate in the schedule, with
one gradient as the unit of time. The number and the times of the ticks in [t, t + 1) are drawn from a keyed generator,
so they are the same on every rank, for any number of ranks, and after resuming:

- gradients, by (the run's seed, "gradient clocks", t): the ticks of every node, then their times by node;
- averagings, by (the schedule's seed, "edge clocks", t): the ticks of every edge, then their times by edge;
- partners of AD-PSGD, by (the schedule's seed, "partners", t): a uniform number for each gradient, in its order.

Given their number, the ticks of a Poisson process are independent and uniform, and what happens in different units is
independent: cutting time into units changes nothing.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from topokit.kinds import Pairwise
from topokit.matrix import FloatArray, IntArray
from topokit_trainer.common.seeding import keyed_generator


@dataclass(frozen=True)
class Events:
    """The events of one unit of simulated time, in chronological order.

    Event k is an averaging of ``node[k]`` with ``partner[k]``, or a gradient of ``node[k]`` if the partner is -1.
    """

    times: FloatArray
    node: IntArray
    partner: IntArray

    @property
    def averagings(self) -> int:
        """The number of pairwise averagings."""
        return int(np.count_nonzero(self.partner >= 0))


class PoissonClocks:
    """The Poisson clocks that trigger a run's gradients and averagings. All rates are divided by `local_steps`."""

    def __init__(
        self, kind: Pairwise, speeds: FloatArray, seed: int, partners: bool = False, local_steps: int = 1
    ) -> None:
        self.kind = kind
        self.speeds = speeds
        self.seed = seed
        self.local_steps = local_steps
        self.rates = np.array([float(rate) for rate in kind.rates])
        self.partner_distributions: list[tuple[IntArray, FloatArray]] = []
        if partners:  # AD-PSGD: edges have no clocks, a node draws a neighbour by their rates with each gradient
            ends = np.concatenate((kind.edges, kind.edges[:, ::-1]))
            end_rates = np.concatenate((self.rates, self.rates))
            for node in range(kind.nodes):
                is_own = ends[:, 0] == node
                self.partner_distributions.append(
                    (ends[is_own, 1], np.cumsum(end_rates[is_own]) / end_rates[is_own].sum())
                )

    def events(self, t: int) -> Events:
        """Draw the events in [t, t + 1)."""
        nodes, times = _draw_poisson_ticks(
            keyed_generator(self.seed, "gradient clocks", t), self.speeds / self.local_steps
        )
        if (
            self.partner_distributions
        ):  # an averaging at the moment of each gradient; the stable sort leaves it in front
            pairs = np.column_stack((nodes, self._draw_partners(t, nodes)))
            moments = times
        else:
            edges, moments = _draw_poisson_ticks(
                keyed_generator(self.kind.seed, "edge clocks", t), self.rates / self.local_steps
            )
            pairs = self.kind.edges[edges]
        times = np.concatenate((moments, times))
        order = np.argsort(times, kind="stable")
        node = np.concatenate((pairs[:, 0], nodes))
        partner = np.concatenate((pairs[:, 1], np.full(len(nodes), -1)))
        return Events(times[order], node[order], partner[order])

    def _draw_partners(self, t: int, nodes: IntArray) -> IntArray:
        uniforms = keyed_generator(self.kind.seed, "partners", t).random(len(nodes))
        others = np.empty_like(nodes)
        for k, (node, uniform) in enumerate(zip(nodes.tolist(), uniforms.tolist(), strict=True)):
            neighbours, bounds = self.partner_distributions[node]
            others[k] = neighbours[min(int(np.searchsorted(bounds, uniform, side="right")), len(neighbours) - 1)]
        return others


def _draw_poisson_ticks(generator: np.random.Generator, rates: FloatArray) -> tuple[IntArray, FloatArray]:
    """Draw the ticks of several clocks in a unit of time: whose they are, and when, clock by clock."""
    counts = generator.poisson(rates)
    return np.repeat(np.arange(len(rates)), counts), generator.random(int(counts.sum()))


def group_into_waves(events: Events, nodes: int) -> list[Events]:
    """Group events into waves that have the same effect as processing the events in order.

    A wave holds either averagings or gradients, on disjoint nodes. An event only has to follow the earlier events of
    its own nodes. Gradients are cheaper in large groups, so each stage first runs all averagings that are ready, in as
    many waves as needed, and then all gradients that are ready, in one wave.
    """
    stage = [0] * nodes  # the number of gradient waves behind each node
    turn = [0] * nodes  # the number of its averagings since the last of those
    events_by_wave: dict[tuple[int, float], list[int]] = {}  # by stage and turn; gradients come last
    for k, (i, j) in enumerate(zip(events.node.tolist(), events.partner.tolist(), strict=True)):
        if j < 0:
            events_by_wave.setdefault((stage[i], np.inf), []).append(k)
            stage[i] += 1
            turn[i] = 0
            continue
        # If the two nodes are in different stages, the earlier one has no events left in its stage.
        pair_stage = max(stage[i], stage[j])
        pair_turn = max(turn[node] for node in (i, j) if stage[node] == pair_stage)
        events_by_wave.setdefault((pair_stage, pair_turn), []).append(k)
        stage[i] = stage[j] = pair_stage
        turn[i] = turn[j] = pair_turn + 1
    return [
        Events(events.times[indices], events.node[indices], events.partner[indices])
        for _, indices in sorted(events_by_wave.items())
    ]
