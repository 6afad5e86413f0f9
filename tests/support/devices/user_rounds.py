"""Users' scripts with unusual schedules, models and streams on GPUs. Each round must equal W @ X."""

import gc
from functools import partial
from itertools import product

import networkx as nx
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.gossip import GossipMixer

from support.devices.gpus import REAL_GPUS
from support.devices.user_loops import (
    RANKS,
    ROUNDING,
    Check,
    Rounds,
    as_array,
    at_most,
    batches,
    close,
    cross_entropy,
    delay_one_gpu,
    equal,
    gathered,
    initial_weights,
    mlp,
    noise,
    sgd,
    take_step,
    train_and_mix,
    weights_of,
)
from support.gossip.workers import rank
from support.processes.ranks import error_of

ROUNDING_BY_DTYPE = {torch.float32: ROUNDING, torch.bfloat16: 2.0**-7, torch.float16: 2.0**-10}


def directed_matrix():
    shift = np.roll(np.eye(RANKS), 1, axis=0)
    matrix = 0.5 * np.eye(RANKS) + 0.375 * shift + 0.125 * shift @ shift
    yield from train_and_mix(mlp(), matrix, batches(6)).compare_with_matrices()


def random_pairs(nodes, step, seed):
    order = np.random.default_rng([seed, step]).permutation(nodes).tolist()
    pairs = [order[:2]]
    if step % 3:  # in the other rounds, two ranks are idle
        pairs.append(order[2:])
    return nx.Graph(pairs)


def random_rounds_with_idle_ranks():
    yield from train_and_mix(mlp(), random_pairs, batches(8)).compare_with_matrices()


def complete_graph_equals_ddp():
    model = mlp()
    train_and_mix(model, "complete", batches(8))
    reference = DistributedDataParallel(mlp())
    optimizer = sgd(reference)
    for batch in batches(8):
        take_step(optimizer, cross_entropy(reference, batch))
    expected = as_array(weights_of(reference))
    yield close("the weights", as_array(weights_of(model)), expected, 1e-4, start=initial_weights())


def overlap_with_queued_kernels():
    model = mlp()
    optimizer = sgd(model)
    mixer = GossipMixer(model, "one-peer-exponential")
    rounds = Rounds(mixer, partial(weights_of, model))
    for step, batch in enumerate(batches(8)):
        rounds.record_before()
        mixer.start()
        delay_one_gpu(step)
        optimizer.zero_grad()
        cross_entropy(model, batch).backward()
        mixer.finish()
        rounds.record_after()
        delay_one_gpu(step + 1)  # the next start() is called before this step has run
        optimizer.step()
    yield from rounds.compare_with_matrices()


def training_on_other_streams():
    model = mlp()
    optimizer = sgd(model)
    rounds = Rounds(GossipMixer(model, "ring"), partial(weights_of, model))  # created on the default stream
    data = batches(4)
    previous = torch.cuda.current_stream()
    for stream in (torch.cuda.Stream(), torch.cuda.Stream()):
        stream.wait_stream(previous)
        with torch.cuda.stream(stream):
            for step, batch in enumerate(data):
                delay_one_gpu(step)
                take_step(optimizer, cross_entropy(model, batch))
                rounds.mix()
        previous = stream
    torch.cuda.synchronize()
    yield from rounds.compare_with_matrices()


def fp16_overflow_on_one_rank():
    model = mlp()
    optimizer = sgd(model)
    scaler = torch.amp.GradScaler("cuda", init_scale=1024.0)
    rounds = Rounds(GossipMixer(model, "ring"), partial(weights_of, model))
    for step, batch in enumerate(batches(6)):
        optimizer.zero_grad()
        with torch.autocast("cuda", dtype=torch.float16):
            loss = cross_entropy(model, batch)
        if (rank(), step) == (1, 2):
            loss = 1e9 * loss
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        rounds.mix()
    yield from rounds.compare_with_matrices()
    skipped = [step for step in range(1, 6) if torch.equal(rounds.before[step], rounds.after[step - 1])]
    yield equal("the list of skipped steps", skipped, [2] if rank() == 1 else [])


