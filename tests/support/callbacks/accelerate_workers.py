"""Run docs/examples/accelerate_loop.py in ranks, and record what it does."""

import os
import runpy
import sys
import warnings
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer import ElasticMixer, GossipMixer
from topokit_trainer.gossip import gossip

from support.processes.ranks import error_of

SCRIPT = Path(__file__).parents[3] / "docs" / "examples" / "accelerate_loop.py"
EVERY = 3
SAVED = 4  # the step of the first checkpoint, which is in the middle of a round
STEPS = 8
OVERFLOWS = 2  # the batch whose loss overflows, on rank 1


class Outcome(NamedTuple):
    """One rank's run. `weights` are its own after the last step, and `saved` are those of the final file."""

    weights: np.ndarray
    saved: np.ndarray
    dtypes: set[torch.dtype]
    batches: int
    optimizer_steps: int
    rounds: int
    rate: float
    has_ddp: bool


def flat(state):
    return torch.cat([state[name].flatten() for name in sorted(state)]).numpy()


def run_example(folder, *words, overflows=False):
    """Run the script, and return an `Outcome`. With `overflows`, it has the gradient scaler that GPUs use for fp16."""
    from accelerate import Accelerator
    from safetensors.torch import load_file

    outputs = []
    mixers = []
    initialize = Accelerator.__init__

    def initialize_with_scaler(accelerator, **options):
        initialize(accelerator, **options)
        accelerator.scaler = torch.amp.GradScaler("cpu")

    def watch(module, inputs, output):
        if not isinstance(module, nn.SiLU):
            return output
        outputs.append(output.dtype)
        is_bad = overflows and os.environ["RANK"] == "1" and len(outputs) == OVERFLOWS
        return output * torch.inf if is_bad else output

    def recorded(kind):
        def make(*arguments, **options):
            mixers.append(kind(*arguments, **options))
            return mixers[-1]

        return mock.patch(f"topokit_trainer.{kind.__name__}", make)

    sizes = ["--max-train-steps", STEPS, "--checkpointing-steps", SAVED, "--every", EVERY, "--output-dir", folder]
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="error", category=RuntimeWarning))
        stack.enter_context(mock.patch.object(sys, "argv", [str(word) for word in (SCRIPT, *sizes, *words)]))
        stack.enter_context(mock.patch.object(Accelerator, "end_training"))  # the next run needs the process group
        stack.enter_context(nn.modules.module.register_module_forward_hook(watch))
        stack.enter_context(recorded(GossipMixer))
        stack.enter_context(recorded(ElasticMixer))
        if overflows:
            stack.enter_context(mock.patch.object(Accelerator, "__init__", initialize_with_scaler))
        names = runpy.run_path(str(SCRIPT), run_name="__main__")
    names["accelerator"].wait_for_everyone()
    model = names["model"]
    return Outcome(
        weights=flat(model.state_dict()),
        saved=flat(load_file(folder / "model.safetensors")),
        dtypes=set(outputs),
        batches=len(outputs),
        optimizer_steps=int(next(iter(names["optimizer"].state.values()))["step"]),
        rounds=mixers[0].rounds,
        rate=names["scheduler"].get_last_lr()[0],
        has_ddp=isinstance(model, nn.parallel.DistributedDataParallel),
    )


def run_and_resume(folder, *words, overflows=False):
    """Return the outcomes of a whole run, and of one that resumes from its first checkpoint."""
    whole = run_example(folder / "whole", *words, overflows=overflows)
    resume = "--resume-from-checkpoint", folder / "whole" / f"checkpoint-{SAVED}"
    with mock.patch(f"{__name__}.OVERFLOWS", 0):  # that batch came before the checkpoint
        return whole, run_example(folder / "resumed", *words, *resume, overflows=overflows)


def as_sites(folder, lighthouses):
    """Run and resume, with each process as a site."""
    site = os.environ["RANK"]
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
        del os.environ[name]
    own = folder / site
    outcomes = []
    resumes = (), ("--resume-from-checkpoint", own / f"checkpoint-{SAVED}")
    for lighthouse, resume in zip(lighthouses, resumes, strict=True):
        with mock.patch.dict(os.environ, TOPOKIT_SITE=site, TORCHFT_LIGHTHOUSE=lighthouse):
            outcomes.append(run_example(own, "--sites", 2, *resume))
    return outcomes


def mistakes(folder):
    """Return what topokit says to the obvious ways of using it with an Accelerator."""
    from accelerate import Accelerator

    accelerator = Accelerator()
    model = nn.Linear(4, 2)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        with gossip(model, optimizer, "ring", every=8) as mixer:
            for _ in range(4):
                accelerator.backward(model(torch.randn(3, 4) + dist.get_rank()).square().mean())
                optimizer.step()
        accelerator.register_for_checkpointing(mixer)
        accelerator.save_state(folder)
        accelerator.wait_for_everyone()
        accelerator.load_state(folder)
        of_state = error_of(mixer.mix)
    loader = accelerator.prepare(torch.utils.data.DataLoader(range(8), 2))
    split = GossipMixer(nn.Linear(4, 2), "tree-packing", split_batch=True)
    return [str(each.message) for each in caught], of_state, error_of(next, split.loader(loader, steps=1))


def on_separate_hosts(folder, *words):
    """Run and resume, with each process as the only one of a host that has its own folder."""
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    return run_and_resume(folder / os.environ["RANK"], "--save-on-each-node", *words)
