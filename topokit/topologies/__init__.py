"""The families of topologies; importing this package fills the registry.

A static family builds a graph or a mixing matrix, a sequence builds the rounds of one period, and a random family
defines how rounds are sampled. The first argument of each builder is the number of nodes, at least 2; `sizes` in its
decorator states which numbers are supported. For an unsupported number, the builder raises `GraphError` and names the
nearest supported ones. For an invalid parameter, it raises `InputError`. A `seed` is an integer from 0 to 2^64 - 1.
"""

# These imports set the order of the registry, which begins with the hyper-cuboids.
from topokit.topologies.hypercuboid import hyper_cuboid, hyper_hypercube

# isort: split
from topokit.topologies.base_k import base_graph, simple_base_graph
from topokit.topologies.chebyshev import chebyshev_topology
from topokit.topologies.classic import (
    circulant_graph,
    complete_graph,
    directed_ring_graph,
    exponential_graph,
    grid_graph,
    hypercube_graph,
    no_communication,
    path_graph,
    ring_graph,
    ring_lattice_graph,
    star_graph,
    torus_graph,
)
from topokit.topologies.de_bruijn import de_bruijn, generalized_de_bruijn
from topokit.topologies.equitopo import d_equistatic, equistatic_shifts, u_equistatic
from topokit.topologies.euclid import euclid_sequence
from topokit.topologies.exponential import k_peer_exponential, one_peer_exponential, one_peer_hypercube
from topokit.topologies.hosts import inner_outer_exponential, two_level
from topokit.topologies.learned import learned_graph
from topokit.topologies.matcha import matcha_topology
from topokit.topologies.named_graphs import (
    barbell_graph,
    davis_women_graph,
    karate_club_graph,
    lollipop_graph,
    petersen_graph,
    tree_graph,
)
from topokit.topologies.null_cascade import null_cascade
from topokit.topologies.pairwise import pairwise_topology
from topokit.topologies.random_graphs import (
    erdos_renyi_graph,
    half_random_graph,
    random_geometric_graph,
    random_regular_graph,
    scale_free_graph,
    small_world_graph,
)
from topokit.topologies.random_rounds import (
    epidemic,
    epidemic_local,
    od_equidyn,
    ou_equidyn,
    random_groups,
    random_matching,
)
from topokit.topologies.teleportation.topology import search_plan, teleportation_topology
from topokit.topologies.tree_packing import tree_packing
from topokit.topologies.two_copies import ceca_1p, ceca_2p, tree_push_pull

__all__ = [
    "barbell_graph",
    "base_graph",
    "directed_ring_graph",
    "no_communication",
    "small_world_graph",
    "scale_free_graph",
    "ceca_1p",
    "ceca_2p",
    "circulant_graph",
    "complete_graph",
    "d_equistatic",
    "davis_women_graph",
    "de_bruijn",
    "epidemic",
    "epidemic_local",
    "equistatic_shifts",
    "erdos_renyi_graph",
    "euclid_sequence",
    "exponential_graph",
    "generalized_de_bruijn",
    "grid_graph",
    "half_random_graph",
    "hyper_cuboid",
    "hyper_hypercube",
    "hypercube_graph",
    "inner_outer_exponential",
    "k_peer_exponential",
    "karate_club_graph",
    "learned_graph",
    "lollipop_graph",
    "matcha_topology",
    "chebyshev_topology",
    "null_cascade",
    "od_equidyn",
    "one_peer_exponential",
    "one_peer_hypercube",
    "ou_equidyn",
    "pairwise_topology",
    "path_graph",
    "petersen_graph",
    "random_geometric_graph",
    "random_groups",
    "random_matching",
    "random_regular_graph",
    "ring_graph",
    "ring_lattice_graph",
    "search_plan",
    "simple_base_graph",
    "star_graph",
    "teleportation_topology",
    "torus_graph",
    "tree_graph",
    "tree_packing",
    "tree_push_pull",
    "two_level",
    "u_equistatic",
]
