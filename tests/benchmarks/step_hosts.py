"""The parts of `bench_step` that time steps on hosts behind limited links."""

from __future__ import annotations

import logging
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
import torch
import torch.distributed as dist
from bench_trees import MBIT, Scene
from step_models import Case, gpt_case
from step_variants import DECENT_DP, Loss, Variant, Work, measure, quartiles, variant_of, warmed_up
from timing import emulated_hosts

from support.gossip.ways import LABELS, TREES, use_peers
from support.processes.hosts import Uplink, keep_to_one_core
from support.processes.socket_bytes import bytes_sent

LOCAL = "local"
NEED_SGD = ("momentum", "momentum-int8", "corrected-int8")
DESIGNED = {"hook-designed": "hook", "hook-int4-designed": "hook-int4"}
USUAL = ("ddp", "fp16", "powersgd", DECENT_DP, "mix", "overlap", "overlap-int8", "hook", "hook-int4")
WAYS = (*USUAL, "split", *NEED_SGD, *DESIGNED)
WITH_BUCKETS = ("ddp", "fp16", DECENT_DP, "hook", "hook-int4", *DESIGNED)
ROWS = LABELS | {DECENT_DP: "Decent-DP", "split": "exact split batch"}
ROWS |= {way: f"{LABELS[plain]}, designed trees" for way, plain in DESIGNED.items()}
BUCKETS = (1, 4, 16)
# An idle link saves up at most this much of its rate, or 4 kB, so a pause gains a way about 1 % of a step or less.
BURST_SECONDS = 0.001
HIDDEN = 0.55  # the fraction of a step in which DDP can send: most of the backward pass
INSIDE_RACKS = 10  # times the rate between the racks
UNLIMITED = 10_000  # Mbit/s


