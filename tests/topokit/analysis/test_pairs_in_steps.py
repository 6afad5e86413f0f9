"""Tables, reports and plots count pairwise schedules in steps, and mark the rounds that are only a bound."""

import gc
import pickle
import tracemalloc
from math import ceil, exp

import numpy as np
import pytest
from matplotlib.legend import Legend

import topokit
from topokit import InputError, analyze, compare
from topokit.analysis.line_registry import key_metrics_as_text
from topokit.convergence import consensus
from topokit.convergence.pairwise import moments
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.network import Network
from topokit.skew import steady_distance


def test_a_table_shows_steps_and_its_rows_keep_rounds():
    columns = ["gap", "steps", "messages", "messages/node"]
    table = compare(["ring", "pairwise", "pairwise:rate=2"], 16, goal="agreement", columns=columns)
    headings, (ring, once, twice) = table.table()
    assert headings[1:3] == ["spectral gap", "steps to agree"]
    assert (ring[2:5], once[2:5], twice[2:5]) == ([133, 266, 2], [185, 183.5, 1], [93, 183.5, 2])
    assert 1 - twice[1] == pytest.approx((1 - once[1]) ** 2)
    assert "rate=2) needs the fewest steps" in table.answer
    row = table.rows[2]
    assert (row["rounds_to_agree"], row["steps_to_agree"], row["messages_per_node_and_round"]) == (1468, 93, 0.125)
    assert (row["gap_per_round"], row["gap_per_step"]) == (twice[1], twice[1])
    assert table.to_csv().splitlines()[0].endswith(",gap_per_step,steps_to_agree")


def test_beside_pairs_several_rounds_count_as_one_step():
    columns = ["gap", "worst", "simulated", "messages/node", "messages/step", "bytes/node"]
    options = {"goal": "agreement", "columns": columns, "message_bytes": 1000}
    by_round = compare("ring", 16, **options).rows[0]
    table = compare(["ring", "pairwise:rate=2"], 16, rounds_per_step=3, **options)
    assert table.answer.startswith("ring-16 needs the fewest steps")
    assert table.answer.endswith(": 45.")
    headings, (ring, pairs) = table.table()
    gap = pytest.approx(1 - (1 - by_round["gap_per_round"]) ** 3)
    assert dict(zip(headings, ring, strict=True)) == {
        "schedule": "ring-16",
        "spectral gap/step": gap,
        "steps": 45,
        "1000x, simulated (steps)": ceil(by_round["simulated_rounds"] / 3),
        "messages/node/step": 6,
        "bytes/node/step": 6000,
        "steps to agree": 45,
    }
    assert pairs[4:] == [2, 2000, 93]
    row = table.rows[0]
    assert (row["rounds_to_agree"], row["steps_to_agree"], row["gap_per_step"]) == (133, 45, gap)
    assert "3 rounds per step" in table.left_out[0]
    selected = compare(["ring", "pairwise"], 16, columns=headings)
    assert selected.table()[0] == [heading.replace("gap/step", "gap") for heading in headings]  # one round per step


def test_a_page_with_pairs_counts_several_rounds_as_one_step():
    cells = key_metrics_as_text(analyze("ring", 16, rounds_per_step=3), in_steps=True)
    assert cells["steps for 1000x less error, worst case"] == "45"


def test_without_pairs_headings_tell_rounds_from_steps():
    columns = ["rounds", "messages/node/round", "messages/step"]
    headings, (ring,) = compare("ring", 16, rounds_per_step=3, columns=columns).table()
    assert (headings[1:4], ring[1:4]) == (columns, [133, 2, 6])


def test_simulated_averagings_are_shown_in_steps():
    table = compare("pairwise", 8, columns=["simulated"])
    averagings = table.rows[0]["simulated_rounds"]
    assert averagings > 100
    assert table.table()[1][0][1] == ceil(averagings / 4)  # each of the 8 nodes takes part in one per step


def test_the_contraction_of_two_nodes_is_the_chance_of_no_averaging():
    schedule = topokit.design("pairwise", 2, graph="path", rate=0.1)
    contraction = compare([schedule], columns=["contraction"]).table()[1][0][1]
    assert contraction**2 == pytest.approx(exp(-0.1))


@pytest.mark.parametrize(("topology", "nodes"), [("pairwise", 100), ("pairwise:graph=star", 3000)])
def test_pairs_that_cannot_agree_in_a_simulation_are_not_simulated(topology, nodes, monkeypatch):
    monkeypatch.setattr(consensus, "_consensus_errors_by_round", None)
    assert compare(topology, nodes, columns=["simulated"]).rows[0]["simulated_rounds"] is None


