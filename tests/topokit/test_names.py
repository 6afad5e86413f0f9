"""The names and arguments that a newcomer tries first work, or lead to the right ones."""

import os
from threading import Thread

import networkx as nx
import pytest

from topokit import as_schedule, design
from topokit.errors import InputError
from topokit.schedule.given import is_graph_file


def test_natural_ways_to_pass_a_topology_give_the_same_schedule():
    assert design("grid", 6, weights="metropolis").dumps() == design("grid", 6, weights="metropolis-hastings").dumps()
    assert design("ring-lattice:degree=6", 9) == design("ring-lattice", 9, degree=6)
    assert design(nx.grid_2d_graph(3, 3)).content_hash == design("grid", 9).content_hash
    assert as_schedule("path", 5, weights="laplacian") == design("path", 5, weights="laplacian")


@pytest.mark.parametrize(
    ("topology", "arguments", "meant"),
    [
        ("RING", {}, "ring"),
        ("cycle", {}, "ring"),
        ("fully_connected", {}, "complete"),
        ("erdos", {}, "erdos-renyi"),
        ("random-regular", {"degre": 3}, "degree"),
        ("erdos-renyi:prob=0.5", {}, "probability"),
        ("ring", {"weights": "metropolos"}, "metropolis"),
        ("ring", {"weights": "SDP"}, "sdp"),
        ("ring", {"weights": "fdla", "weight_options": {"timelimit": 1}}, "time_limit"),
        ("ring", {"weights": "fdla", "weight_options": {"max_weight": 1}}, "upper"),
        ("ring", {"weights": "fdla", "weight_options": {"method": "first_order"}}, "first-order"),
    ],
)
def test_a_misspelt_name_gets_a_suggestion(topology, arguments, meant):
    with pytest.raises(InputError, match=f"did you mean '{meant}'"):
        design(topology, 8, **arguments)


def test_arguments_that_cannot_apply_are_refused():
    with pytest.raises(InputError, match="the graph has 4 nodes"):
        design(nx.path_graph(4), 5)
    with pytest.raises(InputError, match="applies only to graphs"):
        as_schedule(design("ring", 4), weights="fdla")


@pytest.mark.parametrize(
    ("text", "is_graph"),
    [
        ("source,target\na,b", True),
        ("0,1\n1,2\n2,0", True),
        ("0,1\n1,0\n1,0\n0,1", False),
        ("1,0\n0,1\n.5,.5\n.5,.5", False),
        ("from,to,bandwidth\na,b,1Gbit/s", True),
        ("a,b\nb,c\nc,d\nd,e\ne,a", True),
        ("source,target\n0.1,0.2\n0.2,0.3", True),
        ("u,v\n.5,.5\n.5,.5", False),
        ("", False),
    ],
)
def test_edge_lists_are_distinguished_from_matrices(text, is_graph):
    assert is_graph_file("file.csv", text.encode()) is is_graph


def test_a_small_matrix_with_a_header_keeps_its_weights(tmp_path):
    (tmp_path / "w.csv").write_text("a,b\n.75,.25\n.25,.75\n")
    assert as_schedule(tmp_path / "w.csv").round(0).to_dense().tolist() == [[0.75, 0.25], [0.25, 0.75]]


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="this system has no named pipes among its files")
def test_a_named_pipe_is_read_once(tmp_path):
    os.mkfifo(tmp_path / "w.csv")
    Thread(target=(tmp_path / "w.csv").write_text, args=["0,1\n1,2\n"], daemon=True).start()
    assert as_schedule(tmp_path / "w.csv") == design("path", 3)
