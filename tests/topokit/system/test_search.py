"""What all searches share: time limits and Ctrl-C keep the best so far."""

import math
import time

import networkx as nx
import numpy as np
import pytest

from topokit import design
from topokit.graphs.matchings import decompose_into_matchings
from topokit.learned import Limits, greedy_edges, host_sequence, learn, learn_on_network, learn_sequence, place
from topokit.learned.placement.renumbering import renumbered
from topokit.network import Network
from topokit.weights.optimal import network_weights, optimal_weights, period_weights

HOSTS = Network.uniform(8, 100.0, nodes_per_host=2)
RING = np.array(nx.cycle_graph(20).edges)
TORUS = renumbered(design("torus", 16), np.random.default_rng(0).permutation(16))
MATCHINGS = decompose_into_matchings(nx.random_regular_graph(4, 16, seed=1))

# A search, its arguments, and the figure that it reports.
SEARCHES = {
    "weights": (optimal_weights, [nx.karate_club_graph()], lambda found: found.slem),
    "network weights": (network_weights, [nx.wheel_graph(8), HOSTS, 100.0], lambda found: found.seconds),
    "period weights": (period_weights, [MATCHINGS], lambda found: found.norm),
    "graph": (learn, [Limits(12, edges=18)], lambda found: 1 - found.value),
    "network graph": (lambda **given: learn_on_network(HOSTS, 100.0, **given).graph, [], lambda got: len(got.edges)),
    "edges": (greedy_edges, [RING, 20, 5], lambda found: found.fiedler),
    "placement": (place, [TORUS, Network.uniform(16, 1.0, nodes_per_host=4), 1.0], lambda found: found.seconds),
    "exact sequence": (learn_sequence, [13], lambda found: found.period),
    "sequence": (lambda **given: learn_sequence(7, period=3, **given), [], lambda found: found.contraction),
    "directed": (lambda **given: learn_sequence(7, period=2, directed=True, **given), [], lambda found: found.period),
    "hosts": (host_sequence, [HOSTS, 100.0], lambda found: found.seconds),
}
BY_DEADLINE = ("edges", "placement", "exact sequence", "sequence", "directed", "hosts")


@pytest.mark.parametrize("name", SEARCHES)
def test_ctrl_c_keeps_the_best_so_far(name):
    (search, arguments, figure), told = SEARCHES[name], []

    def interrupt(progress, seconds=None):
        told.append(progress)
        raise KeyboardInterrupt

    found = search(*arguments, **{"tell" if name in BY_DEADLINE else "progress": interrupt})
    assert found.stopped == "interrupt"
    if name in ("network weights", "period weights"):
        assert figure(found) == pytest.approx(told[-1])
    elif name in ("graph", "edges", "placement", "hosts"):
        assert f"{figure(found):.{dict(placement=3, hosts=4).get(name, 6)}g}" in told[-1].sentence()
    assert 0 < figure(found) < math.inf


@pytest.mark.parametrize("name", SEARCHES)
def test_a_search_returns_a_result_despite_a_tiny_time_limit(name):
    search, arguments, figure = SEARCHES[name]
    found = search(*arguments, **({"deadline": time.monotonic() - 1} if name in BY_DEADLINE else {"time_limit": 1e-9}))
    assert found.stopped == "time"
    assert name != "exact sequence" or found.exact
    assert 0 < figure(found) < math.inf
