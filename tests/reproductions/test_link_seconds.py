"""The manual shows the stored races on networks, and the ranking would still choose the same schedules."""

import pytest
from link_seconds import CASES, PAGE, Race, label_counts, stored, tables
from results_page import documented

from topokit.network import Network
from topokit.request import Request
from topokit.request.on_network import TrainingOnNetwork

pytestmark = pytest.mark.integration


def test_the_page_shows_the_stored_results():
    assert [record["case"] for record in stored()] == list(CASES)
    for path, text in documented(tables(), PAGE).items():
        assert path.read_text() == text


def test_the_stored_recommendations_follow_from_the_current_constants():
    for record in stored():
        nodes = record["nodes"]
        counts = label_counts(nodes, CASES[record["case"]].alpha)
        cost = TrainingOnNetwork(Request.of(network=Network.uniform(nodes, 1e9), label_counts=counts)).distance_cost
        assert cost == pytest.approx(record["distance_cost"], rel=0.01)
        scores = {label: c["seconds"] * (1 + cost * c["distance"]) for label, c in record["candidates"].items()}
        assert scores[record["recommended"]] == pytest.approx(min(scores.values()), rel=1e-3)


def test_a_run_that_does_not_arrive_gives_a_lower_bound_and_cannot_be_the_best():
    record = {"recommended": "dense", "candidates": {"dense": {"seconds": 2}, "sparse": {"seconds": 0.5}}}
    runs = {
        "dense": {"limit": 240, "lr": 0.1, "steps": [10, 20, 30]},
        "sparse": {"limit": 60, "lr": None, "steps": [None]},
    }
    race = Race(record, "mlp", 0.7, runs)
    assert (race.best, race.over("sparse")) == ("dense", 30 / 40)
