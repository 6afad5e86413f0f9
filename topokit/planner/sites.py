"""Plans in which the replicas differ: a batch that is split by speed, and the sites of an elastic run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import ceil, inf

import numpy as np

from topokit.convergence.disagreement import simulate_disagreement
from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit.network import Host, Link, Network, parse_rate, parse_seconds
from topokit.network.shares import Pace
from topokit.network.strategies import (
    COMPRESSED,
    EXACT,
    FORESIGHT,
    HIDEABLE,
    LOCAL,
    LOCAL_STEPS,
    WORTHWHILE,
    ExchangeSeconds,
    Strategy,
    choose_strategy,
    overlap_seconds,
)
from topokit.planner.candidates import MOST_COMPLETE, Cluster, GossipLimits, checked_speeds, checked_workload
from topokit.planner.machines import Machines, by_host
from topokit.planner.methods import ALL_REDUCE, ELASTIC_METHODS, GRADIENTS, SPLIT_METHODS, PlanMethod, compressed_auto
from topokit.planner.one_plan import Plan
from topokit.planner.steps import Task
from topokit.planner.timing import waiting_factor

SHORT_ROUNDS = 2  # with `every`, sites measure their speeds in two extra rounds; the first has one sample per site
LARGE_BATCH = 10**6  # samples; stands for a batch whose size is not given


def elastic_plans(cluster: Cluster) -> Iterator[Plan]:
    """Yield the plans of an elastic run, in which each host is a site that uses DDP between its nodes."""
    sites = by_host(cluster.whole, cluster.machines)
    if len(sites) == 1:
        yield from replace(cluster, methods=(ALL_REDUCE,)).plans(())
        return
    slowest = max(_site(cluster, site).compute for site in sites)
    yield from _with_quorums(cluster, list(_between(cluster, sites, slowest, ELASTIC_METHODS)))
    yield from split_plans(cluster, sites, elastic=True)


def split_batch_seconds(
    speeds: Sequence[float],
    *,
    step_seconds: str | float,
    steps: int,
    message_bytes: str | float,
    upload: str | float | Sequence[str | float],
    download: str | float | Sequence[str | float] = inf,
    latency: str | float = 0.0,
    every: int | None = LOCAL_STEPS,
    batch_size: int | None = None,
) -> float:
    """Predict the seconds of an elastic run with ``split_batch=True``, from its first step to the saved model.

    The run uses ``"tree-packing"``, and for local steps ``outer="auto"`` and ``compressor="int:4"``.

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
    every : int or None, default 15
        The local steps of a round. Pass None for a run without ``every=``, which chooses its way; up to 64 sites.
    batch_size : int, optional
        The samples of a step. A site cannot take less than one sample, which matters if it is very slow.

    Raises
    ------
    InputError
        If an argument is out of range.

    Examples
    --------
    >>> round(split_batch_seconds([1, 0.5], step_seconds="1s", steps=300, message_bytes="2MB", upload="10Mbit/s"))
    206
    >>> run = {"step_seconds": "1s", "steps": 300, "message_bytes": "2MB", "upload": "1Gbit/s"}
    >>> round(split_batch_seconds([1, 0.5], every=None, **run))
    206
    """
    count = len(speeds)
    if count < 2 or not (steps >= 1 and (every is None or every >= 1)):
        raise InputError(f"expected at least 2 speeds, and positive steps and every; got {count}, {steps} and {every}")
    rates = zip(_rates(upload, count, "upload"), _rates(download, count, "download"), strict=True)
    hosts = tuple(Host(f"site{node}", (node,), up, down) for node, (up, down) in enumerate(rates))
    network = Network(hosts, (Link(None, None, inf, parse_seconds(latency, "the latency")),), window=inf)
    work = checked_workload(message_bytes, 0, step_seconds, checked_speeds(speeds, count), 0.0, None, batch_size)
    task = Task(iterations=steps, known_factor=1.0)
    cluster = Cluster(network, work, task, GossipLimits(None, False, 0), tuple(range(count)))
    sites = by_host(network, cluster.machines)
    if every is not None:
        return _with_local_steps(cluster, sites, every).time * steps
    if not _can_split(cluster, sites):
        raise InputError(f"every=None needs at most {MOST_COMPLETE} sites, and a batch with a sample for each of them")
    return next(_as_the_run_chooses(cluster, sites, elastic=True)).time * steps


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


def _with_local_steps(cluster: Cluster, sites: Sequence[Machines], every: int) -> Plan:
    """Return the plan of sites with one node each, whose script passes `every`. A very slow site takes fewer steps."""
    speeds = _speeds(cluster, sites)
    plans = list(_between(cluster, sites, float(1 / speeds.sum()), [compressed_auto(every)]))
    plan = next(_with_quorums(cluster, plans))
    first_sample = float(1 / speeds.min()) / cluster.work.batch_size
    start = plan.start_seconds + first_sample + SHORT_ROUNDS * plan.exchange_seconds
    return _with_last_round(replace(plan, shares=tuple((speeds / speeds.sum()).tolist()), start_seconds=start))


def _can_split(cluster: Cluster, sites: Sequence[Machines]) -> bool:
    return len(sites) <= MOST_COMPLETE and len(cluster.machines) <= cluster.work.batch_size


def split_plans(cluster: Cluster, sites: Sequence[Machines], *, elastic: bool) -> list[Plan]:
    """Return the plans that split one batch among all sites. A site without a share need not be started."""
    if not _can_split(cluster, sites):
        return []
    return [plan for plan in _as_the_run_chooses(cluster, sites, elastic=elastic) if all(plan.shares)]


def _as_the_run_chooses(cluster: Cluster, sites: Sequence[Machines], *, elastic: bool) -> Iterator[Plan]:
    """Yield for each set of trees the plan that the printed loop chooses. It needs a sample in each step."""
    paces = _paces(cluster, sites)
    plans = list(_between(cluster, sites, 0.0, SPLIT_METHODS))
    if elastic:
        plans = list(_with_quorums(cluster, plans))
    equal_shares = max(pace.seconds(pace.batch // len(sites)) for pace in paces)
    for exact, compressed, local in zip(plans[::3], plans[1::3], plans[2::3], strict=True):
        # Fixed ranks send exact gradients during the backward pass.
        hidden = 0.0 if elastic else min(overlap_seconds(paces), HIDEABLE * exact.exchange_seconds)
        exchanges = ExchangeSeconds(
            exact.exchange_seconds - hidden, compressed.exchange_seconds, local.exchange_seconds
        )
        steps = cluster.task.iterations or inf
        if cluster.task.heterogeneity:  # machines with their own data always take local steps, so the plan names them
            way = choose_strategy(paces, ExchangeSeconds(inf, inf, exchanges.local), steps, may_leave=False)
            if way.name == LOCAL:
                yield replace(_in_way(local, way, cluster.work.jitter), way=None)
            continue
        way = choose_strategy(paces, exchanges, steps, needs_samples=True, may_leave=elastic)
        plan = {COMPRESSED: compressed, LOCAL: local}.get(way.name, exact)
        start = plan.start_seconds + max(equal_shares - way.compute, 0.0)
        if way.name != EXACT:  # the run is exact until it has seen that another way pays
            start += WORTHWHILE / FORESIGHT + min(exchanges.exact, WORTHWHILE)
        yield _in_way(replace(plan, start_seconds=start), way, cluster.work.jitter)


def _paces(cluster: Cluster, sites: Sequence[Machines]) -> list[Pace]:
    """Return the paces that the sites would measure. The all-reduce between a site's nodes is a fixed cost."""
    batch = int(min(cluster.work.batch_size, LARGE_BATCH))
    return [
        Pace(batch * speed, batch, len(site), per_step=_site(cluster, site).inside if len(site) > 1 else 0.0)
        for site, speed in zip(sites, _speeds(cluster, sites).tolist(), strict=True)
    ]


