"""What ranks do in the tests of `bench_step`."""

from dataclasses import replace

import numpy as np
import torch.distributed as dist
from step_models import case_of
from step_variants import Loss, Variant, Work, measure, variant_of
from torch import nn
from torch.nn.utils import parameters_to_vector


def learn(names: list[str], steps: int) -> dict[str, list[np.ndarray]]:
    """Take steps on batches of one sample many times, however they are drawn; give the parameters before and after."""
    dist.init_process_group("gloo")
    case = case_of("mlp-8")
    alike = replace(case, batch=lambda: tuple(tensor[:1].repeat_interleave(64, dim=0) for tensor in case.batch()))
    found = {}
    work = Work(alike, Loss())
    for name in names:
        variant = variant_of(name, work)
        found[name] = []
        for _ in range(steps + 1):
            found[name].append(parameters_to_vector(variant.model.parameters()).detach().numpy().copy())
            variant.step()
    return found


def note_pauses(steps: int, turns: int) -> tuple[list[tuple[str, float]], dict[str, int]]:
    """Let variants that do nothing take turns; give who was to sleep how long, and the number of their times."""
    dist.init_process_group("gloo")
    loss, log = Loss(), list[tuple[str, float]]()

    def noting(name: str) -> Variant:
        return Variant(nn.Identity(), lambda: log.append((name, loss.pause)), lambda: log.append((name, -1.0)))

    seconds = measure({name: noting(name) for name in "abc"}, loss, steps, turns, late=0.5)
    return log, {name: len(times) for name, times in seconds.items()}
