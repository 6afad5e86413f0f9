"""Tables, reports and plots count pairwise schedules in steps, and mark the rounds that are only a bound."""

import pickle

import pytest

import topokit
from topokit import InputError, analyze, compare
from topokit.convergence.pairwise import moments
from topokit.network import Network


def test_a_table_shows_steps_and_its_rows_keep_rounds():
    columns = ["gap", "steps", "messages", "messages/node"]
    table = compare(["ring", "pairwise", "pairwise:rate=2"], 16, goal="agreement", columns=columns)
    headings, (ring, once, twice) = table.table()
    assert headings[1:3] == ["gap/step", "steps to agree"]
    assert (ring[2:5], once[2:5], twice[2:5]) == ([133, 266, 2], [184, 183.5, 1], [92, 183.5, 2])
    assert 1 - twice[1] == pytest.approx((1 - once[1]) ** 2)
    assert "rate=2) needs the fewest steps" in table.answer
    row = table.rows[2]
    assert (row["rounds_to_agree"], row["steps_to_agree"], row["messages_per_node_and_round"]) == (1468, 92, 0.125)
    assert (row["gap_per_round"], row["gap_per_step"]) == pytest.approx((0.002382, twice[1]), rel=1e-3)
    assert table.to_csv().splitlines()[0].endswith(",gap_per_step,steps_to_agree")


def test_the_largest_gap_is_that_of_a_step():
    assert compare(["ring", "pairwise:rate=2"], 16, columns=["gap/step"]).answer.startswith("pairwise-16 has")


def test_a_report_tells_rounds_from_steps():
    report = pickle.loads(pickle.dumps(analyze("pairwise", 4, label_counts=[[1, 9], [9, 1]] * 2)))
    lines = dict(report.lines())
    assert lines["step"].startswith("2 rounds")
    assert "the last 100 steps" in lines["effective neighbours"]
    assert "steady distance" in lines
    assert report.to_dict()["pairwise"]["steps"] == report.rounds_to_agree / 2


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
        ["pairwise-16", 184],
        ["pairwise-16, A²CiD²", 72],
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
    (axes,) = topokit.plot_sweep(compare("pairwise", [8, 16], goal="agreement")).axes
    assert axes.lines[0].get_ydata()[-1] == 184
