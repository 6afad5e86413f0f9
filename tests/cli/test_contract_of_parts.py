"""Every kind of topology, with every kind of weighting, means the same matrices at every entry point.

The kinds come from the registries. NumPy checks the matrices of each pair. Each entry point must then give the result
of these matrices, or refuse them for one of the `MATHEMATICAL` reasons.
"""

import gc
import json
import re
import warnings
from functools import cache, reduce
from itertools import product
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
import pytest
import torch

import topokit
from topokit.building.inputs import Inputs
from topokit.building.source import Source
from topokit.registry import TOPOLOGIES, WEIGHTS

from support.cases import own_parts
from support.commands.entry_points import COMMANDS, ENTRIES, FUNCTIONS, REQUIRED, numbers_of, takes
from support.gossip.any_topology import mix_node_numbers
from support.processes.ranks import run_ranks

NODES = 6
OWN = own_parts.__name__
MATHEMATICAL = re.compile(
    "|".join(
        [
            "its construction fixes the weights|already has (its own|weights)|schedules and matrices have their own",
            "needs? an undirected graph|needs? a regular graph|needs? one fixed graph|do(es)? not converge|bipartite",
            "the graph is disconnected|a directed round must be a permutation|has a weight of -",
            "keeps two copies|push-pull|the models move between nodes",
            "needs synchronous rounds that mix one model per node|needs rows that sum to 1",
            "has no 'weight'|given weights are read from the edge attribute",
            "random rounds|drawn at random|is not a single mixing matrix|is not normal",
            "doubly stochastic rounds with one value per node",
            "columns of the weights of .* do not sum to 1|can more than double the differences between the nodes",
        ]
    )
)
# The first describes the unweighted graph, and the second compares weightings to choose one.
TAKE_NO_WEIGHTS = {"fiedler_value", "recommend"}
BOUNDS = ["optimal_active_nodes", "topokit active-nodes"]
# It weighs a larger graph than the one that it gets. test_add_edges.py checks those weights.
CHANGE_THE_GRAPH = {"add_edges"}
CROSSED = [*sorted(set(ENTRIES) - TAKE_NO_WEIGHTS - CHANGE_THE_GRAPH), *BOUNDS]


class Part(NamedTuple):
    """A topology or a weighting, as a function takes it and as a command does."""

    value: Any
    word: str | None


def registered_kinds():
    """Return one name for each combination of the traits that decide how a family is built."""
    kinds = {}
    for name, entry in TOPOLOGIES.items():
        if entry.obstacle(NODES) is None and entry.nested is None and not entry.searches:
            schedule = topokit.design(name, NODES)
            is_regular = len(set(schedule.round(0).in_degree)) == 1 and entry.leaves_weights
            traits = (entry.kind, entry.leaves_weights, entry.directed, is_regular, schedule.copies)
            kinds.setdefault(traits, name)
    searched = [f"{name}:edges=7:searches=1" for name, entry in TOPOLOGIES.items() if entry.searches]
    nested = [
        f"{name}:{entry.nested}={OWN}:wheel{':active=5' if 'active' in entry.parameters else ''}"
        for name, entry in TOPOLOGIES.items()
        if entry.nested in ("inner", "outer") or name == "chebyshev"
    ]
    return [*kinds.values(), "ring-lattice:degree=4", *searched, *nested]


FUNCTIONS_OF_NODES = (own_parts.shuffled_path, own_parts.alternating, own_parts.ring_matrix)
TOPOLOGY_KINDS = {name: Part(name, name) for name in [*registered_kinds(), f"{OWN}:wheel"]}
TOPOLOGY_KINDS |= {each.__name__: Part(each, f"{OWN}:{each.__name__}") for each in FUNCTIONS_OF_NODES}
TOPOLOGY_KINDS["graph"] = Part(nx.relabel_nodes(nx.lollipop_graph(3, 3), dict(enumerate("fbdace"))), "graph.graphml")
WEIGHTING_KINDS = {"default": Part(None, None)} | {name: Part(name, name) for name in WEIGHTS}
WEIGHTING_KINDS |= {"function": Part(own_parts.lazy, f"{OWN}:lazy"), "path": Part(f"{OWN}:lazy", f"{OWN}:lazy")}
SAVED = Part("saved.json", "saved.json")


def filled(weights):
    return weights + np.diag(1 - weights.sum(axis=1))


def best_constant(links, degree):
    spectrum = np.linalg.eigvalsh(np.diag(degree) - links)
    return filled(2 * links / (spectrum[1] + spectrum[-1]))


