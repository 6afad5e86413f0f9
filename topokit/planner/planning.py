"""Rank the ways of training on a cluster by the predicted time to a target loss.

A plan is a set of machines and an algorithm with its schedule, local steps and compression. Its time is the product of
the seconds of a step (`timing`, `exchanges`) and the steps to the target (`steps`).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf

import networkx as nx

from topokit.errors import InputError, LinkError
from topokit.matrix import FloatArray
from topokit.network import Network, format_size, parse_size
from topokit.network.model import require_network
from topokit.network.names import node_display_name
from topokit.planner.candidates import MOST_PAIRS, Cluster, GossipLimits, checked_speeds, checked_workload
from topokit.planner.machines import (
    Machines,
    by_host,
    clique,
    fastest_sites,
    groupings,
    in_launch_order,
    meshes,
    subsets,
)
from topokit.planner.methods import STATE
from topokit.planner.one_plan import Plan
from topokit.planner.plans import SHOWN, Plans
from topokit.planner.sites import elastic_plans, split_plans
from topokit.planner.steps import MOST_SPLIT_SITES, MOST_STEPS, NOISE_SCALE, Task
from topokit.schedule import Schedule
from topokit.system.arguments import checks_keywords, require_integer
from topokit.system.sizes import PLAN_NODES_LIMIT

# One family for each way of mixing; other topologies cost more for the same effect.
FAMILIES = (
    "one-peer-exponential",
    "one-peer-hypercube",
    "base-2",
    "base-3",
    "exponential",
    "random-matching",
    "torus",
    "ring",
)


@checks_keywords
def plan(
    nodes: int,
    *,
    network: Network,
    message_bytes: str | float,
    step_seconds: str | float,
    optimizer: str = "sgd",
    heterogeneity: float = 0.0,
    speeds: Sequence[float] | None = None,
    noise_scale: float = NOISE_SCALE,
    iterations: int | None = None,
    memory: str | float = inf,
    frozen_bytes: str | float = 0,
    jitter: float = 0.0,
    pass_seconds: str | float | None = None,
    schedules: Sequence[Schedule] | None = None,
    max_degree: int | None = None,
    undirected: bool = False,
    seed: int = 0,
    most_steps: float = MOST_STEPS,
    batch_size: int | None = None,
    elastic: bool = False,
    device: str = "cpu",
) -> Plans:
    """Rank training plans by the predicted time to reach a target loss.

    Parameters
    ----------
    nodes : int
        The number of nodes, at least 2.
    network : Network
        The hosts and their links.
    message_bytes : str or float
        The size of the trained parameters in float32: "100MB", or bytes.
    step_seconds : str or float
        The time of a step on a node of speed 1, without communication: "120ms", or seconds.
    optimizer : {"sgd", "adamw"}
        The optimizer of the local steps. Its state counts in the memory. With AdamW, gossip and local steps are
        predicted to need more steps.
    heterogeneity : float, default 0
        How much the nodes' data differs: 0 is i.i.d., and 1 means that each node has its own class. A Dirichlet split
        of C classes with concentration a has 1 / (a C + 1). Above 0, every plan uses all nodes.
    speeds : sequence of float, optional
        The relative compute speed of each node. Default: 1 for all. If they are given, the plans include a batch that
        is split by speed.
    noise_scale : float, default 100
        The gradient noise scale [1]_ in batches of one node, as estimated by ``topokit measure --model``. Adding
        machines far beyond this number saves no more steps.
    iterations : int, optional
        The steps that one node alone needs to reach the target. Pass it for short runs such as a fine-tuning: local
        steps cost more there, and a plan trains for at least 4 rounds.
    memory : str or float, optional
        The memory of a node, without activations: "16GB", or bytes. Plans that need more are not chosen.
    frozen_bytes : str or float, default 0
        The size of the frozen parameters, such as the base model under LoRA. They need memory, but are not sent.
    jitter : float, default 0
        The standard deviation of a node's step time, divided by its mean.
    pass_seconds : str or float, optional
        The time to multiply the trained parameters by a number, in place. The times of compression and isotropy are
        multiples of it. Default: the time on one CPU core, or at 1 TB/s on a GPU, and at most a twentieth of a step.
    schedules : sequence of Schedule, optional
        The gossip schedules to try on all nodes: doubly stochastic, with one state per node. Default: eight families.
    max_degree : int, optional
        Maximum number of messages that a node may send, and receive, per round of gossip.
    undirected : bool, default False
        Whether gossip may use only symmetric mixing matrices.
    seed : int, default 0
        Seed for the random topologies.
    most_steps : float, default 4
        Exclude plans that need more than this multiple of the steps of an all-reduce.
    batch_size : int, optional
        The samples of a step. Fixed ranks that split a batch need at least one sample each, which may keep the others
        waiting. Default: a batch that is large enough.
    elastic : bool, default False
        Plan an elastic run with an invitation, in which each host is a site, instead of one torchrun job.
    device : {"cpu", "cuda"}
        The device that trains, which sets the cost of compression. The costs of ``"cuda"`` are counted or assumed, and
        were never measured.

    Returns
    -------
    Plans
        The best schedule of each method for each number of machines, the fastest first. Kinds of plans that the
        planner's benchmark does not check come last, and are not recommended.

    Raises
    ------
    InputError
        If an argument is out of range, or no plan fits the network and the limits.

    See Also
    --------
    topokit.recommend : Rank the schedules that fit your limits.
    topokit_trainer.gossip.GossipMixer : Add gossip to your own training loop.

    Notes
    -----
    The plans use one machine, all machines, the faster or better connected ones, or one replica per site. Hooks are
    planned only where all hosts can connect; topokit's hook and a split batch, for up to 64 machines.

    - The baseline is the best of DDP, its fp16 hook and PowerSGD on a transformer, at its best rank from 4 to 32 and
      with the computation of rank 4. Half-precision PowerSGD and post-local SGD are not modelled.
    - The duration includes the averaged model that you save, but no evaluations and no initial broadcast.
    - A split batch assumes that a step's time is proportional to its samples, so it gains less on a GPU that a small
      share does not fill. With local steps, it is assumed to gain no more than four equal machines.
    - Outer steps were fitted without the scales of rows and columns, so they are optimistic for SGD. More than 32 local
      steps, or outer momentum on more than 32 replicas, are extrapolated; see `Plans.caveats`.
    - The extra steps of AdamW are fitted to one GPT on 8 nodes. On 32 nodes, gossip costs more than predicted.

    Of two plans that are almost equally fast, the planner prefers the simpler one. A kind of plan that the benchmark
    cannot time, such as PowerSGD, is marked ``(unchecked)``, and is never recommended.
    ``topokit.planner.split_batch_seconds`` predicts the seconds of a run with a split batch.

    If each of k machines keeps its batch size, they need (1 + B/k)/(1 + B) times the steps of one machine, where B is
    the noise scale [1]_. For three machines and B = 10, that is (1 + 10/3)/11 = 0.39. This assumes a learning rate that
    suits the larger batch. Gossip and local steps can lose a part of this gain, especially in a short run.

    References
    ----------
    .. [1] McCandlish et al. (2018). An Empirical Model of Large-Batch Training. https://arxiv.org/abs/1812.06162

    Examples
    --------
    >>> slow = Network.uniform(4, "100Mbit/s", "1ms")
    >>> found = plan(4, network=slow, message_bytes="100MB", step_seconds="200ms")
    >>> found.best is found.all_reduce, found.speedup(found.best) > 2
    (False, True)
    """
    require_integer("the number of nodes", nodes)
    require_network(network)
    if nodes < 2:
        raise InputError(f"a plan needs at least 2 nodes, got {nodes}")
    PLAN_NODES_LIMIT.check(nodes)
    if network.nodes != nodes:
        raise InputError(f"the network has {network.nodes} nodes; expected {nodes}")
    if elastic:
        network = _between_sites(network, schedules)
    pace = checked_speeds(speeds, nodes)
    work = checked_workload(message_bytes, frozen_bytes, step_seconds, pace, jitter, pass_seconds, batch_size, device)
    task = _checked_task(optimizer, heterogeneity, noise_scale, iterations)
    room = inf if memory == inf else parse_size(memory, "the memory")

    machines = tuple(range(nodes))
    if schedules is None:  # the caller's schedules refer to the nodes of the network by their numbers
        machines = in_launch_order(network, machines)
    whole = Cluster(network, work, task, GossipLimits(max_degree, undirected, seed), machines)
    found = _elastic_plans(whole, pace) if elastic else _all_plans(whole, pace, schedules, room)
    if speeds is not None and not elastic:
        for part in _selections(whole, pace, [(node,) for node in machines]):
            found += split_plans(part, [(node,) for node in part.machines], elastic=False)
    fastest = float(work.seconds.min())
    found.sort(key=lambda one: (round(one.rank / fastest, 9), one.exchange_seconds))
    plans = Plans(tuple(found), network, whole.compute, room, most_steps, device)
    if not plans.plans:
        raise InputError(_why_none_is_allowed(found, room))
    return plans


def _between_sites(network: Network, schedules: Sequence[Schedule] | None) -> Network:
    """Return the network as sites use it: they open enough connections that the TCP window is no limit."""
    if len(network.hosts) < 2:
        raise InputError("an elastic run needs at least 2 hosts, because each host is a site; the network has 1")
    if schedules is not None:
        raise InputError("the plans of an elastic run average along trees; omit schedules")
    return replace(network, window=inf)


def _checked_task(optimizer: str, heterogeneity: float, noise_scale: float, iterations: int | None) -> Task:
    if not 0 <= heterogeneity <= 1:
        raise InputError(f"the heterogeneity is {heterogeneity}; expected 0 (i.i.d.) to 1 (one class per node)")
    if optimizer not in STATE:
        raise InputError(f"the optimizer is {optimizer!r}; expected {' or '.join(STATE)}")
    if not 0 < noise_scale < inf:
        raise InputError(f"the noise scale is {noise_scale}; expected a positive number of batches")
    if iterations is not None and not 1 <= iterations <= 10**30:
        raise InputError(f"the number of iterations is {iterations}; expected at least 1, and at most 1e30")
    return Task(optimizer, heterogeneity, noise_scale, iterations)


def _all_plans(whole: Cluster, pace: FloatArray, schedules: Sequence[Schedule] | None, room: float) -> list[Plan]:
    """Return the plans for a single machine, all machines, subsets of them, and sites as replicas."""
    found = [whole.alone(), *whole.plans(whole.schedules(FAMILIES) if schedules is None else schedules)]
    if len(found) == 1:
        raise InputError(_why_nothing(whole.whole))
    unlimited = whole.limits.max_degree is None and not whole.limits.undirected
    families = FAMILIES[:1] if unlimited else FAMILIES
    for part in _parts(whole, pace, shard=any(one.memory > room for one in found)):
        with suppress(LinkError):  # inside a site
            found += part.plans(part.schedules(families))
    return found


def _elastic_plans(whole: Cluster, pace: FloatArray) -> list[Plan]:
    """Return the plans for a single machine, and for elastic runs of all hosts and of subsets of them."""
    found = [whole.alone()]
    for part in _selections(whole, pace, by_host(whole.whole, whole.machines)):
        with suppress(LinkError):  # inside a site
            found += elastic_plans(part)
    if not any(len(one.machines) == whole.whole.nodes for one in found):
        raise InputError(_why_nothing(whole.whole))
    return found


def _selections(whole: Cluster, pace: FloatArray, sites: list[Machines]) -> list[Cluster]:
    """Return all machines, the usual subsets, and as many of the fastest `sites` as gain from a split batch."""
    network = whole.whole
    tried = subsets(network, pace, list(groupings(network, whole.work.size, pace)))
    tried += fastest_sites(sites, pace, MOST_SPLIT_SITES)
    fewer = [in_launch_order(network, some) for some in dict.fromkeys(tried) if len(some) < network.nodes]
    return [whole, *(replace(whole, machines=some) for some in fewer)]


def _parts(whole: Cluster, pace: FloatArray, *, shard: bool) -> list[Cluster]:
    """Return other ways to use a cluster: fewer machines, and sites as replicas; with `shard`, also by FSDP."""
    network = whole.whole
    grouped = list(groupings(network, whole.work.size, pace))
    tried = subsets(network, pace, grouped)
    if whole.incomplete:
        tried = tried + clique(network, pace)
    fewer = [replace(whole, machines=in_launch_order(network, some)) for some in dict.fromkeys(tried)]
    sites = [
        replace(whole, machines=in_launch_order(network, some), team=each)
        for groups in grouped
        for some, each in meshes(groups)
    ]
    if shard:
        sites += [replace(part, sharded=True) for part in sites]
        sites += [replace(part, team=len(part.machines), sharded=True) for part in (whole, *fewer)]
    return fewer + sites


def _why_none_is_allowed(plans: Sequence[Plan], room: float) -> str:
    least = min(one.memory for one in plans)
    if least > room:
        return f"no plan fits into {format_size(room)} of memory; the smallest needs {format_size(round(least))}"
    return "no plan respects the limits on memory and steps; raise these limits"


def _why_nothing(network: Network) -> str:
    if network.nodes <= MOST_PAIRS:
        parts = sorted(nx.connected_components(nx.from_numpy_array(network.linked)), key=len)
        if len(parts) > 1:
            some = ", ".join(node_display_name(network, node) for node in sorted(parts[0])[:SHOWN])
            return f"the network has {len(parts)} disconnected parts: no links lead to {some} and back"
    return "no plan fits these links and limits; raise --max-degree, or remove --undirected"
