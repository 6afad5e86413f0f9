"""Match nodes to hosts by name, and select parts of a network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np

from topokit.errors import InputError, count, join_with_and, warn_user
from topokit.network.model import Network
from topokit.network.parts import Host, LinkEnd
from topokit.node_names import NodeNames

HOSTS_DESCRIPTION = "the network's hosts"
MAX_LISTED_HOSTS = 4  # the most host names that an error message lists


def reorder_network_by_names(network: Network, names: NodeNames) -> Network:
    """Renumber the nodes of a network so that each is on the host of its name; see `match_nodes_to_network`."""
    order = match_nodes_to_network(network, names)
    if order == list(range(network.nodes)):
        return network
    return subnetwork(network, order)


def match_nodes_to_network(network: Network, names: NodeNames, *, is_start: bool = False) -> list[int]:
    """Return the network's number for each node, by the rule of `NodeNames`. Warn if positions decide.

    If the result `is_start` of a search for a better order, even the order of a file's lines may decide.
    """
    # A built-in topology fits any hosts.
    if not (names.has_names or names.is_given) or names.name_lists[0] == node_names(network):
        return list(range(network.nodes))
    shared = {host.name for host in network.hosts if len(host.nodes) > 1}.intersection(names.name_lists[0])
    if shared:
        raise InputError(
            f"{min(shared)} is a node of the graph, but in the network it is a host with several nodes; give each node "
            "its own name"
        )
    ends = {end for link in network.links for end in (link.source, link.target)}
    numbers = list(range(network.nodes))
    if any(isinstance(end, int) for end in ends) and all(map(str.isdecimal, names.name_lists[0])):
        # The file may list only some nodes, so its numbers cannot be positions.
        node_of_number = replace(names, removed=()).find(numbers, HOSTS_DESCRIPTION)
        return sorted(numbers, key=node_of_number.__getitem__)
    hosts = []
    if not has_default_host_names(network):
        hosts = node_names(network)
    if set(hosts).isdisjoint(name for each in names.name_lists for name in each):
        if _are_nodes_interchangeable(network):
            return numbers
        if len(network.hosts) != network.nodes:  # nodes that share a host have no names
            hosts = []
    # A links file numbers its hosts itself, so the numbers in their names contradict nothing.
    rows, note = replace(names, is_given=False).match(hosts or numbers, HOSTS_DESCRIPTION)
    if not is_start:
        _refuse_order_of_lines(network, names, hosts)
    warn_user(note)
    return rows


def _refuse_order_of_lines(network: Network, names: NodeNames, hosts: Sequence[str]) -> None:
    """Refuse to match a user's graph by position if only the order of a file's lines gives one side its positions."""
    is_by_name = any(set(each) <= set(hosts) for each in names.name_lists)
    if is_by_name or not names.is_given or not (names.is_unordered or network.is_unordered):
        return
    nodes = join_with_and(names.name_lists[0], MAX_LISTED_HOSTS)
    if names.is_unordered:
        cause = f"an edge list does not order its nodes ({nodes}), and the hosts do not have their names"
    else:
        cause = f"a list of links does not order its hosts ({_format_host_list(hosts)}), and the nodes are {nodes}"
    raise InputError(
        f"{HOSTS_DESCRIPTION}: {cause}, so the order of the lines would decide where each node runs; use the same "
        "names in the graph and in the links file, or let `topokit design --place` choose"
    )


def _are_nodes_interchangeable(network: Network) -> bool:
    """Return whether every order of the nodes gives the same network."""
    kinds = {replace(host, name="", nodes=()) for host in network.hosts}
    if len(kinds) > 1 or len(network.hosts) not in (1, network.nodes) or network.sites:
        return False
    if all(link.source is None and link.target is None for link in network.links):
        return True
    is_pair = ~np.eye(network.nodes, dtype=bool)
    return all(len(np.unique(values[is_pair])) <= 1 for values in network.bare_links)


def without_hosts(network: Network, hosts: Collection[str]) -> Network:
    """Return the network without the named hosts. The remaining nodes are renumbered in order.

    Raises
    ------
    InputError
        If there is no such host, or fewer than two nodes are left.

    Examples
    --------
    >>> [host.name for host in without_hosts(Network.uniform(3, "1Gbit/s"), ["host1"]).hosts]
    ['host0', 'host2']
    """
    names = [host.name for host in network.hosts]
    if unknown := [name for name in hosts if name not in names]:
        raise InputError(f"there is no host {unknown[0]} in the network; its hosts are {_format_host_list(names)}")
    order = [node for node in range(network.nodes) if names[network.host_of[node]] not in hosts]
    if len(order) < 2:
        raise InputError(f"without {', '.join(hosts)} the network has {count(len(order), 'node')}; leave at least 2")
    return subnetwork(network, order)


def without_removed_hosts(network: Network, removed: Collection[int | str]) -> Network:
    """Return the network without the hosts that are named like nodes which were removed from the graph."""
    if not has_user_host_names(network):
        return network
    names = set(map(str, removed))
    removed_hosts = [host.name for host in network.hosts if host.name in names]
    if not removed_hosts:
        return network
    return without_hosts(network, removed_hosts)


def subnetwork(network: Network, order: Sequence[int]) -> Network:
    """Return the subnetwork of the nodes in `order`. Node ``order[k]`` becomes node k."""
    new_index = {old: k for k, old in enumerate(order)}

    def renumber(nodes: Sequence[int]) -> tuple[int, ...]:
        return tuple(sorted(new_index[k] for k in nodes if k in new_index))

    hosts = [replace(host, nodes=renumber(host.nodes)) for host in network.hosts]
    remaining_hosts = sorted((host for host in hosts if host.nodes), key=lambda host: host.nodes)
    ends: dict[LinkEnd, LinkEnd] = {None: None} | new_index | {host.name: host.name for host in remaining_hosts}
    links = tuple(
        replace(link, source=ends[link.source], target=ends[link.target])
        for link in network.links
        if link.source in ends and link.target in ends
    )
    sites = [replace(site, nodes=renumber(site.nodes)) for site in network.sites]
    return replace(
        network, hosts=tuple(remaining_hosts), links=links, sites=tuple(site for site in sites if site.nodes)
    )


def node_names(network: Network) -> list[str]:
    """Return a name for each node: its host's name, or ``host:k`` for the k-th of several nodes on one host."""
    return node_names_from_hosts([network.hosts[k].name for k in network.host_of])