# links[i, j] is 1 if node i receives from node j, and degree[i] is the number of its senders.
FORMULAS = {
    "uniform": lambda links, degree: filled(links / (1 + degree[:, None])),
    "neighbour-mean": lambda links, degree: filled(links / (1 + degree[:, None])),
    "metropolis-hastings": lambda links, degree: filled(links / (1 + np.maximum.outer(degree, degree))),
    "metropolis-boyd": lambda links, degree: filled(links / np.maximum.outer(degree, degree).clip(1)),
    "max-degree": lambda links, degree: filled(links / degree.max()),
    "max-degree-plus-one": lambda links, degree: filled(links / (1 + degree.max())),
    "laplacian": best_constant,
    "push-sum": lambda links, degree: (links + np.eye(len(links))) / (1 + links.sum(axis=0)),
    "function": lambda links, degree: filled(links / 8),
    "path": lambda links, degree: filled(links / 8),
}


@cache
def designed(topology, weighting):
    """Return the schedule of a pair, or the reason why there is none."""
    try:
        return topokit.design(TOPOLOGY_KINDS[topology].value, NODES, weights=WEIGHTING_KINDS[weighting].value)
    except topokit.InputError as error:
        return str(error)


def period_of(schedule):
    """Return the dense matrices that repeat; for TELEPORTATION, those among the models."""
    rounds = schedule.rule.teams[0].rounds if schedule.kind == "teleport" else schedule.rounds
    return [W.to_dense() for W in rounds]


def product_of(schedule):
    return reduce(lambda earlier, later: later @ earlier, period_of(schedule))


def contraction_of(schedule):
    whole = product_of(schedule)
    return np.linalg.norm(whole - 1 / len(whole), 2)


@pytest.mark.parametrize("weighting", [name for name in WEIGHTING_KINDS if name != "default"])
def test_each_pair_has_the_matrices_of_its_formula(weighting):
    built = 0
    for topology in TOPOLOGY_KINDS:
        schedule, default = designed(topology, weighting), designed(topology, "default")
        if isinstance(schedule, str):
            assert MATHEMATICAL.search(schedule), (topology, schedule)
            continue
        built += 1
        for W, usual in zip(period_of(schedule), period_of(default), strict=True):
            links = (usual != 0) * (1 - np.eye(len(W)))
            if weighting in FORMULAS:
                np.testing.assert_allclose(
                    W, FORMULAS[weighting](links, links.sum(axis=1)), atol=1e-12, err_msg=topology
                )
            else:  # a solver chooses the weights
                assert not (W * (1 - links - np.eye(len(W)))).any(), topology
                np.testing.assert_allclose([W.sum(axis=0), W.sum(axis=1)], 1, err_msg=topology)
        if weighting in WEIGHTS and WEIGHTS[weighting].optimise is not None:
            assert contraction_of(schedule) <= max(contraction_of(default), 1e-3) * 1.2, topology
    assert built >= (0 if weighting == "given" else 3)


def test_all_other_entry_points_take_weights():
    assert {entry for entry in CROSSED if not takes(entry, "weights")} == set()


class RefusedError(Exception):
    """An entry point has refused its input."""


@pytest.fixture
def ask(run, monkeypatch):
    """Call a command or a function with a topology and a weighting."""
    figures = []
    monkeypatch.setattr("topokit.skew.steady.MAX_RANDOM_ROUNDS", 32)
    monkeypatch.setattr("topokit_cli.commands.plot.write_figure", lambda figure, _: figures.append(figure))
    nx.write_graphml(TOPOLOGY_KINDS["graph"].value, "graph.graphml")

    def function(entry, topology, weights):
        options = REQUIRED.get(entry, {}) | ({} if weights is None else {"weights": weights})
        try:
            with warnings.catch_warnings(action="ignore"):
                if entry in BOUNDS:
                    return FUNCTIONS[entry](NODES, topology, iterations=100, **options)
                if entry == "design_graph":
                    return FUNCTIONS[entry](topology, **options)
                return FUNCTIONS[entry](topology, nodes=NODES, **options)
        except topokit.InputError as error:
            raise RefusedError(str(error)) from None

    def command(entry, topology, weights):
        options = REQUIRED.get(entry, {}) | ({"iterations": 100} if entry in BOUNDS else {})
        options |= {"nodes": NODES} | ({} if weights is None else {"weights": weights})
        as_json = ["--json"] if takes(entry, "json") else []
        done = run(entry.split()[1], topology, *(f"--{k.replace('_', '-')}={v}" for k, v in options.items()), *as_json)
        if done.status != 0:
            raise RefusedError(" ".join(done.stderr.split()))
        return figures.pop() if figures else json.loads(done.stdout) if as_json else done.stdout

    def call(entry, topology, weighting):
        if entry in COMMANDS:
            return command(entry, topology.word, weighting.word)
        return function(entry, topology.value, weighting.value)

    return call


def check_bound(result, schedule):
    """TELEPORTATION's bound uses the mixing time tau / (1 - ||W - J||^2), where W is the product of a period."""
    values = result[0] if isinstance(result, list) else vars(result)
    times = dict(zip(values["counts"], values["mixing_times"], strict=True))
    if contraction_of(schedule) < 1 - 1e-9:
        assert times[NODES] == pytest.approx(schedule.period / (1 - contraction_of(schedule) ** 2), rel=1e-4)
    else:  # several periods may still contract
        assert times.get(NODES, np.inf) > schedule.period


