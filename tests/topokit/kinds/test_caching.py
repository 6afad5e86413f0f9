"""Equal rules share a cached result, and rules that differ in any way do not."""

import numpy as np

from topokit import Schedule, design, with_failures
from topokit.convergence.drift import drift_rule
from topokit.kinds import caching


def different_schedules():
    mean = np.full((2, 2), 0.5)
    almost_mean = mean + 2.0**-50 * np.array([[1, -1], [-1, 1]])
    for rounds in ([mean], [almost_mean], [mean, np.eye(2)], [np.eye(2), mean]):
        yield Schedule.cyclic(rounds)
    for seed in (0, 1):
        for name in ("random-matching", "pairwise", "teleportation:active=3"):
            yield design(name, 6, seed=seed)
            yield design(name, 8, seed=seed)
        for failures in ({"link_failures": 0.1}, {"link_failures": 0.2}, {"node_failures": 0.1}):
            yield with_failures("ring", 6, seed=seed, **failures)
            yield with_failures("path", 6, seed=seed, **failures)


def test_only_equal_rules_share_a_result():
    identify = caching.cached_by_rounds(lambda rule: object())
    results = [identify(schedule.rule) for schedule in different_schedules()]
    assert len(set(results)) == len(results)
    assert [identify(schedule.rule) for schedule in different_schedules()] == results


def test_the_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(caching, "MAX_CACHED_RESULTS", 3)
    multiply = caching.cached_by_rounds(lambda rule, factor: rule.nodes * factor)
    ring = design("ring", 4).rule
    assert [multiply(ring, factor) for factor in range(5)] == [0, 4, 8, 12, 16]
    assert len(caching.RESULT_CACHE) <= 3


def test_the_drift_rule_is_computed_once_for_each_setting():
    settings = [{}, {"scale_weights": False}, {"rounds_per_step": 2}]
    rules = [drift_rule(design("hypercube", 16).rule, "first", **each) for each in settings]
    assert len(set(rules)) == len(settings)
    for rule, each in zip(rules, settings, strict=True):
        assert drift_rule(design("hypercube", 16).rule, "second", **each) is rule
