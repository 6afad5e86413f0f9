"""Checks of the 4-bit hook that run on every rank, within `workers.on_ranks`."""

from contextlib import nullcontext
from fractions import Fraction
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from topokit.kinds.trees import Tree, Trees
from topokit.schedule import Schedule
from topokit_trainer.common.averaging import buckets
from topokit_trainer.common.parameters import layout
from topokit_trainer.ddp import register_hook

from support.ddp import workers
from support.ddp.workers import SIZES, Given, drawn, errors_of, hooked, step_of
from support.oracles.four_bits import sent_by


def chain(nodes):
    return Schedule.of(Trees((Tree(Fraction(1), tuple(range(-1, nodes - 1))),)))


def relative_error(found, expected):
    return (found - expected).norm() / expected.norm()


def follows_the_equations(trees, pieces):
    """Each tree has an equal share, which is one tile in each piece."""
    n = dist.get_world_size()
    shape = (n, len(trees) * pieces, 64, 9)
    model = DistributedDataParallel(Given([(shape[1] * 64, 9)]))
    register_hook(model, Schedule.of(Trees(trees)), compressor="int:4")
    errors = np.zeros(shape)
    for step in range(3):
        x = np.random.default_rng(step).standard_normal(shape) * np.logspace(-3, 0, 9)
        sums = [sent_by(tree.root, tree, x[:, k], errors[:, k]) for k, tree in enumerate(trees * pieces)]
        with (
            mock.patch.object(layout, "BLOCK_VALUES", x.size),
            mock.patch.object(buckets, "piece_count", return_value=pieces),
        ):
            found = step_of(model, torch.from_numpy(x).view(n, -1))
        # float32 rounds a few values near a tie to the other side.
        assert np.isclose(found, np.ravel(sums) / n, rtol=1e-5, atol=0).mean() > 0.995


def makes_up_for_its_errors(options):
    """The mean of 16 steps with one gradient is far closer than that of one step, also across DDP's new buckets."""
    model, _ = hooked(**options)
    means = torch.stack([step_of(model, drawn(0)) for _ in range(16)])
    first, second, last = (relative_error(means[:k].mean(0), drawn(0).mean(0)) for k in (1, 2, 16))
    assert first < 0.16
    assert second < 0.6 * first
    assert last < 0.15 * first


def follows_sudden_changes():
    """Gradients start at zero, as with LoRA, and their scale then jumps. Only some rows have one in each step."""
    model, _ = hooked()
    assert not step_of(model, 0 * drawn(0)).any()
    for step, scale in enumerate([1e-20, 65536, 32768, 1e-4, 1e25, 1]):
        gradients = scale * drawn(step)
        gradients[:, : SIZES[0]].unflatten(1, (70, 130))[:, step::3] = 0
        found = step_of(model, gradients)
        assert relative_error(found, gradients.mean(0)) < 0.22
        assert not found[gradients[0] == 0].any()


def recovers_from_an_overflow():
    model, state = hooked()
    for rank, value in enumerate([torch.inf, -torch.inf, torch.nan]):
        gradients = drawn(0)
        gradients[rank, 17] = value
        assert step_of(model, gradients)[17].isnan()
        assert errors_of(state).isfinite().all()
        assert relative_error(step_of(model, drawn(1) / 2), drawn(1).mean(0) / 2) < 0.25


def leaves_unused_parameters_alone():
    model, _ = hooked(find_unused_parameters=True, gradient_as_bucket_view=True)
    step_of(model, drawn(0))
    model.zero_grad(set_to_none=False)
    model(drawn(1)[dist.get_rank()], (0,) if dist.get_rank() else (0, 4)).backward()
    parts = workers.gradient_of(model).split(SIZES)
    assert not parts[0].any()
    assert relative_error(parts[4], drawn(1)[1:, -SIZES[4] :].sum(0) / 3) < 0.2


def loads_errors_of_groups():
    """Released states have the errors of `IN_GROUPS`, which the next step makes up for."""
    model, state = hooked(compressor=workers.IN_GROUPS, dtype=torch.float64)
    first = step_of(model, drawn(0))
    model, resumed = hooked(dtype=torch.float64)
    resumed.load_state_dict(state.state_dict() | {"version": 1})
    both = (first + step_of(model, drawn(0))) / 2
    assert relative_error(both, drawn(0).mean(0)) < 0.55 * relative_error(first, drawn(0).mean(0))


def means(schedule, unfused_rank=None):
    from support.devices.triton_kernels import without_triton

    with without_triton() if dist.get_rank() == unfused_rank else nullcontext():
        model, _ = hooked(schedule)
        return [step_of(model, drawn(step)).tolist() for step in range(2)]


def costs(shapes, fused, schedule="tree-packing"):
    """Return the launches, passes and waits of the hook for one bucket on the emulated device."""
    from support.devices.emulated_cuda import counted
    from support.devices.triton_kernels import without_triton

    model = DistributedDataParallel(Given(shapes).to(workers.device))
    parameters = list(model.parameters())
    gradients = torch.randn(sum(map(torch.numel, parameters)), device=workers.device)
    bucket = mock.Mock(buffer=lambda: gradients, parameters=lambda: parameters, is_last=lambda: True)
    with nullcontext() if fused else without_triton():
        state = register_hook(model, schedule, compressor="int:4")
        for _ in range(2):
            with counted() as counts:
                state._average(bucket).wait()
    return counts.launches.total(), counts.passes(gradients.nbytes), counts.synchronizations.total()
