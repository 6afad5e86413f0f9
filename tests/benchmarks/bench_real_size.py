"""One outer step of a model with the shapes of GPT-2 (124 million parameters), between two ranks on loopback.

Prints the seconds of an exchange, also in passes over the model, and the peak memory beyond the model itself, in
float32 models. Shared memory is not used, as between hosts. ``--model lora`` takes an adapter of 400 matrices instead.

With ``--launches``, prints the kernel launches and synchronizations of a round of three nodes on emulated CUDA devices.
That takes about ten minutes for GPT-2's shapes, and needs a C++ compiler.

With ``--rounds``, prints the CPU time and the peak memory of a round of asynchronous gossip, A²CiD², TELEPORTATION and
compressed gossip, in the mixer and in ``train``, beside loops by hand; see `round_costs`. That takes half an hour.
"""

import argparse
import os
import sys
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).parents[1]))

import round_costs

from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer

from support.mixer.launches import adapter, lighthouse_for, most_of_a_round, options_of
from support.processes.ranks import run_ranks

WIDTH = 768
CASES = (
    "auto,int:4",
    "diloco",
    "diloco,int:4",
    "diloco,top-k:0.02+int:2",
    "isoloco,int:4",
    "gossip-isoloco,int:8",
    "gossip-diloco",
    "gossip-diloco,bf16",
    "gossip-diloco,int:8",
    "noloco",
    "gasloc",
    "isotropic",
    "sparseloco",
    "sparse-isoloco",
    "gossip-diloco,,elastic",
    "diloco,int:4,elastic",
    "sparseloco,,elastic",
)
COUNTED = ("gossip,int:4", "auto,int:4", "sparse-isoloco", "auto,int:4,elastic")


def model_of(layers):
    shapes = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
    embeddings = [nn.Embedding(50257, WIDTH), nn.Embedding(1024, WIDTH)]
    return nn.ModuleList(embeddings + [nn.Linear(*shape) for _ in range(layers) for shape in shapes])


def memory(key):
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith(key)).split()[1])


def warm_up(outer, compressor):
    """Load code and compiled kernels, whose memory does not grow with the model."""
    model = nn.Linear(1024, 1024)
    GossipMixer(model, "hyper-cuboid", **options_of(outer, compressor)).mix()


def exchanges(model, mixer):
    """Return the seconds and the bytes of the fastest of three exchanges."""
    found = []
    for _ in range(3):
        with torch.no_grad():
            for parameter in model.parameters():
                for part in parameter.view(-1).split(1 << 20):
                    part.add_(torch.randn_like(part), alpha=1e-3)
        began = time.perf_counter()
        sent = mixer.mix().bytes_sent
        found.append((time.perf_counter() - began, sent))
    return min(found)


def measure(outer, compressor, lighthouse, make_model):
    torch.manual_seed(0)
    warm_up(outer, compressor)
    site = f"s{dist.get_rank()}"
    model = make_model()
    size = sum(parameter.nbytes for parameter in model.parameters())
    before = memory("VmRSS")
    options = options_of(outer, compressor)
    if lighthouse is None:
        torch.manual_seed(1 + dist.get_rank())
        seconds, sent = exchanges(model, GossipMixer(model, "hyper-cuboid", **options))
    else:
        dist.destroy_process_group()
        del os.environ["WORLD_SIZE"]
        with ElasticMixer(model, "ring", state=[], lighthouse=lighthouse, site=site, **options) as mixer:
            mixer.mix()  # until then the first site holds a copy of its state, for the other to download
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
            seconds, sent = exchanges(model, mixer)
    peak = memory("VmHWM") - before
    row = torch.ones(size // 4)
    passes = []
    for _ in range(3):
        began = time.perf_counter()
        row.mul_(2)
        passes.append(time.perf_counter() - began)
    return seconds, seconds / sorted(passes)[1], sent / size, peak / size


def parsed(case):
    outer, compressor, elastic = [*case.split(","), "", ""][:3]
    return outer, compressor or None, bool(elastic)


def print_times(cases, make_model):
    print(f"{'':36} seconds  passes  models sent  peak memory")
    for case in cases:
        outer, compressor, elastic = parsed(case)
        with lighthouse_for(2) if elastic else nullcontext() as address:
            ranks = run_ranks(measure, 2, outer, compressor, address, make_model, timeout=600)
        seconds, passes, sent, peak = map(max, zip(*ranks, strict=True))
        print(f"{case:36} {seconds:7.3f} {passes:7.0f} {sent:12.3f} {peak:12.2f}", flush=True)


def print_launches(cases, make_model):
    print(f"{'':36} launches  synchronizations")
    for case in cases:
        outer, compressor, elastic = parsed(case)
        launches, synchronizations = most_of_a_round(make_model, outer, compressor, elastic=elastic, timeout=600)
        print(f"{case:36} {launches:8} {synchronizations:17}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", help="METHOD[,COMPRESSOR[,elastic]]; the method gossip has no outer step")
    parser.add_argument("--model", choices=["gpt2", "lora"], default="gpt2")
    parser.add_argument("--layers", type=int, default=12, help="of gpt2")
    parser.add_argument("--launches", action="store_true", help="count launches instead of seconds")
    parser.add_argument("--rounds", nargs="*", choices=round_costs.METHODS, help="measure these rounds, or all")
    parser.add_argument("--values", type=int, nargs="+", default=round_costs.SIZES, help="parameters, with --rounds")
    parser.add_argument("--turns", type=int, default=3, help="with --rounds, the medians are over so many")
    options = parser.parse_args()
    make_model = adapter if options.model == "lora" else partial(model_of, options.layers)
    if options.rounds is not None:
        round_costs.print_table(options.rounds or round_costs.METHODS, options.values, options.turns)
    elif options.launches:
        print_launches(options.cases or COUNTED, make_model)
    else:
        print_times(options.cases or CASES, make_model)


if __name__ == "__main__":
    main()
