"""Expected contraction and effective neighbours against their definitions, over everything that can be drawn."""

from itertools import product

import networkx as nx
import numpy as np
import pytest
from scipy.linalg import solve_discrete_lyapunov

from topokit import design
from topokit.convergence import expectation
from topokit.convergence.expectation import expectation_or_reason, expected_contraction
from topokit.convergence.neighbours import effective_neighbours, neighbours_by_decay
from topokit.errors import ConvergenceError, InputError
from topokit.kinds import Cyclic, Drawn, Kind, Matchings, Pairwise, Sampled, Teleport
from topokit.matrix import MixingMatrix
from topokit.registry import TOPOLOGIES
from topokit.topologies import one_peer_exponential, one_peer_hypercube

from support.cases.grids import with_optional
from support.oracles import philox
from support.oracles.fraction_products import renumbered


class Scripted(philox.Stream):
    """A stream whose draws are given; those that are missing are 0, and all are noted with their bounds."""

    def __init__(self, script):
        self.script, self.bounds = iter(script), []

    def below(self, bound):
        self.bounds.append(bound)
        return next(self.script, 0)


def exchange(nodes, *pairs, weight=0.5):
    W = np.eye(nodes)
    for u, v in pairs:
        d = np.eye(nodes)[u] - np.eye(nodes)[v]
        W -= weight * np.outer(d, d)
    return W


def outcomes(kind):
    """Yield everything that a kind can draw, as a probability and a dense matrix."""
    if isinstance(kind, Sampled):
        yield from ((float(p), W.to_dense()) for p, W in zip(kind.probabilities, kind.rounds, strict=True))
    elif isinstance(kind, Pairwise):
        for rate, edge in zip(kind.rates, kind.edges, strict=True):
            yield float(rate / sum(kind.rates)), exchange(kind.nodes, edge)
    elif isinstance(kind, Matchings):
        for active in product([0, 1], repeat=len(kind.matchings)):
            p = np.prod([q if on else 1 - q for q, on in zip(kind.probabilities, active, strict=True)])
            pairs = [edge for edges, on in zip(kind.matchings, active, strict=True) if on for edge in edges]
            yield float(p), exchange(kind.nodes, *pairs, weight=float(kind.weight))
    else:
        sample, probe = philox.SAMPLERS[kind.sampler.name], Scripted([])
        sample(kind.nodes, probe, **kind.parameters)  # every outcome takes the same bounds
        for script in product(*map(range, probe.bounds)):
            W = np.zeros((kind.nodes, kind.nodes))
            for entry, weight in sample(kind.nodes, Scripted(script), **kind.parameters).items():
                W[entry] = weight
            yield 1 / np.prod(probe.bounds), W


