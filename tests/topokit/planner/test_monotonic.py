"""A longer run, a faster link or a faster machine never gets a clearly worse verdict."""

import random
from dataclasses import dataclass, replace
from math import exp, log

import numpy as np
import pytest

from topokit.network import Host, Link, Network
from topokit.planner import plan
from topokit.planner.machines import subsets
from topokit.planner.steps import FITTED_LENGTH, ISOTROPY_STEPS

pytestmark = pytest.mark.integration

CLEARLY = 1.1  # a simpler plan may win by its margins, which come to 1.06
HEAD_START = 1 + ISOTROPY_STEPS / FITTED_LENGTH  # what isotropy gains in a short run, and not in an endless one
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]


@dataclass(frozen=True)
class Question:
    """Hosts with one node each and cards of these bytes per second, and a task whose steps take a second."""

    rates: tuple[float, ...]
    speeds: tuple[float, ...]
    latency: float
    size: float
    iterations: int
    noise_scale: float
    heterogeneity: float = 0.0
    elastic: bool = False

    def plans(self):
        hosts = tuple(Host(f"h{k}", (k,), rate, rate) for k, rate in enumerate(self.rates))
        return plan(
            len(hosts),
            network=Network(hosts, (Link(None, None, 1e11, self.latency),)),
            message_bytes=self.size,
            step_seconds=1.0,
            speeds=self.speeds,
            iterations=self.iterations,
            noise_scale=self.noise_scale,
            heterogeneity=self.heterogeneity,
            elastic=self.elastic,
        )

    def gain(self):
        found = self.plans()
        return found.gain(found.best)


def drawn(seed):
    """Return a random question; that of seed 0 is small."""
    draw = random.Random(seed)

    def between(low, high):
        return exp(draw.uniform(log(low), log(high)))

    nodes = draw.choice([2, 3, 4, 5, 6]) if seed else 2
    size = between(1e6, 1e9)
    rate = size / between(0.1, 100)
    return Question(
        rates=tuple(rate * draw.choice([1, 1, between(0.05, 1)]) for _ in range(nodes)),
        speeds=tuple(draw.choice([1, between(0.2, 1)]) for _ in range(nodes)),
        latency=between(1e-4, 0.1),
        size=size,
        iterations=round(between(30, 10_000)),
        noise_scale=between(1, 300),
        heterogeneity=draw.choice([0, 0, 0, 0.2]),
        elastic=draw.random() < 0.25,
    )


def largest_drop(values):
    """Return the largest factor by which a value is below an earlier one."""
    return max(max(values[: k + 1]) / value for k, value in enumerate(values))


def scaled(values, place, factor):
    return tuple(value * factor if k == place else value for k, value in enumerate(values))


def gains_by_length(question):
    return [replace(question, iterations=steps).gain() for steps in (30, 60, 61, 120, 140, 300, 1000, 10**4, 10**6)]


def paces_by_link(question):
    slowest = question.rates.index(min(question.rates))
    faster = [replace(question, rates=scaled(question.rates, slowest, factor)) for factor in (1, 1.3, 4)]
    faster.append(replace(faster[-1], latency=question.latency / 10))
    return [1 / each.plans().best.seconds for each in faster]


def paces_by_machine(question, machine):
    speeds = [scaled(question.speeds, machine, 1.25**power) for power in range(6)]
    return [1 / replace(question, speeds=each).plans().best.seconds for each in speeds]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_longer_run_loses_no_more_than_the_head_start_of_isotropy(seed):
    gains = gains_by_length(drawn(seed))
    assert largest_drop(gains[:6]) < CLEARLY
    assert largest_drop(gains) < CLEARLY * HEAD_START


@pytest.mark.parametrize("seed", SEEDS)
def test_a_faster_link_is_never_clearly_worse(seed):
    assert largest_drop(paces_by_link(drawn(seed))) < CLEARLY


@pytest.mark.parametrize("seed", SEEDS)
def test_a_faster_machine_is_never_clearly_worse(seed):
    question = drawn(seed)
    assert largest_drop(paces_by_machine(question, seed % len(question.speeds))) < CLEARLY


def test_a_machine_that_catches_up_keeps_the_split_batch():
    question = Question((1e8, 1e8), (1, 0.8), 1e-3, 1e6, iterations=1000, noise_scale=1)
    assert largest_drop(paces_by_machine(question, 1)) == 1


def test_a_fifth_machine_with_its_own_data_keeps_the_split_batch_when_it_is_faster():
    question = Question((1e8,) * 5, (1, 1, 1, 0.4, 0.1), 1e-3, 1e6, iterations=1000, noise_scale=10, heterogeneity=0.01)
    slow, faster = (each.plans().best for each in (question, replace(question, speeds=(1, 1, 1, 0.4, 0.3))))
    assert len(slow.shares) == len(faster.shares) == 5
    assert faster.seconds < CLEARLY * slow.seconds


@pytest.mark.parametrize("seventh", [0.82, 0.84])
def test_the_fast_machines_are_tried_without_a_gap_to_the_others(seventh):
    pace = np.array([*[1] * 6, seventh, 0.71, 0.6, 0.51, 0.43])
    assert tuple(range(6)) in subsets(Network.uniform(11, 1e9), pace, [])


def test_a_run_that_is_short_of_four_rounds_is_lengthened():
    given = {"message_bytes": "20MB", "step_seconds": 1, "noise_scale": 10}
    found = [plan(3, network=Network.uniform(3, "10Mbit/s", "50ms"), iterations=t, **given) for t in (120, 130, 140)]
    assert [(each.best.algorithm, each.best.planned_steps) for each in found] == [("outer-auto", 60)] * 3
    assert found[0].best.seconds == pytest.approx(60 * found[0].best.step_seconds)
    assert found[0].gain(found[0].best) > 1.6
