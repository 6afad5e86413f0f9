"""Users' scripts on GPUs with fused optimizers, overflows, outer steps, checkpoints and the hook for DDP."""

import io
import warnings
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer, OuterStep, gossip

from support.devices.user_loops import (
    RANKS,
    Check,
    adamw,
    as_array,
    batches,
    close,
    compare_with_cpu,
    cross_entropy,
    delay_gpu,
    equal,
    from_all_ranks,
    gathered,
    initial_weights,
    linear_loss,
    mlp,
    same_on_all_ranks,
    sgd,
    slopes,
    take_step,
    train_and_mix,
    weights_of,
)
from support.gossip.workers import rank

fused_adamw = partial(adamw, fused=True)


def train_on_slopes(model, device, mesh, *, schedule, make_optimizer=sgd, around_mix=nullcontext, **options):
    optimizer = make_optimizer(model)
    mixer = GossipMixer(model, schedule, optimizer=optimizer, mesh=mesh, **options)
    for slope in slopes(12, seed=rank()).to(device):
        delay_gpu()
        take_step(optimizer, linear_loss(model, slope))
        with around_mix():
            mixer.mix()


# Optimizers and overflows


def accumulation_and_clipping():
    def train(model, device, mesh):
        optimizer = sgd(model)
        mixer = GossipMixer(model, "ring", optimizer=optimizer, momentum_mixing="mixed", mesh=mesh)
        for count, batch in enumerate(batches(18, device), start=1):
            (cross_entropy(model, batch) / 3).backward()
            if count % 3 == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
                mixer.mix()

    yield compare_with_cpu(train, 1e-3)


def drift_correction_with_foreach_and_fused_adamw():
    for make_optimizer in (partial(adamw, foreach=True), fused_adamw):
        train = partial(train_on_slopes, schedule="ring", make_optimizer=make_optimizer, correct_drift=True)
        yield compare_with_cpu(train, 1e-3)


def hooks_with_a_scaler_and_fused_adamw():
    """A fused optimizer skips an overflow inside its kernel, so its hooks still run."""
    overflows = {1: 0, 2: 3}  # the step, by rank
    counts = {}

    def train(model, device, mesh):
        optimizer = fused_adamw(model)
        scaler = torch.amp.GradScaler(device, init_scale=1024.0)
        with gossip(model, optimizer, "ring", correct_drift=True, mesh=mesh) as mixer:
            for step, slope in enumerate(slopes(8, seed=rank()).to(device)):
                optimizer.zero_grad()
                loss = linear_loss(model, slope)
                if overflows.get(rank()) == step:
                    loss = 1e38 * loss
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
        counts[device] = mixer.rounds, int(optimizer.state[model[0].weight]["step"])

    yield compare_with_cpu(train, 2e-2)
    yield equal("the count of rounds and steps", counts["cuda"], (8, 7 if rank() in overflows else 8))


def nan_while_the_host_runs_ahead():
    model = mlp()
    optimizer = sgd(model)
    mixer = GossipMixer(model, "ring", optimizer=optimizer)
    is_finite = []
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*not finite")
        for step, batch in enumerate(batches(12)):
            delay_gpu(30)
            loss = cross_entropy(model, batch)
            if (rank(), step) == (2, 3):
                loss = torch.nan * loss
            take_step(optimizer, loss)
            mixer.mix()
            is_finite.append(weights_of(model).isfinite().all())
            if step >= 8:  # until now, it depends on timing whether the host has learnt of NaN
                torch.cuda.synchronize()
        averaged = mixer.average_state_dict()
    if rank() == 2:
        yield Check("the rank has recovered", bool(is_finite[-1]))
    else:
        yield Check("NaN has not spread", all(is_finite))
    yield Check("the averaged model is finite", all(tensor.isfinite().all() for tensor in averaged.values()))


def teleportation_with_fused_adamw():
    """If all ranks have the same gradients, the models that travel must equal that of one machine."""
    shared_slopes = slopes(8, seed=0)
    model = mlp()
    optimizer = fused_adamw(model)
    mixer = GossipMixer(model, "teleportation:active=2", optimizer=optimizer)
    was_active = []
    for slope in shared_slopes.cuda():
        was_active.append(mixer.active)
        if mixer.active:
            delay_gpu()
            take_step(optimizer, linear_loss(model, slope))
        mixer.mix()
    with mixer.averaged():
        found = as_array(weights_of(model))

    alone = mlp("cpu")
    optimizer = adamw(alone)
    for slope in shared_slopes:
        take_step(optimizer, linear_loss(alone, slope))
    yield close("the averaged model", found, as_array(weights_of(alone)), 1e-4, start=initial_weights())
    activity = np.array(from_all_ranks(was_active))
    yield equal("the number of active ranks", activity.sum(axis=0).tolist(), [2] * 8)
    yield Check("the models have travelled", activity.any(axis=1).sum() > 2)


# Outer steps


def outer_steps_under_tf32_and_autocast():
    train = partial(train_on_slopes, device="cuda", mesh=None, schedule="tree-packing", every=3, outer="isoloco")
    reference = mlp()
    train(reference)
    model = mlp()
    torch.set_float32_matmul_precision("high")
    train(model, around_mix=partial(torch.autocast, "cuda", dtype=torch.bfloat16))
    yield equal("the precision afterwards", torch.get_float32_matmul_precision(), "high")
    torch.set_float32_matmul_precision("highest")
    expected = as_array(weights_of(reference))
    yield close("the weights", as_array(weights_of(model)), expected, 1e-5, start=initial_weights())