def gap_in(entry, result):
    """Return the spectral gap that an entry point reports, or None if it reports something else."""
    getters = {
        "spectral_gap": lambda: result,
        "slem": lambda: 1 - result,
        "analyze": lambda: result.gap_per_round,
        "compare": lambda: result.rows[0]["gap_per_round"],
        "topokit analyze": lambda: result["gap_per_round"],
        "topokit compare": lambda: result[0]["gap_per_round"],
    }
    return getters.get(entry, lambda: None)()


def outcome(ask, *arguments):
    try:
        return ask(*arguments)
    except RefusedError as refusal:
        return refusal


def check_cell(ask, entry, topology, weighting):
    schedule = designed(topology, weighting)
    result = outcome(ask, entry, TOPOLOGY_KINDS[topology], WEIGHTING_KINDS[weighting])
    if isinstance(result, RefusedError):
        assert MATHEMATICAL.search(str(result)), str(result)
        if entry not in BOUNDS and not isinstance(schedule, str):  # then the matrices must be the reason
            schedule.save("saved.json")
            assert isinstance(outcome(ask, entry, SAVED, WEIGHTING_KINDS["default"]), RefusedError), str(result)
        return
    if entry in ("compare", "topokit compare") and keeps_its_weights(topology, weighting):
        schedule = designed(topology, "default")  # with a warning, which test_own_weightings.py checks
    if entry in BOUNDS:
        if not isinstance(schedule, str):  # otherwise, it exists only for fewer nodes
            check_bound(result, schedule)
        return
    assert not isinstance(schedule, str), schedule
    if entry in ("design", "design_graph"):
        assert result == schedule
    elif entry == "topokit design":
        assert result["hash"] == schedule.content_hash
    else:
        schedule.save("saved.json")
        assert numbers_of(result) == numbers_of(ask(entry, SAVED, WEIGHTING_KINDS["default"]))
    if schedule.period == 1 and schedule.claims.symmetric and gap_in(entry, result) is not None:
        assert gap_in(entry, result) == pytest.approx(1 - contraction_of(schedule), abs=1e-9)


def keeps_its_weights(topology, weighting):
    return not Source.read(TOPOLOGY_KINDS[topology].value, Inputs()).accepts(WEIGHTING_KINDS[weighting].value)


def cells(entry, pairs):
    return [(topology, weighting) for topology, weighting in pairs if entry != "design_graph" or topology == "graph"]


ALL_PAIRS = list(product(TOPOLOGY_KINDS, WEIGHTING_KINDS))
# Each topology with its default and with a function, and each weighting on a graph.
CROSS = [pair for pair in ALL_PAIRS if pair[1] in ("default", "function") or pair[0] == "graph"]
QUICK = [("shuffled_path", "function"), ("graph", "path")]


@pytest.fixture(scope="module")
def unfrozen_objects():
    """Undo the freezing by conftest.py, with which a sweep would search all objects for garbage after each run."""
    gc.unfreeze()
    yield
    gc.freeze()


@pytest.mark.parametrize(
    "pairs",
    [
        pytest.param(QUICK, id="own"),
        pytest.param(CROSS, id="cross", marks=pytest.mark.integration),
        pytest.param(ALL_PAIRS, id="all", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("entry", CROSSED)
@pytest.mark.usefixtures("unfrozen_objects")
def test_each_entry_point_uses_the_matrices_of_each_pair(ask, entry, pairs):
    faults = []
    for topology, weighting in cells(entry, pairs):
        try:
            check_cell(ask, entry, topology, weighting)
        except AssertionError as error:
            faults.append(f"{topology} with {weighting}: {str(error)[:300]}")
    assert not faults, "\n".join(faults)


@pytest.mark.integration
@pytest.mark.dist
def test_a_mixer_applies_the_matrices_of_each_kind():
    pairs = [pair for pair in CROSS if not isinstance(designed(*pair), str)]
    pairs = [pair for pair in pairs if designed(*pair).period and designed(*pair).mixing == "doubly-stochastic"]
    pairs = [pair for pair in pairs if designed(*pair).copies == 1 and designed(*pair).communicates]
    # A mixer takes a topology as it is, and other weights in a schedule.
    given = [TOPOLOGY_KINDS[pair[0]].value if pair[1] == "default" else designed(*pair) for pair in pairs]
    mixed = torch.tensor(run_ranks(mix_node_numbers, NODES, given), dtype=torch.float64).T
    for pair, values in zip(pairs, mixed, strict=True):
        np.testing.assert_allclose(values, product_of(designed(*pair)) @ np.arange(NODES), atol=1e-9, err_msg=str(pair))
