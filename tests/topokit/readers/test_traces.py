"""Links that change by round: their weights, their clocks, and files that are wrong."""

from collections import Counter
from random import Random

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import InputError, as_schedule

PAIRS = [nx.Graph(["ab", "cd"]), nx.Graph(["bc", "ad"])]


@pytest.fixture
def read(tmp_path):
    def read_text(text, **options):
        (tmp_path / "trace.csv").write_text(text)
        return as_schedule(tmp_path / "trace.csv", **options)

    return read_text


@pytest.mark.parametrize(
    ("rule", "denominator"),
    [
        ("metropolis", lambda degree, i, j: 1 + max(degree[i], degree[j])),
        ("metropolis-boyd", lambda degree, i, j: max(degree[i], degree[j])),
        ("max-degree", lambda degree, *_: max(degree)),
        ("max-degree-plus-one", lambda degree, *_: 1 + max(degree)),
        ("balanced", lambda degree, *_: 1 + max(degree)),
        ("neighbour-mean", lambda degree, i, _: 1 + degree[i]),
    ],
)
def test_each_round_has_the_weights_of_its_own_degrees(rule, denominator, monkeypatch):
    monkeypatch.setattr("topokit.weights.by_round.ROUNDS_PER_BATCH", 5)
    graphs = [nx.gnm_random_graph(7, edges, seed=edges) for edges in range(12)]
    for graph, W in zip(graphs, as_schedule(graphs, weights=rule).rounds, strict=True):
        expected = np.zeros((7, 7))
        for i, j in graph.to_directed().edges:
            expected[i, j] = 1 / denominator([graph.degree[node] for node in range(7)], i, j)
        np.testing.assert_allclose(W.to_dense(), expected + np.diag(1 - expected.sum(axis=1)), atol=1e-15)


@pytest.mark.parametrize(
    ("column", "early", "late"),
    [
        ("Round", "1.0", "2"),
        ("t", "9", "10"),
        ("time", "9:59", "10:00:00"),
        ("timestamp", "1700000000000000001", "1700000000000000002"),
        ("date", "2024-01-31T10:00+02:00", "2024-01-31 09:00Z"),
    ],
)
def test_rows_are_ordered_by_their_time_and_nodes_keep_their_names(read, column, early, late):
    schedule = read(f"{column},from,to\n{late},a,b\n{early},b,c\n{late},c,d\n{early},a,d\n")
    assert schedule == as_schedule(as_schedule(PAIRS).rounds[::-1])
    assert schedule.labels == tuple("abcd")


def test_a_trace_that_numpy_saved_keeps_its_header_and_its_numbers(tmp_path):
    np.savetxt(tmp_path / "trace.txt", [[0, 3, 2], [0, 0, 1], [1, 1, 2], [1, 0, 3]], header="round i j")
    schedule = as_schedule(tmp_path / "trace.txt")
    assert (schedule, schedule.labels) == (as_schedule(PAIRS), None)


def test_the_weights_of_a_trace_are_used_ignored_with_a_warning_or_optimised(read):
    text = "round,source,target,weight\n0,a,b,1/4\n1,b,c,0.5\n2,a,b,1/8"
    assert [W.to_dense()[0, 1] for W in read(text, weights="given").rounds] == [1 / 4, 0, 1 / 8]
    with pytest.warns(UserWarning, match="ignored"):
        default = read(text)
    assert read(text, weights="fmmc").claims.period_contraction < default.claims.period_contraction
    with pytest.raises(InputError, match="need one fixed graph"):
        read(text, weights="laplacian")


def test_single_metrics_read_graphs_and_adjacency_matrices():
    assert topokit.prove_exact_averaging(PAIRS)
    assert (topokit.worst_case_rounds(PAIRS), topokit.analyze(PAIRS).period) == (2, 2)
    assert topokit.slem(nx.to_numpy_array(nx.cycle_graph(4))) == pytest.approx(1 / 3)


def test_connected_graphs_are_compared_with_each_other_and_give_their_size():
    table = topokit.compare(["ring", nx.path_graph(5), nx.star_graph(4)], columns=["gap"])
    assert [row.name for row in table.compared] == ["ring-5", "graph-5 (item 2)", "graph-5 (item 3)"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("round,source,target\n0,a,b\n0.5,b,c", "line 3: the round '0.5' is not a whole number"),
        ("round,source,target\n0,a,b\n1,b", "line 3: an edge needs"),
        ("round,source,target\n0,a,b\n1,c,d", "a cannot reach c"),
        ("round,source,target\n0,a,b\n1e12,b,c", "limited to 200,000 rounds"),
        ("round,source,target\n0,a,a\n1,b,b", "a cannot reach b"),
        ("time,source,target\n01/02/2024,a,b", "line 2: the time '01/02/2024'"),
        ("start,end,source,target\n0,2,a,b\n1,5,b,c", "--round-length 1s gives 5 rounds"),
        ("s,t,w\n0,1,2\n1,2,1\n2,3,1\n3,0,2", "name the two node columns"),
        ("0 0 1\n0 2 3\n1 1 2\n1 3 0", "a column may hold times"),
    ],
)
def test_a_wrong_trace_is_refused_with_its_cause(read, text, message):
    with pytest.raises(InputError, match=message):
        read(text)


