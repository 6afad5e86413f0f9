"""Asynchronous gossip in simulated time: the events that pairing policies produce, and their effect on a quadratic."""

import heapq
import math
from collections import Counter

import numpy as np

from topokit_trainer.common.averaging.pairing import PairingPolicy
from topokit_trainer.common.averaging.pairwise import neighbour_rates

CURVATURES = np.array([0.03, 0.2, 0.4, 0.8, 1.6])  # times the learning rate


class PoissonPolicy:
    """The baseline: each of a node's own steps earns a Poisson number of credits, and all partners are drawn."""

    clock = 0

    def __init__(self, rates, rng):
        self.rates = rates
        self.rng = rng
        self.credit = 0

    def count_step(self):
        earned = self.rng.poisson(sum(self.rates.values()))
        self.credit = min(self.credit + earned, max(4, 2 * earned))

    @property
    def wants_to_ask(self):
        return self.credit > 0

    def choose_partner(self, reachable):
        return min(reachable, key=lambda node: self.rng.exponential() / self.rates[node], default=None)

    def accepts(self, neighbour):
        return self.credit > -1

    def record_averaging(self, neighbour, asked):
        self.credit -= 1

    def back_off(self):
        return 0.0


def events_of(schedule, duration, speeds=None, spread=0.1, policy=PairingPolicy):
    """Return (node, None) for each step, and (node, partner) for each averaging, which takes no time.

    `speeds` maps some nodes to their speed, which may be 0. `spread` is the relative deviation of a step's time.
    """
    rng = np.random.default_rng(0)
    nodes = range(schedule.nodes)
    speeds = dict.fromkeys(nodes, 1) | (speeds or {})
    policies = [policy(neighbour_rates(schedule.rule, node), rng) for node in nodes]
    step_ends = sorted((rng.random(), node) for node in nodes if speeds[node])
    events = []
    latest_clock = 0
    while step_ends[0][0] < duration:
        now, node = step_ends[0]
        heapq.heapreplace(step_ends, (now + rng.gamma(spread**-2, spread**2) / speeds[node], node))
        events.append((node, None))
        policies[node].count_step()
        affected = [node, *policies[node].rates]
        if policies[node].clock > latest_clock:
            latest_clock = policies[node].clock
            affected = rng.permutation(nodes).tolist()
            for other in policies:
                other.follow(latest_clock)
        for asking in affected:
            events.extend(_spend_credit(asking, policies))
    return events


def _spend_credit(node, policies):
    own = policies[node]
    while own.wants_to_ask:
        partner = own.choose_partner([other for other in own.rates if policies[other].accepts(node)])
        if partner is None:
            own.back_off()
            return
        own.record_averaging(partner, asked=True)
        policies[partner].record_averaging(node, asked=False)
        yield node, partner


def averagings_by_edge(schedule, events):
    """Return each edge's averagings and its rate times the steps of the fastest node."""
    steps = Counter(node for node, partner in events if partner is None)
    averagings = Counter(map(frozenset, events))
    counts = [averagings[frozenset(edge)] for edge in schedule.rule.edges.tolist()]
    return np.array(counts), np.array(schedule.rule.rates, dtype=float) * max(steps.values())


def steady_losses(nodes, events, dynamics, interval):
    """Return the nodes' loss for each curvature, with noisy gradients from the start of each step and momentum 0.9."""
    rng = np.random.default_rng(0)
    x, tilde, start, momentum = np.zeros((4, nodes, 16, len(CURVATURES)))
    share = (1 - math.exp(-2 * dynamics.eta * interval)) / 2
    squares = []
    for node, partner in events:
        if partner is None:
            momentum[node] = 0.9 * momentum[node] + CURVATURES * start[node] + rng.normal(size=x[node].shape)
            x[node] -= momentum[node]
            tilde[node] -= momentum[node]
            start[node] = x[node]
            squares.append(x[node] ** 2)
            continue
        difference = x[node] - x[partner]
        for end, excess in ((node, difference), (partner, -difference)):
            x[end] -= dynamics.alpha * excess
            tilde[end] -= dynamics.alpha_tilde * excess
            flow = share * (tilde[end] - x[end])
            x[end] += flow
            tilde[end] -= flow
    return CURVATURES * np.mean(squares[len(squares) // 3 :], axis=(0, 1))
