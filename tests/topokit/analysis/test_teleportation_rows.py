"""TELEPORTATION has the figures of the graph among its active models."""

import numpy as np
import pytest

import topokit
from topokit import InputError

FIVE_ON_A_RING = "teleportation:active=5,inner=ring"
COLUMNS = ["gap_per_round", "worst_case_rounds", "steady_distance"]


def test_its_row_has_the_figures_of_the_inner_graph():
    W = (np.eye(5) + np.roll(np.eye(5), 1, 0) + np.roll(np.eye(5), -1, 0)) / 3
    slem = np.sort(np.abs(np.linalg.eigvalsh(W)))[-2]
    expected = [1 - slem, np.ceil(np.log(1e-3) / np.log(slem)), topokit.steady_distance(W)]
    table = topokit.compare([FIVE_ON_A_RING], [8, 6000], columns=COLUMNS)
    for row in table.rows:
        assert [row[key] for key in COLUMNS] == pytest.approx(expected)
    assert any("among its active models" in note for note in table.left_out)
    assert topokit.spectral_gap(FIVE_ON_A_RING, 8) == pytest.approx(expected[0])
    assert topokit.steady_distance(FIVE_ON_A_RING, 8) == pytest.approx(expected[2])


@pytest.mark.parametrize("goal", ["agreement", "training"])
def test_it_is_not_ranked_against_graphs_of_all_nodes(goal):
    answer = topokit.compare([FIVE_ON_A_RING, "ring"], 12, goal=goal, columns=COLUMNS).answer
    assert answer.startswith("ring-12 ")
    assert "TELEPORTATION is not ranked" in answer


def test_empty_cells_have_a_reason():
    teams = topokit.compare(["teleportation:active=1,2"], 6, columns=COLUMNS)
    assert [teams.rows[0][key] for key in COLUMNS] == [None] * 3
    assert any("several teams" in note for note in teams.left_out)
    with pytest.raises(InputError, match="several teams"):
        topokit.spectral_gap("teleportation:active=1,2", 6)
    skewed = topokit.compare([FIVE_ON_A_RING], label_counts=np.eye(6, 3, dtype=int) + 1, columns=COLUMNS)
    assert skewed.rows[0]["steady_distance"] is None
    assert any("only without label counts" in note for note in skewed.left_out)