@pytest.mark.filterwarnings("ignore::topokit.errors.EdgeWeightsWarning")
@pytest.mark.parametrize("cases", [100, pytest.param(6000, marks=pytest.mark.slow)])
def test_damaged_files_are_read_or_refused_in_one_line(read, cases):
    random = Random(0)
    samples = [
        "round,source,target,weight\n0,a,b,0.5\n2,b,c,1/4\n3,,\n",
        "sender;receiver;time\n0;1;9:30\n1;2;2024-01-31\n2;0;7\n",
        "0 1 3\n1 2 1\n2 3 2\n0 3 1\n",
        "0,1,0\n1,0,0\n0,0,0\n0,0,0\n0,0,1\n0,1,0\n",
        ",u,v,t\nu,0,1,1\nv,1,0,0\nt,1,0,0\n",
    ]
    pieces = ["", *'01,;\n "-/{#', "nan", "1e400", "9" * 400, "round,", "source", "[["]
    outcomes = Counter()
    for _ in range(cases):
        text = random.choice(samples)
        for _ in range(random.randint(1, 2)):
            at = random.randrange(len(text) + 1)
            text = text[:at] + random.choice(pieces) + text[at + random.choice([0, 0, 1, 1, 6, 99]) :]
        options = random.choice([{}, {}, {"weights": "given"}, {"weights": "metropolis"}, {"directed": True}])
        try:
            schedule = read(text, **options)
        except InputError as error:
            outcomes["several lines" if "\n" in str(error) else "refused"] += 1
        else:
            assert topokit.Schedule.loads(schedule.dumps()) == schedule
            outcomes["read"] += 1
    assert set(outcomes) == {"read", "refused"}


def test_a_column_of_times_that_holds_none_needs_another_role(read):
    delays = "source,target,time\na,b,5ms\nb,c,2ms"
    with pytest.raises(InputError, match="--header source,target,- "):
        read(delays)
    assert read(delays, header="source,target,-") == as_schedule(nx.path_graph(3))
    with pytest.raises(InputError, match="line 3"):  # one mistake in a trace does not make it one graph
        read(delays.replace("5ms", "5"), weights="metropolis")


@pytest.mark.parametrize(("last", "weights"), [(0.25, [0.25, 0.5]), (0.1, [None, None])])
def test_merged_rounds_keep_weights_that_do_not_change(tmp_path, last, weights):
    (tmp_path / "trace.csv").write_text(f"source,target,weight,step\na,b,0.25,0\nb,c,0.5,1\nb,a,{last},2")
    assert [weight for *_, weight in topokit.read_graph(tmp_path / "trace.csv").edges(data="weight")] == weights


def test_unusual_weights_are_not_read_as_the_names_of_nodes(read):
    assert read("1.5,-0.5\n-0.5,1.5").round(0).to_dense()[0, 1] == -0.5
    assert read("-1,0\n0,1").nodes == 3
    with pytest.raises(InputError, match="no row of numbers"):
        read("75%,25%\n25%,75%")


def test_a_binary_matrix_is_a_graph_unless_its_weights_are_given():
    assert not topokit.prove_exact_averaging(np.ones((4, 4)))
    swap = [[0, 1], [1, 0]]
    assert topokit.spectral_gap(swap, weights="given") == 0
    assert topokit.spectral_gap(swap) == 1


def test_errors_about_one_way_links(read):
    with pytest.raises(InputError, match="only an edge list can be read as undirected"):
        read("0,1,0\n0,0,1\n1,0,0", directed=False)
    with pytest.raises(InputError, match=r"the edge 1 -> 2 lies on no cycle.* such as 2 -> 1"):
        read("sender,receiver\n1,2\n2,3\n3,2")


def test_a_long_trace_with_names_is_proved_only_once(monkeypatch):
    schedule = as_schedule([nx.path_graph("abc")] * 70)
    monkeypatch.setattr(
        "topokit.analysis.period_rates.prove_exact_averaging", lambda *_, **__: pytest.fail("proved again")
    )
    assert topokit.analyze(schedule).exact_averaging.labels == tuple("abc")


def test_compare_notes_that_a_list_of_graphs_is_one_sequence():
    assert "sequence of 2 graphs" in str(topokit.compare(PAIRS, columns=["gap"]))