def node_names_from_hosts(hosts: Sequence[str]) -> list[str]:
    """Return a name for each node, given the name of each node's host.

    Nodes that share a host are called ``host:k``.
    """
    nodes = Counter(hosts)
    seen = Counter[str]()
    names = []
    for host in hosts:
        names.append(host if nodes[host] == 1 else f"{host}:{seen[host]}")
        seen[host] += 1
    return names


def node_display_name(network: Network, node: int) -> str:
    """Return the name of a node for messages to the user: the name of its host, if it is the only node there."""
    host: Host = network.hosts[network.host_of[node]]
    if len(host.nodes) == 1 and not has_default_host_names(network):
        return host.name
    return f"node {node}"


def _format_host_list(names: Sequence[str]) -> str:
    text = ", ".join(names[:MAX_LISTED_HOSTS])
    if len(names) > MAX_LISTED_HOSTS:
        text += ", ..."
    return text


def has_default_host_names(network: Network) -> bool:
    """Return whether the hosts have only the default names host0, host1, ..."""
    return all(host.name == f"host{k}" for k, host in enumerate(network.hosts))


def has_user_host_names(network: Network) -> bool:
    """Return whether the user has named the hosts. Names such as host0 count if links are listed under them."""
    between_hosts = (isinstance(link.source, str) and link.source != link.target for link in network.links)
    return not has_default_host_names(network) or any(between_hosts)
