"""Four rounds of int8 per step beside one round of float32; `bench_network.py --rounds` runs this.

The steps only mix, so computation would bring the ratios closer to 1. The mixers take turns in the same processes.
"""

import logging
from itertools import permutations
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from network_delays import seconds_of, show
from timing import emulated_hosts

from topokit_trainer.gossip import GossipMixer

from support.processes.hosts import Pair, keep_to_one_core

WAYS = ({}, {"rounds_per_step": 4, "message_dtype": "int8"})
TURNS = 5
BURST_SECONDS = 0.0005  # a link saves up this much during each pause, which favours many short rounds


class Case(NamedTuple):
    hosts: int
    rate: int  # Mbit/s
    delay: float  # seconds, one way
    size: int  # bytes of the float32 model
    steps: int = 2  # that are timed in each turn, after half as many that are not


CASES = [
    Case(2, 100, 0.0, 4_000_000),  # with large models, each host needs its own core to encode them
    Case(4, 100, 0.0, 4_000_000),
    Case(2, 1000, 0.0, 20_000_000),
    Case(4, 100, 0.025, 40_000, steps=12),
]


def time_steps(case):
    """On a rank: return the seconds of a step for each turn and way, and each way's bytes per step."""
    keep_to_one_core()
    logging.disable(logging.INFO)  # the advice on long waits
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())

    def mixer_with(options):
        weight = torch.nn.Parameter(torch.randn(case.size // 4))
        return GossipMixer([weight], "one-peer-exponential", broadcast=False, **options)

    mixers = [mixer_with(options) for options in WAYS]
    sent = [mixer.mix().bytes_sent for mixer in mixers]
    seconds = [[seconds_of(mixer.mix, case.steps // 2, case.steps) for mixer in mixers] for _ in range(TURNS)]
    dist.barrier()
    return seconds, sent


def row_of(case):
    pairs = [Pair(i, j, case.rate * 1e6, case.delay) for i, j in permutations(range(case.hosts), 2) if case.delay]
    with emulated_hosts([case.rate] * case.hosts, pairs=pairs, burst_seconds=BURST_SECONDS) as up:
        seconds, (sent, *_) = zip(*up.run(time_steps, case, timeout=300), strict=True)
    one, four = 1000 * np.mean(seconds, axis=0).T
    low, ratio, high = np.percentile(four / one, [0, 50, 100])
    row = {"hosts": case.hosts, "Mbit/s": case.rate, "delay, ms": 1000 * case.delay, "MB": case.size / 1e6}
    row |= {"1 x float32, ms": np.median(one), "4 x int8, ms": np.median(four)}
    return row | {"ratio": ratio, "range": f"{low:.2f} to {high:.2f}", "ratio of bytes": sent[1] / sent[0]}


def main():
    show([row_of(case) for case in CASES])
