"""A ranking colours a dense graph once, and greedily if the user's time limit requires it."""

from unittest.mock import patch

import networkx as nx
import numpy as np
import pytest

from topokit import recommend
from topokit.graphs.matchings import decompose_greedily, decompose_into_matchings

GRAPH = nx.gnp_random_graph(12, 0.8, seed=0)


def test_a_greedy_colouring_splits_the_edges_into_matchings():
    matchings = decompose_greedily(12, np.array(GRAPH.edges))
    assert sorted(map(tuple, np.concatenate(matchings))) == sorted(GRAPH.edges)
    assert all(len(np.unique(matching)) == matching.size for matching in matchings)


@pytest.mark.integration
def test_a_ranking_has_a_colouring_after_its_deadline():
    with (
        patch("topokit.request.on_links.deadline_of", return_value=-np.inf),
        patch("topokit.request.on_links.decompose_into_matchings", wraps=decompose_into_matchings) as exact,
        patch("topokit.request.on_links.decompose_greedily", wraps=decompose_greedily) as greedy,
    ):
        ranking = recommend(GRAPH, goal="training", max_degree=3, time_limit=1e-6)
    assert exact.call_count == greedy.call_count == 1
    colourings = [each for each in ranking.candidates if each.name == "edge-colouring"]
    assert {each.parameters["peers"] for each in colourings if each.ranked} == {1, 3}
    assert all(each.why.count("time limit") == 1 for each in colourings)
