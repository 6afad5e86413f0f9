"""Folders of sweeps that the released commits have stored. Like `runs.py`, this uses the public interface only."""

import json
import shutil
import warnings

import torch

from topokit_trainer import compare_runs, sweep

from support.released.runs import THIRTEENTH, TWELFTH, samples, small_model

COLUMNS = ["lr", "steps", "loss", "consensus"]  # the seconds differ between runs

CHOSEN = {"lr": 0.1, "momentum": [0, 0.9], "choose": "momentum"}

# name: first release, the options with which the sweep is stored, and those with which it is continued
SWEEPS = {
    "tuned": (TWELFTH, {"lr": "tune", "seed": [0, 1]}, {"lr": "tune", "seed": [0, 1, 2]}),
    "sharded": (TWELFTH, {"lr": [0.03, 0.3], "seed": [0, 1], "shard": "0/2"}, {"lr": [0.03, 0.3], "seed": [0, 1]}),
    "chosen": (THIRTEENTH, CHOSEN | {"seed": [0, 1]}, CHOSEN | {"seed": [0, 1, 2]}),
}
BEFORE_EDIT = {"lr": 0.1, "seed": [0, 1], "momentum": 0.5}
AFTER_EDIT = BEFORE_EDIT | {"momentum": 0.9}
STEPS = 12


def read_sweep(out):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the table lacks")
        table = compare_runs(out)
    rows = table.to_pandas(COLUMNS)[["run", "seeds", *COLUMNS]]
    return {"rows": rows.to_dict(orient="records"), "missing": list(table.missing)}


def run_sweep(out, options):
    """Train what `out` lacks. Return the last loss of each run, and the number of steps that were run now."""
    data = torch.utils.data.TensorDataset(*samples())
    task = {"data": (data, data), "model": small_model, "batch_size": 5, "gradients": "loop"}
    steps = []
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the table lacks")
        table = sweep(["ring", "star"], nodes=4, steps=STEPS, out=out, on_step=steps.append, **task, **options)
    return {"losses": {run.name: run.rows[-1]["loss"] for run in table.records}, "steps": len(steps)}


def store_sweep(name, folder, scratch):
    _, first, then = SWEEPS[name]
    out = scratch / f"sweep,{name}"
    run_sweep(out, first)
    shutil.copytree(out, folder / name)
    expected = {"stored": read_sweep(out), "continued": run_sweep(out, then)}
    (folder / f"{name}.json").write_text(json.dumps(expected))


def store_edited_sweep(folder, scratch):
    """Store a sweep whose first runs have moved to the earlier runs."""
    out = scratch / "sweep,edited"
    before = run_sweep(out, BEFORE_EDIT)
    after = run_sweep(out, AFTER_EDIT)
    shutil.copytree(out, folder / "edited")
    expected = {"stored": read_sweep(out), "before": before["losses"], "after": after["losses"]}
    (folder / "edited.json").write_text(json.dumps(expected))