@dataclass(frozen=True)
class Cluster:
    """Hosts whose links are limited such that a step of DDP takes `ddp_steps` steps without messages."""

    hosts: int
    case: Case
    ddp_steps: float
    turns: int
    ways: Sequence[str] = USUAL
    has_racks: bool = False

    @cached_property
    def model_bytes(self) -> int:
        return sum(parameter.nbytes for parameter in self.case.model().parameters())

    def scene(self, mbit: float) -> Scene:
        if not self.has_racks:
            return Scene([mbit] * self.hosts)
        rack = tuple(range(self.hosts // 2))
        return Scene([INSIDE_RACKS * mbit] * self.hosts, [Uplink(rack, 1e6 * mbit, 1e6 * mbit)])


REAL = gpt_case(width=256, texts=8, length=64)
WITH_SGD = replace(REAL, optimizer=partial(torch.optim.SGD, lr=1e-3, momentum=0.9))
EMULATED = gpt_case(width=64, texts=1, length=8, sleep=0.4)
CLUSTERS = {
    "fast": Cluster(2, REAL, 1.3, turns=6, ways=(*USUAL, "split")),
    "slow": Cluster(2, REAL, 3.5, turns=5),
    "sgd": Cluster(2, WITH_SGD, 3.5, turns=5, ways=("overlap-int8", *NEED_SGD)),
    "eight": Cluster(8, EMULATED, 5, turns=2),
    "racks": Cluster(8, EMULATED, 5, turns=2, ways=("ddp", "hook-int4", "hook-int4-designed"), has_racks=True),
}


@dataclass(frozen=True)
class Job:
    """The ways to time, the numbers of buckets to try, the folder of decent-dp, and the file of the designed trees."""

    ways: Sequence[str]
    turns: int
    buckets: Sequence[int] = BUCKETS
    peers: Path | None = None
    designed: str = TREES


@dataclass(frozen=True)
class Timing:
    """A way's seconds per step in each turn, the bytes that a host sends in a step, and its bucket size in MiB."""

    seconds: np.ndarray
    sent: float
    bucket: float | None = None


# What the ranks do


def _join() -> None:
    keep_to_one_core()
    logging.getLogger("topokit").setLevel(logging.ERROR)  # each mixer would name the other ways' optimizers
    torch.set_flush_denormal(True)  # or the time of a step would depend on the weights
    dist.init_process_group("gloo")


def _time_ways(cluster: Cluster, job: Job) -> dict[str, Timing]:
    _join()
    use_peers(job.peers)
    work = Work(cluster.case, Loss())
    sizes = [cluster.model_bytes / count / 2**20 for count in job.buckets]
    variants, buckets = {}, {}
    for way in (LOCAL, *job.ways):
        trees = job.designed if way in DESIGNED else TREES
        tried = sizes if way in WITH_BUCKETS else [None]
        candidates = {size: warmed_up(variant_of(DESIGNED.get(way, way), work, size, trees)) for size in tried}
        # Where the link takes little of the time, bucket sizes differ by little more than the noise.
        buckets[way] = _fastest(candidates, work.loss, turns=3 if cluster.ddp_steps < 2 else 1)
        variants[way] = candidates[buckets[way]]
    seconds = measure(variants, work.loss, cluster.case.steps, job.turns)
    return {way: Timing(np.array(seconds[way]), _bytes_of_a_step(variants[way]), buckets[way]) for way in variants}


def _fastest(candidates: Mapping[float | None, Variant], loss: Loss, turns: int) -> float | None:
    """Return the bucket size that is fastest in a pilot, by the clock of rank 0."""
    if len(candidates) == 1:
        return next(iter(candidates))
    seconds = measure(candidates, loss, steps=2, turns=turns)
    best = [min(seconds, key=lambda size: median(seconds[size]))]
    dist.broadcast_object_list(best)
    return best[0]


def _bytes_of_a_step(variant: Variant) -> float:
    """Return the bytes that the busiest host sends in a step."""
    dist.barrier()
    before = bytes_sent()
    variant.step()
    variant.settle()
    dist.barrier()
    most = torch.tensor(bytes_sent() - before)
    dist.all_reduce(most, dist.ReduceOp.MAX)
    return float(most)


def _bare_message(size: int) -> float:
    """Return the seconds of a message from the first host to the last, after a pause that fills the token buckets."""
    _join()
    message = torch.zeros(size, dtype=torch.uint8)
    last = dist.get_world_size() - 1
    seconds = []
    for _ in range(3):
        time.sleep(0.05)
        dist.barrier()
        start = time.perf_counter()
        if dist.get_rank() == 0:
            dist.send(message, last)
        elif dist.get_rank() == last:
            dist.recv(message, 0)
        dist.barrier()
        seconds.append(time.perf_counter() - start)
    return median(seconds)


# What runs here


def _run(scene: Scene, function, *arguments):
    with emulated_hosts(scene.cards, uplinks=scene.uplinks, burst_seconds=BURST_SECONDS) as hosts:
        return hosts.run(function, *arguments, timeout=1800)[0]


def rate_for(cluster: Cluster) -> float:
    """Return the Mbit/s at which DDP takes the cluster's number of steps: an estimate, corrected by one trial."""
    step = median(_run(cluster.scene(UNLIMITED), _time_ways, cluster, Job([], turns=1))[LOCAL].seconds)
    ring_bytes = 2 * (1 - 1 / cluster.hosts) * cluster.model_bytes
    one_step = ring_bytes / step / MBIT  # the rate at which DDP's bytes take one step
    on_the_link = cluster.ddp_steps - 1 + HIDDEN
    trial = Job(["ddp"], turns=max(1, cluster.turns // 2), buckets=BUCKETS[-1:])
    found = _run(cluster.scene(one_step / on_the_link), _time_ways, cluster, trial)
    missing = cluster.ddp_steps - median(found["ddp"].seconds / found[LOCAL].seconds)
    return float(f"{one_step / max(on_the_link + missing, on_the_link / 2):.3g}")


def _designed_trees(scene: Scene, bucket_bytes: int, folder: Path) -> str:
    """Design trees for a bucket of 4-bit gradients as a user would, and return their file."""
    links, trees = str(folder / "links.csv"), str(folder / "trees.json")
    scene.network().save(links)
    options = ["--topology", TREES, "--links", links, "--model-size", f"{bucket_bytes // 8}B", "-o", trees]
    subprocess.run([sys.executable, "-m", "topokit_cli", "--quiet", "design", *options], stdout=sys.stderr, check=True)
    return trees


def table(timings: Mapping[str, Timing], mbit: float | None) -> Iterator[str]:
    """Yield the lines of a Markdown table. Without a rate that limits each host, the last column is empty."""
    yield "|  | bucket, MiB | MB sent | ms a step | over no messages | over its limit |"
    yield f"|{' --- |' * 6}"
    local = timings[LOCAL].seconds
    for way, own in timings.items():
        cells = [
            ROWS[way],
            f"{own.bucket:.3g}" if own.bucket else "",
            f"{own.sent / 1e6:.2f}",
            f"{1e3 * median(own.seconds):.0f}",
            quartiles(own.seconds / local),
            f"{median(own.seconds / np.maximum(local, own.sent / mbit / MBIT)):.2f}" if mbit else "",
        ]
        yield f"| {' | '.join(cells)} |"


def report(cluster: Cluster, job: Job, mbit: float | None = None) -> Iterator[str]:
    """Time the ways of a job, and yield the lines to print."""
    mbit = mbit or rate_for(cluster)
    scene = cluster.scene(mbit)
    size = cluster.model_bytes // 8
    bare = _run(scene, _bare_message, size) / (size / mbit / MBIT)
    with TemporaryDirectory() as folder:
        if DESIGNED.keys() & job.ways:
            bucket_bytes = int(cluster.model_bytes / median(job.buckets))
            job = replace(job, designed=_designed_trees(scene, bucket_bytes, Path(folder)))
        timings = _run(scene, _time_ways, cluster, job)
    yield f"{cluster.hosts} hosts, {mbit:g} Mbit/s, {cluster.model_bytes // 4:,} parameters, {job.turns} turns"
    yield f"After a pause, a bare message of 4 bits per parameter takes {bare:.2f} times its bytes' time.\n"
    yield from table(timings, None if cluster.has_racks else mbit)
    for way, plain in DESIGNED.items():
        if way in timings and plain in timings:
            gain = quartiles(timings[plain].seconds / timings[way].seconds)
            yield f"\n{ROWS[way]}: {gain} times as fast as with undesigned trees"
