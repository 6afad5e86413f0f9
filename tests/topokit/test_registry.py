"""One battery for every registered topology and weighting; a new family is tested by being registered."""

from itertools import product
from typing import NamedTuple

import networkx as nx
import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from scipy import sparse

import topokit.topologies
import topokit.weights  # noqa: F401
from topokit import design, design_graph
from topokit.convergence.averaging import prove_exact_averaging
from topokit.errors import GraphError, InputError
from topokit.kinds import Cyclic, Kind
from topokit.kinds.faults import find_mixing_violation
from topokit.matrix import MixingMatrix
from topokit.matrix.traffic import count_traffic
from topokit.registry import TOPOLOGIES, WEIGHTS, Topology
from topokit.schedule import Schedule

from support.cases.grids import with_optional
from support.oracles.fraction_products import renumbered

SIZES = (2, 8, 15)

# Parameters that a family is also built with; those without a default have to be here.
VARIANTS = {
    "base": [{"peers": k} for k in (1, 4)],
    "chebyshev": [{}, {"graph": "path", "rounds": 3}],
    "circulant": [{"offsets": (1,)}, {"offsets": (2, -3, 5)}, {"offsets": (1, 3), "directed": True}],
    "d-equistatic": [{}, {"shifts": 2, "seed": 5}],
    "de-bruijn": [{}, {"base": 3}],
    "epidemic": [{}, {"peers": 3}],
    "epidemic-local": [{}, {"peers": 3}],
    "erdos-renyi": [{"seed": 3}, {"probability": 1}],
    "generalized-de-bruijn": [{}, {"base": 3}],
    "grid": [{}, {"rows": 2}],
    "hyper-cuboid": [{}, {"sides": (5, 3)}],
    "hyper-hypercube": [{"peers": k} for k in (1, 4)],
    "k-peer-exponential": [{"peers": k} for k in (1, 3)],
    "matcha": [{}, {"graph": "ring", "budget": 0.7}],
    "null-cascade": [{"peers": k} for k in (2, 4)],
    "od-equidyn": [{}, {"eta": "0.53", "shifts": (1, 2)}],
    "ou-equidyn": [{}, {"eta": "1/3", "shifts": (1,)}],
    "pairwise": [{}, {"graph": "star", "rate": 0.5}],
    "random-geometric": [{}, {"radius": 1.42}],
    "random-groups": [{}, {"peers": 3}],
    "random-matching": [{}, {"peers": 3}],
    "random-regular": [{"degree": 1}, {"degree": 4}, {"degree": 7}],
    "ring-lattice": [{}, {"degree": 6}],
    "scale-free": [{}, {"links": 1}],
    "small-world": [{}, {"degree": 2, "probability": 1}],
    "simple-base": [{"peers": k} for k in (1, 3)],
    "teleportation": [{"active": (1,)}, {"active": (1, 2)}, {"active": (4,), "inner": "ring"}],
    "torus": [{}, {"columns": 2}],
    "tree": [{}, {"arity": 3}],
    "tree-push-pull": [{}, {"arity": 3}],
    "two-level": [{}, {"outer": "base-2"}],
}


class Case(NamedTuple):
    """One family with parameters."""

    entry: Topology
    parameters: dict

    def exists(self, nodes):
        return self.entry.obstacle(nodes, **self.parameters) is None

    def kind(self, nodes):
        """What is built, as a kind of schedule."""
        built = self.entry.build(nodes, **self.parameters)
        if isinstance(built, Kind):
            return built
        if isinstance(built, nx.Graph):
            built = WEIGHTS[self.entry.weights].build(built)
        return Cyclic([built] if isinstance(built, MixingMatrix) else built)

    def __str__(self):
        return " ".join([self.entry.name, *(f"{k}={v}" for k, v in self.parameters.items())])


def sizes(case):
    """Those that exist, or the nearest ones: some graphs have a size of their own."""
    return [n for n in SIZES if case.exists(n)] or case.entry.nearest(25, **case.parameters)


