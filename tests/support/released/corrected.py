"""Corrected runs on weights that topokit 0.10 did not scale. That release has run this file, and stored the results:

PYTHONPATH=OLD:OLD/trainer:OLD/cli:tests python -m support.released.corrected
"""

import json
import os
import tarfile
import tempfile
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from topokit import Schedule
from topokit_trainer import sweep

from support.released.flattened import STEPS, Run
from support.released.runs import RELEASED, SAVED_AT

ARCHIVE = "corrected-09cd827"
RANKS = 4
PARTNERS = ([1, 0, 3, 2], [0, 2, 1, 3])
PAIRS = Schedule.cyclic([0.2 * np.eye(RANKS) + 0.8 * np.eye(RANKS)[partners] for partners in PARTNERS])


class OnPairs(Run):
    def __init__(self, **changes):
        super().__init__("drift", schedule=PAIRS, **changes)

    def train(self, first, last):
        rank = dist.get_rank()
        for step in range(first, last):
            self.step(torch.arange(6.0, dtype=torch.float64).add(step + rank).sin()[None], torch.tensor([rank % 2]))


def resumed(folder, how):
    """Return the final weights of a rank that loads the stored state, and perhaps saves and loads it again."""
    run = OnPairs()
    if how == "torch.load":
        run.load_state_dict(torch.load(folder / "mixer" / f"{run.key}.pt"))
    else:
        dcp.load({run.key: run}, checkpoint_id=folder / "mixer")
    if how == "saved again":
        dcp.save({run.key: run}, checkpoint_id=folder / "again")
        run = OnPairs()
        dcp.load({run.key: run}, checkpoint_id=folder / "again")
    return run.result()


def uninterrupted(folder):
    return OnPairs().save(folder).result()


def without_scaling():
    """Return the final weights of an unscaled run, which first loads the initial state of a scaled one."""
    run = OnPairs(scale_weights=False)
    run.load_state_dict(OnPairs().state_dict())
    run.train(0, SAVED_AT)
    return run.result()


def swept(steps, **more):
    """Return the final consensus errors of a plain and a corrected run."""
    runs = sweep(PAIRS, problem="quadratic:zeta=3", lr=0.02, steps=steps, correct_drift=[False, True], **more)
    return [run.last()["consensus_distance"] for run in runs.records]


def store_rank():
    weights = uninterrupted("mixer")
    Path(f"{dist.get_rank()}.json").write_text(json.dumps(weights))
    dist.barrier()


def main():
    from support.released.store import on_ranks, without_owner

    with tempfile.TemporaryDirectory() as top:
        os.chdir(top)  # checkpoints record their path: keep it relative
        on_ranks(RANKS, store_rank)
        swept(SAVED_AT, out="sweep")
        Path("sweep.json").write_text(json.dumps(swept(STEPS)))
        with tarfile.open(RELEASED / f"{ARCHIVE}.tar.xz", "w:xz") as archive:
            archive.add(top, ".", filter=without_owner)


if __name__ == "__main__":
    main()
