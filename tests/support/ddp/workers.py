"""Checks of the hook that run on every rank. The model's gradients are its inputs, so the true mean is known."""

import copy
import gc
import os
import pickle
import signal
import threading
from contextlib import nullcontext
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from topokit import design
from topokit.errors import InputError
from topokit_trainer.common.parameters import layout
from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import init_process_group

from support.devices.gpus import use_device_of_rank
from support.processes.blocked_pairs import pretended_firewall
from support.processes.ranks import error_of, in_turn, run_ranks

SHAPES = [(70, 130), (130,), (3, 5, 7), (1,), (40, 60)]
SIZES = [int(np.prod(shape)) for shape in SHAPES]
IN_GROUPS = "int:4,64"  # the compressor of outer steps, with one scale for 64 values
device = torch.device("cpu")


def run(calls, ranks=3, backend="gloo", device="cpu", **options):
    return run_ranks(on_ranks, ranks, backend, device, in_turn, calls, gpus=ranks * (device == "cuda"), **options)


def on_ranks(backend, kind, check, *arguments):
    global device
    if kind == "cuda":
        device = use_device_of_rank()
    dist.init_process_group(backend)
    with mock.patch.object(layout, "BLOCK_VALUES", 4096):  # so that blocks end within parameters
        result = check(*arguments)
    dist.barrier()
    return result


class Given(nn.Module):
    def __init__(self, shapes=SHAPES):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, gradient, unused=()):
        parts = gradient.to(self.weights[0]).split([w.numel() for w in self.weights])
        return sum((w.flatten() * parts[k]).sum() for k, w in enumerate(self.weights) if k not in unused)


def hooked(schedule="tree-packing", compressor="int:4", dtype=torch.float32, **options):
    model = DistributedDataParallel(Given().to(device, dtype), bucket_cap_mb=0.001, **options)
    return model, register_hook(model, schedule, compressor=compressor)


def drawn(step):
    """Return the gradients of all ranks, which bfloat16 can hold."""
    shape = dist.get_world_size(), sum(SIZES)
    return torch.randn(shape, generator=torch.Generator().manual_seed(step)).bfloat16().double()


def gradient_of(model):
    parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters()]
    return torch.cat([part.flatten() for part in parts]).cpu().double()


def of_all(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value.numpy())
    return torch.from_numpy(np.stack(values))


def step_of(model, gradients, unused=()):
    model.zero_grad()
    model(gradients[dist.get_rank()], unused).backward()
    found = gradient_of(model)
    assert len({row.numpy().tobytes() for row in of_all(found)}) == 1, "the ranks have different bits"
    return found


def errors_of(state):
    return torch.cat(list(state.state_dict()["errors"].values())).double()


def gives_the_mean(schedule):
    n = dist.get_world_size()
    for dtype, tolerance in (
        (torch.float32, 1e-6),
        (torch.float64, 1e-14),
        (torch.bfloat16, 2**-8),
        (torch.float16, 2**-11),
    ):
        model, state = hooked(schedule, None, dtype)
        for step in range(3):
            gradients = drawn(step).to(dtype).double()
            error = step_of(model, gradients) - gradients.mean(0)
            # In half precision, each of the n ranks may round a partial sum, as in DDP.
            size = gradients.abs().sum(0) if dtype.itemsize == 2 else 1 + gradients.mean(0).abs()
            assert (error.abs() <= tolerance * size).all()
        scales = 2000 if dtype == torch.float16 else 0  # four bytes in each message
        sent = of_all(torch.tensor(state.bytes_sent)).sum()
        assert sent == pytest.approx(3 * 2 * (n - 1) * dtype.itemsize * sum(SIZES), abs=50 + scales)


def sums_half_precision_in_float32():
    model, _ = hooked(compressor=None, dtype=torch.bfloat16)
    torch.testing.assert_close(step_of(model, drawn(0)), drawn(0).mean(0), rtol=2**-8, atol=1e-6)
    model, _ = hooked("base-2", None, torch.float16)
    assert (step_of(model, torch.full_like(drawn(0), 60_000)) == 60_000).all()


def in_four_bits(x):
    buckets = x.reshape(-1, 64)
    unit = np.abs(buckets).max(axis=1, keepdims=True) / 7
    return (np.round(buckets / unit) * unit).reshape(x.shape)


def follows_the_equations():
    """Rank r sums share r: it adds the compressed shares of the others to its own, and compresses the mean."""
    n = dist.get_world_size()
    model = DistributedDataParallel(Given([(n * 128,)]).to(device, torch.float64))
    register_hook(model, compressor=IN_GROUPS)
    errors = np.zeros((n, n, 128))
    roots = np.arange(n)
    for step in range(4):
        gradients = np.random.default_rng(step).standard_normal((n, n, 128))
        values = gradients + errors
        sent = in_four_bits(values)
        sent[roots, roots] = values[roots, roots]
        mean = in_four_bits(sent.mean(0))
        errors = values - sent
        errors[roots, roots] = sent.sum(0) - n * mean
        np.testing.assert_allclose(step_of(model, torch.from_numpy(gradients).view(n, -1)), mean.ravel(), atol=1e-12)


