"""The experiment on the loss of a split batch with local steps, at a small size."""

import pytest
import reproduce_unequal as unequal

pytestmark = pytest.mark.integration


@pytest.mark.slow
def test_a_short_split_run_learns_as_one_machine_does(tmp_path, monkeypatch):
    (tmp_path / "text.txt").write_text("all nodes send one message to one peer. " * 500)
    monkeypatch.setattr(unequal.Pretraining, "steps", 30)
    monkeypatch.setattr(unequal.Pretraining, "held_out", 50)
    alone = unequal.Run("pre-training", 6e-3, 0)
    untrained = unequal.Learner(alone, tmp_path).loss()
    for run in (alone, alone._replace(speeds="1:0.5:0.15", every=5, chosen=True)):
        assert unequal.perform(run, tmp_path) < untrained / 2
