"""Learned topologies: search for graphs and sequences of rounds, under constraints or for a given network.

The module `graphs` minimises one of the `objectives` within `limits`. Each restart (`restarts`) searches graphs with
symmetry (`lifts`, `symmetry`), or runs a local search (`barrier`) that applies `moves` to a random graph (`starts`).
`bounds` computes lower bounds for all graphs. `on_network` minimises the time on a network, `for_data` minimises the
disagreement that the nodes' labels cause, and `added_edges` keeps the edges of a given graph. `fiedler` adds edges for
the Fiedler value, with a bound. `sequences` learns periodic sequences of rounds, and `placement` assigns nodes to
machines.
"""

from topokit.learned.fiedler import fiedler_upper_bound, greedy_edges
from topokit.learned.for_data import learn_for_data
from topokit.learned.graphs import LearnedGraph, learn
from topokit.learned.limits import Limits
from topokit.learned.objectives import OBJECTIVES
from topokit.learned.on_network import NetworkGraph, learn_on_network
from topokit.learned.placement.for_data import place_for_data
from topokit.learned.placement.kept_links import KeptLinks, keep_links
from topokit.learned.placement.placement import Placement, place
from topokit.learned.schedules import graph_schedule, sequence_schedule
from topokit.learned.sequences.host_sequences import host_sequence
from topokit.learned.sequences.learned_sequence import LearnedSequence
from topokit.learned.sequences.sequences import learn_sequence

__all__ = [
    "OBJECTIVES",
    "KeptLinks",
    "LearnedGraph",
    "LearnedSequence",
    "Limits",
    "NetworkGraph",
    "Placement",
    "fiedler_upper_bound",
    "graph_schedule",
    "greedy_edges",
    "host_sequence",
    "keep_links",
    "learn",
    "learn_for_data",
    "learn_on_network",
    "learn_sequence",
    "place",
    "place_for_data",
    "sequence_schedule",
]
