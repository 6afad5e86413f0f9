"""Renumbering the nodes, repeating the period, and a trip through a file change only what the definitions allow."""

from functools import cache

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import Schedule, design
from topokit.analysis.line_registry import Column
from topokit.kinds import Cyclic, Matchings, Pairwise, Sampled, Teleport, Tree, Trees
from topokit.kinds.rounding import undo_rounding

from support.cases.every_kind import RULES
from support.cases.traces import FAMILIES, trace
from support.oracles.fraction_products import floats, renumbered
from support.oracles.long_products import modulus_per_round

pytestmark = pytest.mark.integration

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))]
NAMES = ("base-2", "de-bruijn", "null-cascade", "one-peer-exponential", "star")
CASES = (
    *RULES,
    *FAMILIES,
    *NAMES,
    "floats of a trace",
    "graphs",
    "neighbour mean",
    "identity",
    "links fail",
    "nodes fail",
)
# What depends only on the endless sequence of rounds, what also depends on the period, and what on drawn rounds.
OF_SEQUENCE = [
    "symmetric",
    "doubly_stochastic",
    "nonnegative",
    "connected",
    "worst_case_rounds",
    "fiedler_value",
    "perron",
    "effective_neighbours.value",
    "messages_to_shrink",
    "push_pull.pull_rounds",
    "push_pull.push_rounds",
]
OF_PERIOD = [
    "gap_per_round",
    "contraction",
    "slem",
    "beta",
    "mixing_time.value",
    "windows.contraction",
    "acid.chi1",
    "failures.rounds",
    "failures.drift",
]
OF_DRAWS = ["simulated_rounds", "messages_per_round", "in_degree.mean", "out_degree.max"]


def build(case, seed):
    nodes, length = 4 + seed % 4, (3, 1, 40)[seed % 3]
    if case == "pairwise" and seed:  # the stored example has a rate of 1e-39
        return design("pairwise", nodes)
    if case in RULES:
        return Schedule.of(RULES[case])
    if case in FAMILIES:
        return topokit.as_schedule(trace(case, nodes, length, seed))
    if case in NAMES:
        return design(case, 8 if case == "de-bruijn" else 5 + seed)
    graphs = [nx.path_graph(nodes), nx.empty_graph(nodes), nx.gnp_random_graph(nodes, 0.4, seed)]
    builders = {
        "floats of a trace": lambda: Schedule.cyclic(map(floats, trace("directed", nodes, length, seed))),
        "graphs": lambda: topokit.as_schedule(graphs),
        "neighbour mean": lambda: topokit.as_schedule(nx.compose_all(graphs), weights="neighbour-mean"),
        "identity": lambda: topokit.as_schedule(np.eye(nodes)),
        "links fail": lambda: topokit.with_failures(build("directed", seed), link_failures=0.2),
        "nodes fail": lambda: topokit.with_failures(build("symmetric", seed), node_failures=0.1),
    }
    return builders[case]()


@cache
def analysed(case, seed):
    schedule = build(case, seed)
    return schedule, topokit.analyze(schedule)


def with_rounds(rule, change):
    """The rule after a change of its stored rounds."""
    if rule.name == "failures":
        base = Schedule.of(with_rounds(rule.base, change))
        return topokit.with_failures(base, link_failures=rule.link_failures, node_failures=rule.node_failures).rule
    if isinstance(rule, Sampled):
        return Sampled(change(rule.rounds), rule.probabilities, rule.seed)
    if isinstance(rule, Teleport):
        return Teleport(rule.nodes, [change(team.rounds) for team in rule.teams], rule.seed)
    return Cyclic(change(rule.rounds), copies=rule.copies, mixing=rule.mixing)


def renumbered_rule(rule, seed):
    number = np.random.default_rng(seed).permutation(rule.nodes)
    if isinstance(rule, Pairwise):
        return Pairwise(rule.nodes, number[rule.edges], rule.rates, rule.seed)
    if isinstance(rule, Matchings):
        return Matchings(
            rule.nodes, [number[edges] for edges in rule.matchings], rule.probabilities, rule.weight, rule.seed
        )
    if isinstance(rule, Trees):
        parent = [*number.tolist(), -1]
        return Trees(
            [Tree(tree.share, tuple(parent[tree.parents[i]] for i in number.argsort())) for tree in rule.trees]
        )
    return with_rounds(rule, lambda rounds: renumbered(rounds, seed, rule.copies))


def assert_same(one, other, paths):
    for path in paths:
        read = Column(path, "", "").read
        assert read(other) == read(one) or read(other) == pytest.approx(read(one), rel=1e-7, abs=1e-12), path


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", [case for case in CASES if "drawn" not in case])  # a sampler names no nodes
def test_metrics_are_invariant_under_renumbering_the_nodes(case, seed):
    schedule, report = analysed(case, seed)
    other = topokit.analyze(Schedule.of(renumbered_rule(schedule.rule, seed)))
    assert_same(report, other, OF_SEQUENCE + OF_PERIOD)
    assert bool(other.exact_averaging) == bool(report.exact_averaging)
    assert np.abs(other.eigenvalues or ()) == pytest.approx(np.abs(report.eigenvalues or ()), abs=1e-12)
    if case != "null-cascade":  # irrational weights are proved only in their circulant order
        assert_same(report, other, ["exact_after", "windows.rounds_to_exact"])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", [case for case in CASES if case not in RULES or RULES[case].name == "cyclic"])
def test_metrics_of_the_sequence_are_invariant_under_repeating_the_period(case, seed):
    schedule, report = analysed(case, seed)
    times = (30, 70, 2, 3, 7, 10)[seed]
    other = topokit.analyze(Schedule.of(with_rounds(schedule.rule, lambda rounds: rounds * times)))
    assert_same(report, other, [*OF_SEQUENCE, *OF_DRAWS, "exact_after", "failures.rounds"])
    if schedule.kind == "failures":
        assert other.gap_per_round == pytest.approx(report.gap_per_round, rel=0.25)  # it is measured over whole periods
    elif report.eigenvalues or report.gap_per_round == 1 or schedule.mixing != "doubly-stochastic":
        assert_same(report, other, ["gap_per_round"])
    else:
        # The norm of a power lies between the powers of the spectral radius and of the norm.
        radius = modulus_per_round([undo_rounding(W, schedule.mixing) for W in schedule.rounds], schedule.mixing)
        assert radius - 1e-9 <= 1 - other.gap_per_round <= report.contraction_per_round + 1e-9


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", CASES)
def test_metrics_are_unchanged_after_saving_and_loading(case, seed, tmp_path):
    schedule, report = analysed(case, seed)
    path = tmp_path / ("schedule.json", "schedule.npz", "schedule.json.gz")[seed % 3]
    schedule.save(path)
    # The note on how a graph was read does not describe the saved file, so that file's report omits it.
    notes = tuple(note for note in report.notes if not note.startswith("read as an undirected list of graphs"))
    assert str(topokit.analyze(path)) == str(report.having(notes=notes))
    if schedule.kind == "cyclic" and schedule.copies == 1:
        np.save(tmp_path / "weights.npy", [W.to_dense() for W in schedule.rounds])
        assert_same(report, topokit.analyze(tmp_path / "weights.npy"), OF_SEQUENCE + OF_PERIOD + OF_DRAWS)
