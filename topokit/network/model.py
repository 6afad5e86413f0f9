"""A network: hosts, the links between their nodes, and shared rate limits such as network cards and uplinks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import cast

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError, prefixing_errors
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.network.files import format_network, format_tables, parse_network
from topokit.network.parts import (
    DEFAULT_TCP_WINDOW_BYTES,
    RESERVED_HOST_NAMES,
    Duplex,
    Host,
    Link,
    LinkTable,
    Site,
    group_index_per_node,
)
from topokit.network.quantities import parse_rate, parse_seconds
from topokit.system.arguments import NETWORK_ADVICE, require_type
from topokit.system.integers import converts_numpy_arguments
from topokit.system.pickling import PickledWithoutCaches
from topokit.system.sizes import NETWORK_NODES_LIMIT
from topokit.text.columns import LINKS_TABLE_ADVICE
from topokit.text.files import read_bytes, write_text
from topokit.text.frames import Frame, is_frame, table_of_frame
from topokit.text.tables import escape_formulas_in_plain_csv


@dataclass(frozen=True)
class Network(PickledWithoutCaches):
    """Hosts, the links between their nodes, and shared rate limits such as network cards and uplinks.

    Parameters
    ----------
    hosts : tuple of Host
        Each node from 0 to n - 1 is on exactly one host.
    links : tuple of Link
        If several links match a pair of nodes, the last one applies.
    fabric : float, default infinite
        The bytes per second that all hosts together can send to each other, for example through a switch.
    overhead : float, default 0
        The seconds that a node spends on each message that it sends or receives in a round, after the first.
    notes : tuple of str
        How ambiguous parts of the links file were interpreted.
    sites : tuple of Site
        Uplinks that several hosts share. A node is in one site at most.
    window : float, default 4 MiB
        The TCP window in bytes. gloo opens one connection per pair of nodes, and a connection between two hosts carries
        at most one window per round trip. Pass ``math.inf`` for RDMA, or for many parallel connections.
        BBR may not fill a link even then: it slows down when acknowledgements queue behind a host's outgoing data;
        try ``net.ipv4.tcp_congestion_control=cubic``.
    is_unordered : bool, default False
        Whether the hosts only have the order in which the lines of a links file happen to mention them.

    Raises
    ------
    InputError
        If a node is missing or on two hosts, a name is used twice, a rate is not above 0, or a link names a host or a
        node that does not exist.

    Examples
    --------
    >>> network = Network.uniform(8, "1Gbit/s", "50us", nodes_per_host=4)
    >>> network.nodes, [host.nodes for host in network.hosts]
    (8, [(0, 1, 2, 3), (4, 5, 6, 7)])
    """

    hosts: tuple[Host, ...]
    links: tuple[Link, ...]
    fabric: float = math.inf
    overhead: float = 0.0
    notes: tuple[str, ...] = field(default=(), repr=False, compare=False)
    sites: tuple[Site, ...] = ()
    window: float = DEFAULT_TCP_WINDOW_BYTES
    is_unordered: bool = field(default=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        _check_hosts(self.hosts)
        _check_sites(self.sites, self.nodes)
        for host in self.hosts:
            for what in ("send", "receive", "both", "inside"):
                _check_rate(getattr(host, what), f"the rate '{what}' of host {host.name}")
        _check_rate(self.fabric, "the rate of the fabric")
        _check_seconds(self.overhead, "the overhead")
        if not self.window > 0:
            raise InputError(f"the TCP window is {self.window}; expected a positive number of bytes")
        _check_links(self.links, {host.name for host in self.hosts}, self.nodes)

    @classmethod
    @converts_numpy_arguments
    def uniform(
        cls,
        nodes: int,
        bandwidth: str | float,
        latency: str | float = 0.0,
        *,
        duplex: Duplex = "full",
        nodes_per_host: int = 1,
        inside_bandwidth: str | float = math.inf,
        inside_latency: str | float = 0.0,
    ) -> Network:
        """Create a network of equal hosts, whose network cards all have the same rate.

        Parameters
        ----------
        bandwidth : str or float
            The rate at which a host sends, and at which it receives: "1Gbit/s", or bytes per second.
        latency : str or float, default 0
            The one-way latency between two hosts: "50us", or seconds.
        duplex : {"full", "half"}
            Whether a host can send and receive at the same time at full rate, or shares one rate between both.
        nodes_per_host : int, default 1
            The number of consecutive nodes that share a host.
        inside_bandwidth, inside_latency : str or float, default infinite and 0
            The bandwidth and the latency between two nodes of the same host.

        Examples
        --------
        >>> network = Network.uniform(4, "1Gbit/s", "1ms", duplex="half")
        >>> network.hosts[0].both, network.link([0], [3])
        (125000000.0, (array([1.25e+08]), array([0.001])))
        """
        if nodes < 1:
            raise InputError(f"a network needs at least one node, got {nodes}")
        NETWORK_NODES_LIMIT.check(nodes)
        if nodes_per_host < 1 or nodes % nodes_per_host:
            raise InputError(
                f"{nodes} nodes cannot be divided into hosts of {nodes_per_host}; expected a divisor of {nodes}"
            )
        if duplex not in ("full", "half"):
            raise InputError(f"duplex is {duplex!r}; expected 'full' or 'half'")
        rate = parse_rate(bandwidth)
        delay = parse_seconds(latency)
        inside_rate = parse_rate(inside_bandwidth, "inside_bandwidth")
        inside_delay = parse_seconds(inside_latency)
        starts = range(0, nodes, nodes_per_host)
        both = rate if duplex == "half" else math.inf
        hosts = tuple(
            Host(f"host{k}", tuple(range(start, start + nodes_per_host)), rate, rate, both)
            for k, start in enumerate(starts)
        )
        links = [Link(None, None, rate, delay)]
        if nodes_per_host > 1:
            links += [Link(host.name, host.name, inside_rate, inside_delay) for host in hosts]
        return cls(hosts, tuple(links))

    @classmethod
    def load(
        cls,
        path: str | Path | Frame,
        *,
        nodes: int | None = None,
        bandwidth: str | float | None = None,
        latency: str | float | None = None,
        header: str | None = None,
    ) -> Network:
        """Read a links file (docs/network.md) or a pandas frame of one; an `InputError` names the invalid line.

        Parameters
        ----------
        nodes : int, optional
            The expected number of nodes. Required if the file neither lists hosts nor names nodes.
        bandwidth, latency : str or float, optional
            The bandwidth of all links, if the file has only latencies, and the latency of the links that have none.
        header : str, optional
            The roles of the columns of a single table of links, such as ``"source,target,-,rtt_ms"``, or by their
            headings, ``"source=a,target=b,rtt_ms=c"``.

        Notes
        -----
        A row applies to both directions if the file lists each pair once, and has neither a table of hosts nor a
        ``*``. Of repeated measurements, the median counts, and a failed
        measurement means that the pair has no link. Of iperf3, the receiver's TCP rate is read, and of ping the
        shortest round trip. A heading may hold the unit, as in ``bandwidth [Gbit/s]``.

        A matrix also works: its first cell holds the unit (``Mbit/s,oslo,bonn``), and its rows are the senders. A
        second matrix (``ms,oslo,bonn``) holds the one-way latencies. Without bandwidths, its first cell must say which
        times it has: ``RTT ms`` or ``latency ms``.

        ``--links`` also reads a cloud provider's table, with columns such as ``src_region`` and ``avg RTT [ms]``, and
        the output of iperf3, ping and ``fping -c``. Append all outputs to one file. If it has only latencies, add
        ``--bandwidth``. If a column says whether a measurement succeeded, name it ``success`` in ``--header``, and
        topokit skips the failed ones.
        """
        if is_frame(path):
            with prefixing_errors("the frame as CSV"):
                return cls(**parse_network(table_of_frame(path), nodes, bandwidth, latency, header))
        data = read_bytes(cast("str | Path", path))
        if str(path).lower().removesuffix(".gz").endswith((".gml", ".graphml")):
            raise InputError(f"{path} is a graph, whose capacities and delays have no units; {LINKS_TABLE_ADVICE}")
        return cls.loads(data, str(path), nodes=nodes, bandwidth=bandwidth, latency=latency, header=header)

    @classmethod
    def loads(
        cls,
        text: str | bytes,
        origin: str = "<string>",
        *,
        nodes: int | None = None,
        bandwidth: str | float | None = None,
        latency: str | float | None = None,
        header: str | None = None,
    ) -> Network:
        r"""Read the text of a links file, as `load` does; `origin` names the text in errors.

        Examples
        --------
        >>> Network.loads("from,to,rtt [ms]\noslo,bonn,24", bandwidth="1Gbit/s").links[1]
        Link(source='bonn', target='oslo', bandwidth=125000000.0, latency=0.012)
        """
        with prefixing_errors(origin):
            return cls(**parse_network(text, nodes, bandwidth, latency, header))

    def save(self, path: str | Path) -> None:
        """Write a links file atomically; `load` restores the same network. Raises `InputError` on failure."""
        write_text(path, escape_formulas_in_plain_csv(self.dumps()))

    def dumps(self) -> str:
        """Return the text of the links file."""
        tables = format_tables(self.hosts, self.sites, self.fabric, self.overhead, self.links, self.window)
        return format_network(tables)

    @cached_property
    def nodes(self) -> int:
        """Number of nodes n."""
        return sum(len(host.nodes) for host in self.hosts)

    @cached_property
    def host_of(self) -> IntArray:
        """Index of the host of each node, shape (n,)."""
        return group_index_per_node(self.hosts, self.nodes)

    @cached_property
    def site_of(self) -> IntArray:
        """Index of the site of each node, -1 outside all sites, shape (n,)."""
        return group_index_per_node(self.sites, self.nodes)

    @cached_property
    def _table(self) -> LinkTable:
        return LinkTable.of(self.hosts, self.links)

    def link(self, source: ArrayLike, target: ArrayLike) -> tuple[FloatArray, FloatArray]:
        """Return the bandwidth (bytes per second) and the latency (seconds) of one connection between pairs of nodes.

        The bandwidth is limited by the link, the uplinks and the TCP window. Both are NaN for a pair without a link.

        Examples
        --------
        >>> Network.uniform(2, "5Gbit/s", "100ms").link([0], [1])  # 4 MiB per round trip of 200 ms
        (array([20971520.]), array([0.1]))
        """
        bandwidth, latency, window_rate = self._connection_limits(source, target)
        return np.minimum(bandwidth, window_rate), latency

    def bare_link(self, source: ArrayLike, target: ArrayLike) -> tuple[FloatArray, FloatArray]:
        """Like `link`, for the links alone, without uplinks and the TCP window."""
        return self._table.find(np.asarray(source, dtype=np.int64), np.asarray(target, dtype=np.int64))

    def window_rate(self, source: ArrayLike, target: ArrayLike) -> FloatArray:
        """Return the bytes per second that the TCP window allows between pairs of nodes; infinite inside a host."""
        return self._connection_limits(source, target)[2]

    def limited_by_window(self, source: ArrayLike, target: ArrayLike) -> BoolArray:
        """Return, for each pair of nodes, whether the TCP window limits a connection to less than the link's rate."""
        bandwidth, _, window_rate = self._connection_limits(source, target)
        return window_rate < bandwidth

    def _connection_limits(self, source: ArrayLike, target: ArrayLike) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return the bandwidth and the latency of each path, and the rate that the TCP window allows on it."""
        source, target = np.asarray(source, dtype=np.int64), np.asarray(target, dtype=np.int64)
        bandwidth, latency = self._link_with_uplinks(source, target)
        back = self._link_with_uplinks(target, source)[1]
        round_trip = latency + np.where(np.isnan(back), latency, back)
        limited = (round_trip > 0) & (self.host_of[source] != self.host_of[target])
        rate = np.full(round_trip.shape, math.inf)
        with np.errstate(over="ignore"):
            np.divide(self.window, round_trip, out=rate, where=limited)
        return bandwidth, latency, rate

    def _link_with_uplinks(self, source: IntArray, target: IntArray) -> tuple[FloatArray, FloatArray]:
        """Return the bandwidth and the latency of links with their uplinks, without the TCP window."""
        bandwidth, latency = self._table.find(source, target)
        if self.sites:
            uplinks = [(min(site.send, site.both), min(site.receive, site.both), site.latency) for site in self.sites]
            uplinks.append((math.inf, math.inf, 0.0))  # for the index -1 of nodes outside all sites
            send, receive, delay = np.array(uplinks).T
            source_site = self.site_of[source]
            target_site = self.site_of[target]
            crosses_sites = source_site != target_site
            uplink_rate = np.where(crosses_sites, np.minimum(send[source_site], receive[target_site]), math.inf)
            bandwidth = np.minimum(bandwidth, uplink_rate)
            latency += np.where(crosses_sites, delay[source_site], 0.0)
        return bandwidth, latency

    @cached_property
    def link_matrices(self) -> tuple[FloatArray, FloatArray]:
        """Bandwidth and latency of all ordered pairs of nodes, shape (n, n); NaN where there is no link."""
        bandwidth, latency = self.link(*np.indices((self.nodes, self.nodes)))
        np.fill_diagonal(bandwidth, np.nan)
        np.fill_diagonal(latency, np.nan)
        return bandwidth, latency

    @cached_property
    def bare_links(self) -> tuple[FloatArray, FloatArray]:
        """The bandwidth and latency of the links alone, without uplinks and the TCP window, shape (n, n)."""
        return self.bare_link(*np.indices((self.nodes, self.nodes)))

    @property
    def linked(self) -> BoolArray:
        """Whether each pair of nodes is linked in both directions, shape (n, n)."""
        has_link = ~np.isnan(self.link_matrices[0])
        return has_link & has_link.T


def _check_rate(rate: float, what: str) -> None:
    if not rate > 0:
        raise InputError(f"{what} is {rate}; expected bytes per second, above 0")


def _check_seconds(seconds: float, what: str) -> None:
    if not 0 <= seconds < math.inf:
        raise InputError(f"{what} is {seconds}; expected seconds, 0 or more")


def _check_links(links: Sequence[Link], names: set[str], nodes: int) -> None:
    ends = {None, *names, *range(nodes)}
    for link in links:
        if link.source in ends and link.target in ends and link.bandwidth > 0 and 0 <= link.latency < math.inf:
            continue  # a valid link needs none of the texts below
        for end in (link.source, link.target):
            if isinstance(end, str) and end not in names:
                raise InputError(f"a link names the host {end}, which is not among the {len(names)} hosts")
            if isinstance(end, int) and not 0 <= end < nodes:
                raise InputError(f"a link names node {end}, but nodes are numbered 0 to {nodes - 1}")
        source, target = ("*" if end is None else end for end in (link.source, link.target))
        _check_rate(link.bandwidth, f"the bandwidth of the link from {source} to {target}")
        _check_seconds(link.latency, f"the latency of the link from {source} to {target}")


def _check_sites(sites: Sequence[Site], nodes: int) -> None:
    if not sites:
        return
    unassigned = set(range(nodes))
    for site in sites:
        _check_name(site.name, "site")
        _check_rate(min(site.send, site.receive, site.both), f"a rate of site {site.name}")
        _check_seconds(site.latency, f"the latency of site {site.name}")
        if invalid_nodes := set(site.nodes) - unassigned:
            raise InputError(
                f"site {site.name} has node {min(invalid_nodes)}, which does not exist or is already in another site; "
                f"nodes are numbered 0 to {nodes - 1}, and a node can be in only one site"
            )
        unassigned -= set(site.nodes)


def _check_name(name: str, what: str) -> None:
    is_clean = name.strip() == name and name.isprintable() and not set(name) & set(',"*#')
    if not name or not is_clean or name.isdecimal() or name in RESERVED_HOST_NAMES:
        raise InputError(
            f"a {what} is called {name!r}; expected a name that is neither a number nor a column header (host, fabric, "
            'from), is printable, and has no surrounding spaces and none of the characters , " * #'
        )


def _check_hosts(hosts: Sequence[Host]) -> None:
    seen: dict[int, str] = {}
    names: set[str] = set()
    for host in hosts:
        _check_name(host.name, "host")
        if host.name in names:
            raise InputError(f"two hosts are called {host.name}; expected different names")
        names.add(host.name)
        for node in host.nodes:
            if node in seen:
                raise InputError(
                    f"node {node} is on host {seen[node]} and on host {host.name}; a node can be on only one host"
                )
            seen[node] = host.name
    if missing := [node for node in range(len(seen)) if node not in seen]:
        raise InputError(
            f"node {missing[0]} is on no host, but hosts hold {len(seen)} nodes; number the nodes from 0 without gaps"
        )
    if not seen:
        raise InputError("a network needs at least one node, but no host has any")


def require_network(network: object) -> None:
    """Raise `InputError` unless an argument is a `Network`."""
    require_type("network", network, Network, f"a Network, {NETWORK_ADVICE}")
