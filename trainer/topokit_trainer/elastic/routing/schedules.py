"""Build each quorum's schedule: either a gossip topology for its number of sites, or trees for the exact mean."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import cache

from scipy.sparse.csgraph import connected_components

from topokit.building.designer import design
from topokit.building.source import as_schedule
from topokit.convergence.diverging_steps import why_steps_diverge
from topokit.errors import GraphError, InputError, LinkError
from topokit.learned import place
from topokit.network import Network, without_hosts
from topokit.network.names import node_names, subnetwork
from topokit.schedule import Schedule
from topokit.trees import Tree, gather_seconds, pack_trees, tree_seconds
from topokit_trainer.common.averaging.tree_routes import shallowest_trees
from topokit_trainer.elastic.quorum.reports import Routes
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.links import Pair, host_name, relayed_pairs, site_of_host, usable_links, with_links
from topokit_trainer.mixer.combinations import require_schedule, require_topology_of_sites

FALLBACK = "euclid"  # it exists for every number of sites, and averages exactly
PREPARED = 16  # schedules for up to this many sites are designed in advance
ASSUMED_LATENCY = 0.02  # seconds, used without a links file; it keeps trees shallow, which suits high-latency links


@cache
def schedule_of(topology: str, sites: int) -> Schedule:
    """Return the schedule of a named topology for `sites` nodes, or that of `FALLBACK` if there is an `obstacle`."""
    if obstacle(topology, sites):
        return design(FALLBACK, sites)
    schedule = _if_it_exists(topology, sites)
    assert schedule is not None
    return schedule


def obstacle(topology: str, sites: int) -> str:
    """Return why `sites` sites do not gossip on a topology, or an empty string if they do.

    Examples
    --------
    >>> obstacle("one-peer-exponential", 3), obstacle("petersen", 3), obstacle("petersen", 10)
    ('does not average exactly on 3 sites', 'does not exist for 3 sites', '')
    """
    schedule = _if_it_exists(topology, sites)
    if schedule is None:
        return f"does not exist for {sites} sites"
    require_schedule(schedule, "round")
    if schedule.claims.exact_averaging:
        return ""
    usual = _if_it_exists(topology, PREPARED)
    should_be_exact = usual is not None and usual.claims.exact_averaging
    return f"does not average exactly on {sites} sites" if should_be_exact else ""


@cache
def _if_it_exists(topology: str, sites: int) -> Schedule | None:
    try:
        # Sites exchange only the name, so its rounds are part of the protocol, and of every stored log.
        return as_schedule(topology, sites)
    except GraphError:
        return None


class QuorumSchedules:
    """Provides the gossip weights, or the trees for an exact mean, for whichever sites are in a quorum.

    Parameters
    ----------
    gathers : bool
        Whether the trees forward each site's sparse message, instead of carrying sums.

    Attributes
    ----------
    stored : list of str
        The files of the schedules that the run uses instead of its topology's, each for another number of sites.
    """

    def __init__(self, topology: str, network: Network | None, message_bytes: int, gathers: bool = False) -> None:
        require_topology_of_sites(topology)  # text from an invitation must never import a module
        if network is not None and len(network.hosts) != network.nodes:
            raise InputError("the links file has a host with several nodes; each site must be one host with one node")
        self._topology = topology
        self._network = None if network is None else _without_window(network)
        self._gathers = gathers
        self.message_bytes = message_bytes
        self.stored: list[str] = []
        self._stored_by_sites: dict[int, Schedule] = {}
        self._order = cache(self._placed)
        self.trees = cache(self._default_trees)

    def _gossip_schedule(self, sites: int) -> Schedule:
        if sites in self._stored_by_sites:
            return self._stored_by_sites[sites]
        return schedule_of(self._topology, sites)

    def use_stored(self, files: Sequence[str]) -> None:
        """Set `stored`."""
        if list(files) == self.stored:
            return
        schedules = [Schedule.loads(text, "a schedule in the run's state") for text in files]
        self.stored = list(files)
        self._stored_by_sites = {schedule.nodes: schedule for schedule in schedules}
        self._order.cache_clear()

    def prepare_gossip(self) -> None:
        """Design the schedules that are likely to be needed, so that a bad topology is refused before the run."""
        for sites in self._likely_sizes():
            self._gossip_schedule(sites)
        if self._network is not None:
            self._order(tuple(sorted(_sites_of(self._network))))

    def _likely_sizes(self) -> range:
        return range(2, 1 + (self._network.nodes if self._network else PREPARED))

    def refuse_diverging_gossip(self) -> None:
        """Raise `InputError` if gossip is known to diverge on a number of sites that the run may reach."""
        for schedule in map(self._gossip_schedule, self._likely_sizes()):
            if why := why_steps_diverge(schedule.rule, schedule.name):
                raise InputError(f"sites run one round at a time, and {why}")

    def all_weights(self, number: int, sizes: Mapping[str, float]) -> dict[str, dict[str, float]]:
        """Return the mixing weights that each site gives to its peers in round `number`.

        Site i gives peer j the weight ``W_ij h_j / sum_k W_ik h_k``, where W is the round's mixing matrix and h_j is
        ``sizes[j]``, the result of `Quorum.weights`.
        """
        if len(sizes) == 1:
            return {site: {} for site in sizes}
        order = self._order(tuple(sorted(sizes)))
        schedule = self._gossip_schedule(len(order))
        found = {}
        for site, row in zip(order, schedule.round(number).to_dense(), strict=True):
            weights = {peer: float(w) * sizes[peer] for peer, w in zip(order, row, strict=True) if w}
            total = sum(weights.values())
            found[site] = {peer: weight / total for peer, weight in weights.items() if peer != site}
        return found

    def knows_links(self, sites: Collection[str]) -> bool:
        """Return whether the links file can guide the design: it lists all `sites`, and there are at least three."""
        return self._network is not None and len(sites) >= 3 and set(sites) <= set(_sites_of(self._network))

    def _network_of(self, sites: Collection[str]) -> Network:
        assert self._network is not None
        return without_hosts(self._network, {host.name for host in self._network.hosts} - set(map(host_name, sites)))

    def _placed(self, sites: tuple[str, ...]) -> tuple[str, ...]:
        """Return the site of each node. Sites are sorted by name, unless the links file lists all sites."""
        if not self.knows_links(sites):
            return sites
        network = self._network_of(sites)
        schedule = self._gossip_schedule(len(sites))
        try:
            found = place(schedule, network, self.message_bytes, restarts=2)
        except LinkError:
            return sites
        names = _sites_of(network)
        return tuple(names[node] for node in found.permutation)

    # Trees. In every tree, node k is the k-th of the sorted sites.

    def seconds(self, trees: Sequence[Tree], network: Network) -> float:
        """Predict the time of one exchange along `trees`."""
        predict = gather_seconds if self._gathers else tree_seconds
        return predict(trees, network, self.message_bytes)

    def rerouted(self, quorum: Quorum) -> tuple[Tree, ...] | None:
        """Return the adapted trees that a site has proposed for a quorum, or None if the default trees apply."""
        routes = quorum.routes
        if routes is None or routes.retry == quorum.leader.quorums:
            return None
        if not self.can_follow(routes, tuple(sorted(quorum.current)), relayed_pairs(quorum.current.values())):
            return None
        return trees_of_lists(routes.trees)

    def can_follow(self, routes: Routes, sites: tuple[str, ...], relayed: frozenset[Pair]) -> bool:
        """Return whether `routes` contains trees for exactly these sites, and all their edges are still usable."""
        if not routes.trees or tuple(routes.sites) != sites:
            return False
        usable = self.network(sites, relayed).linked
        return all(usable[node, parent] for _, tree in routes.trees for node, parent in enumerate(tree) if parent >= 0)

    def network(self, sites: tuple[str, ...], relayed: frozenset[Pair]) -> Network:
        """Return the usable links of these sites, with the rates of the links file, or else with unlimited rates."""
        described = self._described(sites, relayed)
        if described is not None:
            names = _sites_of(described)
            return subnetwork(described, [names.index(site) for site in sites])
        unlimited = _without_window(Network.uniform(len(sites), math.inf, ASSUMED_LATENCY))
        return with_links(unlimited, usable_links(sites, relayed))

    def _described(self, sites: tuple[str, ...], relayed: frozenset[Pair]) -> Network | None:
        """Return the usable links of the links file, in its order of hosts; None unless they connect these sites."""
        if not self.knows_links(sites):
            return None
        network = self._network_of(sites)
        if connected_components(network.linked, directed=False)[0] > 1:
            return None
        if not relayed:
            return network
        return with_links(network, usable_links(_sites_of(network), relayed, network.linked))

    def _default_trees(self, sites: tuple[str, ...], relayed: frozenset[Pair] = frozenset()) -> tuple[Tree, ...]:
        """Design trees for the links file if it covers `sites`, or else trees of least depth with equal shares."""
        network = self._described(sites, relayed)
        if network is None:
            usable = usable_links(sites, relayed)
            return shallowest_trees(len(sites), lambda i, j: usable[i, j] or usable[j, i], central=True)
        place_of = [sites.index(name) for name in _sites_of(network)]
        return tuple(_renumbered(tree, place_of) for tree in pack_trees(network, self.message_bytes).trees)


def _sites_of(network: Network) -> list[str]:
    """Return the site of each node of a links file."""
    return [site_of_host(name) for name in node_names(network)]


def _without_window(network: Network) -> Network:
    """Remove the window limit of one TCP connection. Sites open several connections, and so can be faster."""
    return replace(network, window=math.inf)


def trees_as_lists(trees: Sequence[Tree]) -> list[tuple[str, list[int]]]:
    """Return the share and the parents of each tree as plain values, which can be serialized."""
    return [(str(tree.share), list(tree.parents)) for tree in trees]


def trees_of_lists(lists: Sequence[tuple[str, list[int]]]) -> tuple[Tree, ...]:
    """Rebuild the trees from the output of `trees_as_lists`."""
    return tuple(Tree(Fraction(share), tuple(parents)) for share, parents in lists)


def _renumbered(tree: Tree, place_of: Sequence[int]) -> Tree:
    parents = [-1] * len(place_of)
    for node, parent in enumerate(tree.parents):
        if parent >= 0:
            parents[place_of[node]] = place_of[parent]
    return Tree(tree.share, tuple(parents))
