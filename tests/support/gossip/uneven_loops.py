"""Workers for the tests in which the ranks' training loops differ, in length or by NaN and Inf values."""

from contextlib import nullcontext
from typing import Any

import torch.distributed as dist
from torch import nn

from topokit_trainer.gossip import GossipMixer, coordinator

from support.gossip.workers import COLUMNS, designed, own_vector, rank, said


def loop(steps: list[int], how: str, joined: bool, options: dict[str, Any], bad: float | None = None) -> dict[str, Any]:
    """Add the rank's number to its weights in each step; the third step of rank 1 can make other values bad.

    Gives the weights after each step, the last ones and their mean, rounds, and what was told.
    """
    coordinator.GPU_STALL_SECONDS = 0.1  # ranks look sooner whether others have left their loops
    model = nn.BatchNorm1d(COLUMNS).double()
    model.weight.data.fill_(rank())
    mixer = GossipMixer(model, designed("one-peer-hypercube", 4), broadcast=False, **options)
    found: dict[str, Any] = {"weights": [], "replaced": 0}

    def is_finite() -> bool:
        return all(bool(value.isfinite().all()) for value in model.state_dict().values())

    def run() -> None:
        with mixer.join() if joined else nullcontext():
            for step in range(steps[rank()]):
                if how == "start":
                    mixer.start()
                    result = mixer.finish()
                model.weight.data += rank()
                if bad is not None and (rank(), step) == (1, 2):
                    model.bias.data[7] = model.running_mean[3] = bad
                if how != "start":
                    result = mixer.mix(measure=how == "measure")
                if how == "average" and step % 5 == 4:
                    with mixer.averaged():
                        pass
                found["weights"].append(model.weight.detach().numpy().copy())
                found["replaced"] += result.replaced
        with mixer.averaged():
            found["mean"] = model.weight.detach().numpy().copy()
            found["finite"] = is_finite()

    found["told"] = said(run)
    found["finite"] = found.get("finite") and is_finite()
    return found | {"last": model.weight.detach().numpy(), "rounds": mixer.rounds}


def average_apart(steps: list[int]) -> str:
    """Ask for the averaged model after other steps on each rank, then go on; give what the rank is told."""
    mixer = GossipMixer([own_vector()], "one-peer-exponential", broadcast=False)

    def run() -> None:
        for step in range(max(steps)):
            if step == steps[rank()]:
                with mixer.averaged():
                    pass
            mixer.mix()

    return said(run)[-1]


def resumed(steps: list[int]) -> list[str]:
    """Go on from states that were saved after other steps on each rank; give what it is told."""
    mixer = GossipMixer([own_vector()], "ring", broadcast=False)
    mixer.load_state_dict(mixer.state_dict() | {"steps": steps[rank()], "rounds": steps[rank()]})
    return said(mixer.mix)


def ends_early() -> list[str]:
    """One rank has fewer batches than the others; give what each is told."""
    mixer = GossipMixer([own_vector()], "one-peer-exponential")

    def run() -> None:
        nonlocal mixer
        for _ in range(5 if rank() == 1 else 8):
            mixer.mix()
        if rank() == 1:
            dist.destroy_process_group()  # as at the end of a script
            del mixer

    return said(run)
