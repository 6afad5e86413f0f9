"""The demonstration of `make demo`: its commands with few steps, and its results with other seeds."""

import json
import shlex
import shutil
from pathlib import Path

import pytest

from topokit import Schedule
from topokit_cli.demo import (
    EXAMPLES_FOLDER,
    LABELS_FILE,
    LINKS_FILE,
    LR,
    NODES,
    RACE_FOLDER,
    STEPS,
    TASK_OPTIONS,
    run_demo,
)
from topokit_cli.main import main

from support.commands.quick_commands import build_once, leave_unpainted

pytestmark = pytest.mark.integration

OTHER_SEEDS = range(10, 15)  # the demo's settings were chosen with the seeds 0 to 4
RATES = (LR / 2, LR, 2 * LR)


def final_metrics(run):
    return json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])


def test_the_demonstration_designs_proves_plots_and_trains(tmp_path, monkeypatch, capsys):
    build_once(monkeypatch)
    leave_unpainted(monkeypatch)
    # As for `make demo > file` in a terminal with colours. monkeypatch also undoes the demo's changes to these.
    monkeypatch.setenv("TTY_COMPATIBLE", "")
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "my demo"
    assert run_demo(folder.relative_to(tmp_path), steps=3, processes=1, nodes=8) == 0
    printed, notes = capsys.readouterr()
    for answer in ("(sdp) needs the fewest", "learned-8 has a spectral", "(proved)", "not exact after", "Measured:"):
        assert answer in printed
    for line in (printed + notes).split("\n"):
        assert len(line) <= 80
        assert line.isprintable()
    for picture in ("spectra", "rounds", "training"):
        assert (folder / f"{picture}.png").exists()
    ours = final_metrics(folder / "sensors")
    assert ours["step"] == 3
    assert "Best for training on 30 nodes with these links" in printed
    assert Schedule.load(folder / "active.json").kind == "teleport"
    gaps, accuracy = printed.splitlines()[-2:]
    assert gaps.endswith("the ring one of 0.2.")  # 2/3 (1 - cos(2 pi / 8))
    assert accuracy.endswith(f"{ours['node_accuracy_worst']:.0%} accuracy.")
    assert final_metrics(folder / "learned")["step"] == 3
    assert 'SQuARM-SGD" has a test accuracy' in printed
    assert (folder / RACE_FOLDER / "race.toml").exists()
    # The demo trains with the options that its design prints.
    words = " ".join(printed.replace("\\\n", "").split())
    advised = words.partition("topokit train rounds.json ")[2].partition(" mixer =")[0]
    assert f"--quiet train rounds.json {advised} --steps 3" in words


def run(command):
    assert main(shlex.split(command)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", OTHER_SEEDS[:3])
def test_the_design_on_links_beats_matcha_even_if_only_that_is_tuned(seed, tmp_path, monkeypatch):
    def loss(schedule, lr):
        out = f"{Path(schedule).stem}-{lr}"
        options = (
            f"--partition {RACE_FOLDER}/shares.csv {TASK_OPTIONS} --steps {STEPS} --seed {seed} --checkpoint-every 0"
        )
        run(f"train {schedule} --correct-drift --lr {lr} {options} --out {out}")
        return final_metrics(tmp_path / out)["node_loss_mean"]

    monkeypatch.chdir(tmp_path)
    for name in (LINKS_FILE, LABELS_FILE):
        shutil.copy(EXAMPLES_FOLDER / name, tmp_path)
    run(f"design {LINKS_FILE} --for training --max-degree 1 --label-counts {LABELS_FILE} -o rounds.json")
    assert loss("rounds.json", LR) < min(loss(f"{RACE_FOLDER}/matcha-0.14.json", lr) for lr in RATES)


@pytest.mark.slow
@pytest.mark.parametrize("seed", OTHER_SEEDS)
def test_design_and_momentum_matter_even_if_only_the_losers_are_tuned(seed, tmp_path, monkeypatch):
    def loss(schedule, momentum, lr):
        out = f"{schedule}-{momentum}-{lr}"
        options = f"--partition sorted {TASK_OPTIONS} --steps {STEPS} --seed {seed} --average-only --checkpoint-every 0"
        run(f"train {schedule} -n {NODES} --momentum-mixing {momentum} --lr {lr} {options} --out {out}")
        return final_metrics(tmp_path / out)["loss"]

    monkeypatch.chdir(tmp_path)
    run(f"design learned:degree=3 -n {NODES} -o learned.json")
    run(f"design -n {NODES} -o exact.json")
    ring = min(loss("ring", momentum, lr) for momentum in ("local", "mixed") for lr in RATES)
    for schedule in ("learned.json", "exact.json"):
        local = {lr: loss(schedule, "local", lr) for lr in RATES}
        assert local[LR] < 0.5 * ring
        assert loss(schedule, "mixed", LR) < 0.75 * min(local.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", OTHER_SEEDS)
def test_the_search_prefers_some_of_the_nodes(seed, capsys):
    rates = ",".join(map(str, RATES))
    run(
        f"active-nodes ring -n {NODES} -T {STEPS} --search --partition sorted {TASK_OPTIONS} "
        f"--lr {rates} --seed {seed} --json"
    )
    best = json.loads(capsys.readouterr().out)[0]
    assert 1 < best["active"] < NODES
    assert best["lr"] == LR
