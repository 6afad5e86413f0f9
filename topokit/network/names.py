"""Match nodes to hosts by name, and select parts of a network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from topokit.errors import InputError, count
from topokit.matrix import Graph
from topokit.network.model import Network
from topokit.network.parts import End

SHOWN = 4  # the most host names that an error message lists


def network_by_name(network: Network, labels: Sequence[int | str] | None) -> Network:
    """Renumber the nodes of a network so that node k is on the host named ``labels[k]``.

    The network is returned unchanged if there are no labels, or if the labels are names but the hosts are unnamed.
    """
    order = _nodes_called(network, labels)
    return network if order == list(range(network.nodes)) else of_nodes(network, order)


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
    if strange := [name for name in hosts if name not in names]:
        raise InputError(f"there is no host {strange[0]} in the network; its hosts are {_shown(names)}")
    order = [node for node in range(network.nodes) if names[network.host_of[node]] not in hosts]
    if len(order) < 2:
        raise InputError(f"without {', '.join(hosts)} the network has {count(len(order), 'node')}; leave at least 2")
    return of_nodes(network, order)


def of_nodes(network: Network, order: Sequence[int]) -> Network:
    """Return the subnetwork of the nodes in `order`. Node ``order[k]`` becomes node k."""
    new = {old: k for k, old in enumerate(order)}
    hosts = [replace(host, nodes=tuple(sorted(new[k] for k in host.nodes if k in new))) for host in network.hosts]
    left = sorted((host for host in hosts if host.nodes), key=lambda host: host.nodes)
    ends: dict[End, End] = {None: None} | new | {host.name: host.name for host in left}
    links = tuple(
        replace(link, source=ends[link.source], target=ends[link.target])
        for link in network.links
        if link.source in ends and link.target in ends
    )
    sites = [replace(site, nodes=tuple(sorted(new[k] for k in site.nodes if k in new))) for site in network.sites]
    return replace(network, hosts=tuple(left), links=links, sites=tuple(site for site in sites if site.nodes))


def node_names(network: Network) -> list[str]:
    """Return a name for each node: its host's name, or ``host:k`` for the k-th of several nodes on one host."""
    return names_on_hosts([network.hosts[k].name for k in network.host_of])


def names_on_hosts(hosts: Sequence[str]) -> list[str]:
    """Return a name for each node, given the name of each node's host.

    Nodes that share a host are called ``host:k``.
    """
    nodes, seen = Counter(hosts), Counter[str]()
    names = []
    for host in hosts:
        names.append(host if nodes[host] == 1 else f"{host}:{seen[host]}")
        seen[host] += 1
    return names


def graph_by_name(graph: Graph, network: Network) -> Graph:
    """Renumber the nodes of a graph to match a network, by matching each node's ``label`` to a host name."""
    order = _nodes_called(network, [graph.nodes[node].get("label", node) for node in sorted(graph)])
    result: Graph = graph.__class__(**graph.graph)
    result.add_nodes_from(sorted((order[node], data) for node, data in graph.nodes(data=True)))
    result.add_edges_from((order[u], order[v], data) for u, v, data in graph.edges(data=True))
    return result


def name_of(network: Network, node: int) -> str:
    """Return the name of a node for messages to the user: the name of its host, if it is the only node there."""
    host = network.hosts[network.host_of[node]]
    return host.name if len(host.nodes) == 1 and not are_unnamed(network) else f"node {node}"


def _shown(names: Sequence[str]) -> str:
    return ", ".join(names[:SHOWN]) + (", ..." if len(names) > SHOWN else "")


def are_unnamed(network: Network) -> bool:
    """Return whether the hosts have only the default names host0, host1, ..."""
    return all(host.name == f"host{k}" for k, host in enumerate(network.hosts))


def _nodes_called(network: Network, labels: Sequence[int | str] | None) -> list[int]:
    """Return the node of the network for each label."""
    as_numbered = list(range(network.nodes))
    hosts = {host.name: host.nodes for host in network.hosts}
    if labels is None:
        return as_numbered
    numbers = [label for label in labels if isinstance(label, int)]
    if len(numbers) == len(labels) and sorted(numbers) != as_numbered:
        if any(isinstance(end, int) for link in network.links for end in (link.source, link.target)):
            raise InputError(
                f"the nodes of the graph are numbered {min(numbers)} to {max(numbers)}, and those of the network 0 to "
                f"{network.nodes - 1}; use the same numbers in both"
            )
        return as_numbered
    if len(numbers) == len(labels):
        return numbers
    if are_unnamed(network):
        return as_numbered
    if shared := next((label for label in labels if len(hosts.get(str(label), ())) > 1), None):
        raise InputError(
            f"{shared} is a node of the graph, but in the network it is a host with several nodes; give each node its "
            "own name"
        )
    if len(hosts) < network.nodes:  # some hosts have several nodes, so the labels name nodes and not hosts
        return as_numbered
    if strange := [label for label in labels if str(label) not in hosts]:
        raise InputError(
            f"the node {strange[0]} is not a host of the network ({_shown(list(hosts))}); use the same names "
            "in both, or number the nodes of the graph as the links file does"
        )
    return [hosts[str(label)][0] for label in labels]
