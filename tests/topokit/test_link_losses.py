"""Each link's own loss rate: the draws, the expected error, the schedule file, and the forms of the input."""

import json
from itertools import combinations, islice, product

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import topokit
from topokit import InputError, Schedule, ScheduleError, analyze, design, with_failures
from topokit.analysis.sentences import answer
from topokit.convergence import failing_round, failures
from topokit.errors import InputWarning
from topokit.kinds.failing import LinkLosses, describe_failures
from topokit.network.losses import read_losses

RATES = {("b", "a"): 0.07, ("a", "c"): 0.5, ("c", "b"): 0.0, ("c", "d"): 0.25}
GRAPH = nx.Graph(list(RATES))
CLEAN = "source,target,loss\nb,a,0.07\na,c,0.5\nc,b,0\nc,d,0.25\n"


def random_losses(nodes, most=0.6):
    upper = np.triu(np.random.default_rng(0).uniform(0, most, (nodes, nodes)), 1)
    return upper + upper.T


def thinned(W, works):
    left = W * works * (1 - np.eye(len(W)))
    return left + np.eye(len(W)) * (1 - left.sum(axis=-1, keepdims=True))


def rates_by_name(schedule):
    stored = json.loads(schedule.dumps())["link_failures"]
    rows = zip(stored["source"], stored["target"], stored["loss"], strict=True)
    return {frozenset((schedule.labels[u], schedule.labels[v])): loss for u, v, loss in rows}


@pytest.mark.parametrize("name", ["torus", "one-peer-exponential", "random-matching", "matcha"])
def test_rounds_follow_the_specification_after_saving(name, tmp_path):
    base = design(name, 9, **({"graph": "torus"} if name == "matcha" else {}))
    loss = random_losses(9)
    with_failures(base, link_failures=loss, seed=7).save(tmp_path / "s.npz")
    failing = Schedule.loads(Schedule.load(tmp_path / "s.npz").dumps())
    for t in range(6):
        W = base.round(t).to_dense()
        words = iter(np.random.Philox(key=[7, t], counter=[0, 1, 0, 0]).random_raw(50).tolist()[9:])
        works = np.zeros_like(W)
        for u, v in combinations(range(9), 2):
            if W[u, v] or W[v, u]:
                works[u, v] = works[v, u] = next(words) >= int(loss[u, v] * 2**64)
        assert failing.round(t).to_dense() == pytest.approx(thinned(W, works))


def test_equal_rates_per_link_match_a_single_failure_rate():
    assert with_failures("ring", 6, link_failures=np.full((6, 6), 0.3)) == with_failures("ring", 6, link_failures=0.3)
    table = topokit.compare("one-peer-exponential", 6, link_failures=[0, np.zeros((6, 6))])
    assert table.rows[0] | {"link_failures": "own rates"} == table.rows[1]


@pytest.mark.parametrize(("q", "dense_rows"), [(0, 10), (0.2, 10), (0.2, 0)])
def test_second_moments_equal_the_sum_over_all_outcomes(q, dense_rows, monkeypatch):
    monkeypatch.setattr(failing_round, "MAX_DENSE_ROWS", dense_rows)
    W = np.array([[0.5, 0.7, 0, -0.2], [0.1, 0.6, 0.3, 0], [0, 0, 0.6, 0.4], [0.5, 0, 0.25, 0.25]])
    loss = random_losses(4)
    X = np.cov(np.random.default_rng(0).standard_normal((4, 6)))
    forward, backward = np.zeros((2, 4, 4))
    for outcome in product([0, 1], repeat=8):
        chance = np.abs(np.array(outcome) - [q, q, q, q, *loss[[0, 1, 2, 3], [1, 2, 3, 0]]]).prod()
        links = np.roll(np.diag(outcome[4:]), 1, axis=1)
        V = thinned(W, (links + links.T) * np.outer(outcome[:4], outcome[:4]))
        forward += chance * V @ X @ V.T
        backward += chance * V.T @ X @ V
    rule = with_failures(Schedule.cyclic([W], mixing="row-stochastic"), link_failures=loss, node_failures=q).rule
    assert failing_round.FailingRound(rule, 0).forward(X) == pytest.approx(forward)
    assert failing_round.FailingRound(rule, 0).backward(X) == pytest.approx(backward)


def test_the_expected_error_agrees_with_a_simulation():
    base, loss, runs = design("base-2", 6), random_losses(6), 4000
    random, P = np.random.default_rng(1), np.eye(6)
    for t in range(7):
        works = np.triu(random.random((runs, 6, 6)) >= loss, 1)
        P = thinned(base.round(t).to_dense(), works | works.swapaxes(1, 2)) @ P
    errors = ((P - 1 / 6) ** 2).sum(axis=(1, 2)) / 5
    *_, (exact, _) = islice(failures.expected_errors(with_failures(base, link_failures=loss).rule), 7)
    assert abs(errors.mean() - exact) < 4 * errors.std() / runs**0.5


@pytest.mark.parametrize("followed", [100, 10_000])
def test_weights_that_converge_at_the_mean_rate_can_diverge(followed, monkeypatch):
    monkeypatch.setattr(failures, "max_exactly_computed_rounds", lambda _: followed)
    # The negative link between 0 and 1 never fails, but those through node 2, which outweigh it, often do.
    W = np.array([[0.7, -0.15, 0.45], [-0.15, 0.7, 0.45], [0.45, 0.45, 0.1]])
    loss = np.array([[0, 0, 0.45], [0, 0, 0.45], [0.45, 0.45, 0]])
    assert np.linalg.eigvalsh(thinned(W, 1 - loss))[-1] > 1.05
    assert " diverges: " in answer(analyze(with_failures(W, link_failures=loss)))
    assert analyze(with_failures(W, link_failures=0.3)).failures.rounds < 100


