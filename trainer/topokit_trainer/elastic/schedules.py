"""The schedule of each quorum: a topology for its number of sites, placed on their links, or trees."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache

from topokit.designer import design
from topokit.errors import GraphError, InputError, LinkError
from topokit.learned import place
from topokit.names import as_schedule
from topokit.network import Network, without_hosts
from topokit.registry import TOPOLOGIES
from topokit.schedule import Schedule
from topokit.trees import Tree, even_trees, pack_trees
from topokit_trainer.rounds import schedule_for

PREPARED = 16  # sites up to which schedules are designed in advance


@cache
def schedule_of(topology: str, sites: int) -> Schedule:
    """Return a topology; Euclid's sequence where it does not exist, or lacks the exactness that it has at 16 sites."""
    with suppress(GraphError):
        schedule = as_schedule(topology, sites)
        schedule_for(schedule, sites)
        if schedule.claims.exact_averaging or not as_schedule(topology, PREPARED).claims.exact_averaging:
            return schedule
    return design("euclid", sites)


class QuorumSchedules:
    """The weights of gossip, and the trees of an exact mean, among changing sites."""

    def __init__(self, topology: str, network: Network | None, message_bytes: int) -> None:
        TOPOLOGIES.read(topology)
        if network is not None and len(network.hosts) != network.nodes:
            raise InputError("links has a host with several nodes; give each site one host with one node")
        self._topology = topology
        self._network = network
        self._bytes = message_bytes
        self._order = cache(self._placed)
        self.trees = cache(self._packed)

    def prepare_gossip(self) -> None:
        """Design the schedules that are likely to be needed, so that a bad topology is refused before the run."""
        for sites in range(2, 1 + (self._network.nodes if self._network else PREPARED)):
            schedule_of(self._topology, sites)
        if self._network is not None:
            self._order(tuple(sorted(host.name for host in self._network.hosts)))

    def weights(self, number: int, site: str, steps: Mapping[str, int]) -> dict[str, float]:
        """Return the weights that a site gives its peers in a round: W_ij h_j / sum_k W_ik h_k, for h_j local steps."""
        return self.all_weights(number, steps)[site]

    def all_weights(self, number: int, steps: Mapping[str, int]) -> dict[str, dict[str, float]]:
        """Return the `weights` of each site."""
        if len(steps) == 1:
            return {site: {} for site in steps}
        order = self._order(tuple(sorted(steps)))
        found = {}
        for site, row in zip(order, schedule_of(self._topology, len(order)).round(number).to_dense(), strict=True):
            weights = {peer: float(w) * max(steps[peer], 1) for peer, w in zip(order, row, strict=True) if w}
            total = sum(weights.values())
            found[site] = {peer: weight / total for peer, weight in weights.items() if peer != site}
        return found

    def knows_links(self, sites: Collection[str]) -> bool:
        """Say whether the links of these sites are known, and leave a choice."""
        hosts = {host.name for host in self._network.hosts} if self._network else set()
        return len(sites) >= 3 and hosts.issuperset(sites)

    def _network_of(self, sites: Collection[str]) -> Network:
        assert self._network is not None
        return without_hosts(self._network, {host.name for host in self._network.hosts} - set(sites))

    def _placed(self, sites: tuple[str, ...]) -> tuple[str, ...]:
        """Return the site of each node; by name, unless the links of all are known."""
        if not self.knows_links(sites):
            return sites
        network = self._network_of(sites)
        try:
            found = place(schedule_of(self._topology, len(sites)), network, self._bytes, restarts=2)
        except LinkError:
            return sites
        return tuple(network.hosts[network.host_of[node]].name for node in found.permutation)

    def _packed(self, sites: tuple[str, ...]) -> tuple[Tree, ...]:
        """Return trees in which node k is the k-th of the sites; stars, unless their links are known."""
        if not self.knows_links(sites):
            return even_trees(len(sites))
        network = self._network_of(sites)
        try:
            packing = pack_trees(network, self._bytes)
        except InputError:  # the known links do not connect these sites
            return even_trees(len(sites))
        place_of = [sites.index(network.hosts[host].name) for host in network.host_of]
        return tuple(_renumbered(tree, place_of) for tree in packing.trees)


def _renumbered(tree: Tree, place_of: Sequence[int]) -> Tree:
    parents = [-1] * len(place_of)
    for node, parent in enumerate(tree.parents):
        if parent >= 0:
            parents[place_of[node]] = place_of[parent]
    return Tree(tree.share, tuple(parents))
