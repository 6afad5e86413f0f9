"""A small request to each solver, search and rule, and another value for each of its inputs."""

from collections.abc import Callable
from typing import NamedTuple

import networkx as nx
import numpy as np

from topokit import design, learned
from topokit.learned import Limits
from topokit.network import Network
from topokit.request import Request, answer
from topokit.trees import trees_among

GRAPH = nx.wheel_graph(6)
WITHOUT_LINK = nx.Graph(GRAPH)
WITHOUT_LINK.remove_edge(0, 1)
ZERO_LINK = nx.Graph(GRAPH)
ZERO_LINK.edges[0, 1]["weight"] = 0
GRAPHS = [WITHOUT_LINK, ZERO_LINK]
ALLOWED = nx.to_numpy_array(GRAPH, dtype=bool)
COUNTS = np.array([[9, 1], [8, 2], [7, 3], [3, 7], [2, 8], [1, 9]])
OTHER_COUNTS = COUNTS[[0, 3, 1, 4, 2, 5]]
PATH = design("path", 6)
RING = design("ring", 6)
STAR = design("star", 6)


def network_with_slow_link(slow):
    rows = [f"{u},{v},{'1Mbit/s' if (u, v) == slow else '1Gbit/s'},1ms" for u, v in nx.complete_graph(6).edges]
    return Network.loads("\n".join(["source,target,bandwidth,latency", *rows]))


def trace(*rounds):
    return [nx.compose(nx.empty_graph(4), nx.Graph(edges)) for edges in rounds]


def hosts(nodes_per_host):
    return Network.uniform(6, "1Gbit/s", "1ms", nodes_per_host=nodes_per_host)


ON_NETWORK = {"network": network_with_slow_link((0, 1)), "message_bytes": "10MB"}
OTHER_NETWORK = {"network": [network_with_slow_link((3, 4))], "message_bytes": ["1kB"]}
SEED_AND_TIME = {"seed": [1], "time_limit": [0.2]}


class Case(NamedTuple):
    build: Callable
    request: dict
    changes: dict  # the other values of each input


def weighted(graph, objective="fmmc", **options):
    return design(graph, weights=objective, weight_options=options)


def named(name):
    return lambda nodes=6, **options: design(name, nodes, **options)


def requested(links=None, topology=None, nodes=6, **options):
    return answer(Request.of(links or topology, nodes, **options)).schedule


def requested_active_nodes(active, iterations, **options):
    return requested(active=active, iterations=iterations if active == "auto" else None, **options)


def learned_graph(weights=None, weight_options=None, **options):
    return learned.graph_schedule(learned.learn(**options), weights, weight_options=weight_options)


def placed(schedule, **options):
    return learned.place(schedule, **options).relabelled(schedule)


