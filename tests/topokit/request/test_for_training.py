"""The ranking for training: its limits, its choice, and the graphs that it designs for label counts."""

import numpy as np
import pytest

from topokit import InputError, as_schedule, recommend, with_failures
from topokit.pictures import plot_steady_distance
from topokit.request.ranking import max_peers_per_round
from topokit.skew import steady_distance

pytestmark = pytest.mark.integration


def test_the_best_for_each_number_of_peers():
    ranking = recommend(24, goal="training", max_degree=3)
    assert [max_peers_per_round(c.schedule) for c in ranking.by_peers] == [1, 2, 3]
    assert ranking.best is ranking.by_peers[-1]
    for peers, best in enumerate(ranking.by_peers, start=1):
        rivals = [as_schedule(f"{name}:peers={peers}", 24) for name in ("base", "epidemic", "k-peer-exponential")]
        assert steady_distance(best.schedule) == pytest.approx(min(map(steady_distance, rivals)))
    assert [c.label for c in ranking.equals(ranking.best)] == ["epidemic peers=3", "random-matching peers=3"]
    *marks, _ = plot_steady_distance(ranking).axes[0].lines
    shown = [tuple(mark.get_xydata()[0]) for mark in marks]
    assert shown == [(c.messages_per_round, c.steady_distance) for c in ranking.finalists]
    assert {(c.max_degree, c.steady_distance) for c in ranking.by_peers} < set(shown)


def test_without_a_limit_it_stops_where_more_peers_hardly_help():
    ranking = recommend(40, goal="training")
    distances = np.array([c.steady_distance for c in ranking.by_peers])
    assert len(distances) == 6
    assert ranking.best.max_degree == 1 + np.count_nonzero(-np.diff(distances) > 0.05 * distances[0]) < 6


@pytest.mark.slow
def test_no_best_is_named_for_peers_that_only_some_families_have():
    ranking = recommend(100, goal="training", max_degree=16)
    assert 14 in {c.max_degree for c in ranking.candidates if c.ranked}
    assert [c.max_degree for c in ranking.by_peers] == [*range(1, 9), 16]


def test_placed_and_learned_graphs_compete():
    counts = 9 * np.eye(3, dtype=int).repeat(4, axis=0)
    ranking = recommend(12, goal="training", max_degree=2, label_counts=counts)
    assert {"learned", "placed"} <= {c.name.split()[0] for c in ranking.candidates if c.ranked}
    assert "search" in ranking.best.schedule.provenance
    assert ranking.best.steady_distance == steady_distance(ranking.best.schedule, counts)


def test_failures_and_symmetry():
    ranking = recommend(6, goal="training", max_degree=1, undirected=True, link_failures=0.3)
    assert all(c.schedule.claims.symmetric for c in ranking.candidates if c.ranked)
    assert ranking.best.steady_distance == steady_distance(with_failures(ranking.best.schedule, link_failures=0.3))
    assert "if 30% of the links fail; its lead over random-groups" in ranking.sentence()  # with one peer, the same rule


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"goal": "train"}, "'agreement', 'training' or 'exact-mean'"),
        ({"goal": "training", "message_bytes": "1MB"}, "requires a network"),
        ({"goal": "training", "time_limit": 5}, "a graph or label_counts"),
        ({"goal": "training", "nodes": 10**6}, "limited to 5,000 nodes"),
    ],
)
def test_refusals(given, message):
    with pytest.raises(InputError, match=message):
        recommend(**{"nodes": 4} | given)
