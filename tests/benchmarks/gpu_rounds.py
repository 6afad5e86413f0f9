"""Time the kernels of a mixer's round beside those of fused AdamW, as a part of `bench_gpu`.

The model has the shapes of GPT-2's 124 million parameters. NCCL's kernels are left out, because they wait for the wire.
"""

from argparse import Namespace
from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.distributed as dist
from gpu_report import against_target, print_header, print_row
from torch.profiler import ProfilerActivity, profile

from topokit_trainer.gossip import GossipMixer, init_process_group

from support.devices import emulated_cuda
from support.devices.gpus import REAL_GPUS
from support.processes.ranks import run_ranks

ADAMW = "fused AdamW"
ROUNDS = {"a plain round": {}, "an 8-bit round": {"message_dtype": "int8"}}
TARGET = 1.0  # the most that a round's kernels should take, over those of AdamW
# The first round compiles kernels. A mixer also waits for the GPU in the rounds 2^k - 1 and 2^k, but not in 9 to 14.
WARM_UP_CALLS = 8
TURNS = 4
WAITS = ("cudaStreamSynchronize", "cudaEventSynchronize")


class Cost(NamedTuple):
    milliseconds: dict[str, float]  # by kernel
    launches: int
    waits: int


def gpt2_shapes(vocabulary: int, context: int, width: int, layers: int) -> list[tuple[int, ...]]:
    matrices = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width)]
    biases = [(rows,) for rows, _ in matrices]
    norm = [(width,), (width,)]
    layer = matrices + biases + 2 * norm
    return [(vocabulary, width), (context, width), *layers * layer, *norm]


def profiled_cost(action: Callable[[], object]) -> Cost:
    torch.cuda.synchronize()
    with profile(activities=[ProfilerActivity.CPU, ProfilerActivity.CUDA]) as trace:
        action()
        torch.cuda.synchronize()  # which is none of `WAITS`
    events = trace.key_averages()
    on_gpu = [event for event in events if event.device_type.name == "CUDA" and not event.is_user_annotation]
    kernels = [event for event in on_gpu if "nccl" not in event.key.lower()]
    if not kernels:
        raise RuntimeError("PyTorch's profiler has recorded no kernel")
    milliseconds = {kernel.key: kernel.self_device_time_total / 1e3 for kernel in kernels}
    waits = sum(event.count for event in events if event.key in WAITS)
    return Cost(milliseconds, sum(kernel.count for kernel in kernels), waits)


def emulated_cost(action: Callable[[], object]) -> Cost:
    with emulated_cuda.counted() as counts:
        action()
    return Cost({}, counts.launches.total(), counts.synchronizations.total())


def lowest_cost(action: Callable[[], object], turns: int) -> Cost:
    """Return the shortest time of each kernel, because the other rank can interrupt it if both share a GPU."""
    for _ in range(WARM_UP_CALLS):
        action()
    cost_of = profiled_cost if REAL_GPUS else emulated_cost
    costs = [cost_of(action) for _ in range(turns)]
    shortest = {}
    for kernel in costs[-1].milliseconds:
        shortest[kernel] = min(cost.milliseconds[kernel] for cost in costs if kernel in cost.milliseconds)
    return Cost(shortest, costs[-1].launches, max(cost.waits for cost in costs))


def measure_on_rank(shapes: list[tuple[int, ...]], turns: int) -> dict[str, Cost]:
    init_process_group("nccl")
    waiting_room = dist.new_group(backend="gloo")  # a barrier of NCCL would keep the GPU busy
    model = torch.nn.ParameterList(0.02 * torch.randn(shape, device="cuda") for shape in shapes)
    costs = {}
    if dist.get_rank() == 0:
        for parameter in model:
            parameter.grad = torch.randn_like(parameter)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
        costs[ADAMW] = lowest_cost(optimizer.step, turns)
        optimizer.zero_grad()
    dist.barrier(waiting_room)
    for name, mixer_options in ROUNDS.items():
        mixer = GossipMixer(model, "complete", **mixer_options)
        costs[name] = lowest_cost(mixer.mix, turns)
    torch.cuda.synchronize()
    dist.barrier(waiting_room)
    return costs


def measure(options: Namespace) -> bool:
    if options.device == "emulated":
        shapes = gpt2_shapes(vocabulary=64, context=16, width=8, layers=2)
    else:
        shapes = gpt2_shapes(vocabulary=50257, context=1024, width=768, layers=12)
    costs, _ = run_ranks(measure_on_rank, 2, shapes, TURNS, gpus=2, timeout=3600)
    parameters = sum(torch.Size(shape).numel() for shape in shapes)
    print(f"The rounds {WARM_UP_CALLS + 1} to {WARM_UP_CALLS + TURNS} of {parameters:,} parameters on two ranks.")
    print(f"The targets are a ratio of {TARGET:g} and no wait.\n")
    print_header("", "ms of kernels", "over AdamW", "launches", "waits for the GPU", "longest kernels, in ms")
    adamw_milliseconds = sum(costs[ADAMW].milliseconds.values())
    for name, cost in costs.items():
        milliseconds = sum(cost.milliseconds.values())
        has_ratio = name != ADAMW and adamw_milliseconds > 0  # the emulated device has no times
        ratio = against_target(milliseconds / adamw_milliseconds, TARGET) if has_ratio else ""
        longest = sorted(cost.milliseconds, key=cost.milliseconds.get, reverse=True)[:3]
        kernels = "; ".join(f"`{kernel[:50]}` {cost.milliseconds[kernel]:.2f}" for kernel in longest)
        print_row(name, f"{milliseconds:.2f}", ratio, cost.launches, cost.waits, kernels)
    return True
