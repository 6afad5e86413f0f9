"""Reading a run's folder, and the record of the version and the rules in it."""

import json

import pytest

import topokit
from topokit import design
from topokit.errors import InputError
from topokit_trainer.compat import stored_runs
from topokit_trainer.compat.stored_runs import CURRENT_RULES, RULES_FILE, RULES_KEY, VERSION_KEY, Rules
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.record.telemetry import RunFolder
from topokit_trainer.runner.stored_run import StoredRun, rules_of_run

RING = design("ring", 3)
UNRECORDED_SETTINGS = {"0.9": {}, "0.10": {"node": None}, "0.11": {"node": None, "rounds_per_step": 1}}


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
    assert stored.settings() == stored.salvaged_settings() == stored.method() == stored.data_fingerprint() == {}
    assert stored.metrics() == stored.checkpoints() == stored.runs_in_subfolders() == []
    assert stored.schedule() is None
    assert stored.rules() == CURRENT_RULES


def test_a_new_folder_records_its_version_and_rules(tmp_path):
    stored = begin_run(tmp_path)
    assert stored.settings()[VERSION_KEY] == topokit.__version__
    assert stored.settings()[RULES_KEY] == CURRENT_RULES.release
    assert stored.schedule() == RING


@pytest.mark.parametrize("release", UNRECORDED_SETTINGS)
def test_an_old_folder_keeps_its_rules_under_later_versions(tmp_path, monkeypatch, release):
    write(tmp_path / "config.json", UNRECORDED_SETTINGS[release])
    assert rules_of_run(tmp_path, False) == Rules(release)
    for version in ("0.11.0", "0.12.0", "0.12.0"):
        monkeypatch.setattr(stored_runs, "__version__", version)
        stored = begin_run(tmp_path)
        assert (stored.settings()[VERSION_KEY], stored.rules()) == (version, Rules(release))
    assert begin_run(tmp_path, overwrite=True).rules() == CURRENT_RULES


@pytest.mark.parametrize(
    ("header", "release"),
    [
        ({"progress": {}}, "0.10"),
        ({"progress": {"link_groups": 2}}, "0.10"),
        ({"progress": {"link_groups": None}}, "0.11"),
        ([], "0.11"),
    ],
)
def test_checkpoints_show_the_rules_if_a_release_has_rewritten_the_settings(tmp_path, header, release):
    write(tmp_path / "config.json", UNRECORDED_SETTINGS["0.11"])
    write(tmp_path / "checkpoints/step-00000001/run.json", header)
    assert StoredRun(tmp_path).rules() == Rules(release)


def test_the_rules_file_of_a_split_takes_precedence(tmp_path):
    stored = begin_run(tmp_path)
    (tmp_path / RULES_FILE).write_text("0.10")
    assert stored.rules() == Rules("0.10")


def test_a_new_seed_records_the_oldest_rules_of_its_row(tmp_path):
    for name, release in {"a-lr0.1-seed0": "0.10", "a-lr0.3-seed0": "0.11", "b-seed0": "0.9"}.items():
        write(tmp_path / name / "config.json", UNRECORDED_SETTINGS[release])
        write(tmp_path / name / "method.json", {})
    assert begin_run(tmp_path / "a-lr0.3-seed1").settings()[RULES_KEY] == "0.10"
    assert begin_run(tmp_path / "c-seed1").rules() == CURRENT_RULES


@pytest.mark.parametrize("release", UNRECORDED_SETTINGS)
def test_damaged_settings_still_show_the_rules(tmp_path, release):
    file = tmp_path / "config.json"
    write(file, UNRECORDED_SETTINGS[release] | {"steps": 5})
    file.write_text(file.read_text().removesuffix("}"))
    stored = StoredRun(tmp_path)
    assert stored.rules() == Rules(release)
    assert stored.settings_or_empty() == {}
    with pytest.raises(InputError, match="is not JSON"):
        stored.settings()


DAMAGES = {
    "deleted": lambda file: file.unlink(),
    "emptied": lambda file: file.write_text(""),
    "truncated": lambda file: file.write_text(file.read_text()[:100]),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize(("link_groups", "release"), [(None, "0.11"), (2, "0.10")])
def test_rules_that_were_guessed_without_the_settings_are_not_recorded(tmp_path, damage, link_groups, release):
    begin_run(tmp_path)
    write(tmp_path / "checkpoints/step-00000001/run.json", {"progress": {"link_groups": link_groups}})
    DAMAGES[damage](tmp_path / "config.json")
    stored = begin_run(tmp_path)
    assert RULES_KEY not in stored.settings()
    assert stored.rules() == Rules(release)  # as the checkpoint shows


def test_damaged_settings_keep_an_intact_record_of_the_rules(tmp_path):
    (tmp_path / "config.json").write_text(f'{{\n "{RULES_KEY}": "0.9",\n "warm')
    assert begin_run(tmp_path).settings()[RULES_KEY] == "0.9"


@pytest.mark.parametrize("damage", DAMAGES)
def test_the_rules_file_of_a_split_outlasts_the_settings(tmp_path, damage):
    stored = begin_run(tmp_path)
    (tmp_path / RULES_FILE).write_text("0.10")
    write(tmp_path / "checkpoints/step-00000001/run.json", {})
    DAMAGES[damage](tmp_path / "config.json")
    assert stored.rules() == Rules("0.10")
    assert begin_run(tmp_path).settings()[RULES_KEY] == "0.10"


def test_truncated_metrics_and_unfinished_checkpoints_are_skipped(tmp_path):
    (tmp_path / "metrics.jsonl").write_text('{"step": 0}\n{"ste')
    for name in ("step-00000002", "step-00000001", ".step-00000003.tmp"):
        write(tmp_path / "checkpoints" / name / "run.json", {"progress": {"data": {"saved in": name}}})
    stored = StoredRun(tmp_path)
    assert stored.metrics() == [{"step": 0}]
    assert [folder.name for folder in stored.checkpoints()] == ["step-00000001", "step-00000002"]
    assert stored.data_fingerprint() == {"saved in": "step-00000002"}