def by_definition(steps, decay):
    """Iterate C <- E[W (decay C + 1) W^T], `steps` being the (probability, W) of each round, and average the phases."""
    nodes = len(steps[0][0][1])
    C, variances = np.zeros((nodes, nodes)), []
    rounds = int(np.ceil(np.log(1e-15) / np.log(decay))) if decay else 1
    for t in range(-(-rounds // len(steps)) * len(steps) + len(steps)):
        noisy = decay * C + np.eye(nodes)
        C = sum(p * W @ noisy @ W.T for p, W in steps[t % len(steps)])
        variances.append(C.diagonal())
    by_node = (1 - decay) * np.mean(variances[-len(steps) :], axis=0)
    return 1 / by_node.mean(), 1 / by_node.max()


def check_neighbours(kind, steps, decays):
    """Return the method, having held the values to the definition. A decay of `Pairwise` is that of a unit of time."""
    events = float(sum(kind.rates)) if isinstance(kind, Pairwise) else 1
    for found in neighbours_by_decay(kind, decays):
        assert (found.value, found.worst) == pytest.approx(by_definition(steps, found.decay ** (1 / events)), rel=1e-10)
        assert found.interval is None
    return found.method


TURN = np.roll(np.eye(4), 1, axis=1)
MOVING = np.array([[0.5, 0.5, 0, 0], [0.2, 0.6, 0.2, 0], [0, 0.1, 0.8, 0.1], [0, 0, 0.5, 0.5]])  # only rows sum to 1
PAIRS, CHANCES = [exchange(4, (0, 1), (2, 3)), exchange(4, (1, 2))], ["1/2", "1/6", "1/3"]
MATCHINGS = [[(0, 1), (2, 3)], [(1, 2), (3, 4)], [(0, 4)], [(1, 4)]], [0.5, 0.9, 0.25, 1.0]
CLOSED, LISTED = "closed form", "enumeration"

# A kind, how its contraction is found, and how its neighbours are; None where the answer is no exact one.
KINDS = [
    (Drawn(2, "matching", {}, 0), CLOSED, CLOSED),
    (Drawn(5, "matching", {}, 0), CLOSED, CLOSED),
    (Drawn(3, "matching", {"peers": 2}, 0), CLOSED, CLOSED),
    (Drawn(4, "matching", {"peers": 2}, 0), CLOSED, CLOSED),
    (Drawn(5, "groups", {"size": 2}, 0), CLOSED, CLOSED),
    (Drawn(5, "groups", {"size": 3}, 0), CLOSED, CLOSED),
    (Drawn(4, "groups", {"size": 4}, 0), CLOSED, CLOSED),
    (Drawn(6, "shift", {}, 0), CLOSED, CLOSED),
    (Drawn(7, "shift", {"eta": "2/3"}, 0), CLOSED, CLOSED),
    (Drawn(8, "shift", {"eta": 0.53, "shifts": [1, 2, 2, 5]}, 0), LISTED, "Fourier"),
    (Drawn(6, "shift", {"shifts": [2, 4]}, 0), LISTED, "Fourier"),  # which do not connect
    (Drawn(6, "shift-matching", {"shifts": [2, 4]}, 0), LISTED, None),
    (Drawn(2, "shift-matching", {}, 0), LISTED, None),
    (Drawn(7, "shift-matching", {}, 0), LISTED, None),
    (Drawn(8, "shift-matching", {"eta": "9/16"}, 0), LISTED, None),
    (Drawn(9, "shift-matching", {"eta": 0.7, "shifts": [1, 3, 3]}, 0), LISTED, None),
    (Drawn(4, "epidemic", {"peers": 2}, 0), CLOSED, CLOSED),
    (Drawn(4, "epidemic", {"peers": 3}, 0), CLOSED, CLOSED),
    (Sampled([*PAIRS, TURN], CHANCES, 0), LISTED, "Lyapunov"),
    (Sampled([*PAIRS, MOVING], CHANCES, 0, "row-stochastic"), None, "Lyapunov"),
    (Sampled([TURN, (TURN + np.eye(4)) / 2, np.eye(4)], CHANCES, 0), LISTED, "Fourier"),
    (Sampled(one_peer_hypercube(8), CHANCES, 0), LISTED, "Fourier"),
    (Matchings(5, *MATCHINGS, 0.3, 0), CLOSED, "Lyapunov"),
    (Matchings(5, *MATCHINGS, "1/2", 0), CLOSED, "Lyapunov"),  # negative self weights where three matchings meet
    (Pairwise(5, [(0, 1), (1, 2), (2, 3), (3, 4), (0, 2)], [1, "1/2", 2, 0.25, "1/4"], 0), CLOSED, "Lyapunov"),
]


@pytest.mark.parametrize(("kind", "contraction", "neighbours"), KINDS)
def test_expectations_match_an_enumeration_of_all_possible_rounds(kind, contraction, neighbours):
    steps = list(outcomes(kind))
    if contraction is not None:
        largest = np.linalg.eigvalsh(sum(p * W.T @ W for p, W in steps) - 1 / kind.nodes)[-1]
        found = expected_contraction(kind)
        assert (found.value, found.method) == (pytest.approx(largest, abs=1e-13), contraction)
    if neighbours is not None:
        assert check_neighbours(kind, [steps], [0.0, 0.5]) == neighbours


PERIODIC = [name for name, entry in TOPOLOGIES.items() if entry.kind != "random"]


@pytest.mark.parametrize("name", with_optional(PERIODIC, ["learned"]))  # its search takes seconds
def test_neighbours_of_every_periodic_family(name):
    parameters = {"offsets": (1, 3)} if name == "circulant" else {}
    nodes = next(n for n in (8, 12, 10, 32, 34) if TOPOLOGIES[name].obstacle(n, **parameters) is None)
    rule = design(name, nodes, **parameters).rule
    if rule.copies == 1:
        check_neighbours(rule, [[(1, W.to_dense())] for W in rule.rounds], [0.0, 0.5, 0.9])


@pytest.mark.parametrize("rounds", [[MOVING, TURN], [*PAIRS, MOVING], [(MOVING + TURN) / 2]])
def test_neighbours_of_rounds_that_move_the_mean(rounds):
    rule = Cyclic(rounds, mixing="row-stochastic")
    check_neighbours(rule, [[(1, W.to_dense())] for W in rule.rounds], [0.0, 0.5, 0.9])


def test_large_tori_take_a_fourier_transform():
    found = effective_neighbours(design("torus", 64 * 64))
    cosines = 2 * np.cos(2 * np.pi * np.arange(64) / 64)
    squares = ((1 + cosines[:, None] + cosines) / 5).ravel() ** 2
    assert found.method == "Fourier"
    assert found.value == pytest.approx(4096 / (0.01 * np.sum(squares / (1 - 0.99 * squares))), rel=1e-12)


def test_large_lists_with_fourier_modes():
    found = expected_contraction(Sampled(one_peer_exponential(4096), ["1/12"] * 12, seed=0))
    modes = np.arange(1, 4096)
    square = sum((1 + np.cos(2 * np.pi * modes * 2**t / 4096)) / 2 for t in range(12)) / 12
    assert found.value == pytest.approx(square.max(), abs=1e-13)
    # Of the squares of twelve commuting projections, the worst mode is left alone by all but one.
    found = expected_contraction(Sampled(one_peer_hypercube(4096), ["1/12"] * 12, seed=0))
    assert found.value == pytest.approx(11 / 12, abs=1e-13)


def test_a_million_nodes_matched_by_shift():
    found = expected_contraction(Drawn(10**6, "shift-matching", {}, 0))
    assert found.method == "enumeration"
    assert found.value == pytest.approx(expected_contraction(Drawn(2000, "shift-matching", {}, 0)).value, abs=1e-3)


def test_large_schedules_with_known_values():
    ring = [(i, (i + 1) % 3000) for i in range(3000)]
    slowest = 2 - 2 * np.cos(2 * np.pi / 3000)
    found = expected_contraction(Pairwise(3000, ring, [1] * 3000, 0))
    assert 1 - found.value == pytest.approx(slowest / 6000, rel=1e-5)
    # Both matchings of the ring with probability 1/2: (1 - s/4)^2 + s/8 for every eigenvalue s, largest for the least.
    found = expected_contraction(Matchings(3000, [ring[::2], ring[1::2]], ["1/2", "1/2"], "1/2", 0))
    assert 1 - found.value == pytest.approx(slowest / 2 - slowest**2 / 16 - slowest / 8, rel=1e-4)
    # Numbered at random, a hypercube shows its Fourier modes to nobody.
    rounds = renumbered(one_peer_hypercube(2048), 0)
    assert expected_contraction(Sampled(rounds, ["1/11"] * 11, 0)).value == pytest.approx(10 / 11, abs=1e-9)


def test_an_unconverged_eigenvalue_gives_a_reason_instead_of_a_value(monkeypatch):
    monkeypatch.setattr(expectation, "LANCZOS_SETTINGS", expectation.LANCZOS_SETTINGS._replace(max_seconds=0))
    graph = nx.random_regular_graph(3, 2002, seed=0)
    kind = Pairwise(2002, graph.edges, [1] * 3003, 0)
    assert expected_contraction(kind) is None
    assert "of 2002 nodes is only known to be from" in expectation_or_reason(kind)


class Own(Kind):
    """A kind of somebody's own, without a formula: pairs drawn at random."""

    name, nodes, copies, mixing = "own", 100, 1, "doubly-stochastic"

    def round(self, t):
        return Drawn(self.nodes, "matching", {}, 7).round(t)

    def content(self, encode=None):
        return {}

    def connections(self):
        return None


def test_kinds_without_a_formula():
    found = effective_neighbours(Own())
    assert found.value == pytest.approx(effective_neighbours(Drawn(100, "matching", {}, 0)).value, rel=0.01)
    assert "(by simulation)" in found.sentence()


def test_an_undefined_expected_contraction_gives_a_reason():
    rounds = one_peer_hypercube(4)
    for kind, reason in (
        (Cyclic(rounds), "the rounds are not random"),
        (Teleport(6, [rounds], seed=0), "the models move between nodes"),
        (Drawn(6, "epidemic-local", {}, 0), "row-stochastic, so they do not preserve the mean"),
        (Sampled([MOVING], [1], seed=0, mixing="row-stochastic"), "row-stochastic, so they do not preserve the mean"),
    ):
        assert expected_contraction(kind) is None
        assert reason in expectation_or_reason(kind)


def test_effective_neighbours_refuse_unsupported_schedules():
    column = MixingMatrix.from_matrix(np.array([[0.5, 0.0], [0.5, 1.0]]))
    for what, message in (
        (Cyclic([column], mixing="column-stochastic"), "column-stochastic rounds are meant for push-sum"),
        (Teleport(6, [one_peer_hypercube(4)], 0), "the models move between nodes"),
        (design("ceca-2p", 8), "every node keeps two values"),
        (Matchings(5, *MATCHINGS, "7/10", 0), r"decay 0\.99 has no stationary variance"),
        (column, r"row 0 of round 0 sums to 0\.5"),
        (np.array([[2.0, -1.0], [-1.0, 2.0]]), "no stationary variance"),
        (np.array([[1.5, -0.5, 0], [0, 1, 0], [0, 0, 1]]), "no stationary variance"),
    ):
        with pytest.raises(InputError, match=message):
            effective_neighbours(what)
    with pytest.raises(InputError, match="at least 0 and below 1"):
        effective_neighbours(np.eye(2), 1.0)
    with pytest.raises(ConvergenceError, match="up to 1500 nodes, got 1501"):
        effective_neighbours(Pairwise(1501, nx.cycle_graph(1501).edges, [1] * 1501, 0))


@pytest.mark.parametrize("weights", ["balanced", "neighbour-mean"])
@pytest.mark.filterwarnings("ignore:.*but balanced weights only")
def test_neighbours_whose_first_periods_are_summed_one_by_one(weights, monkeypatch):
    monkeypatch.setattr("topokit.convergence.neighbours.DENSE_SPEEDUP", 1)
    graph = nx.cycle_graph(60, nx.DiGraph)
    graph.add_edges_from([(0, 30), (7, 30), (41, 12)])
    schedule = design(graph, weights=weights)
    W = np.asarray(schedule)
    variances = solve_discrete_lyapunov(0.99**0.5 * W, W @ W.T).diagonal()
    found = effective_neighbours(schedule)
    assert (found.value, found.worst) == pytest.approx((100 / variances.mean(), 100 / variances.max()), rel=1e-10)
