"""The parts of a request for a design combine, and the command gives the same schedule as Python."""

import re
import warnings
from dataclasses import fields
from itertools import product
from pathlib import Path
from textwrap import indent

import networkx as nx
import numpy as np
import pytest

from topokit import InputError, Schedule, analyze, design, recommend
from topokit.network import Network
from topokit.request import Request, answer, candidate_sources, on_links, refusals
from topokit.skew import steady_distance

from support.commands.quick_commands import solve_matcha_once

NAMES = list("abcdefghijkl")
SENSORS = nx.relabel_nodes(nx.frucht_graph(), dict(enumerate(NAMES)))
SENSORS.add_edge("a", "e")
COUNTS = {name: [9, 1] if name < "g" else [1, 9] for name in reversed(NAMES)}
GRID = nx.convert_node_labels_to_integers(nx.grid_2d_graph(3, 4))

# Each part of a request: its words in the command, and its arguments in Python.
WHERE = {"nodes": ("-n 12", (12,)), "file": ("links.csv", ("links.csv",)), "named": ("grid -n 12", ("grid", 12))}
LIMITS = {
    "unlimited": ("", {}),
    "one peer": ("--max-degree 1", {"max_degree": 1}),
    "undirected": ("--max-degree 2 --undirected", {"max_degree": 2, "undirected": True}),
}
KNOWN = {
    "nothing": ("", {}),
    "labels": ("--label-counts counts.csv", {"label_counts": COUNTS}),
    "failures": ("--link-failures 0.1", {"link_failures": 0.1}),
    "both": ("--label-counts counts.csv --link-failures 0.1", {"label_counts": COUNTS, "link_failures": 0.1}),
    "network": (
        "--bandwidth 1Gbit/s --model-size 1MB",
        {"network": Network.uniform(12, "1Gbit/s"), "message_bytes": "1MB"},
    ),
}
LEFT_OUT = {("training", "network"), ("agreement", "both")}  # see test_design_on_network.py; the second adds nothing
CROSSED = [case for case in product(WHERE, ("agreement", "training"), LIMITS, KNOWN) if case[1::2] not in LEFT_OUT]
QUICK = [("named", "agreement", "one peer", "labels"), ("named", "training", "undirected", "nothing")]


@pytest.fixture(autouse=True)
def files(run, short_searches, monkeypatch):
    solve_matcha_once(monkeypatch)
    Path("links.csv").write_text("source,target\n" + "".join(f"{u},{v}\n" for u, v in SENSORS.edges))
    Path("counts.csv").write_text("node,cats,dogs\n" + "".join(f"{name},{a},{b}\n" for name, (a, b) in COUNTS.items()))


def saved(run, words):
    outcome = run("design", *words.split(), "-o", "saved.json")
    assert outcome.status == 0, outcome.stderr
    return Schedule.load("saved.json")


def edges_of_trees(trees):
    used = np.zeros((12, 12), dtype=bool)
    for tree in trees:
        for node, parent in enumerate(tree.parents):
            if parent >= 0:
                used[node, parent] = used[parent, node] = True
    return used


def require_fit(schedule, graph, max_degree=11, undirected=False):
    """Check the links, the limits and the convergence on nothing but the dense matrices."""
    names = schedule.labels if graph is SENSORS else range(12)
    allowed = nx.to_numpy_array(graph, nodelist=names) > 0
    rounds = [schedule.round(t).to_dense() for t in range(schedule.period or 30)]
    for W in rounds:
        used = (W != 0) & ~np.eye(12, dtype=bool)
        if schedule.trees is not None:  # their matrix is the mean, but their messages follow the trees' edges
            used = edges_of_trees(schedule.trees)
        assert not (used & ~allowed).any()
        assert max(used.sum(axis=0).max(), used.sum(axis=1).max()) <= max_degree
        assert np.allclose([W.sum(axis=0), W.sum(axis=1)], 1)
        assert np.allclose(W, W.T) or not undirected
    period = np.linalg.multi_dot([np.eye(12), *reversed(rounds)])
    assert np.abs(np.linalg.eigvals(period - 1 / 12)).max() < 0.999


