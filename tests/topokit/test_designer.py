"""From names to schedules: one battery for every registered topology and weighting."""

import networkx as nx
import numpy as np
import pytest

from topokit import design, design_graph, design_matrix
from topokit.errors import GraphError, InputError, ScheduleError
from topokit.matrix import MixingMatrix
from topokit.readers.files import read_graph
from topokit.registry import TOPOLOGIES, WEIGHTS, Topology, Weighting
from topokit.schedule import Schedule

SIZE = 8
EXISTING = [entry.name for entry in TOPOLOGIES.values() if entry.obstacle(SIZE) is None]
PERIODIC = [name for name in EXISTING if TOPOLOGIES[name].kind != "random"]


@pytest.mark.parametrize("name", PERIODIC)
def test_claims_match_the_dense_product(name):
    schedule = design(name, SIZE)
    assert schedule.claims.period == schedule.period
    assert schedule.unchecked == ()
    if schedule.mixing == "push-pull":
        assert schedule.claims.exact_averaging is None
        return
    assert schedule.claims.doubly_stochastic is (schedule.mixing == "doubly-stochastic")
    product = np.eye(SIZE * schedule.copies)
    for W in schedule.rounds:
        product = W.to_dense() @ product
    wanted = np.hstack([np.full((SIZE, SIZE), 1 / SIZE), np.zeros((SIZE, SIZE * (schedule.copies - 1)))])
    distance = np.linalg.norm(product[:SIZE] - wanted, 2)
    assert schedule.claims.period_contraction == pytest.approx(distance, abs=1e-12)
    is_exact = bool(distance < 1e-12)
    unproved = is_exact and name == "chebyshev"  # its floats average exactly only up to rounding
    assert schedule.claims.exact_averaging is (None if unproved else is_exact)


@pytest.mark.parametrize("name", EXISTING)
def test_provenance_reproduces_the_schedule(name):
    schedule = design(name, SIZE)
    origin = dict(schedule.provenance)
    label = origin.pop("topology")
    entry, preset = TOPOLOGIES.resolve(label)
    assert entry.name == name
    assert origin.pop("topokit")
    origin.pop("connectivity", None)  # how good the choice is: a result
    origin.pop("search", None)
    assert origin.pop("rounds_per_step", None) == (schedule.period if entry.period_is_step else None)
    assert ("weights" in origin) == entry.leaves_weights
    assert ("seed" in origin) == ("seed" in entry.parameters and not entry.searches)
    parameters = {key: value for key, value in origin.pop("parameters").items() if key not in preset}
    assert design(label, SIZE, **parameters, **origin).content_hash == schedule.content_hash


@pytest.mark.parametrize("name", [w for w in WEIGHTS if w != "given"])
def test_every_weighting_works_on_a_ring(name):
    schedule = design("ring", 6, weights=name)
    assert schedule.provenance["weights"] == name
    assert schedule.claims.symmetric is True
    assert schedule.mixing == ("column-stochastic" if name == "push-sum" else "doubly-stochastic")


def test_a_directed_graph_gets_doubly_stochastic_weights_by_default():
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
    schedule = design_graph(graph)
    assert schedule.provenance["weights"] == "balanced"
    assert schedule.claims.doubly_stochastic is True
    assert design_graph(graph, "push-sum").mixing == "column-stochastic"


def test_the_seed_determines_a_random_topology():
    hashes = [design("random-regular", 20, seed=seed).content_hash for seed in (0, 0, 1)]
    assert hashes[0] == hashes[1] != hashes[2]
    assert design("random-regular", 20).content_hash == hashes[0]
    assert design("random-regular", 20, seed=np.int64(1)).provenance["seed"] == 1
    assert design("random-regular", 20, seed=np.random.default_rng(0)).provenance["seed"] is None
    assert design("ring", 20, seed=1).content_hash == design("ring", 20).content_hash


def test_invalid_design_arguments_are_refused():
    with pytest.raises(InputError, match="ring has no parameter 'degree'"):
        design("ring", 8, degree=3)
    with pytest.raises(InputError, match=r"ring has no parameter 'n'.* keywords: nodes, "):
        design("ring", n=16)
    with pytest.raises(InputError, match=r"got 'weight'.* weights, "):
        design([[0, 1], [1, 0]], weight="sdp")
    with pytest.raises(InputError, match="one-peer-exponential does not accept weights"):
        design("one-peer-exponential", 8, weights="uniform")
    with pytest.raises(InputError, match=r"the number of nodes must be an integer, got 8\.0"):
        design("ring", 8.0)
    with pytest.raises(GraphError, match="uniform weights need a regular graph"):
        design("star", 8, weights="uniform")


