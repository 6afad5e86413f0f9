"""No function returns the optimistic bound of an eigenvalue when its solver runs out of time."""

from itertools import count
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import spectral

GRAPH = nx.random_regular_graph(4, 900, seed=0)
nx.add_path(GRAPH, [0, *range(900, 1100)])
W = np.eye(1100) - nx.laplacian_matrix(GRAPH, nodelist=range(1100)).toarray() / 6

CALLS = {
    "spectral.beta": lambda: spectral.beta(W),
    "spectral.slem": lambda: spectral.slem(W),
    "spectral.fiedler_value": lambda: spectral.fiedler_value(GRAPH),
    "beta": lambda: topokit.beta(W),
    "slem": lambda: topokit.slem(W),
    "spectral_gap": lambda: topokit.spectral_gap(GRAPH),
    "fiedler_value of a graph": lambda: topokit.fiedler_value(GRAPH),
    "fiedler_value of a schedule": lambda: topokit.fiedler_value(topokit.design(GRAPH)),
}


@pytest.fixture(autouse=True)
def fast_clock(monkeypatch):
    monkeypatch.setattr("topokit.spectral.lanczos.time", SimpleNamespace(perf_counter=count(step=100.0).__next__))


@pytest.mark.parametrize("call", CALLS)
def test_a_single_number_is_refused(call):
    with pytest.raises(topokit.ConvergenceError, match="only"):
        CALLS[call]()


@pytest.mark.parametrize("weights", ["metropolis", "laplacian"])
def test_a_design_succeeds_and_claims_no_contraction(weights):
    assert topokit.design(GRAPH, weights=weights).claims.period_contraction is None