def loses_nothing(options):
    """The means so far and the errors add up to the true means, also after DDP has rebuilt its buckets."""
    model, state = hooked(**{"compressor": IN_GROUPS} | options)
    missing = sum(drawn(step).mean(0) - step_of(model, drawn(step)) for step in range(4))
    assert missing.abs().max() > 1e-3
    tolerance = 0.03 if "dtype" in options else 1e-4  # the means are rounded to the gradients' dtype, as in DDP
    torch.testing.assert_close(of_all(errors_of(state)).mean(0), missing, rtol=0, atol=tolerance)


def accumulates():
    (model, state), (other, other_state) = hooked(), hooked()
    for step in range(3):
        model.zero_grad()
        for part, context in enumerate((model.no_sync, nullcontext)):
            with context():
                model(drawn(2 * step + part)[dist.get_rank()]).backward()
        assert torch.equal(gradient_of(model), step_of(other, drawn(2 * step) + drawn(2 * step + 1)))
    assert state.bytes_sent == other_state.bytes_sent


def keeps_errors_of_unused():
    for compressor, as_view in ((IN_GROUPS, False), ("sign", True)):
        model, state = hooked(compressor=compressor, find_unused_parameters=True, gradient_as_bucket_view=as_view)
        missing = 0
        for step, nowhere in enumerate([(), (0,), (0, 2), ()]):
            gradients = drawn(step)
            parts = gradients.split(SIZES, dim=1)
            parts[4][0] = 0  # rank 0 never uses this parameter
            for k in nowhere:
                parts[k].zero_()
            missing += gradients.mean(0) - step_of(model, gradients, nowhere if dist.get_rank() else (*nowhere, 4))
            assert all(model.module.weights[k].grad is None for k in nowhere)
        torch.testing.assert_close(of_all(errors_of(state)).mean(0), missing, rtol=0, atol=1e-4)


def skips_an_overflow(compressor=IN_GROUPS):
    def train(seed_of_skipped, value):
        model, state = hooked(compressor=compressor)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0)
        weights = []
        for step in range(4):
            gradients = drawn(seed_of_skipped if step == 2 else step)
            if step == 2:
                gradients[1, seed_of_skipped] = value
            optimizer.zero_grad()
            scaler.scale(model(gradients[dist.get_rank()])).backward()
            scaler.step(optimizer)
            scaler.update()
            weights.append(nn.utils.parameters_to_vector(model.parameters()).detach().cpu())
            assert bool(errors_of(state).any()) == (step != 2)
        assert scaler.get_scale() == 512
        assert torch.equal(weights[1], weights[2])
        assert not torch.equal(weights[2], weights[3])
        return weights[3]

    assert torch.equal(train(17, float("inf")), train(11_000, float("nan")))


def forgets_a_spike():
    for compressor in ("int:4", IN_GROUPS):
        model, _ = hooked(compressor=compressor)
        step_of(model, drawn(0))
        step_of(model, 1e4 * drawn(1))
        assert torch.cosine_similarity(step_of(model, drawn(2)), drawn(2).mean(0), dim=0) > 0.95


def behind_a_firewall():
    with pretended_firewall([(0, 2)]):
        init_process_group()
    with mock.patch.object(layout, "BLOCK_VALUES", 1024):  # all worker threads then receive at the same time
        assert torch.cosine_similarity(step_of(hooked()[0], drawn(0)), drawn(0).mean(0), dim=0) > 0.98
        gives_the_mean("tree-packing")
    dist.barrier()


def resumes(compressor="int:4"):
    model, state = hooked(compressor=compressor, find_unused_parameters=True)  # DDP then keeps its buckets
    step_of(model, drawn(0))
    saved = state.state_dict()
    expected = step_of(model, drawn(1))
    model, state = hooked(compressor=compressor, find_unused_parameters=True)
    state.load_state_dict(saved)
    assert torch.equal(step_of(model, drawn(1)), expected)
    with pytest.warns(RuntimeWarning, match="one state per rank"):
        state.load_state_dict(saved | {"ranks": 9})
    assert not errors_of(state).any()
    with pytest.raises(InputError, match="rank 1: the hook's state does not fit the parameter weights"):
        state.load_state_dict(saved | {"errors": {}} if dist.get_rank() == 1 else saved)
    with pytest.raises(InputError, match="not a state of the hook"):
        state.load_state_dict(model.state_dict())


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(9, 32, sparse=True)
        self.image = nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4)).to(memory_format=torch.channels_last)
        # In PyTorch 2.6, DDP itself cannot broadcast complex parameters over gloo.
        self.phase = nn.Parameter(torch.randn(16, dtype=torch.complex64 if torch.__version__ >= "2.7" else None))
        self.frozen = nn.Parameter(torch.randn(16), requires_grad=False)

    def forward(self, words):
        hidden = self.image(self.words(words).view(-1, 2, 4, 4)).flatten(1)
        return (hidden * self.phase + self.frozen).abs().mean()