def test_a_parameter_without_default_must_be_given(monkeypatch):
    entry = Topology("lattice", "static", "", "", build=lambda nodes, side: nx.cycle_graph(nodes))
    monkeypatch.setitem(TOPOLOGIES, "lattice", entry)
    with pytest.raises(InputError, match="lattice needs a value for 'side'"):
        design("lattice", 8)
    assert design("lattice", 8, side=2).provenance["parameters"] == {"side": 2}


def test_design_graph_weights_a_users_graph():
    graph = nx.petersen_graph()
    schedule = design_graph(graph, "uniform", name="petersen")
    assert schedule.name == "petersen-10"
    # The Petersen graph has the eigenvalues 3, 1 and -2.
    assert schedule.claims.period_contraction == pytest.approx(0.5, abs=1e-12)
    assert design_graph(nx.Graph([(0, 1)])).provenance["topology"] == "graph"
    with pytest.raises(GraphError, match="disconnected"):
        design_graph(nx.empty_graph(3))


def test_design_matrix_repeats_a_users_matrix():
    W = np.array([[0.5, 0.5, 0.0], [0.5, 0.25, 0.25], [0.0, 0.25, 0.75]])
    np.testing.assert_array_equal(design_matrix(W).round(0).to_dense(), W)
    with pytest.raises(ScheduleError, match=r"round 0: row 0 sums to 1\.5"):
        design_matrix(W + np.diag([0.5, 0, 0]))
    with pytest.raises(InputError, match="square"):
        design_matrix(W[:2])


def test_names_of_nodes_are_kept(tmp_path):
    (tmp_path / "named.csv").write_text("b,c\na,b\nc,a\n")
    schedule = design_graph(read_graph(tmp_path / "named.csv"))
    assert schedule.provenance["labels"] == ["b", "c", "a"]
    assert Schedule.loads(schedule.dumps()).provenance["labels"] == ["b", "c", "a"]
    assert "labels" not in design_graph(nx.petersen_graph()).provenance


def test_an_own_weighting_for_networkx_graphs_takes_all_graphs(monkeypatch):
    def lazy(graph):
        L = nx.laplacian_matrix(graph, weight=None).toarray()
        return MixingMatrix.from_matrix(np.eye(len(graph)) - L / (2 * (1 + max(dict(graph.degree).values()))))

    monkeypatch.setitem(WEIGHTS, "lazy", Weighting("lazy", "", "", lazy, exact=False))
    graph = nx.path_graph(5)
    expected = np.eye(5) - nx.laplacian_matrix(graph).toarray() / 6
    for schedule in (
        design("path", 5, weights="lazy"),
        design_graph(graph, "lazy"),
        design_graph(nx.to_scipy_sparse_array(graph), "lazy"),
    ):
        np.testing.assert_allclose(schedule.round(0).to_dense(), expected, atol=1e-15)


@pytest.mark.integration
def test_a_learned_graph_takes_keywords_like_any_topology():
    assert design("learned", 6, degree=3).content_hash == design("learned:degree=3", 6).content_hash
    assert design("learned:degree=3", 6, link_failures=0.1).period is None


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"nodes": None}, "specify the number of nodes"),
        ({"degree": 4}, "the name learned:degree=3 already sets degree = 3"),
        ({"edges": 7}, "exactly one limit"),
        ({"width": 7}, "learned has no parameter 'width'"),
        ({"seed": np.random.default_rng(0)}, "integer seed"),
    ],
)
def test_a_learned_graph_refuses_wrong_arguments(keywords, message):
    with pytest.raises(InputError, match=message):
        design("learned:degree=3", **{"nodes": 6, **keywords})


def test_a_grid_of_prime_size_notes_that_it_is_a_path():
    assert design("grid", 7).notes == ("7 is prime, so this grid has one row and is a path",)
    assert design("grid", 7, rows=1).notes == design("grid", 6).notes == ()