FAMILIES = [Case(entry, p) for entry in TOPOLOGIES.values() for p in VARIANTS.get(entry.name, [{}])]
SEARCHED = [case for case in FAMILIES if case.entry.name == "learned"]  # these take seconds
GRAPHS = [case for case in FAMILIES if case.entry.leaves_weights]


def assert_promise(case, nodes, kind):
    """Sums, degrees, period and exactness are what the family says."""
    promise = case.entry.promise(nodes, **case.parameters)
    assert kind.period == promise.period
    rounds = kind.rounds if isinstance(kind, Cyclic) else [kind.round(t) for t in range(6)]
    for W in rounds:
        assert find_mixing_violation(W, kind.mixing, kind.copies) is None
        assert (W.weight != 0).all()
        one_way = case.entry.directed or kind.copies > 1 or case.parameters.get("directed")
        assert one_way or (W.to_csr() != W.to_csr().T).nnz == 0
        flow = count_traffic(W, kind.copies)
        assert max(flow.in_degree.max(), flow.out_degree.max()) <= promise.degree
    if promise.exact is not None:
        proof = prove_exact_averaging(kind.rounds, copies=kind.copies)
        assert proof.status == ("proved" if promise.exact else "false")


@pytest.mark.parametrize("case", with_optional(FAMILIES, SEARCHED), ids=str)
def test_topology_has_its_promised_properties(case):
    for nodes in sizes(case):
        kind = case.kind(nodes)
        assert kind.nodes == nodes
        assert (kind.period is None) == (case.entry.kind == "random")
        assert (kind.period == 1) >= (case.entry.kind == "static")
        assert_promise(case, nodes, kind)
        schedule = Schedule.of(kind)
    again = Schedule.loads(schedule.dumps())
    assert again == schedule
    assert all((again.round(t).to_csr() != schedule.round(t).to_csr()).nnz == 0 for t in range(3))


@given(st.data())
@settings(max_examples=8, deadline=None)
def test_promised_properties_hold_for_any_valid_number_of_nodes(data):
    case = data.draw(st.sampled_from(FAMILIES))
    nodes = data.draw(st.integers(2, 100))
    assume(case.exists(nodes))
    assert_promise(case, nodes, case.kind(nodes))


def assert_same_entries(one, other):
    for name in ("target", "source", "weight", "numerator", "denominator"):
        np.testing.assert_array_equal(getattr(one, name), getattr(other, name))


@pytest.mark.parametrize("case", GRAPHS, ids=str)
def test_graphs_are_numbered_connected_and_the_same_as_arrays(case):
    entry, nodes = case.entry, max(sizes(case))
    graph, adjacency = entry.build(nodes, **case.parameters), entry.adjacency(nodes, **case.parameters)
    assert list(graph.nodes) == list(range(nodes))
    assert all(type(node) is int for node in graph.nodes)
    assert graph.is_directed() == (entry.directed or "directed" in case.parameters)
    assert nx.number_of_selfloops(graph) == 0
    assert (adjacency != nx.to_scipy_sparse_array(graph, nodelist=range(nodes), weight=None)).nnz == 0
    matrix = WEIGHTS[entry.weights].build(graph)
    assert_same_entries(WEIGHTS[entry.weights].build(adjacency), matrix)
    assert_same_entries(design(entry.name, nodes, **case.parameters).round(0), matrix)


# The first has filters, which say for which numbering they are; the second is proved otherwise.
NUMBERED = ("null-cascade", "tree-push-pull")
PERIODIC = [case for case in FAMILIES if case.entry.kind != "random" and case.entry.name not in NUMBERED]


@pytest.mark.parametrize("case", PERIODIC, ids=str)
def test_exactness_does_not_depend_on_the_numbering(case):
    """The renumbered matrices are no longer circulant: this compares Fourier transforms with dense decompositions."""
    nodes = max(sizes(case))
    kind = case.kind(nodes)
    shuffled = renumbered(kind.rounds, 0, kind.copies)
    one, other = (prove_exact_averaging(rounds, copies=kind.copies) for rounds in (kind.rounds, shuffled))
    assert other.status == one.status
    assert other.contraction == pytest.approx(one.contraction, abs=1e-9)


