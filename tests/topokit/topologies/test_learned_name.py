"""The name ``learned`` is a topology like any other."""

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.learned import Limits, graph_schedule, learn
from topokit.topologies import learned


@pytest.fixture
def fresh_searches():
    """Keep searches with changed settings from other tests."""
    learned._cached_graph_search.cache_clear()
    yield
    learned._cached_graph_search.cache_clear()


@pytest.mark.parametrize("nodes", [2, 5, 6, 12, 13, 32])
def test_up_to_32_nodes_learned_runs_as_many_searches_as_learn(nodes, monkeypatch, fresh_searches):
    def count_searches(self, searches, *_):
        counts.append(searches.restarts)
        raise ZeroDivisionError

    counts = []
    monkeypatch.setattr("topokit.learned.restarts.Restarts.run", count_searches)
    monkeypatch.setattr("topokit.learned.cost_bounds.SMALL_GRAPH_BISECTIONS", 1)
    for search in (lambda: topokit.design("learned:edges=40", nodes), lambda: learn(Limits(nodes, edges=40))):
        with pytest.raises(ZeroDivisionError):
            search()
    assert counts[0] == counts[1] > 1


@pytest.mark.integration
def test_learned_finds_a_graph_that_needs_several_searches():
    known = nx.Graph([(0, 2), (0, 3), (1, 2), (1, 8), (2, 6), (3, 5), (3, 7), (4, 5), (4, 6), (4, 8), (5, 6), (7, 8)])
    mu = np.linalg.eigvalsh(nx.laplacian_matrix(known).toarray())
    schedule = topokit.design("learned:degree=3", 9)
    assert topokit.spectral_gap(schedule) == pytest.approx(2 * mu[1] / (mu[1] + mu[-1]))
    assert schedule == graph_schedule(learn(Limits(9, max_degree=3)))
    assert schedule.notes == ()


def test_a_shortened_search_adds_a_note(monkeypatch, fresh_searches):
    monkeypatch.setattr(learned, "MAX_FULL_SEARCH_NODES", 6)
    assert topokit.design("learned:edges=8", 7).notes == (learned.SHORT_SEARCH_NOTE,)
    assert topokit.design("learned:edges=8:searches=1", 7).notes == ()
    assert topokit.design("learned:degree=3", 10).notes == ()  # it is proved to be the best


def test_summary_and_progress_report_the_spectral_gap():
    news = []
    found = learn(Limits(6, edges=7), searches=1, progress=news.append)
    schedule = graph_schedule(found)
    gap = topokit.spectral_gap(schedule)
    assert schedule.origin.search.summary.startswith(f"gap {gap:.4g} with laplacian weights")
    assert schedule.provenance["search"]["gap"] == pytest.approx(gap)
    assert f"gap {gap:.6g}" in str(news[-1])
