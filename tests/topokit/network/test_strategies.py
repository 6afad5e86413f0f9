"""The division of a split batch against exhaustive search, and the properties of the choice of a strategy."""

import random
from itertools import combinations, product
from math import ceil, exp, fsum, inf, log

import pytest

from topokit.network.shares import Pace, divide
from topokit.network.strategies import (
    FEWEST_ROUNDS,
    INEXACT_GAIN,
    LEAVING_GAIN,
    WORTHWHILE,
    ExchangeSeconds,
    choose_strategy,
)

pytestmark = pytest.mark.integration


def between(draw, low, high):
    return exp(draw.uniform(log(low), log(high)))


def drawn_paces(draw, most_machines=3):
    """Return machines with one rank each, a batch of at most 12, and fixed costs."""
    size = draw.randint(1, 4)
    batch = size * draw.randint(1, 3)
    costs = [(between(draw, 1, 100), between(draw, 1e-3, 1), draw.choice([0, 0.05])) for _ in range(most_machines)]
    return [Pace(speed, batch, 1, 1, size, *fixed) for speed, *fixed in costs[: draw.randint(2, most_machines)]]


def step_by_step(pace, samples, steps):
    """Return the seconds of samples that are dealt to the steps like cards."""
    sizes = [len(range(step, samples, steps)) for step in range(min(steps, samples))]
    return sum(size / pace.speed + ceil(size / pace.size) * pace.per_pass + pace.per_step for size in sizes)


@pytest.mark.parametrize("steps", [1, 3])
def test_no_division_with_fixed_costs_ends_sooner(steps):
    draw = random.Random(steps)
    for _ in range(60):
        paces = drawn_paces(draw)
        samples = paces[0].batch * steps
        seconds = [[step_by_step(pace, count, steps) for count in range(samples + 1)] for pace in paces]
        fastest = min(range(len(paces)), key=lambda k: step_by_step(paces[k], paces[k].batch, 1))
        firsts = [first for first in product(range(samples + 1), repeat=len(paces) - 1) if sum(first) <= samples]
        divisions = [(*first, samples - sum(first)) for first in firsts]
        ends = {each: max(map(list.__getitem__, seconds, each)) for each in divisions if each[fastest] >= steps}
        assert ends[tuple(divide(samples, steps, paces))] == pytest.approx(min(ends.values()))


def divided_by_topokit_0_3(samples, steps, paces, all_steps):
    fastest = max(range(len(paces)), key=lambda k: paces[k].speed)
    fewest = [steps * pace.ranks * pace.least if all_steps or k == fastest else 0 for k, pace in enumerate(paces)]
    most = [steps * pace.ranks * pace.batch for pace in paces]
    seconds = max(samples - sum(fewest), 0) / fsum(pace.speed for pace in paces)
    counts = []
    for pace, low, high in zip(paces, fewest, most, strict=True):
        per_rank = int(seconds * pace.speed / pace.ranks)
        counts.append(min(max(per_rank * pace.ranks if per_rank >= pace.least else 0, low), high))
    while sum(counts) < samples:
        open_paces = [(k, pace) for k, pace in enumerate(paces) if counts[k] < most[k]]
        larger = {k: counts[k] + pace.ranks if counts[k] else pace.ranks * pace.least for k, pace in open_paces}
        if not larger or (sum(counts) >= steps * paces[0].batch and fastest not in larger):
            break
        earliest = min(larger, key=lambda k: larger[k] / paces[k].speed)
        counts[earliest] = larger[earliest]
    return counts


def drawn_round(draw):
    batch = draw.randint(1, 24)
    steps = draw.randint(1, 15)
    speeds = [float(f"{draw.choice([10, between(draw, 0.01, 1000)]):.4g}") for _ in range(draw.randint(1, 5))]
    paces = [Pace(speed, batch, draw.choice([1, 1, 2, 3]), draw.choice([1, 1, 2, 4])) for speed in speeds]
    return round(batch * steps * draw.choice([1, draw.uniform(0.75, 1.25)])), steps, paces, draw.random() < 0.3


def test_a_division_without_fixed_costs_is_the_one_that_stored_logs_replay():
    draw = random.Random(0)
    for _ in range(500):
        *arguments, all_steps = drawn_round(draw)
        assert divide(*arguments, all_steps=all_steps) == divided_by_topokit_0_3(*arguments, all_steps)


def ways_on_faster_links(draw):
    """Return paces, the steps of a run, and its strategies on links whose exchanges get shorter and shorter."""
    paces = drawn_paces(draw, 4)
    steps = draw.choice([30, 45, 300, 10_000, inf])
    ratio = draw.uniform(0.1, 0.9)
    slowest = between(draw, 5, 50)
    exact = [slowest / 3**power for power in range(9)]
    return paces, steps, [choose_strategy(paces, ExchangeSeconds(x, ratio * x, 1.2 * ratio * x), steps) for x in exact]


@pytest.fixture(scope="module")
def runs():
    draw = random.Random(0)
    found = [ways_on_faster_links(draw) for _ in range(40)]
    assert {strategy.name for *_, strategies in found for strategy in strategies} == {
        "exact",
        "compressed",
        "local",
        "alone",
    }
    return found


def distance_from_one_machine(strategy):
    return {"alone": 0, "exact": 0, "compressed": 1, "local": strategy.every}[strategy.name]


def test_a_faster_link_is_slower_only_for_a_result_that_is_closer_to_one_machines(runs):
    for _, steps, strategies in runs:
        for slow_link, fast_link in combinations(strategies, 2):
            if fast_link.seconds > LEAVING_GAIN * slow_link.seconds + WORTHWHILE / steps:
                assert distance_from_one_machine(fast_link) < distance_from_one_machine(slow_link)
                assert fast_link.is_affordable or fast_link.seconds <= INEXACT_GAIN * slow_link.seconds


def test_a_faster_link_is_never_slower_in_the_same_way(runs):
    for *_, strategies in runs:
        by_kind = {}
        for strategy in strategies:
            kind = strategy.name, strategy.every, tuple(strategy.counts)
            assert strategy.seconds <= by_kind.get(kind, inf)
            by_kind[kind] = strategy.seconds


def test_a_run_with_local_steps_has_twenty_rounds(runs):
    assert FEWEST_ROUNDS == 20
    assert all(
        steps / strategy.every >= 20
        for _, steps, strategies in runs
        for strategy in strategies
        if strategy.name == "local"
    )


def test_no_way_is_noticeably_slower_than_the_fastest_machine_alone(runs):
    for paces, steps, strategies in runs:
        alone = min(step_by_step(pace, pace.batch, 1) for pace in paces)
        assert max(strategy.seconds for strategy in strategies) <= LEAVING_GAIN * alone + WORTHWHILE / steps
