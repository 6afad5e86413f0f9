"""Every family against its definition, written down once more: a graph of networkx, or plain matrices."""

from itertools import combinations, product
from math import ceil, cos, lcm, log2, pi, sin

import networkx as nx
import numpy as np
import pytest

from topokit.errors import GraphError, InputError
from topokit.matrix import MixingMatrix
from topokit.matrix.factors import largest_smooth_divisor, shortest_factorisation
from topokit.matrix.null_filter import NullFilter
from topokit.registry import TOPOLOGIES, WEIGHTS, Topology
from topokit.spectral import slem
from topokit.topologies import equistatic_shifts, two_level

GRAPHS = [
    ("ring", {}, lambda n: nx.cycle_graph(n) if n > 2 else nx.path_graph(n)),
    ("path", {}, nx.path_graph),
    ("star", {}, lambda n: nx.star_graph(n - 1)),
    ("complete", {}, nx.complete_graph),
    ("hypercube", {}, lambda n: nx.Graph((i, i ^ 1 << k) for i in range(n) for k in range(n.bit_length() - 1))),
    ("exponential", {}, lambda n: nx.DiGraph(((i + 2**k) % n, i) for i in range(n) for k in range(8) if 2**k < n)),
    ("tree", {}, lambda n: nx.full_rary_tree(2, n)),
    ("tree", {"arity": 3}, lambda n: nx.full_rary_tree(3, n)),
    ("grid", {"columns": 4}, lambda n: nx.grid_2d_graph(n // 4, 4)),
    ("torus", {"columns": 4}, lambda n: nx.grid_2d_graph(n // 4, 4, periodic=True)),
    ("circulant", {"offsets": (1, 3)}, lambda n: nx.circulant_graph(n, [1, 3])),
    ("circulant", {"offsets": (-2, 5)}, lambda n: nx.circulant_graph(n, [2, 5])),
    ("ring-lattice", {"degree": 6}, lambda n: nx.watts_strogatz_graph(n, 6, 0)),
    ("barbell", {"path": 2}, lambda n: nx.barbell_graph(n // 2 - 1, 2)),
    ("lollipop", {"clique": 3}, lambda n: nx.lollipop_graph(3, n - 3)),
    ("petersen", {}, lambda n: nx.petersen_graph()),
    ("karate-club", {}, lambda n: nx.karate_club_graph()),
]


@pytest.mark.parametrize(
    ("name", "parameters", "oracle"), GRAPHS, ids=lambda value: value if isinstance(value, str) else ""
)
def test_graphs_are_those_of_networkx(name, parameters, oracle):
    sizes = [n for n in (4, 8, 10, 12, 16, 34, 64) if TOPOLOGIES[name].obstacle(n, **parameters) is None]
    assert sizes
    for nodes in sizes:
        graph = oracle(nodes)
        expected = nx.to_numpy_array(graph, nodelist=sorted(graph), weight=None)
        np.testing.assert_array_equal(TOPOLOGIES[name].adjacency(nodes, **parameters).toarray(), expected)


def shift_matrix(nodes, distance):
    """P with P[i, i + distance] = 1."""
    return np.roll(np.eye(nodes), distance, axis=1)


def bit_flip_matrix(nodes, t):
    return np.eye(nodes)[np.arange(nodes) ^ 1 << t]


def clique_rounds(sides):
    """In round t, means over all that differ in digit t alone."""
    digits = list(product(*(range(side) for side in reversed(sides))))
    for t, side in enumerate(sides):
        rest = [digit[: -1 - t] + digit[len(digit) - t :] for digit in digits]
        yield np.array([[one == other for other in rest] for one in rest]) / side


def inner_outer_rounds(hosts, gpus):
    """In turn a rank of every host sends to the next hosts, and the others inside, not counting the one that leaves."""
    far, near = max(1, ceil(log2(hosts))), max(1, ceil(log2(gpus - 1)))
    for t in range(lcm(gpus, far, near)):
        W = np.eye(hosts * gpus) / 2
        stay = [rank for rank in range(gpus) if rank != t % gpus]
        for host in range(hosts):
            W[(host + 2 ** (t % far)) % hosts * gpus + t % gpus, host * gpus + t % gpus] += 0.5
            for place, rank in enumerate(stay):
                W[host * gpus + stay[(place + 2 ** (t % near)) % len(stay)], host * gpus + rank] += 0.5
        yield W


def two_levels(hosts, gpus, among):
    for W in among:
        yield np.kron(np.eye(hosts), np.full((gpus, gpus), 1 / gpus))
        yield np.kron(W, np.eye(gpus))


def de_bruijn(nodes, base):
    return [sum(np.eye(nodes)[[(base * i + r) % nodes for i in range(nodes)]] for r in range(base)) / base]


MATRICES = [
    ("one-peer-exponential", 8, {}, [(np.eye(8) + shift_matrix(8, 2**t)) / 2 for t in range(3)]),
    ("one-peer-exponential", 5, {}, [(np.eye(5) + shift_matrix(5, 2**t)) / 2 for t in range(3)]),
    ("one-peer-hypercube", 8, {}, [(np.eye(8) + bit_flip_matrix(8, t)) / 2 for t in range(3)]),
    ("k-peer-exponential", 10, {"peers": 2}, [sum(shift_matrix(10, j * 3**t) for j in range(3)) / 3 for t in range(2)]),
    ("hyper-cuboid", 12, {"sides": (3, 4)}, clique_rounds((3, 4))),
    ("hyper-cuboid", 12, {}, clique_rounds((2, 2, 3))),
    ("hyper-hypercube", 12, {"peers": 3}, clique_rounds((3, 4))),
    ("de-bruijn", 9, {"base": 3}, de_bruijn(9, 3)),
    ("generalized-de-bruijn", 10, {"base": 3}, de_bruijn(10, 3)),
    ("generalized-de-bruijn", 3, {"base": 7}, de_bruijn(3, 7)),
    (
        "two-level",
        12,
        {"hosts": 4, "outer": "one-peer-exponential"},
        two_levels(4, 3, [(np.eye(4) + shift_matrix(4, 2**t)) / 2 for t in range(2)]),
    ),
    ("two-level", 6, {}, two_levels(2, 3, [np.full((2, 2), 0.5)])),
    ("inner-outer-exponential", 6, {}, inner_outer_rounds(2, 3)),
    ("inner-outer-exponential", 20, {"gpus": 4}, inner_outer_rounds(5, 4)),
    ("inner-outer-exponential", 18, {"gpus": 6}, inner_outer_rounds(3, 6)),
]


@pytest.mark.parametrize(
    ("name", "nodes", "parameters", "expected"), MATRICES, ids=lambda value: value if isinstance(value, str) else ""
)
def test_rounds_follow_the_definition(name, nodes, parameters, expected):
    built = TOPOLOGIES[name].build(nodes, **parameters)
    for W, rows in zip([built] if isinstance(built, MixingMatrix) else built, expected, strict=True):
        assert W.is_exact
        np.testing.assert_allclose(W.to_dense(), rows, rtol=1e-15)


def test_factors_against_brute_force():
    def products(number, largest, least=2):
        if number == 1:
            yield ()
        for factor in range(least, min(number, largest) + 1):
            if number % factor == 0:
                yield from ((factor, *rest) for rest in products(number // factor, largest, factor))

    for largest, number in product(range(2, 9), range(1, 65)):
        every = list(products(number, largest))
        assert largest_smooth_divisor(number, largest) == max(
            d for d in range(1, number + 1) if (number % d == 0 and any(products(d, largest))) or d == 1
        )
        if every:
            best = shortest_factorisation(number, largest)
            assert best in every
            assert (len(best), sum(best)) == min((len(factors), sum(factors)) for factors in every)
        else:
            with pytest.raises(InputError, match=f"{number} has a prime factor above {largest}"):
                shortest_factorisation(number, largest)


@pytest.mark.parametrize(
    ("name", "nodes", "parameters", "contraction"),
    [
        ("ring", 20, {}, (1 + 2 * cos(2 * pi / 20)) / 3),
        ("torus", 30, {"rows": 5}, 1 - (2 - 2 * cos(2 * pi / 6)) / 5),
        ("hypercube", 32, {}, 4 / 6),
        ("exponential", 24, {}, 4 / 6),
        ("star", 9, {}, 8 / 9),
        ("petersen", 10, {}, 1 / 2),
        ("ring-lattice", 400, {"degree": 6}, sin(7 * pi / 400) / (7 * sin(pi / 400))),
    ],
)
def test_contractions_match_the_formulas_in_the_docstrings(name, nodes, parameters, contraction):
    entry = TOPOLOGIES[name]
    W = WEIGHTS[entry.weights].build(entry.build(nodes, **parameters))
    assert np.linalg.norm(W.to_dense() - 1 / nodes, 2) == pytest.approx(contraction, abs=1e-12)
    assert entry.directed or slem(W) == pytest.approx(contraction, abs=1e-12)


@pytest.mark.parametrize("nodes", [4, 7, 12, 24])
def test_the_default_lollipop_has_the_longest_hitting_time(nodes):
    def longest_walk(graph):
        steps = nx.to_numpy_array(graph, nodelist=range(nodes))
        steps /= steps.sum(axis=1, keepdims=True)
        return np.linalg.solve(np.eye(nodes - 1) - steps[:-1, :-1], np.ones(nodes - 1)).max()

    build = TOPOLOGIES["lollipop"].build
    others = [longest_walk(build(nodes, clique=clique)) for clique in range(3, nodes)]
    assert longest_walk(build(nodes)) == pytest.approx(max(others), rel=1e-9)


def test_the_davis_women_graph_matches_the_published_attendance():
    graph = TOPOLOGIES["davis-women"].build(32)
    # How often each woman went out, and how many came to each event, in the order of the study.
    women, events = (
        [8, 7, 8, 7, 4, 4, 4, 3, 4, 4, 4, 6, 7, 8, 5, 2, 2, 2],
        [3, 3, 6, 4, 8, 8, 10, 14, 12, 5, 4, 6, 3, 3],
    )
    assert [graph.degree[i] for i in range(32)] == women + events
    assert all(woman < 18 <= event for woman, event in graph.edges)


def test_a_circulant_graph_exists_exactly_where_it_is_connected():
    for nodes in range(2, 13):
        for offsets in [(s,) for s in range(1, nodes)] + list(combinations(range(1, nodes), 2)):
            connected = nx.is_strongly_connected(
                nx.DiGraph((i, (i + s) % nodes) for i in range(nodes) for s in offsets)
            )
            assert (TOPOLOGIES["circulant"].obstacle(nodes, offsets=offsets) is None) == connected


# --- topologies among others ------------------------------------------------------------------------------------------


def test_two_level_preserves_the_exactness_of_the_outer_weights(monkeypatch):
    null = NullFilter(1, TOPOLOGIES["null-cascade"].build(5)[0].filter.turn)
    floats = MixingMatrix.from_matrix(np.array([[0.9, 0.1], [0.1, 0.9]]))

    def among(hosts, W):
        mine = Topology(name="mine", kind="sequence", summary="", source="", build=lambda nodes: (W,), weights=None)
        monkeypatch.setitem(TOPOLOGIES, "mine", mine)
        return two_level(hosts * 3, hosts=hosts, outer="mine")[1]

    between = among(5, MixingMatrix.from_filter(5, null))
    assert between.filter == NullFilter(3, null.turn)
    assert [null.removes(mode % 5, 5) for mode in range(15)] == [between.filter.removes(mode, 15) for mode in range(15)]
    assert not among(2, floats).is_exact


# --- what does not exist ----------------------------------------------------------------------------------------------

REFUSED = [
    (
        "torus",
        7,
        {},
        "^torus needs rows x columns nodes, at least 2 x 2, got 7: use 6 or 8 nodes; base-2 exists for 7$",
    ),
    ("grid", 12, {"rows": 5}, "grid with 5 rows needs a multiple of 5 nodes, got 12: use 10 or 15 nodes"),
    ("grid", 12, {"rows": 3, "columns": 5}, "with 3 rows and 5 columns needs 15 nodes, got 12: use 15 nodes"),
    ("grid", 12, {"rows": 0}, "^rows must be at least 1, got 0$"),
    ("petersen", 12, {}, "^petersen has 10 nodes, got 12: use 10 nodes; random-regular exists for 12$"),
    (
        "barbell",
        8,
        {"path": 3},
        "with 3 nodes between its cliques needs an odd number of nodes, at least 9, got 8: use 9",
    ),
    ("barbell", 8, {"path": -2}, "path must be at least 0, got -2"),
    ("lollipop", 6, {"clique": 6}, "^lollipop with a clique of 6 needs more than 6 nodes, got 6: use 7 nodes"),
    ("lollipop", 8, {"clique": 2}, "clique must be at least 3, got 2"),
    ("tree", 8, {"arity": 0}, "arity must be at least 1, got 0"),
    ("tree-push-pull", 4, {"arity": 0}, "arity must be at least 1, got 0"),
    (
        "circulant",
        12,
        {},
        "^circulant needs the parameter offsets .the distances to the neighbours, such as 1,3. besides",
    ),
    ("circulant", 12, {"offsets": (2, 4)}, r"with offsets 2,4 is disconnected unless gcd\(number of nodes, offsets\)"),
    (
        "circulant",
        6,
        {"offsets": [1, 12]},
        "with offsets 1,12 needs a number of nodes that divides none of the offsets",
    ),
    ("circulant", 8, {"offsets": (1, 0)}, "offsets must be nonzero integers, for instance 1,3; got"),
    ("circulant", 8, {"offsets": (1.5,)}, "offsets must be nonzero integers"),
    (
        "ring-lattice",
        8,
        {"degree": 3},
        "degree must be even .half of the neighbours are on each side. and at least 2, got 3",
    ),
    ("random-regular", 7, {"degree": 3}, "odd degree 3 needs an even number of nodes, got 7: use 6 or 8"),
    ("random-regular", 6, {"degree": 1}, "connected for 2 nodes only"),
    ("random-regular", 6, {"degree": 0}, "degree must be at least 1, got 0"),
    ("random-geometric", 100, {"radius": 0.05}, r"none of 200 .* radius 0.05 .*; well above .* = 0.1211 most"),
    ("random-geometric", 9, {"radius": 0}, "radius must be above 0, got 0"),
    ("erdos-renyi", 100, {"probability": 1e-3}, r"none of 200 .* above ln\(n\)/n = 0.04605 most graphs are"),
    ("erdos-renyi", 9, {"probability": 1.5}, "probability must be above 0 and at most 1, got 1.5"),
    ("de-bruijn", 12, {}, "of base 2 needs a power of 2, got 12: use 8 or 16 nodes; generalized-de-bruijn and"),
    ("de-bruijn", 8, {"base": 1}, "base must be at least 2, got 1"),
    ("base", 5, {"peers": 0}, "^peers must be at least 1, got 0$"),
    ("null-cascade", 5, {"peers": 1}, "^peers must be at least 2, got 1$"),
    ("k-peer-exponential", 3, {"peers": 3}, "with 3 peers per round needs at least 4 nodes, got 3: use 4 nodes"),
    (
        "hyper-hypercube",
        20,
        {"peers": 2},
        "with 2 peers per round needs a number of nodes without prime factors above 3, got 20",
    ),
    ("hyper-cuboid", 12, {"sides": (2, 5)}, "^hyper-cuboid of 2 x 5 needs 10 nodes, got 12: use 10 nodes"),
    ("hyper-cuboid", 4, {"sides": (4, 1)}, "^sides must be at least 2 each, got 1$"),
    ("hyper-cuboid", 4, {"sides": ()}, "^sides must contain at least one number, got none$"),
    ("ceca-1p", 7, {}, "^ceca-1p needs an even number of nodes, got 7: use 6 or 8 nodes; ceca-2p "),
    ("d-equistatic", 8, {"shifts": 0}, "^shifts must be at least 1, got 0$"),
    ("two-level", 16, {"hosts": 3}, "two-level with 3 hosts needs a multiple of 3 nodes, got 16: use 15 or 18 nodes"),
    ("two-level", 16, {"hosts": 1}, "hosts must be at least 2, got 1"),
    ("two-level", 16, {"outer": "rings"}, "did you mean 'ring'"),
    ("two-level", 4, {"outer": "matcha"}, "or a sequence is needed, but the rounds of matcha are drawn"),
    ("two-level", 4, {"outer": "tree-push-pull"}, "one value per node, but tree-push-pull has"),
    (
        "two-level",
        12,
        {"hosts": 3, "outer": "hypercube"},
        "of 3 hosts cannot use hypercube between the hosts, because that topology",
    ),
    ("inner-outer-exponential", 11, {}, "needs hosts x gpus nodes, at least 2 x 3, got 11: use 10 or 12 nodes"),
    (
        "random-groups",
        4,
        {"peers": 4},
        "random-groups with 4 peers per round needs at least 5 nodes, got 4: use 5 nodes",
    ),
    ("random-matching", 4, {"seed": -1}, "seed of a random schedule must be an integer"),
    ("od-equidyn", 8, {"eta": "9/8"}, "eta is 9/8; expected a number above 0 and at most 1"),
    ("od-equidyn", 8, {"shifts": []}, r"shifts must be one or more positive integers, got \[\]"),
    ("ou-equidyn", 8, {"shifts": [1, 9]}, "with the shift 9 needs more than 9 nodes, got 8: use 10 nodes"),
    (
        "ou-equidyn",
        8,
        {"shifts": [2, 6]},
        "with these shifts connects only nodes that are a multiple of 2 apart, got 8",
    ),
    ("pairwise", 12, {"graph": "hypercube"}, "pairwise on hypercube needs a power of two, got 12: use 8 or 16 nodes"),
    ("pairwise", 8, {"rate": "fast"}, "rate .* must be a positive number, got 'fast'"),
    ("pairwise", 8, {"rates": "best"}, "rates must be 'degrees', 'optimal' or 'optimal-mean', got 'best'"),
    ("matcha", 12, {"graph": nx.path_graph(8)}, "matcha on a graph of 8 nodes needs 8 nodes, got 12: use 8 nodes"),
    ("matcha", 3, {"graph": nx.DiGraph([(0, 1), (1, 2)])}, "matcha needs an undirected graph"),
    ("matcha", 8, {"graph": "exponential"}, "undirected static topology .*, got exponential"),
    ("matcha", 8, {"graph": 5}, "the graph must be a networkx graph or the name of a topology, got int"),
    ("matcha", 8, {"budget": 0}, "budget must be more than 0 and at most 1"),
    ("teleportation", 8, {}, "teleportation needs the parameter active .the number of active nodes"),
    (
        "teleportation",
        8,
        {"active": (1, 2, 6)},
        r"with 1\+2\+6 active nodes needs at least 9 nodes, got 8: use 9 nodes$",
    ),
    ("teleportation", 8, {"active": "auto"}, "integers such as '4' or '1,2,4'"),
    ("teleportation", 8, {"active": (2, 0)}, "each number of active nodes must be at least 1"),
    (
        "teleportation",
        8,
        {"active": (6,), "inner": "hypercube"},
        "^hypercube needs a power of two, got 6 active nodes$",
    ),
]


@pytest.mark.parametrize(("name", "nodes", "parameters", "message"), REFUSED, ids=lambda value: str(value)[:24])
def test_unsupported_sizes_and_parameters_are_refused_with_alternatives(name, nodes, parameters, message):
    with pytest.raises(InputError, match=message) as caught:
        TOPOLOGIES[name].build(nodes, **parameters)
    assert (caught.type is GraphError) >= (", got " in message and ": use " in message)


def test_the_size_rule_of_equistatic_graphs():
    assert equistatic_shifts(300, 0.5, 0.1) == 92
    for arguments in ((1, 0.5, 0.1), (8, 1.0, 0.1), (8, 0.5, 0)):
        with pytest.raises(InputError, match=r"at least 2 nodes|more than 0 and less than 1"):
            equistatic_shifts(*arguments)
