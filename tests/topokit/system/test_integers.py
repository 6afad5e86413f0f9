"""A NumPy integer gives the result of the same Python integer."""

import json

import numpy as np
import pytest

import topokit
from topokit import topologies
from topokit.learned import Limits
from topokit.network import Network


def saved(schedule):
    return schedule.content_hash, json.dumps(dict(schedule.provenance))


CALLS = {
    "design": lambda k: saved(topokit.design("epidemic", k(8), peers=k(2), seed=k(3))),
    "parameters": lambda k: saved(topokit.design("teleportation", k(8), active=[k(2), k(3)])),
    "builder": lambda k: topologies.one_peer_exponential(k(8))[2].fractions(),
    "round": lambda k: topokit.with_failures("ring", k(8), link_failures=0.3, seed=k(3)).round(k(5)).fractions(),
    "analyze": lambda k: json.dumps(topokit.analyze("hypercube", k(8), seed=k(1)).to_dict()),
    "compare": lambda k: json.dumps(topokit.compare("random-regular", [k(8), k(10)], seeds=k(2), seed=k(127)).rows),
    "recommend": lambda k: topokit.recommend(k(4), max_degree=k(1)).best.label,
    "active nodes": lambda k: repr(topokit.optimal_active_nodes(k(100), iterations=k(120))),
    "search plan": lambda k: topologies.search_plan(k(100)),
    "limits": lambda k: repr(Limits(k(100), max_degree=k(3))),
    "network": lambda k: repr(Network.uniform(k(4), "1Gbit/s")),
}


@pytest.mark.parametrize("call", CALLS)
def test_numpy_integers_are_accepted_as_integers(call):
    assert CALLS[call](np.int8) == CALLS[call](int)  # the smallest type shows overflows too