@pytest.mark.parametrize(
    ("where", "goal", "limits", "known"),
    [pytest.param(*case, marks=[] if case in QUICK else [pytest.mark.integration]) for case in CROSSED],
)
def test_design_options_can_be_combined(run, where, goal, limits, known):
    schedule = saved(run, f"{WHERE[where][0]} --for {goal} {LIMITS[limits][0]} {KNOWN[known][0]}")
    graph = {"nodes": nx.complete_graph(12), "file": SENSORS, "named": GRID}[where]
    require_fit(schedule, graph, **LIMITS[limits][1])
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        ranking = recommend(*WHERE[where][1], goal=goal, **LIMITS[limits][1], **KNOWN[known][1])
    has_counts = "label_counts" in KNOWN[known][1]
    assert len(warned) == (goal == "agreement" and has_counts)
    assert all(each.filename == __file__ for each in warned)
    assert ranking.best.schedule.dumps() == schedule.dumps()


@pytest.mark.integration
def test_links_keep_their_default_weights_until_they_break_a_limit(run):
    plain = design("links.csv").dumps()
    assert saved(run, "links.csv").dumps() == saved(run, "links.csv --max-degree 4").dumps() == plain
    require_fit(saved(run, "links.csv --max-degree 3"), SENSORS, max_degree=3)


@pytest.mark.integration
@pytest.mark.parametrize(
    "graph",
    [SENSORS, nx.to_dict_of_lists(SENSORS), list(SENSORS.edges), nx.to_pandas_adjacency(SENSORS), design(SENSORS)],
)
def test_label_counts_follow_the_names_of_any_graph(graph):
    best = recommend(graph, label_counts=COUNTS, max_degree=1).best
    require_fit(best.schedule, SENSORS, max_degree=1)
    rows = [COUNTS[name] for name in best.schedule.labels]
    assert best.steady_distance == pytest.approx(steady_distance(best.schedule.rule, rows, memory=0.98))


@pytest.mark.integration
@pytest.mark.parametrize("as_text", [False, True])
def test_label_counts_and_loss_rates_follow_the_names_that_a_function_gives(as_text):
    Path("sites.py").write_text("import networkx\ndef path(nodes): return networkx.path_graph('gahbicjdkelf')")
    graph = nx.path_graph("gahbicjdkelf")
    rows = "".join(f"{u},{v},{k / 50}\n" for k, (u, v) in enumerate(graph.edges))
    Path("losses.csv").write_text("source,target,loss\n" + rows)
    known = {"label_counts": COUNTS, "link_failures": "losses.csv", "max_degree": 1, "time_limit": 1e-6}
    best = recommend("sites:path" if as_text else lambda nodes: graph, 12, **known).best
    assert best.schedule.labels == tuple(graph)
    assert best.steady_distance == pytest.approx(recommend(graph, **known).best.steady_distance)


@pytest.mark.integration
def test_learned_rounds_carry_the_names_of_the_label_counts():
    ranking = recommend(label_counts={name: COUNTS[name] for name in "gahb"}, max_degree=1)
    assert next(c for c in ranking.candidates if c.name == "learned-rounds").schedule.labels == tuple("gahb")


@pytest.mark.integration
@pytest.mark.parametrize(("name", "nodes"), [("complete", 5), ("de-bruijn", 16), ("wheel.csv", None)])
def test_the_goal_of_agreement_is_never_worse_than_the_default_weights(run, name, nodes):
    Path("wheel.csv").write_text("".join(f"{u},{v}\n" for u, v in nx.wheel_graph(7).edges))
    words = name if nodes is None else f"{name} -n {nodes}"
    plain, best = (analyze(saved(run, words + goal)) for goal in ("", " --for agreement"))
    assert best.worst_case_rounds <= plain.worst_case_rounds


def test_links_that_are_too_large_to_rank_keep_their_default_weights():
    assert not Request.of("ring", 5001, goal="agreement").form.ranks


def test_after_the_time_limit_the_simple_rules_are_not_tuned():
    ranking = recommend(SENSORS, goal="training", max_degree=1, time_limit=1e-6)
    assert [c.label for c in ranking.candidates if c.ranked] == ["edge-colouring peers=1 weight=0.5"]


@pytest.mark.integration
def test_the_ranking_for_training_counts_failures():
    # Two nodes agree whenever their link works, so only its failures keep them apart.
    assert recommend(2, goal="training").best.steady_distance == 0
    assert recommend(2, goal="training", link_failures=0.5).best.steady_distance > 0.05


def test_training_never_names_chebyshev():
    # On a complete graph, its only round is the mean, and would win the tie.
    assert recommend(nx.complete_graph(3), goal="training").best.name == "all-links"


@pytest.mark.integration
def test_the_links_need_their_own_loss_rates_and_no_others():
    path = nx.path_graph(4)
    losses = np.where(nx.to_numpy_array(path) > 0, np.add.outer(range(4), range(4)) / 100, np.nan)
    assert "loss rates of 1 to 5%" in recommend(nx.to_scipy_sparse_array(path), link_failures=losses).sentence()
    with pytest.raises(InputError, match="any two nodes may be linked: the link 0 - 2 has no loss rate"):
        recommend(4, goal="training", link_failures=losses)


