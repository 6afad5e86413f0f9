"""The steps of the mixer on four distant hosts, and on loopback; `bench_network.py --delays` runs this."""

import hashlib
import os
import sys
import time
from collections import deque
from contextlib import contextmanager, nullcontext
from functools import partial
from importlib import import_module
from itertools import permutations, product
from unittest import mock

import networkx as nx
import numpy as np
import torch
import torch.distributed as dist
from timing import emulated_hosts

from topokit import design
from topokit.network import Link, Network, seconds_per_step
from topokit.text.tables import format_table

from support.processes.hosts import Pair, keep_to_one_core
from support.processes.ranks import run_ranks

DELAYS = np.array([[0, 20, 70, 110], [20, 0, 50, 90], [70, 50, 0, 40], [110, 90, 40, 0]]) / 1000  # one way
HOSTS = len(DELAYS)
PAYLOAD = 0.95  # of a link's rate
COMPUTE = 0.02  # seconds for which a step sleeps
AHEAD = 4  # rounds by which the plain loop posts early
LARGE = 1_000_000  # bytes; larger models get fewer steps, and slower links, since one Python thread delays all packets
LOOPBACK_SIZES = (4000, 400_000, 5_000_000, 20_000_000)
LOOPBACK_TURNS = 40
OURS, BASELINE, LOOP = "mixer", "baseline", "early loop"


def schedules():
    named = {name: design(name, HOSTS) for name in ("directed-ring", "one-peer-exponential", "base-2")}
    return named | {"tree": design(nx.Graph([(0, 1), (1, 2), (1, 3)]))}


class Checkout:
    """The modules of a checkout of topokit, which can take turns with those of another in one process."""

    def __init__(self, folder=None):
        self._path = [] if folder is None else [str(folder), str(folder / "trainer")]
        self._modules = self._loaded() if folder is None else {}
        with self.in_use():
            self.mixer = import_module("topokit_trainer.gossip").GossipMixer
            self.shared_memory = import_module("topokit_trainer.common.transport.shared_memory")

    @staticmethod
    def _loaded():
        return {name: module for name, module in sys.modules.items() if name.startswith("topokit")}

    @contextmanager
    def in_use(self):
        others = {name: sys.modules.pop(name) for name in self._loaded()}
        sys.modules.update(self._modules)
        with mock.patch.object(sys, "path", self._path + sys.path):
            yield
        self._modules = {name: sys.modules.pop(name) for name in self._loaded()}
        sys.modules.update(others)

    def through(self, way):
        if way == "shared memory":
            return nullcontext()
        return mock.patch.object(self.shared_memory, "_host", return_value=os.environ["RANK"])


def checkouts(baseline):
    return {OURS: Checkout()} | ({BASELINE: Checkout(baseline)} if baseline else {})


