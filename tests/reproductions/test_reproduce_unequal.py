"""The loss of a split batch with local steps in docs/unequal.md."""

from pathlib import Path

import pytest
import reproduce_unequal as unequal

pytestmark = pytest.mark.integration

PAGE = Path(__file__).parents[2] / "docs" / "unequal.md"


def test_the_page_names_the_highest_loss_of_the_stored_runs():
    highest = max(unequal.excess(unequal.stored(unequal.RESULTS).__getitem__, *row) for row in unequal.ROWS)
    page = " ".join(PAGE.read_text(encoding="utf-8").split())
    assert f"{highest:.1f} %" in page
    assert "make reproduce NAME=unequal" in page


@pytest.mark.parametrize("chosen", [False, True])
def test_the_page_names_the_highest_loss_of_short_rounds(chosen):
    loss = unequal.stored(unequal.RESULTS).__getitem__
    highest = max(unequal.excess(loss, *row, seeds=[0]) for row in unequal.SHORT_ROUNDS if row[-1] == chosen)
    assert f"{highest:.1f} %" in PAGE.read_text(encoding="utf-8")


@pytest.mark.slow
def test_a_short_split_run_learns_as_one_machine_does(tmp_path, monkeypatch):
    (tmp_path / "text.txt").write_text("all nodes send one message to one peer. " * 500)
    monkeypatch.setattr(unequal.Pretraining, "steps", 30)
    monkeypatch.setattr(unequal.Pretraining, "held_out", 50)
    alone = unequal.Run("pre-training", 6e-3, 0)
    untrained = unequal.Learner(alone, tmp_path).loss()
    for run in (alone, alone._replace(speeds="1:0.5:0.15", every=5, chosen=True)):
        assert unequal.perform(run, tmp_path) < untrained / 2