def trains_like_ddp():
    """With sparse, complex and frozen parameters, buffers, and another memory format."""

    def train(**hook):
        torch.manual_seed(0)
        model = DistributedDataParallel(Mixed(), bucket_cap_mb=0.0001)
        if hook:
            register_hook(model, **hook)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        torch.manual_seed(dist.get_rank())
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.randint(9, (6,))).backward()
            optimizer.step()
        return copy.deepcopy(model).state_dict()

    torch.testing.assert_close(train(compressor=None), train())
    torch.testing.assert_close(train(compressor="int:8"), train(), rtol=0, atol=2e-3)
    torch.testing.assert_close(train(compressor="int:4"), train(), rtol=0, atol=2e-2)


def joins_uneven_ranks():
    model, _ = hooked(compressor="int:16")
    with model.join():
        for step in range(2 + dist.get_rank()):
            model.zero_grad()
            model(drawn(step)[dist.get_rank()]).backward()
            expected = drawn(step)[max(step - 1, 0) :].sum(0) / dist.get_world_size()
            torch.testing.assert_close(gradient_of(model), expected, rtol=0, atol=1e-3)


def refuses_a_join_that_divides_by_fewer_ranks():
    model, _ = hooked()

    def train():
        with model.join(divide_by_initial_world_size=False):
            for step in range(2 + dist.get_rank()):
                model(drawn(step)[0]).backward()

    with pytest.raises(InputError, match="always divided by 3"):
        train()


def resumes_on_one_rank_and_back():
    model, state = hooked()
    step_of(model, drawn(0))
    _, single = hooked(process_group=dist.new_subgroups(1)[0])
    single.load_state_dict(state.state_dict())
    with pytest.warns(RuntimeWarning, match="state of rank 0 of 1"):
        state.load_state_dict(single.state_dict())
    assert not errors_of(state).any()


def registers_once():
    model, state = hooked()
    assert register_hook(model, compressor="int:4") is state
    assert "already has the hook with the compressor 'int:4'" in error_of(register_hook, model)
    model = DistributedDataParallel(Given())
    model.register_comm_hook(None, fp16_compress_hook)
    assert "remove the model's other communication hook" in error_of(register_hook, model)


def advises_on_fsdp():
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(nn.Linear(4, 4), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    assert "GossipMixer(model, ..., mesh=...)" in error_of(register_hook, model)


def starts_without_a_collective_of_ddp():
    model, _ = hooked("base-2", None, init_sync=False)
    torch.testing.assert_close(step_of(model, drawn(0)), drawn(0).mean(0), rtol=0, atol=1e-6)


def serves_two_models():
    models = [hooked(compressor=None)[0] for _ in range(2)]
    sum(model(drawn(k)[dist.get_rank()]) for k, model in enumerate(models)).backward()
    for k in range(2):
        torch.testing.assert_close(gradient_of(models[k]), drawn(k).mean(0), rtol=0, atol=1e-6)
    pickle.dumps(models[0])
    del models
    for thread in threading.enumerate():
        while thread.name == "topokit-exchange" and thread.is_alive():  # the test's time-out ends a leak
            gc.collect()
            thread.join(0.1)


def overlaps():
    """The backward pass stops before its last gradient, until the last layer's gradient has been averaged."""
    model, _ = hooked(compressor=None, gradient_as_bucket_view=True)
    step_of(model, drawn(0))
    expected = drawn(1).mean(0)[-SIZES[-1] :].float()

    def wait_for_mean(_):
        while not torch.allclose(model.module.weights[-1].grad.flatten(), expected, atol=1e-6):
            threading.Event().wait(0.01)

    model.module.weights[0].register_hook(wait_for_mean)
    step_of(model, drawn(1))


def refusals():
    rank = dist.get_rank()
    return [
        error_of(register_hook, Given()),
        error_of(hooked, "one-peer-exponential"),
        error_of(hooked, design("tree-packing", 5)),
        error_of(hooked, "tree-packing", "int:4" if rank else "int:8"),
        error_of(hooked, "tree-packing" if rank else "base-2"),
        error_of(hooked, "missing.json" if rank == 1 else "tree-packing"),
        error_of(hooked, "tree-packing", "int4"),
    ]


def loses_a_rank():
    dist.init_process_group("gloo")
    model, _ = hooked()
    step_of(model, drawn(0))
    if dist.get_rank() == 2:
        model.module.weights[0].register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    return error_of(model(drawn(1)[0]).backward)


def never_waits_for_the_device(compressor):
    from support.devices.emulated_cuda import counted

    model, _ = hooked(compressor=compressor)
    for step in range(3):
        loss = model(drawn(step)[0])
        with counted() as counts:
            loss.backward()
    assert not counts.synchronizations