def offloading_with_queued_kernels():
    outer = OuterStep("diloco", fragments=2, overlap=1, offload=True)
    yield compare_with_cpu(partial(train_on_slopes, schedule="tree-packing", every=4, outer=outer), 1e-4)


# Saving and resuming


def saved_average_is_the_mean():
    model = mlp()
    mixer = train_and_mix(model, "ring", batches(4)).mixer
    own = weights_of(model)
    expected = gathered(own).mean(axis=0)
    with TemporaryDirectory() as own_folder:
        folder = from_all_ranks(own_folder)[0]
        for name, read in (("model.pt", torch.load), ("model.safetensors", load_file)):
            mixer.save_average(Path(folder, name))
            if rank() == 0:
                loaded = mlp()
                loaded.load_state_dict(read(Path(folder, name)))
                yield close(name, as_array(weights_of(loaded)), expected, 1e-6)
    yield Check("saving leaves the rank's own weights", torch.equal(weights_of(model), own))


class Resumable:
    def __init__(self, schedule, make_optimizer, options):
        self.model = mlp()
        self.optimizer = make_optimizer(self.model)
        self.mixer = GossipMixer(self.model, schedule, optimizer=self.optimizer, **options)
        self.parts = {"model": self.model, "optimizer": self.optimizer, "mixer": self.mixer}

    def train(self, data):
        for batch in data:
            delay_gpu(3)
            if self.mixer.active:
                take_step(self.optimizer, cross_entropy(self.model, batch))
            self.mixer.mix()

    def save(self):
        file = io.BytesIO()
        torch.save({name: part.state_dict() for name, part in self.parts.items()}, file)
        return file.getvalue()

    def load(self, checkpoint, map_location):
        states = torch.load(io.BytesIO(checkpoint), map_location=map_location)
        for name, part in self.parts.items():
            part.load_state_dict(states[name])

    def result(self):
        """Return the rank's own weights, unless it is idle, and the averaged ones."""
        own = [weights_of(self.model)] if self.mixer.active else []
        with self.mixer.averaged():
            return as_array(torch.cat([*own, weights_of(self.model)]))


def resume_with_each_map_location(schedule, make_optimizer, **options):
    data = batches(8)
    whole = Resumable(schedule, make_optimizer, options)
    whole.train(data[:4])
    checkpoint = whole.save()
    whole.train(data[4:])
    expected = whole.result()
    for map_location in (None, "cpu", "cuda"):
        resumed = Resumable(schedule, make_optimizer, options)
        resumed.load(checkpoint, map_location)
        resumed.train(data[4:])
        yield close(f"the weights with map_location={map_location}", resumed.result(), expected, 1e-6)


def resumed_drift_correction():
    yield from resume_with_each_map_location("ring", fused_adamw, correct_drift=True)


def resumed_top_k():
    yield from resume_with_each_map_location("ring", sgd, compressor="top-k:0.1", consensus_step=0.3)


def resumed_during_an_outer_exchange():
    outer = OuterStep("diloco", overlap=2, offload=True)
    yield from resume_with_each_map_location("tree-packing", adamw, every=3, outer=outer, compressor="int:4")


def resumed_teleportation():
    """With ``map_location="cuda"``, Adam's count of steps is on the GPU of some ranks only."""
    yield from resume_with_each_map_location("teleportation:active=2", adamw)


# The hook for DDP


def gradients_of(model, batch):
    model.zero_grad()
    cross_entropy(model, batch).backward()
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


def hook_with_queued_kernels():
    data = batches(8)
    plain = mlp()
    expected = gathered(torch.stack([gradients_of(plain, batch) for batch in data])).mean(axis=0)
    # Error feedback makes the sum of the steps more exact than each one.
    for compressor, step_limit, sum_limit in ((None, 1e-5, 1e-5), ("int:4", 0.3, 0.06)):
        model = DistributedDataParallel(mlp(), gradient_as_bucket_view=True, bucket_cap_mb=0.005)
        register_hook(model, "tree-packing", compressor=compressor)
        for parameter in model.parameters():
            parameter.register_hook(lambda _: delay_gpu(2))  # a gradient is still queued when its bucket is ready
        gradients = torch.stack([gradients_of(model, batch) for batch in data])
        yield same_on_all_ranks(f"the gradients with {compressor}", gradients)
        found = as_array(gradients)
        yield close(f"the gradients with {compressor}", found, expected, step_limit)
        yield close(f"their sum with {compressor}", found.sum(axis=0), expected.sum(axis=0), sum_limit)


def four_bit_hook_with_one_bad_value():
    """Triton's minimum and maximum can drop NaN, which the scalers of all ranks must still see."""
    bad_values = {(1, 2): torch.inf, (RANKS - 1, 4): torch.nan}  # by rank and step
    model = DistributedDataParallel(mlp(), gradient_as_bucket_view=True)
    register_hook(model, "tree-packing", compressor="int:4")
    optimizer = fused_adamw(model)
    scaler = torch.amp.GradScaler("cuda", init_scale=1024.0)
    scales = []

    def spoil(gradient):
        step = len(scales)
        spoilt = gradient.clone()
        if (rank(), step) in bad_values:
            spoilt[5, 7] = bad_values[rank(), step]
        return spoilt

    model.module[2].weight.register_hook(spoil)
    for batch in batches(7):
        optimizer.zero_grad()
        with torch.autocast("cuda", dtype=torch.float16):
            loss = cross_entropy(model, batch)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    yield equal("the list of scales", scales, [1024, 1024, 512, 512, 256, 256, 256])
    yield same_on_all_ranks("the weights", weights_of(model))