def test_a_report_has_the_rates():
    report = analyze(with_failures("path", 3, link_failures=[[0, 0.1, 1], [0.1, 0, 0.3], [1, 0.3, 0]]))
    stored = json.loads(json.dumps(report.to_dict()))["failures"]["link_failures"]
    assert stored == {"source": [0, 1], "target": [1, 2], "loss": [0.1, 0.3]}
    assert report.name == "path-3 (links with loss rates of 10 to 30% fail)"


@pytest.mark.parametrize("other", [0.3, 1 - 0.7, 0.3001])
def test_rates_that_print_equally_are_not_shown_as_a_range(other):
    assert describe_failures(LinkLosses(3, [0, 1], [1, 2], [0.3, other]), 0) == "30% of the links"


@pytest.mark.parametrize(
    ("text", "header"),
    [
        (CLEAN, None),
        (CLEAN.partition("\n")[2], None),
        (CLEAN + "a,b,0.07\na,a,\nb,d,1\n", None),
        ("Measured in May\n\n" + CLEAN.replace(",", ";").replace(".", ","), None),
        ("Packet loss (%),RSSI,From,To\n7,-60,b,a\n50,-80,a,c\n0,-50,c,b\n25,-70,d,c\n", None),
        ("src\tdst\tloss_rate\nb\ta\t7%\na\tc\t50 %\nc\tb\t0\nc\td\t0.25\n", None),
        ("x,y,per\nb,a,7\na,c,50\nc,b,0\nc,d,25\n", "source,target,loss(%)"),
    ],
)
def test_tables_are_matched_by_the_names_of_the_nodes(text, header, tmp_path):
    (tmp_path / "losses.csv").write_text(text)
    losses = read_losses(tmp_path / "losses.csv", header) if header else tmp_path / "losses.csv"
    found = rates_by_name(with_failures(GRAPH, link_failures=losses))
    assert found == {frozenset(link): loss for link, loss in RATES.items()}


def test_one_file_can_hold_the_graph_and_its_rates(tmp_path):
    (file := tmp_path / "losses.csv").write_text(CLEAN)
    failing = with_failures(file, link_failures=file)
    assert rates_by_name(failing) == {frozenset(link): loss for link, loss in RATES.items()}
    assert with_failures(file) == failing


def test_frames_and_matrices_give_the_same_schedule():
    rows = pd.DataFrame([(*link, loss) for link, loss in RATES.items()], columns=["source", "target", "loss"])
    square = rows.pivot(index="source", columns="target", values="loss").reindex(index=[*"dcba"], columns=[*"abcd"])
    ordered = square.loc[[*"bacd"], [*"bacd"]].to_numpy()
    expected = {frozenset(link): loss for link, loss in RATES.items()}
    for losses in (rows, square):
        assert rates_by_name(with_failures(GRAPH, link_failures=losses)) == expected
    for losses in (ordered, ordered.tolist(), pd.DataFrame(ordered)):
        with pytest.warns(InputWarning, match="0 is b, 1 is a"):
            assert rates_by_name(with_failures(GRAPH, link_failures=losses)) == expected


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("c,d,0.25\n", "", "the link c - d has no loss rate"),
        ("c,d", "c,e", "no node is called e; the nodes are b, a, c and d"),
        ("0.25", "0.25\nd,c,0.3", "the link b - a loses every message in a direction, or the table has only its other"),
        ("0.25", "25", "line 5: the loss is '25'; expected 0 to 1, or a percentage"),
        ("0.25", "", "line 5: the loss is ''"),
        ("0.25", "0,25", "line 5 has 4 cells, but the header has 3"),
        ("0.25", "1", "the link c - d loses every message"),
        ("loss", "quality", "no column has the role loss"),
    ],
)
def test_unclear_tables_are_refused(old, new, message, tmp_path):
    (tmp_path / "losses.csv").write_text(CLEAN.replace(old, new))
    with pytest.raises(InputError, match=message):
        with_failures(GRAPH, link_failures=tmp_path / "losses.csv")


@pytest.mark.parametrize(
    ("name", "losses", "message"),
    [
        ("ring", np.zeros((3, 3)), r"4 x 4 numbers, got the shape \(3, 3\)"),
        ("ring", np.full((4, 4), 10), "the link 0 - 1 has the loss rate 10; expected 0 to 1"),
        ("ring", np.triu(np.full((4, 4), 0.1)), "the link 0 - 1 has two loss rates, 0.1 and 0"),
        ("random-matching", np.where(np.eye(4, k=1), 0.1, np.nan), "every pair of nodes needs a loss rate"),
    ],
)
def test_unclear_matrices_are_refused(name, losses, message):
    with pytest.raises(InputError, match=message):
        with_failures(name, 4, link_failures=losses)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"loss": [0.1, 1.0]}, r"link_failures: loss\[1\] should be less than 1"),
        ({"loss": [0.1]}, "one source and one target each"),
        ({"target": [1, 3]}, "nodes from 0 to 2"),
        ({"source": [0, 0]}, "the link 1 - 2 has no loss rate"),
    ],
)
def test_a_schedule_file_with_wrong_rates_is_refused(change, message):
    content = with_failures("path", 3, link_failures=random_losses(3)).content()
    content["link_failures"] |= change
    with pytest.raises(ScheduleError, match=message):
        Schedule.loads(json.dumps(content))