def test_impossible_sizes_are_refused_with_the_nearest_possible():
    for case, nodes in product(FAMILIES, (-1, 0, 1, 2, 5, 8, 12, 25)):
        if case.exists(nodes):
            continue
        with pytest.raises(GraphError, match=rf"{case.entry.name} .*, got {nodes}") as caught:
            case.entry.build(nodes, **case.parameters)
        near = case.entry.nearest(nodes, **case.parameters)
        assert all(case.exists(m) and str(m) in str(caught.value) for m in near)


def test_the_search_for_the_nearest_valid_sizes_is_bounded():
    assert TOPOLOGIES["hypercube"].nearest(1_000_003) == [2**19, 2**20]
    tried = []
    never = Topology("none", "static", "", "", build=str, obstacle=lambda nodes: tried.append(nodes) or "never")
    assert never.nearest(10**9) == []
    assert len(tried) <= 1_000_000


def test_topologies_have_descriptions():
    for entry in TOPOLOGIES.values():
        texts = (entry.summary, entry.source, entry.sizes, entry.degree, entry.period, entry.exact, entry.build.__doc__)
        assert all(texts), entry.name
        assert entry.promise is not None
        assert entry.weights is None or entry.weights in WEIGHTS
        assert all(TOPOLOGIES.knows(name) for name in entry.instead)
        with pytest.raises(InputError, match="has no parameter 'colour'"):
            entry.require(16, colour="red")


def test_names_with_numbers_and_parameters():
    assert TOPOLOGIES.resolve("base-3") == (TOPOLOGIES["base"], {"peers": 2})
    assert TOPOLOGIES["base"].label({"peers": 2}) == "base-3"
    assert TOPOLOGIES.resolve("one-peer-exponential") == (TOPOLOGIES["one-peer-exponential"], {})
    for name in ("ring-3", "base-x", "bass-3"):
        with pytest.raises(InputError, match="unknown topology"):
            TOPOLOGIES.resolve(name)
    with pytest.raises(InputError, match="already sets peers = 2"):
        design("base-3", 25, peers=2)
    assert TOPOLOGIES.read("circulant:offsets=1,4,directed=true")[1] == {"offsets": (1, 4), "directed": True}
    for text, message in (
        ("ring:size=4", "ring has no parameter 'size'"),
        ("grid:rows", "must have the form name=value"),
        ("grid:rows=two", "the parameter rows must be an integer, got 'two'"),
        ("grid:rows=2,3", "once for each: grid:rows=2 grid:rows=3$"),
        ("grid:rows=2,rows=3", "given twice"),
        ("circulant:directed=yes", "must be true or false"),
        ("ring:seed=4", "not random"),
    ):
        with pytest.raises(InputError, match=message):
            TOPOLOGIES.read(text)


OWN_GRAPHS = [nx.cycle_graph(6), nx.star_graph(5), nx.karate_club_graph(), nx.lollipop_graph(4, 2), nx.empty_graph(1)]


@pytest.mark.parametrize("rule", WEIGHTS.values(), ids=lambda rule: rule.name)
def test_weighting_keeps_its_sums_and_stays_on_the_edges(rule):
    for graph in OWN_GRAPHS:
        if rule.name == "uniform" and len(set(dict(graph.degree).values())) > 1:
            with pytest.raises(GraphError, match="regular graph"):
                rule.build(graph)
            continue
        given_graph = WEIGHTS["metropolis-hastings"].build(graph).to_graph() if rule.name == "given" else graph
        matrix = rule.build(given_graph)
        assert find_mixing_violation(matrix, rule.mixing) is None
        W = matrix.to_dense()
        assert rule.mixing != "doubly-stochastic" or np.allclose(W, W.T, atol=1e-15)
        assert not W[nx.to_numpy_array(graph, weight=None) + np.eye(len(graph)) == 0].any()
        assert matrix.is_exact >= (rule.exact and rule.name != "given")


