"""Reading a run's folder."""

import json

import pytest

import topokit
from topokit import design
from topokit.errors import InputError
from topokit_trainer.runner.config.kept import KeptChoices
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.stored_run import StoredRun
from topokit_trainer.runner.folder.writer import RunFolder

RING = design("ring", 3)


def write(file, content):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(content, indent=1))


def begin_run(folder, **settings):
    RunFolder(folder).open(TrainConfig(out=folder, **settings), RING, 0, "loop", {})
    return StoredRun(folder)


def test_nothing_is_resumed_without_a_folder_or_with_overwrite(tmp_path):
    assert StoredRun.to_resume(None, False) is None
    assert StoredRun.to_resume(tmp_path, True) is None
    assert StoredRun.to_resume(tmp_path, False) == StoredRun(tmp_path)


def test_a_missing_folder_is_empty(tmp_path):
    stored = StoredRun(tmp_path / "missing")
    assert not any([stored.has_settings, stored.has_metrics, stored.has_progress, stored.has_node_states])
    assert stored.settings() == stored.salvaged_settings() == stored.method() == stored.identity() == {}
    assert stored.metrics() == stored.checkpoints() == stored.runs_in_subfolders() == []
    assert stored.schedule() is None
    assert stored.kept_choices() == KeptChoices()


def test_a_new_folder_records_its_version(tmp_path):
    stored = begin_run(tmp_path)
    assert stored.settings()["topokit_version"] == topokit.__version__
    assert stored.schedule() == RING


def test_damaged_settings_still_have_their_intact_lines(tmp_path):
    (tmp_path / "config.json").write_text('{\n "steps": 5,\n "warm')
    stored = StoredRun(tmp_path)
    assert (stored.salvaged_settings(), stored.settings_or_empty()) == ({"steps": 5}, {})
    with pytest.raises(InputError, match="is not JSON"):
        stored.settings()


def test_truncated_metrics_and_unfinished_checkpoints_are_skipped(tmp_path):
    (tmp_path / "metrics.jsonl").write_text('{"step": 0}\n{"ste')
    for name in ("step-00000002", "step-00000001", ".step-00000003.tmp"):
        write(tmp_path / "checkpoints" / name / "run.json", {"saved in": name})
    stored = StoredRun(tmp_path)
    assert stored.metrics() == [{"step": 0}]
    assert [folder.name for folder in stored.checkpoints()] == ["step-00000001", "step-00000002"]
    assert stored.newest_header() == {"saved in": "step-00000002"}
