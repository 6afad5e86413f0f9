"""The baselines of optimal sequences and of added links against known results."""

import networkx as nx
import numpy as np
import pytest
from bench_added_links import measure, with_greedy_links
from bench_periods import baseline_norm

pytestmark = pytest.mark.integration


def test_the_baseline_finds_the_optimal_weights_of_one_round():
    paw = np.array([(0, 1), (0, 2), (1, 2), (2, 3)])
    assert baseline_norm([paw]) == pytest.approx(3**-0.5, abs=1e-3)


def test_the_greedy_rule_closes_a_path():
    assert nx.is_isomorphic(with_greedy_links(nx.path_graph(6), 1), nx.cycle_graph(6))
    assert measure(nx.path_graph(6), 1)[:3] == ("laplacian", pytest.approx(0.4), pytest.approx(0.4))
