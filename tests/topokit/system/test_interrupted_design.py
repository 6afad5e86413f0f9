"""A design that is interrupted returns its best result so far, and warns."""

import warnings

import networkx as nx
import pytest

from topokit import as_schedule, design, design_graph
from topokit.errors import InputWarning
from topokit.system.search import Search

GRID = nx.convert_node_labels_to_integers(nx.grid_2d_graph(3, 4))


@pytest.fixture
def interrupt_at_first_result(monkeypatch):
    offer = Search.offer

    def offer_and_interrupt(self, solution, cost):
        offer(self, solution, cost)
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(Search, "offer", offer_and_interrupt)


@pytest.mark.usefixtures("interrupt_at_first_result")
@pytest.mark.parametrize(
    "call",
    [
        lambda: design("grid", 12, weights="fdla"),
        lambda: design("learned:degree=3", 14, seed=7),
        lambda: design(GRID, weights="fdla"),
        lambda: design_graph(GRID, "fdla"),
        lambda: design_graph(GRID, "fdla", without=[0]),
        lambda: as_schedule(GRID, weights="fdla"),
    ],
)
def test_an_interrupted_design_warns_once_at_the_users_line(call):
    with pytest.warns(InputWarning, match="was interrupted; this is the best result so far") as caught:
        schedule = call()
    assert [warning.filename for warning in caught] == [__file__]
    assert as_schedule(schedule).origin.was_stopped_by("interrupt")  # using the result does not warn again


def test_a_line_that_is_interrupted_again_warns_again(monkeypatch):
    offer = Search.offer

    def offer_and_interrupt(self, solution, cost):
        offer(self, solution, cost)
        raise KeyboardInterrupt

    monkeypatch.setattr(Search, "offer", offer_and_interrupt)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")  # Python's own rule, which shows a warning once for each line
        for _ in range(3):
            design("grid", 12, weights="fdla")
    assert ["was interrupted" in str(warning.message) for warning in caught] == [True] * 3
