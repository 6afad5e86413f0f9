"""How many nodes TELEPORTATION should have active: every k tried, with mixing times from dense products."""

from functools import cache

import numpy as np
import pytest

from topokit.building.find_topology import InnerTopology
from topokit.errors import InputError
from topokit.registry import TOPOLOGIES
from topokit.topologies.teleportation.active_nodes import CandidatePlan, optimal_active_nodes
from topokit.topologies.teleportation.mixing_times import MIXING_TIME_FORMULAS, mixing_times_by_size
from topokit.topologies.underlying import underlying_rounds

from support.oracles.fraction_products import dense_norm

INNER = ["ring", "torus", "complete", "exponential", "hypercube", "one-peer-exponential", "base-2", "star"]


@cache
def dense_time(name, k):
    """tau / p of a topology of k nodes by a dense product, infinite where there is none."""
    if k == 1 or not TOPOLOGIES.exists(name, k):
        return 1.0 if k == 1 else np.inf
    rounds = underlying_rounds(k, name, seed=0)
    return len(rounds) / (1 - dense_norm(rounds) ** 2)


@pytest.mark.parametrize("name", [*INNER, "null-cascade", "erdos-renyi"])
def test_mixing_times_of_every_size(name):
    times, missing, errors = mixing_times_by_size(name, 17 if name in MIXING_TIME_FORMULAS else 8)
    expected = [dense_time(name, k) for k in range(1, times.size + 1)]
    assert times == pytest.approx(np.array(expected), rel=1e-7)
    assert (missing, errors) == ((), {})


@pytest.mark.parametrize(("name", "size"), [("exponential", 257), ("torus", 182), ("ring", 255)])
def test_closed_forms_of_larger_sizes(name, size):
    assert mixing_times_by_size(name, 300)[0][size - 1] == pytest.approx(dense_time(name, size), rel=1e-7)


def test_sizes_beyond_the_work_limit_are_left_out(monkeypatch):
    monkeypatch.setattr("topokit.topologies.teleportation.mixing_times.MAX_WORK", 2e5)
    times, missing, errors = mixing_times_by_size(
        InnerTopology("star", "metropolis"), 200
    )  # with weights, nothing is cached
    known = np.flatnonzero(np.isfinite(times)) + 1
    assert sorted([*known, *missing]) == list(range(1, 201))
    assert {1, 2, 4, 8, 16, 3, 5} <= set(known.tolist())  # powers of two come first, then the small ones
    monkeypatch.setattr(
        "topokit.topologies.teleportation.active_nodes.mixing_times_by_size", lambda *_: (times, missing, errors)
    )
    told = dict(optimal_active_nodes(200, "star", iterations=1000).lines())["note"]
    assert told.startswith(f"{len(missing)} numbers from {missing[0]} to {missing[-1]} skipped")


SETTINGS = [(30, 10**5, 1, 1, 1, 1), (37, 3000, 5, 2, 0.3, 2), (20, 10**9, 1, 1, 1, 0), (9, 50, 1, 10, 1, 1)]


@pytest.mark.parametrize(("name", "setting"), [(name, SETTINGS[k % 4]) for k, name in enumerate([*INNER, "ring"])])
def test_optimal_active_nodes_match_exhaustive_search(name, setting):
    nodes, T, L, r0, sigma, zeta = setting
    found = optimal_active_nodes(
        nodes, name, iterations=T, smoothness=L, initial_gap=r0, noise=sigma, heterogeneity=zeta
    )
    bounds = {}
    for k in range(1, nodes + 1):
        if (h := dense_time(name, k)) < np.inf:
            averaging = (L * r0 * (sigma**2 + (nodes - k) / (nodes - 1) * zeta**2) / (k * T)) ** 0.5
            mixing = (L**2 * r0**2 * max(h - 1, 0) * (sigma**2 + zeta**2) / T**2) ** (1 / 3)
            bounds[k] = averaging + mixing + L * r0 * h / T
    assert found.counts.tolist() == list(bounds)
    assert found.bounds == pytest.approx(np.array(list(bounds.values())), rel=1e-6)
    least, everyone = min(bounds.values()), bounds.get(nodes, np.inf)
    assert found.bound == pytest.approx(everyone if everyone <= 1.25 * least else least, rel=1e-6)
    tried = [*found.plan.together, *([found.plan.alone] if found.plan.alone else [])]
    least_tried = min(bounds[k] for k in tried)
    assert bounds[found.candidate] == (everyone if everyone <= 1.25 * least_tried else least_tried)