BY_ARRAYS = [rule for rule in WEIGHTS.values() if rule.sparse and rule.optimise is None and rule.name != "given"]
CONTAINERS = (sparse.csr_array, sparse.csc_array, sparse.coo_array, sparse.lil_array, sparse.csr_matrix)


@settings(max_examples=6, deadline=None)
@given(st.integers(2, 14), st.floats(0.2, 0.9), st.sampled_from(CONTAINERS), st.booleans(), st.integers(0, 10**6))
def test_weights_from_any_sparse_array_are_those_from_networkx(nodes, density, container, directed, seed):
    rng = np.random.default_rng(seed)
    there = np.triu(rng.random((nodes, nodes)) < density, 1)
    there |= np.triu(rng.random((nodes, nodes)) < density, 1).T if directed else there.T
    one_way = (there != there.T).any()  # a sparse array whose edges all go both ways is an undirected graph
    graph = nx.from_numpy_array(there.astype(int), create_using=nx.DiGraph if one_way else nx.Graph)
    values = np.where(there, rng.normal(size=there.shape), 0)
    matrix = container(values)
    for rule in BY_ARRAYS:
        found = []
        for source in (graph, matrix):
            try:
                found.append(rule.build(source))
            except GraphError as error:
                found.append(str(error).split(";")[0].split(" (A[")[0])
        if isinstance(found[0], str):
            assert found[0] == found[1]
        else:
            assert_same_entries(*found)
    np.testing.assert_array_equal(matrix.toarray(), values)  # the user's array is left as it is


PAIR = np.ones((2, 2)) - np.eye(2)


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        (nx.empty_graph(0), "no nodes"),
        (nx.empty_graph(3), r"disconnected \(3 components\): node 0 cannot reach node 1"),
        (sparse.block_diag((PAIR, PAIR)), r"disconnected \(2 components\): node 0 cannot reach node 2"),
        (nx.Graph([(1, 2), (2, 3)]), "numbered 0 to 2, found 3"),
        (nx.Graph([("a", "b")]), "numbered 0 to 1, found 'a'"),
        (nx.MultiGraph([(0, 1), (0, 1)]), "nodes 0 and 1 are joined more than once"),
        (sparse.csr_array((2, 3)), r"^an adjacency matrix must be square, got shape \(2, 3\)$"),
    ],
)
def test_graphs_that_cannot_mix_are_refused(graph, message):
    for rule in WEIGHTS.values() if isinstance(graph, nx.Graph) else BY_ARRAYS:
        with pytest.raises(GraphError, match=message):
            rule.build(graph)


def test_directed_graphs_are_refused_with_a_remedy():
    one_way = sparse.csr_array(np.roll(np.eye(4), 1, axis=1))
    with pytest.raises(GraphError, match=r"directed \(A\[0, 1\] is not 0, A\[1, 0\] is\); .* and A \+ A.T makes"):
        WEIGHTS["max-degree"].build(one_way)
    with pytest.raises(GraphError, match=r"\(3 strong components\): node 1 cannot reach node 0$"):
        WEIGHTS["push-sum"].build(sparse.csr_array(np.eye(3, k=1)))
    with pytest.raises(GraphError, match=r"^node 0 has a self-loop, but uniform weights set the self weights; remove"):
        WEIGHTS["uniform"].build(sparse.csr_array(np.ones((3, 3))))
    assert design_graph(one_way).provenance["weights"] == "balanced"


def test_an_unknown_name_gets_the_closest_names_and_not_all():
    with pytest.raises(InputError, match=r"closest names are .*equi.*`topokit list`") as error:
        design("equitopo", 8)
    assert len(str(error.value)) < 200
    with pytest.raises(InputError, match="'zzz'; see `topokit list weights`"):
        design("ring", 8, weights="zzz")


@pytest.mark.parametrize("weights", ["sdp", "laplacian"])
def test_weights_that_need_one_graph_are_refused_with_those_for_sequences(weights):
    for what in ([nx.circulant_graph(10, [offset]) for offset in (1, 3)], "base-2"):
        with pytest.raises(InputError, match="fdla"):
            design(what, 10, weights=weights)