def _in_way(plan: Plan, way: Strategy, jitter: float) -> Plan:
    """Give a plan the shares, the local steps and the step time of a way."""
    sites = plan.schedule.nodes
    if way.name == LOCAL:
        apart = simulate_disagreement(None, sites).at_gradients(way.every)
        plan = replace(plan, method=compressed_auto(way.every), disagreement=apart)
    shares = tuple(way.counts.get(site, 0) / sum(way.counts.values()) for site in range(sites))
    seconds = way.compute * waiting_factor(plan.method, jitter, sites, sites - 1) + way.exchange
    return _with_last_round(replace(plan, way=way.name, shares=shares, step_seconds=seconds))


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
    """Turn plans for fixed ranks into plans for sites, which need a quorum at both ends and for an outer step."""
    quorum = 2 * cluster.exchanges.longest_latency
    # Sites begin with the even trees, and design others only if links are missing or turn out to be slow.
    even = [plan for plan in plans if not plan.schedule.origin.is_packed]
    for plan in even or plans:
        waiting = 0.0 if plan.algorithm == GRADIENTS else plan.method.fragments * quorum
        yield replace(
            plan,
            step_seconds=plan.step_seconds + waiting / plan.method.local_steps,
            exchange_seconds=plan.exchange_seconds + waiting,
            start_seconds=plan.start_seconds + quorum,
            final_seconds=plan.final_seconds + quorum,
            firewalled=False,
            elastic=True,
        )
