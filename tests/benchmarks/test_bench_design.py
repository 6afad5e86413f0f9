"""The benchmark of `topokit design` gives the command the kinds of links that it names."""

import networkx as nx
import numpy as np
import pytest
from bench_design import main, random_links


def test_the_directed_graph_has_the_same_links_with_some_one_way():
    graph, directed = random_links(30, np.random.default_rng(0))
    assert nx.utils.edges_equal(directed.to_undirected().edges, graph.edges)
    assert 0.5 < nx.reciprocity(directed) < 0.95


@pytest.mark.integration
def test_a_refused_command_gets_no_ratio(capsys):
    main(["--nodes", "12", "--tasks", "exact-mean", "--kinds", "directed", "lossy"])
    *_, undirected, directed, ratio, lossy = capsys.readouterr().out.split()
    assert float(ratio.strip("()")) == pytest.approx(float(directed) / float(undirected), rel=0.5)
    assert lossy == "refused"