def channels_last_with_batch_norm():
    torch.manual_seed(0)
    convolution = nn.Conv2d(3, 8, 3)
    norm = nn.BatchNorm2d(8)
    model = nn.Sequential(convolution, norm, nn.ReLU(), nn.Conv2d(8, 8, 1), nn.Flatten(), nn.Linear(288, 10))
    model.to("cuda", memory_format=torch.channels_last)
    data = []
    for inputs, labels in batches(6, shape=(3, 8, 8)):
        shifted = inputs + rank()  # so that the ranks' statistics differ
        data.append((shifted.contiguous(memory_format=torch.channels_last), labels))
    rounds = train_and_mix(model, "ring", data)
    yield from rounds.compare_with_matrices()
    yield Check("the weight keeps its format", convolution.weight.is_contiguous(memory_format=torch.channels_last))

    own_mean = norm.running_mean.clone()
    with rounds.mixer.averaged():
        averaged_mean = as_array(norm.running_mean)
    yield close("the averaged statistics", averaged_mean, gathered(own_mean).mean(axis=0), 1e-5)
    yield Check("averaged() restores the statistics", torch.equal(norm.running_mean, own_mean))
    yield Check("averaged() restores the weights", torch.equal(weights_of(model), rounds.after[-1]))


def model_on_two_devices(first, last):
    """Return a model whose last layer has a device of its own, and batches for it."""
    model = mlp(first)
    model[-1].to(last)
    model[-1].register_forward_pre_hook(lambda _, inputs: inputs[0].to(last))
    data = [(inputs.to(first), labels.to(last)) for inputs, labels in batches(6, "cpu")]
    return model, data


def last_layer_on_the_cpu():
    model, data = model_on_two_devices("cuda", "cpu")
    rounds = train_and_mix(model, "ring", data)
    yield from rounds.compare_with_matrices()
    expected = gathered(weights_of(model)).mean(axis=0)
    with rounds.mixer.averaged():
        averaged = as_array(weights_of(model))
    yield close("the averaged model", averaged, expected, 1e-6)


def first_layers_on_the_cpu():
    model, data = model_on_two_devices("cpu", "cuda")
    if dist.get_backend() == "nccl":
        message = error_of(GossipMixer, model, "ring")
        yield Check(f"the refusal {message!r} names both backends", "cpu:gloo,cuda:nccl" in message)
    else:
        yield from train_and_mix(model, "ring", data).compare_with_matrices()


def sample_of(model, dtypes):
    """Return some thousand values at most of each parameter that has one of these dtypes."""
    flat = [parameter.detach().flatten() for parameter in model if parameter.dtype in dtypes]
    return torch.cat([values[:: 1 + len(values) // 5000].float() for values in flat])


def many_odd_tensors_and_their_memory():
    large = (2049, 4001) if REAL_GPUS else (2049, 101)
    tensors = [noise(*shape, seed=rank()) for shape in [(), (0,), (1,), large]]
    dtypes = [torch.float32, torch.float64, torch.bfloat16]
    tensors += [noise(rows, 3, seed=rows + 1000 * rank()).to(dtypes[rows % 3]) for rows in range(1, 300)]
    model = nn.ParameterList(tensor.cuda() for tensor in tensors)
    gc.collect()
    without_mixer = torch.cuda.memory_allocated()
    mixer = GossipMixer(model, "ring", broadcast=False)
    wide = Rounds(mixer, partial(sample_of, model, (torch.float32, torch.float64)))
    narrow = Rounds(mixer, partial(sample_of, model, (torch.bfloat16,)))
    for _ in range(2):
        narrow.record_before()
        wide.mix()
        narrow.record_after()

    sample_bytes = sum(sample.nbytes for sample in (*wide.before, *wide.after, *narrow.before, *narrow.after))
    mixer_bytes = torch.cuda.memory_allocated() - without_mixer - sample_bytes
    model_bytes = sum(parameter.nbytes for parameter in model)
    yield at_most("the mixer's memory in models", mixer_bytes / model_bytes, 3.3)  # a row, and one for each peer
    yield from wide.compare_with_matrices()
    yield from narrow.compare_with_matrices(ROUNDING_BY_DTYPE[torch.bfloat16])


def kernels_for_each_dtype_and_size():
    """Triton compiles other variants of a kernel for arguments that are 1 or multiples of 16."""
    sizes = (1, 5, 4096, 70_001) if REAL_GPUS else (1, 5)  # its interpreter is slow, and has no variants
    for dtype, size, message_dtype in product(ROUNDING_BY_DTYPE, sizes, (None, "int8")):
        model = nn.ParameterList([noise(size, seed=rank()).to("cuda", dtype)])
        mixer = GossipMixer(model, "ring", broadcast=False, message_dtype=message_dtype)
        rounds = Rounds(mixer, partial(weights_of, model))
        rounds.mix()
        limit = ROUNDING_BY_DTYPE[dtype]
        if message_dtype == "int8":
            limit += 1 / 127  # half a level for the rank's own message, and half a level for its peers'
        for check in rounds.compare_with_matrices(limit):
            yield Check(f"{size} values of {dtype}, sent as {message_dtype}: {check.claim}", check.holds)
