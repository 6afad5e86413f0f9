"""The time of a training step: computing, waiting for the slowest node, and exchanges."""

from __future__ import annotations

from math import ceil, log, sqrt
from statistics import NormalDist

from topokit.network.strategies import AFFORDABLE, FEWEST_ROUNDS
from topokit.planner.methods import CODEC_SECONDS, ISOTROPY_PASSES, PASSES, POWER_SGD, PlanMethod

BUCKET = 25 * 2**20  # bytes that DistributedDataParallel reduces at once; the last bucket follows the backward pass
BUCKET_COUNTS = (1, 4, 16)  # more buckets overlap better, but each of them pays the latency

FORMULAS = (
    "step time, with the compute time c, the time x of an exchange, and H local steps between two exchanges:",
    "  allreduce           c + x, of which the backward pass (2c/3) hides all but the last 25 MiB",
    "  DDP with b buckets  max(c + e + m/b, c/3 + (2c/3 + e)/b + m), where x = e + m: the codec and the messages",
    "  dsgd --order awc    e + max(m, a step of the network model, in which messages travel during c)",
    "  async-gossip        max(c, x), where c is the harmonic mean over the nodes, and each node averages once in x",
    "  with overlap        c + (x - hidden)/H: each fragment hides its messages behind --outer-overlap steps",
    "  all others          c + x/H",
    "  with a split batch, c is the time of the batch at the sum of the speeds",
    f"    it takes the first way in which x/H is at most {AFFORDABLE:.0%} of a step, or else the fastest:",
    f"    exact gradients, compressed gradients, or the smallest such H that leaves {FEWEST_ROUNDS} rounds",
    "  sites add one round trip to the lighthouse to x, unless they average gradients",
    f"  x includes {PASSES['exact']} to {PASSES['sparse']} passes for the outer step and compression, "
    f"{ISOTROPY_PASSES} for isotropy, and {1e3 * CODEC_SECONDS:g} ms per compressed message",
    "  x includes gloo's handshake, and for gossip on long links the round trips of TCP's slow start",
    "  with the jitter j, c grows by the factor 1 + j m/sqrt(H), where m is the expected maximum of n standard normal",
    "  values for an exact mean of n nodes, at most sqrt(2 ln(p + 1)) for gossip with p peers, and 0 for async-gossip",
    "with --iterations, a plan also pays for the averaged model at its end: gossip for an all-reduce in float64,",
    "  and overlapped fragments for one mean in 8 bits, or in 4 bits after sparse steps",
    "  a split batch begins with one step of equal shares, and with exact gradients",
)


def all_reduce_step(compute: float, exchange: float, size: float) -> float:
    """Return the seconds of a step of DistributedDataParallel, for a model of `size` bytes."""
    last_bucket = exchange * min(1.0, BUCKET / size)
    return compute + max(last_bucket, exchange - 2 * compute / 3)


def bucket_counts(method: PlanMethod, size: float) -> list[int]:
    """Return the numbers of DDP's buckets to try for a model of `size` bytes."""
    if method.algorithm == POWER_SGD:  # with several buckets, ranks can start its all-reduces in different orders
        return [1]
    return sorted({max(count, ceil(size / BUCKET)) for count in BUCKET_COUNTS})


def bucketed_step(compute: float, messages: float, processing: float, buckets: int) -> float:
    """Return the seconds of a step whose backward pass fills equal buckets, which are averaged one after another."""
    first_is_ready = compute / 3 + (2 * compute / 3 + processing) / buckets
    return max(first_is_ready + messages, compute + processing + messages / buckets)


def step_seconds(method: PlanMethod, compute: float, messages: float, processing: float, size: float) -> float:
    """Return the mean seconds per training step, including the exchanges, except for overlapped gossip.

    `compute` is the time of a local step. `messages` and `processing` are the communication time and the processing
    time of one exchange, and `size` is the model's size in bytes.
    """
    if method.algorithm == "allreduce":
        return all_reduce_step(compute, messages, size)
    if method.exchange == "pairs":
        return max(compute, messages) + processing
    hidden = method.fragments * method.overlap * compute
    return compute + (max(0.0, messages - hidden) + processing) / method.local_steps


def expected_maximum(nodes: int) -> float:
    """Return the expected maximum of independent standard normal values, by Blom's approximation.

    Examples
    --------
    >>> expected_maximum(1), round(expected_maximum(16), 2)
    (0.0, 1.77)
    """
    return NormalDist().inv_cdf((nodes - 0.375) / (nodes + 0.25))


def waiting_factor(method: PlanMethod, jitter: float, nodes: int, peers: int) -> float:
    """Return the factor by which waiting for stragglers lengthens a step, given the `jitter` of the step times."""
    if method.exchange == "pairs":
        return 1.0
    deviations = expected_maximum(nodes)
    if not method.is_exact:
        # After t rounds, a node has waited for the slowest of at most (peers + 1)^t chains of steps.
        deviations = min(deviations, sqrt(2 * log(peers + 1)))
    return 1 + jitter * deviations / sqrt(method.local_steps)