def test_the_steady_distance_with_acid_frees_its_solvers():
    rule = topokit.design("pairwise", 24).rule
    steady_distance(AcidPairs(3, [(0, 1), (1, 2)], [1, 1], 0))  # imports are not measured
    gc.disable()
    tracemalloc.start()
    try:
        steady_distance(AcidPairs(rule.nodes, rule.edges.tolist(), rule.rates, 0))
        remaining_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    bytes_of_form = 8 * (2 * rule.nodes) ** 2
    assert remaining_bytes < 20 * bytes_of_form


def test_the_default_answer_counts_steps():
    assert compare(["ring", "pairwise:rate=2"], 16, columns=["spectral gap/step"]).answer.endswith("1000-fold: 93.")


def test_a_report_tells_rounds_from_steps():
    report = pickle.loads(pickle.dumps(analyze("pairwise", 4, label_counts=[[1, 9], [9, 1]] * 2)))
    lines = dict(report.lines())
    assert lines["step"].startswith("2 rounds")
    assert "the last 100 steps" in lines["effective neighbours"]
    assert "steady distance" in lines
    assert report.to_dict()["pairwise"]["steps"] == pytest.approx(22.83, abs=0.01)
    assert report.rounds_to_agree == 39


def test_costs_on_a_network_follow_the_rates():
    network = Network.uniform(6, "1Gbit/s")
    pairs = compare("pairwise", 6, network=network, message_bytes=1000, rounds_per_step=2).compared[0]
    assert (pairs.cells["messages_per_step"], pairs.cells["bytes_per_step"]) == pytest.approx((1, 1000))
    assert pairs.report.prediction.consensus.worst_rounds == pairs.report.rounds_to_agree
    assert pairs.report.steady_distance == topokit.steady_distance("pairwise", 6)


def test_only_bounds_are_marked(monkeypatch):
    monkeypatch.setattr(moments, "MAX_NODES", 0)
    table = compare(["random-matching", "ou-equidyn", "pairwise"], 8, goal="agreement", columns=["messages"])
    assert [line.count("at most") for line in str(table).splitlines()[2:]] == [0, 2, 2]
    assert "only an upper bound for ou-equidyn-8 and pairwise-8" in table.answer
    assert "at most" not in table.to_csv()
    assert "needs at most" in str(analyze("ou-equidyn", 6, goal="agreement"))


def test_a_close_bound_shows_three_digits(monkeypatch):
    monkeypatch.setattr(moments, "MAX_NODES", 0)
    assert str(compare("pairwise", 64, columns=["steps"])).endswith("about 2870")


def test_acid_adds_a_row_for_each_pairwise_schedule():
    table = compare(["ring", "pairwise"], 16, acid=True, columns=["steps"])
    assert [row[:2] for row in table.table()[1]] == [
        ["ring-16", 133],
        ["pairwise-16", 185],
        ["pairwise-16, A²CiD²", 74],
    ]
    assert "Poisson clocks" in table.left_out[0]
    with pytest.raises(InputError, match="needs a pairwise schedule"):
        compare("ring", 4, acid=True)


@pytest.mark.integration
def test_plots_count_steps():
    (axes,) = topokit.plot_consensus("pairwise", 16, rounds=100, acid=True).axes
    ends = {line.get_label(): line.get_ydata()[-1] for line in axes.lines}
    assert ends["pairwise-16, A²CiD²"] < 1e-3 < ends["pairwise-16"] < 0.03
    assert axes.get_xlabel() == "step (pairs on Poisson clocks)"
    [legend] = set(axes.figure.findobj(Legend))
    assert "pairwise-16 on ring, A²CiD²" in [text.get_text() for text in legend.get_texts()]
    (axes,) = topokit.plot_sweep(compare("pairwise", [8, 16], goal="agreement")).axes
    assert axes.lines[0].get_ydata()[-1] == 185


def test_the_contraction_beside_pairs_is_that_of_a_step():
    table = compare(["ring", "pairwise"], 12, rounds_per_step=3)
    (column,) = (column for column in table.columns if column.key == "contraction")
    slem_of_ring = (1 + 3**0.5) / 3  # 2 cos(2 pi / 12) is the root of 3
    assert table.heading(column) == "contraction/step"
    assert table.shown(table.compared[0], column) == pytest.approx(slem_of_ring**3)
    assert table.rows[0]["contraction"] == pytest.approx(slem_of_ring)


def test_the_contraction_of_a_step_is_not_the_root_of_a_rounding_error():
    ring = np.roll(np.eye(8), 1, 0) + np.roll(np.eye(8), -1, 0)
    laplacian = 2 * np.eye(8) - ring
    exact = [np.eye(8) - laplacian / (2 - 2 * np.cos(np.pi * k / 4)) for k in range(1, 5)]  # one eigenvalue a round
    table = compare([topokit.as_schedule(exact), topokit.design("pairwise", 8)], columns=["contraction"])
    (column,) = (column for column in table.columns if column.key == "contraction")
    (row,) = (row for row in table.compared if row.report and row.report.period == 4)
    assert table.shown(row, column) == 0