@pytest.mark.parametrize(("name", "power", "rate"), [("ring", 1 / 7, -4 / 7), ("torus", 1 / 5, -3 / 5)])
def test_optimal_active_nodes_grow_with_the_iterations(name, power, rate):
    iterations = np.logspace(9, 13, 5) * (1 if name == "ring" else 10)
    found = [optimal_active_nodes(3000, name, iterations=int(T), heterogeneity=0) for T in iterations]
    # Of the torus near-squares alone, where the law holds: other numbers have longer sides.
    kept = [np.isin(f.counts, np.arange(1, 55) ** 2) | (name == "ring") for f in found]
    best = [
        (f.counts[k][f.bounds[k].argmin()], f.bounds[k].min(), f.closed_form) for f, k in zip(found, kept, strict=True)
    ]
    slopes = [np.polyfit(np.log(iterations), np.log(values), 1)[0] for values in zip(*best, strict=True)]
    assert slopes == pytest.approx([power, rate, power], abs=0.02)
    assert found[0].growth == f"T^(1/{round(1 / power)})"


@pytest.mark.parametrize("nodes", [32, 64, 128])
def test_all_nodes_stay_active_if_fewer_are_only_slightly_better(nodes):
    found = optimal_active_nodes(nodes, "exponential", iterations=10**5)
    assert found.counts[found.bounds.argmin()] < found.bound_active == nodes


def test_sizes_without_an_inner_topology_are_skipped():
    found = optimal_active_nodes(100, "torus", iterations=10**6)
    assert found.plan == CandidatePlan((1, 4, 8, 16, 32), 100)
    found = optimal_active_nodes(100, "hypercube", iterations=10**6)
    assert (found.counts.tolist(), found.plan.alone) == ([1, 2, 4, 8, 16, 32, 64], None)
    assert (found.growth, found.closed_form) == ("T^(1/3), up to logarithms", None)
    alone = optimal_active_nodes(1, iterations=100)
    assert (alone.active, alone.plan) == (1, CandidatePlan(together=(1,), alone=1))


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ((0,), {"iterations": 5}, "the number of nodes must be a positive number"),
        ((5,), {"iterations": 0}, "the number of iterations must be a positive number"),
        ((5,), {"iterations": 5, "noise": -1.0}, "noise must be a nonnegative number"),
        ((5,), {"iterations": 5, "smoothness": 0.0}, "smoothness must be a positive number"),
        ((5,), {"iterations": 5, "noise": 0.0, "heterogeneity": 0.0}, "are both 0"),
        ((3, "torus"), {"iterations": 5}, "torus does not converge for any number of active nodes from 2 to 3"),
        ((5, "od-equidyn"), {"iterations": 5}, "drawn at random"),
        ((8, "ceca-2p"), {"iterations": 5}, "one value per node"),
    ],
)
def test_invalid_arguments_are_refused(arguments, options, message):
    with pytest.raises(InputError, match=message):
        optimal_active_nodes(*arguments, **options)


@pytest.mark.parametrize("inner", ["torus", "base-2"])
def test_an_optimum_among_the_candidates_is_the_chosen_candidate(inner):
    found = optimal_active_nodes(100, inner, iterations=10_000)
    assert found.counts[found.bounds.argmin()] < 100  # all nodes win only by the factor of 1.25
    assert found.bound_active == found.candidate == 100