def test_training_leaves_out_rounds_that_amplify_errors(run):
    laplacian = nx.laplacian_matrix(nx.cycle_graph(4)).toarray()
    rounds = [(np.eye(4) - laplacian / value).tolist() for value in (1, 2, 4)]
    Path("steep.py").write_text(f"import numpy\ndef exact(nodes): return list(numpy.array({rounds}))")
    assert run("design", "steep:exact", "-n", 4, "--fewest", "rounds").status == 0
    assert "single rounds amplify" in run("design", "steep:exact", "-n", 4, "--for", "training").stderr


def test_refusal_of_one_way_links_states_the_reason():
    chords = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)])
    assert recommend(chords).best.schedule.provenance["weights"] == "balanced"
    assert "links that go both ways" in recommend(chords, max_degree=1).sentence()


@pytest.mark.integration
def test_contributing_shows_how_to_add_a_source_and_a_refusal(monkeypatch):
    page = (Path(__file__).parents[2] / "topokit" / "request" / "README.md").read_text(encoding="utf-8")
    function, row, refusal = re.split(r"(?m)^# .*\n", page.split("```py\n")[1].split("```")[0])[1:]
    names = dict(vars(on_links))
    exec(f"{function}def _conflict_refusals(r):\n{indent(refusal, '    ')}", names)
    monkeypatch.setattr(on_links, "boyd", names["boyd"], raising=False)
    monkeypatch.setattr(
        candidate_sources,
        "SOURCES",
        (*candidate_sources.SOURCES, eval(row.removeprefix("SOURCES = "), vars(candidate_sources))[-1]),
    )
    monkeypatch.setattr(refusals, "_conflict_refusals", names["_conflict_refusals"])
    boyd = next(c for c in recommend(SENSORS, goal="training", max_degree=1).candidates if c.name == "boyd")
    assert (boyd.ranked, boyd.max_degree, boyd.schedule.labels) == (False, 4, tuple(NAMES))
    with pytest.raises(InputError, match=r"^pin: omit undirected$"):
        answer(Request.of("ring", 12, place=True, label_counts=COUNTS, pin=[1], undirected=True))


def test_refusals_name_only_options_that_exist():
    named = re.findall(r'(?:yield "|\{)([a-z_]+)["=}]', Path(refusals.__file__).read_text(encoding="utf-8"))
    assert set(named) - {part.name for part in fields(Request)} == {"graph", "plot", "where"}  # the last is a variable


def test_a_request_knows_its_search_and_its_facts():
    request = Request.of("grid", 9, weights="fmmc", place=True, time_limit=10, label_counts=np.eye(9))
    assert Request.of(6, learn=True, period=3).form.search == "sequence"
    assert request.facts() & {"learn", "pin", "place", "weights=fmmc"} == {"place", "weights=fmmc"}


@pytest.mark.parametrize(
    ("words", "arguments"),
    [
        ("--learn -n 6 --period auto", {"nodes": 6, "learn": True, "period": "auto"}),
        ("ring --place --label-counts counts.csv", {"what": "ring", "place": True, "label_counts": COUNTS}),
        ("ring -n 12 --keep ring.json", {"what": "ring", "nodes": 12, "keep": "ring.json"}),
        (
            "links.csv --weights fmmc --link-failures 0.2",
            {"what": "links.csv", "weights": "fmmc", "link_failures": 0.2},
        ),
    ],
)
def test_python_api_supports_the_other_design_requests(run, words, arguments):
    design("ring", 10).save("ring.json")
    assert answer(Request.of(**arguments)).schedule.content_hash == saved(run, words).content_hash


def test_refusals_name_flags_in_the_command_and_arguments_in_python(run):
    assert (
        "'--fewest': --for training already" in run("design", "-n", 8, "--for", "training", "--fewest", "rounds").stderr
    )
    with pytest.raises(InputError, match=r"^fewest: goal='training' already"):
        recommend(8, goal="training", fewest="rounds")


@pytest.mark.integration
def test_a_large_ring_gets_rounds_although_they_are_too_many_to_follow():
    # Alternating pairs on a ring multiply the slowest error by cos(2 pi / n) in each round.
    rounds = np.log(1000) / -np.log(np.cos(2 * np.pi / 1200))
    best = recommend("ring", nodes=1200, max_degree=1).best
    assert rounds <= best.rounds <= 2.01 * rounds
    assert "upper bound" in best.why