class MixerSteps:
    """Steps of a mixer, on values that depend only on the rank. Each step adds noise, so that the ranks never agree."""

    def __init__(self, checkout, matrices, size, compute=COMPUTE):
        values = torch.rand(size // 4, generator=torch.Generator().manual_seed(dist.get_rank()))
        self._weight, self._compute = torch.nn.Parameter(values), compute
        self._noise = values[:1000].clone()
        self._mixer = checkout.mixer([self._weight], matrices, broadcast=False)

    def __call__(self, overlap=False):
        self._weight.data[: len(self._noise)] += self._noise
        if overlap:
            self._mixer.start()
        if self._compute:
            time.sleep(self._compute)
        self._mixer.finish() if overlap else self._mixer.mix()

    def digest(self):
        return hashlib.sha256(self._weight.detach().numpy()).hexdigest()


def early_loop(matrices, size, overlap, steps):
    """Yield after each step of a loop without topokit, which knows its last step, and waits for no send before it."""
    rank, x = dist.get_rank(), torch.zeros(size // 4)
    posted, sent = deque(), []

    def peers(weights):
        return [peer for peer in np.flatnonzero(weights).tolist() if peer != rank]

    for t in range(-AHEAD, steps):
        time.sleep(0 if overlap or t < 0 else COMPUTE)
        if t + AHEAD < steps:
            inboxes = {peer: torch.empty_like(x) for peer in peers(matrices[(t + AHEAD) % len(matrices)][rank])}
            posted.append([(peer, inbox, dist.irecv(inbox, peer, tag=7)) for peer, inbox in inboxes.items()])
        if t >= 0:
            W, start = matrices[t % len(matrices)], x.clone()
            sent += [dist.isend(start, peer, tag=7) for peer in peers(W[:, rank])]
            time.sleep(COMPUTE if overlap else 0)
            for peer, inbox, work in posted.popleft():
                work.wait()
                x.add_(inbox - start, alpha=W[rank, peer])
            yield
    for work in sent:
        work.wait()


def seconds_of(step, warm, timed):
    ends = [(step(), time.perf_counter())[1] for _ in range(warm + timed)]
    return (ends[-1] - ends[warm - 1]) / timed


def time_far_steps(rounds, size, baseline):
    """On a rank: give the seconds of each case's step, and a hash of each mixer's result."""
    dist.init_process_group("gloo")
    warm, timed = (4, 8) if size > LARGE else (16, 48)
    seconds, digests, versions = {}, {}, checkouts(baseline)
    for name, matrices in rounds.items():
        list(early_loop(matrices, size, False, 8))  # or the first version alone would pay for TCP's growing windows
        for version, checkout in versions.items():
            with checkout.in_use(), checkout.through("sockets"):
                steps = MixerSteps(checkout, matrices, size)
                for overlap in (False, True):
                    seconds[name, overlap, version] = seconds_of(partial(steps, overlap), warm, timed)
                    digests[name, overlap, version] = steps.digest()
        for overlap in (False, True) if size <= LARGE else ():
            loop = early_loop(matrices, size, overlap, warm + timed)
            seconds[name, overlap, LOOP] = seconds_of(partial(next, loop), warm, timed)
            next(loop, None)
    dist.barrier()
    return seconds, digests


def matrices_of(schedule):
    return [W.to_dense() for W in schedule.rounds]


def far_rows(size, baseline):
    rate = 50.0 if size > LARGE else 100.0  # Mbit/s
    pairs = [Pair(i, j, rate * 1e6, float(DELAYS[i, j])) for i, j in permutations(range(HOSTS), 2)]
    rounds = {name: matrices_of(schedule) for name, schedule in schedules().items()}
    with emulated_hosts([rate] * HOSTS, pairs=pairs) as up:
        ranks = up.run(time_far_steps, rounds, size, baseline, timeout=1500)
    links = tuple(Link(pair.source, pair.target, PAYLOAD * pair.rate / 8, pair.latency) for pair in pairs)
    network = Network(Network.uniform(HOSTS, PAYLOAD * rate * 1e6 / 8).hosts, links)
    measured = {case: np.mean([seconds[case] for seconds, _ in ranks]) for case in ranks[0][0]}
    for (name, schedule), overlap in product(schedules().items(), (False, True)):
        ours = measured[name, overlap, OURS]
        row = {f"{size / 1000:g} kB": name, "overlap": overlap, "ms": 1000 * ours}
        row |= {
            f"/ {other}": ours / measured[key]
            for other in (LOOP, BASELINE)
            if (key := (name, overlap, other)) in measured
        }
        predicted = partial(seconds_per_step, schedule, network, size, COMPUTE, overlap=overlap)
        row |= {waiting: predicted(waiting=waiting) / ours for waiting in ("mixer", "warm", "published")}
        if baseline:
            row["late"] = predicted(early=False) / measured[name, overlap, BASELINE]
            row["same bits"] = all(found[name, overlap, OURS] == found[name, overlap, BASELINE] for _, found in ranks)
        yield row


def time_loopback(baseline, sizes=LOOPBACK_SIZES, turns=LOOPBACK_TURNS):
    """On a rank: give a row for each size and transport. The two mixers take turns, and their steps only mix."""
    keep_to_one_core()
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    dist.init_process_group("gloo")
    versions, rows = checkouts(baseline), []
    for size, way in product(sizes, ("shared memory", "sockets")):
        counts = (5, 40) if size < LARGE else (2, 4)
        mixers, times = {}, {version: [] for version in versions}
        for version, checkout in versions.items():
            with checkout.in_use(), checkout.through(way):
                mixers[version] = MixerSteps(checkout, [np.full((2, 2), 0.25) + np.eye(2) / 2], size, 0)
                mixers[version]()
        for turn in range(turns):
            for version in sorted(versions, reverse=turn % 2):
                with versions[version].in_use():
                    times[version].append(seconds_of(mixers[version], *counts))
        low, ratio, high = np.percentile(np.divide(times[OURS], times[BASELINE]), [25, 50, 75])
        row = {"loopback": way, "kB": size // 1000, "ms": 1000 * np.median(times[OURS]), f"/ {BASELINE}": ratio}
        rows.append(
            row
            | {"quartiles": f"{low:.2f} to {high:.2f}", "same bits": len({x.digest() for x in mixers.values()}) == 1}
        )
    return rows


def show(rows):
    print(*format_table(list(rows[0]), [list(row.values()) for row in rows]), "", sep="\n", flush=True)


def main(sizes, baseline):
    baseline = baseline and baseline.resolve()
    print("The columns of the three rules of waiting have the predicted over the measured seconds.")
    print("So has `late`, for a baseline that posts no receive early.\n" if baseline else "")
    for size in sizes:
        show(list(far_rows(size, baseline)))
    if baseline:
        show(run_ranks(time_loopback, 2, baseline, timeout=900)[0])
