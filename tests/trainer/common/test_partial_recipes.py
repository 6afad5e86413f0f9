"""Runs of topokit 0.13.0 resume with a warning if their recipe left out a part of the request."""

from unittest.mock import patch

import networkx as nx
import pytest

from topokit import design, recommend
from topokit.errors import InputError
from topokit.network import Network
from topokit.registry import TOPOLOGIES, topology
from topokit.schedule.recipe import hash_of_inputs, with_recipe
from topokit_trainer import train
from topokit_trainer.compat.stored_schedules import match_stored_schedule
from topokit_trainer.gossip.saved_schedule import require_saved_schedule

from support.cases.other_results import group_on
from support.released.older import as_older_release

pytestmark = pytest.mark.integration


def on_symmetric_digraph():
    return recommend(nx.DiGraph(nx.path_graph(5)), goal="exact-mean").best.schedule


def with_zero_weight():
    graph = nx.cycle_graph(5)
    graph.add_edge(0, 2, weight=0)
    return with_recipe(design("ring", 5), hash_of_inputs(graph))


def of_registered_topology():
    with patch.dict(TOPOLOGIES, clear=True), patch("topokit.request.families.MAX_NODES_FOR_SEQUENCE_SEARCH", 0):
        topology("mine", "static", summary="", source="")(lambda nodes: nx.wheel_graph(int(nodes)))
        ranking = recommend(6, network=Network.uniform(6, "1Gbit/s"), message_bytes=1e6, trees=False)
        return next(each.schedule for each in ranking.candidates if each.name == "mine")


@pytest.mark.parametrize(
    ("build", "released_hash"),
    [
        (on_symmetric_digraph, "14f5de896196c2e068154baff77728bf"),
        (with_zero_weight, "ce3ff6390ba956d395ae6929678d6e1f"),
        (of_registered_topology, "f18e4300ecd4b58a6f0b9ac2787e3afb"),
    ],
)
def test_only_a_partial_recipe_of_the_same_request_gets_a_guess(build, released_hash, tmp_path):
    asked = build()
    other = design("path", asked.nodes)
    stored = with_recipe(other, released_hash)
    assert match_stored_schedule(with_recipe(other, "0" * 32), asked) is None
    assert match_stored_schedule(stored, asked) == stored
    if build is on_symmetric_digraph:  # an exact mean needs other settings than the path
        return
    task = {"problem": "quadratic:dimension=2", "lr": 0.01, "out": tmp_path}
    train(schedule=stored, steps=1, **task)
    with pytest.raises(InputError, match="holds a run with"):
        train(schedule=asked, steps=2, **task)
    as_older_release(tmp_path)
    with pytest.warns(UserWarning, match="did not record all inputs"):
        train(schedule=asked, steps=2, **task)
    state = group_on(stored).state_dict()
    with pytest.raises(InputError, match="was saved with the schedule"):
        require_saved_schedule(state, asked)
