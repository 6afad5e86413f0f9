"""Rankings on given links: the search uses all that is known, and what is left out has a reason."""

import networkx as nx
import numpy as np
import pytest

from topokit import recommend, with_failures
from topokit.network import Network
from topokit.request import candidate_sources, on_links, on_network
from topokit.request.ranking import Candidate
from topokit.request.training import TrainingRecommendation
from topokit.skew import steady_distance

GRAPH = nx.convert_node_labels_to_integers(nx.complete_multipartite_graph(2, 2, 2, 2))
COUNTS = 50 * np.eye(2)[[0, 1, 1, 0, 0, 1, 0, 1]]
LOSSES = 0.9 * (np.add.outer(range(8), range(8)) % 2 == 0)  # only the links between odd and even nodes work well
ON_NETWORK = {"network": Network.uniform(8, "1Gbit/s"), "message_bytes": "1MB", "step_seconds": "10ms"}


def only(monkeypatch, *functions):
    monkeypatch.setattr(
        candidate_sources, "SOURCES", [row for row in candidate_sources.SOURCES if row.candidates in functions]
    )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("known", "where"),
    [
        ({"label_counts": COUNTS}, {}),
        ({"label_counts": COUNTS}, ON_NETWORK),
        ({"link_failures": LOSSES}, {}),
    ],
    ids=["labels", "labels on a network", "loss rates"],
)
def test_a_search_with_more_information_beats_one_without(known, where, short_searches, monkeypatch):
    only(monkeypatch, on_links.search_rounds_per_peer_count, on_network.search_on_fast_links)
    failures = {name: value for name, value in known.items() if name != "label_counts"}

    def distance(**told):
        schedule = recommend(GRAPH, goal="training", max_degree=1, **where, **told).best.schedule
        return steady_distance(with_failures(schedule, **failures) if failures else schedule, known.get("label_counts"))

    assert distance(**known) < 0.8 * distance()


@pytest.mark.integration
def test_for_the_search_a_link_fails_whenever_one_of_its_nodes_does(always_short_searches, monkeypatch):
    only(monkeypatch, on_links.search_rounds_per_peer_count)
    nodes, links, blind = (
        recommend(GRAPH, goal="training", max_degree=1, **told).best.schedule.content_hash
        for told in ({"node_failures": 0.5}, {"link_failures": 0.75}, {})
    )
    assert nodes == links != blind


@pytest.mark.integration
def test_the_simple_rules_are_tuned_above_300_nodes(monkeypatch):
    only(monkeypatch, on_links.colouring_and_random_pairs)
    monkeypatch.setattr("topokit.learned.rounds.baselines.RANDOM_PAIRS_PERIOD", 8)
    best = recommend(nx.grid_2d_graph(16, 19), max_degree=1).best
    assert (best.label, best.rounds < 150) == ("edge-colouring peers=1 weight=0.9", True)


def test_where_counting_is_slow_the_weights_are_still_tuned_and_the_search_is_listed(monkeypatch):
    only(monkeypatch, on_links.colouring_and_random_pairs, on_links.search_rounds_per_peer_count)
    monkeypatch.setattr(on_links, "DENSE_LIMIT", 20)
    ranking = recommend(nx.grid_2d_graph(6, 6), max_degree=1)
    assert ranking.best.parameters["weight"] > 0.5
    assert [c.why for c in ranking.candidates if c.name == "learned-rounds"] == [
        "not searched above 20 nodes, where counting its rounds takes minutes"
    ]


def test_what_the_time_limit_left_out_is_listed():
    ranking = recommend(GRAPH, goal="training", max_degree=1, time_limit=1e-6)
    stopped = {c.name for c in ranking.candidates if c.why.endswith("stopped at the time limit")}
    assert stopped == {"learned-rounds", "edge-colouring", "random-pairs", "all-links", "matcha"}


@pytest.mark.parametrize(("rival", "is_doubted"), [(0.13, True), (0.15, False), (0.05, False)])
def test_a_lead_within_the_sampling_error_is_mentioned(rival, is_doubted):
    found = [
        Candidate(name, {}, True, "", max_degree=peers, steady_distance=value, steady_distance_error=0.03)
        for name, peers, value in (("first", 1, 0.08), ("second", 2, rival))
    ]
    sentence = TrainingRecommendation(4, tuple(found), peers_tried=(1, 2)).sentence()
    assert sentence.endswith("; its lead over second is within the sampling error") == is_doubted
