"""Plans in which the replicas differ: a batch that is split by speed, and the sites of an elastic run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import ceil, inf

import numpy as np

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.network import Host, Link, Network, parse_rate, parse_seconds
from topokit.planner.candidates import Cluster, GossipLimits, checked_speeds, checked_workload
from topokit.planner.machines import Machines, by_host
from topokit.planner.methods import ALL_REDUCE, ELASTIC_METHODS, SPLIT_METHODS, PlanMethod, compressed_auto
from topokit.planner.one_plan import Plan
from topokit.planner.steps import SPLIT_STEPS, Task

SHORT_ROUNDS = 2  # sites measure their speeds in two extra rounds, the first of which has one sample per site


def split_plans(cluster: Cluster) -> Iterator[Plan]:
    """Yield the plans that split one batch among fixed ranks."""
    slowest = float(cluster.work.seconds[list(cluster.machines)].max())
    sites = [(node,) for node in cluster.machines]
    if cluster.work.batch_size < len(sites):
        return
    # Every rank takes every step, with at least one sample. In the first round, all shares are equal.
    compute = max(_split_step(cluster, sites), slowest / cluster.work.batch_size)
    for plan in _split(cluster, sites, compute, SPLIT_METHODS):
        start = plan.method.local_steps * (slowest / len(sites) - compute)
        yield _with_last_round(replace(plan, start_seconds=start))


def elastic_plans(cluster: Cluster) -> Iterator[Plan]:
    """Yield the plans of an elastic run, in which each host is a site that uses DDP between its nodes."""
    sites = by_host(cluster.whole, cluster.machines)
    if len(sites) == 1:
        yield from replace(cluster, methods=(ALL_REDUCE,)).plans(())
        return
    slowest = max(_site(cluster, site).compute for site in sites)
    yield from _with_quorums(cluster, list(_between(cluster, sites, slowest, ELASTIC_METHODS)))
    methods = [method for method in SPLIT_METHODS if method in ELASTIC_METHODS]
    yield from _split_between_sites(cluster, sites, methods)


def split_batch_seconds(
    speeds: Sequence[float],
    *,
    step_seconds: str | float,
    steps: int,
    message_bytes: str | float,
    upload: str | float | Sequence[str | float],
    download: str | float | Sequence[str | float] = inf,
    latency: str | float = 0.0,
    every: int = SPLIT_STEPS,
    batch_size: int | None = None,
) -> float:
    """Predict the seconds of an elastic run with ``split_batch=True``, from its first step to the saved model.

    The run uses ``"tree-packing"``, ``outer="auto"`` and ``compressor="int:4"``.

    Parameters
    ----------
    speeds : sequence of float
        The relative compute speed of each site; at least two.
    step_seconds : str or float
        The time of a step with the whole batch, on one machine of speed 1.
    steps : int
        The steps of the run, which are those of one machine.
    message_bytes : str or float
        The size of the trained parameters in float32, such as a LoRA adapter.
    upload, download : str, float, or a sequence with one rate per site
        "10Mbit/s", or bytes per second.
    latency : str or float, default 0
        The one-way latency between two sites, which is half of their ping time.
    every : int, default 15
        The local steps of a round.
    batch_size : int, optional
        The samples of a step. The run begins with one sample on each site, which matters if a site is very slow.

    Raises
    ------
    InputError
        If an argument is out of range.

    Examples
    --------
    >>> round(split_batch_seconds([1, 0.5], step_seconds="1s", steps=300, message_bytes="2MB", upload="10Mbit/s"))
    206
    """
    count = len(speeds)
    if count < 2 or not (steps >= 1 and every >= 1):
        raise InputError(f"expected at least 2 speeds, and positive steps and every; got {count}, {steps} and {every}")
    rates = zip(_rates(upload, count, "upload"), _rates(download, count, "download"), strict=True)
    hosts = tuple(Host(f"site{node}", (node,), up, down) for node, (up, down) in enumerate(rates))
    network = Network(hosts, (Link(None, None, inf, parse_seconds(latency, "the latency")),), window=inf)
    work = checked_workload(message_bytes, 0, step_seconds, checked_speeds(speeds, count), 0.0, None, batch_size)
    task = Task(iterations=steps, known_factor=1.0)
    cluster = Cluster(network, work, task, GossipLimits(None, False, 0), tuple(range(count)))
    plans = _split_between_sites(cluster, by_host(network, cluster.machines), [compressed_auto(every)])
    return next(plans).time * steps


def _rates(given: str | float | Sequence[str | float], sites: int, name: str) -> list[float]:
    rates = [given] * sites if isinstance(given, str | float | int) else given
    if len(rates) != sites:
        raise InputError(f"{name} has {len(rates)} rates; pass one rate, or one for each of the {sites} sites")
    return [parse_rate(rate, name) for rate in rates]


def _site(cluster: Cluster, site: Machines) -> Cluster:
    return replace(cluster, machines=site, team=len(site))


def _speeds(cluster: Cluster, sites: Sequence[Machines]) -> FloatArray:
    """Return the batches per second of each site. Its nodes get equal parts, so they wait for the slowest one."""
    return np.array([len(site) / cluster.work.seconds[list(site)].max() for site in sites])


def _split_step(cluster: Cluster, sites: Sequence[Machines]) -> float:
    """Return the seconds in which the sites together compute one batch."""
    speeds = _speeds(cluster, sites)
    # A site computes for the part of the step that the all-reduce between its own nodes leaves.
    inside = np.array([_site(cluster, site).inside if len(site) > 1 else 0.0 for site in sites])
    return float(max((1 + speeds @ inside) / speeds.sum(), inside.max()))


def _split(
    cluster: Cluster, sites: Sequence[Machines], compute: float, methods: Sequence[PlanMethod]
) -> Iterator[Plan]:
    """Yield the plans in which the sites share one batch, whose step takes `compute` seconds."""
    speeds = _speeds(cluster, sites)
    shares = tuple((speeds / speeds.sum()).tolist())
    for plan in _between(cluster, sites, compute, methods):
        yield replace(plan, shares=shares)


def _split_between_sites(cluster: Cluster, sites: Sequence[Machines], methods: Sequence[PlanMethod]) -> Iterator[Plan]:
    """Yield the elastic plans with a split batch. A site that is too slow for every step takes fewer steps."""
    first_sample = float(cluster.work.seconds[list(cluster.machines)].max()) / cluster.work.batch_size
    for plan in _with_quorums(cluster, list(_split(cluster, sites, _split_step(cluster, sites), methods))):
        start = plan.start_seconds + first_sample + SHORT_ROUNDS * plan.exchange_seconds
        yield _with_last_round(replace(plan, start_seconds=start))


def _with_last_round(plan: Plan) -> Plan:
    """Add the rest of an exchange if a split batch, which keeps its number of steps, ends with a short round."""
    rounds = (plan.planned_steps or 0) / plan.method.local_steps
    return replace(plan, final_seconds=plan.final_seconds + (ceil(rounds) - rounds) * plan.exchange_seconds)


def _between(
    cluster: Cluster, sites: Sequence[Machines], compute: float, methods: Sequence[PlanMethod]
) -> Iterator[Plan]:
    """Yield the plans of sites whose local steps all take `compute` seconds."""
    work = cluster.work._replace(seconds=np.full_like(cluster.work.seconds, compute))
    firsts = replace(cluster, machines=tuple(site[0] for site in sites), work=work, methods=tuple(methods))
    buckets = work.size if len(sites) < len(cluster.machines) else 0.0  # of DDP
    for plan in firsts.plans(()):
        yield replace(plan, machines=cluster.machines, memory=plan.memory + buckets)


def _with_quorums(cluster: Cluster, plans: Sequence[Plan]) -> Iterator[Plan]:
    """Turn plans for fixed ranks into plans for sites, which need a quorum to begin, to exchange, and to leave."""
    quorum = 2 * cluster.exchanges.longest_latency
    # Sites begin with the even trees, and design others only if links are missing or turn out to be slow.
    even = [plan for plan in plans if "packing" not in plan.schedule.provenance]
    for plan in even or plans:
        waiting = plan.method.fragments * quorum
        yield replace(
            plan,
            step_seconds=plan.step_seconds + waiting / plan.method.local_steps,
            exchange_seconds=plan.exchange_seconds + waiting,
            start_seconds=plan.start_seconds + quorum,
            final_seconds=plan.final_seconds + quorum,
            firewalled=False,
            elastic=True,
        )
