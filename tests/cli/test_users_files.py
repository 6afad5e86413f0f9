"""Commands replace and delete only their own files, and those that the command line names."""

import json
import shutil
from pathlib import Path

import pytest

from topokit import design
from topokit.errors import InputError
from topokit_cli.commands.index import COMMANDS
from topokit_trainer import TrainConfig, Trainer, sweep, train

pytestmark = pytest.mark.integration

CONTENT = b'{"hidden_size": 768}\n'
NAMES_OF_A_RUN = [
    *("config.json", "identity.json", "run.toml", "schedule.json", "designed-schedule.json"),
    *("method.json", "search.json", "split.npz"),
    *("metrics.jsonl", "metrics.csv", "summary.json", "averaged-model.pt", "plot.png", "launcher.jsonl"),
    *("checkpoints/step-00000002/model.pt", "checkpoints/.git/HEAD", "marks/run.json", "ranks/rank-00000.jsonl"),
]
OTHER_NAMES = ["links.csv", "labels.csv", "race.toml", "race.pdf", "curves.png", "report.html", "plan.json"]
FOLDERS = [".", "sweep/ring-seed1", "search/together", "best-race", "race-runs/ring-seed0"]
TRAIN = "train ring -n 4 --problem quadratic --steps 2"
# Each command line, its exit status, and the files of the user that it names.
LINES = [
    ("design ring -n 4", 0, []),
    ("design ring -n 4 -o schedule.json", 0, ["schedule.json"]),
    ("design ring -n 4 --for training --max-degree 1 --time-limit 1 -o best.json", 1, []),
    ("analyze ring -n 4 --html report.html", 0, ["report.html"]),
    ("compare ring star -n 4 --plot curves.png", 0, ["curves.png"]),
    ("plot ring -n 4 -o plot.png", 0, ["plot.png"]),
    ("active-nodes ring -n 4 -T 10 -o plan.json", 0, ["plan.json"]),
    ("export ring -n 4 -o links.csv", 0, ["links.csv"]),
    ("plan -n 4 --model-size 1MB --step-time 1s --bandwidth 1Gbit/s -o config.json", 0, ["config.json"]),
    (TRAIN, 0, []),
    (f"{TRAIN} --out .", 1, []),
    (f"{TRAIN} --out . --overwrite", 1, []),
    (f"{TRAIN} --out . --overwrite --processes 2", 1, []),
    (f"{TRAIN} --out sweep --seed 0,1 --overwrite", 1, []),
    (f"{TRAIN} --out search --search-active --overwrite", 1, []),
    (f"{TRAIN} --out . --search-active", 1, []),
    ("train own-race/race.toml --out race-runs", 1, []),
    (f"{TRAIN} --out new", 0, []),
    ("compare-runs new --plot race.pdf", 0, ["race.pdf"]),
    ("lighthouse --invite 127.0.0.1 --invitation-file summary.json", 1, []),
    ("sites metrics.jsonl --save-links labels.csv", 1, []),
]
# `measure` needs a launcher, so its own tests check its default file.
NOT_RUN = {"list", "replay", "measure"}


def write_users_files(names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(CONTENT)


def changed(names):
    return [name for name in names if not Path(name).is_file() or Path(name).read_bytes() != CONTENT]


def test_every_command_changes_only_the_files_that_it_names(run):
    assert {line.split()[0] for line, _, _ in LINES} == COMMANDS.keys() - NOT_RUN
    names = [str(Path(folder, name)) for folder in FOLDERS for name in (*NAMES_OF_A_RUN, *OTHER_NAMES)]
    write_users_files(names)
    Path("own-race").mkdir()
    Path("own-race/race.toml").write_text('race = "own-race"\nschedule = "ring"\nnodes = 4\nsteps = 2\n')
    for line, status, named in LINES:
        outcome = run(*line.split())
        assert (line, outcome.status, changed(names)) == (line, status, named), outcome.stderr
        if status and line.startswith("train"):
            assert "holds no run, but it has config.json" in outcome.stderr
        write_users_files(named)


@pytest.mark.parametrize("name", NAMES_OF_A_RUN)
def test_each_name_of_a_run_makes_functions_refuse_the_folder(tmp_path, name):
    out = tmp_path / "ring-seed0"
    write_users_files([out / name])
    config = TrainConfig(problem="quadratic", steps=2, out=out, overwrite=True)
    calls = [
        lambda: train("ring", config, nodes=4),
        lambda: Trainer(design("ring", 4), config).run(),
        lambda: sweep("ring", config, nodes=4, seed=[0, 1], out=tmp_path),
    ]
    for call in calls:
        with pytest.raises(InputError, match=f"holds no run, but it has {Path(name).parts[0]},"):
            call()
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [out / name]
    assert not changed([out / name])


def test_resuming_and_overwriting_keep_the_users_files_in_a_run(run):
    write_users_files(["notes.txt"])
    assert run(*TRAIN.split(), "--out", ".").status == 0
    shutil.copytree("checkpoints/step-00000002", "checkpoints/step-00000002-best")
    names = ["notes.txt", "checkpoints/.git/HEAD", "checkpoints/epoch-9/model.pt", "marks/mine", "ranks/mine"]
    write_users_files(names)
    assert run(*TRAIN.split(), "--out", ".", "--steps", 4).status == 0
    assert run(*TRAIN.split(), "--out", ".", "--steps", 3, "--overwrite").status == 0
    assert not changed(names)
    assert sorted(path.name for path in Path("checkpoints").glob("step-*")) == ["step-00000002-best", "step-00000003"]


def test_the_config_that_another_program_saved_into_a_run_survives(run):
    assert run(*TRAIN.split(), "--out", ".").status == 0
    write_users_files(["config.json"])
    assert "does not hold the settings of a run" in run(*TRAIN.split(), "--out", ".", "--overwrite").stderr
    assert not changed(["config.json"])


def test_a_run_that_was_killed_before_it_wrote_its_settings_starts_again(run):
    Path("checkpoints").mkdir()
    Path("checkpoints", f".shared-{'0' * 32}").touch()
    Path("launcher.jsonl").write_text(json.dumps({"time": 1.5, "kind": "started", "rank": 0, "pid": 7}))
    assert run(*TRAIN.split(), "--out", ".").status == 0