CASES = {
    "optimal_weights": Case(
        weighted,
        {"graph": GRAPH},
        {
            "graph": GRAPHS,
            "objective": ["fdla", "auto"],
            "width": [0.3],
            "upper": [0.1, {(0, 1): 0.05}],
            "self_loops": [False],
            "method": ["admm"],
            "time_limit": [500],
        },
    ),
    "weights on a network": Case(weighted, {"graph": GRAPH, **ON_NETWORK}, {"graph": [WITHOUT_LINK], **OTHER_NETWORK}),
    "weights of a period": Case(
        weighted,
        {"graph": trace([(0, 1), (2, 3)], [(1, 2)])},
        {"graph": [trace([(0, 1)], [(1, 2), (2, 3)]), trace([(1, 2)], [(0, 1), (2, 3)])], "objective": ["fdla"]},
    ),
    "weights of a name": Case(
        named("erdos-renyi"),
        {"weights": "fmmc", "probability": 0.5},
        {
            "nodes": [5],
            "probability": [0.9],
            "seed": [1],
            "weights": ["fdla"],
            "weight_options": [{"upper": 0.1}],
            "link_failures": [0.1],
            "node_failures": [0.1],
        },
    ),
    "chebyshev": Case(named("chebyshev"), {"graph": GRAPH}, {"graph": [*GRAPHS, "path"], "rounds": [5], "seed": [1]}),
    "matcha": Case(named("matcha"), {"graph": GRAPH}, {"graph": GRAPHS, "budget": [0.8], "seed": [1]}),
    "pairwise": Case(
        named("pairwise"),
        {"graph": GRAPH, "rates": "optimal"},
        {"graph": GRAPHS, "rate": [2], "rates": ["optimal-mean", "degrees"], "seed": [1]},
    ),
    "d-equistatic": Case(named("d-equistatic"), {"shifts": 3}, {"shifts": [4], "tries": [1], "seed": [1]}),
    "u-equistatic": Case(named("u-equistatic"), {"shifts": 3}, {"shifts": [4], "tries": [1], "seed": [1]}),
    "learned": Case(named("learned"), {"degree": 3, "searches": 1}, {"degree": [2], "searches": [2], "seed": [1]}),
    "learned with edges": Case(named("learned"), {"edges": 7, "searches": 1}, {"edges": [9]}),
    "teleportation": Case(
        named("teleportation"),
        {"nodes": 8, "active": [6], "inner": GRAPH, "weights": "fmmc"},
        {"inner": [*GRAPHS, "path"], "weight_options": [{"upper": 0.1}], "seed": [1]},
    ),
    "teleportation on a name": Case(
        named("teleportation"), {"active": [4], "inner": "path", "weights": "fmmc"}, {"active": [[3]]}
    ),
    "tree-packing": Case(named("tree-packing"), ON_NETWORK, OTHER_NETWORK),
    "trees_among": Case(
        lambda network, **options: trees_among(
            design("tree-packing", 6, network=network, message_bytes="1MB"), **options
        ),
        {"nodes": [0, 1, 2, 3], **ON_NETWORK},
        {"nodes": [[2, 3, 0, 1]], **OTHER_NETWORK},
    ),
    "learn": Case(
        learned_graph,
        {"limits": Limits(6, 3, edges=7), "searches": 1, "weights": "fmmc"},
        {
            "limits": [Limits(6, 3, edges=9)],
            "objective": ["fmmc"],
            "searches": [2],
            "structured": [False],
            "weights": ["metropolis"],
            "weight_options": [{"upper": 0.1}],
            **SEED_AND_TIME,
        },
    ),
    "Limits": Case(
        lambda **limits: learned_graph(limits=Limits(**limits), searches=1),
        {"nodes": 6, "max_degree": 3, "hosts": [0, 0, 0, 1, 1, 1], "host_edges": 2},
        {
            "max_degree": [2],
            "edges": [6],
            "min_edges": [8],
            "allowed": [ALLOWED],
            "hosts": [[0, 1] * 3],
            "host_edges": [1],
            "names": [list("abcdef")],
        },
    ),
    "learn_on_network": Case(
        lambda **options: learned.graph_schedule(learned.learn_on_network(**options)),
        {"limits": Limits(6, 2), **ON_NETWORK},
        {"limits": [Limits(6, 2, edges=5)], **OTHER_NETWORK, **SEED_AND_TIME},
    ),
    "learn_for_data": Case(
        learned.learn_for_data,
        {"limits": Limits(6, 2), "label_counts": COUNTS, "restarts": 1},
        {
            "limits": [Limits(6, 3)],
            "label_counts": [OTHER_COUNTS],
            "undirected": [True],
            "restarts": [2],
            **SEED_AND_TIME,
        },
    ),
    "learn_sequence": Case(
        lambda **options: learned.sequence_schedule(learned.learn_sequence(**options)),
        {"nodes": 6, "period": 2, "steps": 3, "weights": "equal"},
        {
            "nodes": [4],
            "degree": [2],
            "period": [3],
            "allowed": [ALLOWED],
            "weights": ["free"],
            "nonnegative": [False],
            "directed": [True],
            "seed": [1],
            "steps": [4],
        },
    ),
    "learn_sequence on a network": Case(
        lambda **options: learned.sequence_schedule(learned.learn_sequence(6, steps=3, **options)),
        {"network": hosts(2), "message_bytes": "10MB"},
        {"network": [hosts(3)], "message_bytes": ["1kB"]},
    ),
    "host_sequence": Case(
        lambda **options: learned.sequence_schedule(learned.host_sequence(**options)),
        {"network": hosts(2), "message_bytes": "10MB", "steps": 1},
        {
            "network": [hosts(3)],
            "message_bytes": ["1kB"],
            "degree": [1],
            "allowed": [ALLOWED],
            "nonnegative": [True],
            "seed": [1],
            "steps": [2],
        },
    ),
    "place": Case(
        placed,
        {"schedule": PATH, "restarts": 1, **ON_NETWORK},
        {"schedule": [RING], "seed": [1], "restarts": [2], "pinned": [[0, 1]], **OTHER_NETWORK},
    ),
    "place_for_data": Case(
        learned.place_for_data,
        {"schedule": PATH, "label_counts": COUNTS},
        {"schedule": [RING], "label_counts": [OTHER_COUNTS], "pinned": [[0, 1]], **SEED_AND_TIME},
    ),
    "keep_links": Case(
        lambda **options: learned.keep_links(**options).schedule,
        {"schedule": PATH, "old": STAR},
        {"schedule": [RING], "old": [RING], "network": [hosts(2)], "pinned": [[0, 1]], "seed": [1]},
    ),
    "Request for active nodes": Case(
        requested_active_nodes,
        {"topology": "teleportation", "nodes": 16, "active": "auto", "iterations": 100},
        {"active": [2], "iterations": [10**6], "parameters": [["inner=ring"]], "seed": [1]},
    ),
    "Request for weights": Case(
        requested,
        {"links": GRAPH, "weights": "fmmc"},
        {"weights": ["fdla"], "method": ["admm"], "width": [0.3], "max_weight": [0.1], "no_self_loops": [True]},
    ),
    "Request for the mean on a name": Case(
        requested,
        {"topology": "grid", "goal": "exact-mean", "max_degree": 1, "fewest": "messages"},
        {"topology": ["path"], "fewest": ["rounds"], "max_degree": [2], "seed": [1]},
    ),
    "Request for the mean on links": Case(
        requested,
        {"links": GRAPH, "goal": "exact-mean", "max_degree": 1},
        {"links": [*GRAPHS, nx.DiGraph(GRAPH)], "goal": ["agreement"]},
    ),
    "Request for agreement": Case(
        requested,
        {"nodes": 12, "max_degree": 1},
        {"undirected": [True], "fewest": ["rounds"], "max_degree": [2]},
    ),
    "Request for seconds": Case(requested, ON_NETWORK, {"trees": [False], **OTHER_NETWORK}),
    "Request for training": Case(
        requested,
        {"links": GRAPH, "max_degree": 1, "label_counts": COUNTS},
        {
            "label_counts": [OTHER_COUNTS],
            "rounds_per_step": [2],
            "link_failures": [0.3],
            "node_failures": [0.3],
            **SEED_AND_TIME,
        },
    ),
    "Request for training on a network": Case(
        requested,
        {"goal": "training", "max_degree": 1, "step_seconds": 0.1, **ON_NETWORK},
        {"step_seconds": [1000], "waiting": ["published"], **OTHER_NETWORK},
    ),
    "Request for a graph": Case(
        requested,
        {"learn": True, "max_degree": 3, "nodes_per_host": 3, "host_edges": 2},
        {"objective": ["fmmc"], "edges": [6], "min_edges": [8], "host_edges": [1], "nodes_per_host": [2]},
    ),
    "Request for added links": Case(
        requested,
        {"links": nx.path_graph(6), "add_edges": 2},
        {
            "links": [nx.cycle_graph(6)],
            "add_edges": [1],
            "allowed": [np.array([[0, 3]])],
            "max_degree": [2],
            "weights": ["metropolis"],
        },
    ),
    "Request for a sequence": Case(
        requested, {"nodes": 4, "learn": True, "max_degree": 2}, {"period": [2], "learn": [False]}
    ),
    "Request for a placement": Case(
        requested,
        {"topology": "path", "place": True, **ON_NETWORK},
        {"place": [False], "pin": [[0, 1]], **OTHER_NETWORK},
    ),
    "Request for old links": Case(requested, {"topology": "path", "keep": STAR}, {"keep": [RING]}),
}
