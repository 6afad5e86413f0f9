"""A step of one period of each kind of exact mean equals the all-reduce."""

from functools import cache

import networkx as nx
import numpy as np
import pytest

from topokit import recommend
from topokit_trainer import train

from support.gossip import whole_steps
from support.gossip.workers import run_all

pytestmark = pytest.mark.integration

GRAPHS = {
    "factor-means": nx.ladder_graph(3),
    "merged-groups": nx.octahedral_graph(),
    "euclid": nx.complete_graph(6),
}


@cache
def exact_mean(name):
    best = recommend(GRAPHS[name], goal="exact-mean", max_degree=1).best
    assert best.name == name
    return best.schedule


@pytest.mark.dist
@pytest.mark.timeout(600)
def test_on_real_ranks_momentum_sgd_equals_ddp():
    one_way = recommend(nx.cycle_graph(6, nx.DiGraph), goal="exact-mean").best.schedule
    calls = {"one-way": (whole_steps.with_mixer, one_way, one_way.period, {})}
    for name in GRAPHS:
        mean = exact_mean(name)
        calls[name] = (whole_steps.with_mixer, mean, mean.period, {})
        calls[f"{name}, hook"] = (whole_steps.with_ddp, mean)
        calls[f"{name}, corrected"] = (whole_steps.with_mixer, mean, mean.period, {"correct_drift": True})
    calls["ddp"] = (whole_steps.with_ddp,)  # after a mixer, which creates the process group
    results = run_all(6, calls, timeout=500)
    for name in calls:
        np.testing.assert_allclose(results[name], results["ddp"], rtol=0, atol=1e-12, err_msg=name)


@pytest.mark.parametrize("name", GRAPHS)
def test_a_resumed_run_equals_the_all_reduce(name, tmp_path):
    mean = exact_mean(name)
    problem = {"problem": "quadratic:zeta=3", "lr": 0.02}
    expected = train(mean, algorithm="allreduce", steps=6, **problem).final["gradient_norm"]
    for steps in (2, 6):
        final = train(mean, rounds_per_step=mean.period, steps=steps, out=tmp_path, **problem).final
    assert (final["gradient_norm"], final["round"]) == (pytest.approx(expected, rel=1e-6), 6 * mean.period)
