"""The links file: tables of hosts, sites, the fabric and links in one CSV file that a person can write."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, product
from typing import Any

import numpy as np

from topokit.errors import InputError, prefixing_errors
from topokit.network.columns import FABRIC_COLUMNS, HOST_COLUMNS, LINK_COLUMNS, SITE_COLUMNS
from topokit.network.logs import is_measurement_log, read_log
from topokit.network.measurements import Measurements, parse_node_range
from topokit.network.pairs import Pairs
from topokit.network.parts import DEFAULT_TCP_WINDOW_BYTES, Host, Link, LinkEnd, LinkTable, Site, group_index_per_node
from topokit.network.quantities import format_rate, format_seconds, format_size, parse_rate, parse_seconds, parse_window
from topokit.network.tables import Rows, read_tables, record_unique_key
from topokit.node_names import names_give_an_order
from topokit.system.garbage import garbage_collector_paused
from topokit.system.sizes import LINKS_FILE_NODES_LIMIT, PAIRWISE_LINKS_NODES_LIMIT
from topokit.text.cells import Table
from topokit.text.files import decode_text
from topokit.text.flat_rows import FlatTable, read_flat_table
from topokit.text.tables import escape_formulas_in_plain_csv


def format_tables(
    hosts: Sequence[Host],
    sites: Sequence[Site],
    fabric: float,
    overhead: float,
    links: Sequence[Link],
    window: float = DEFAULT_TCP_WINDOW_BYTES,
) -> Iterator[list[Sequence[str]]]:
    """Yield the tables of a links file, each with its header."""

    def common_cells(place: Host | Site) -> list[str]:
        return [
            place.name,
            _format_node_ranges(place.nodes),
            *map(format_rate, (place.send, place.receive, place.both)),
        ]

    def link_row(link: Link) -> list[str]:
        ends = ["*" if end is None else str(end) for end in (link.source, link.target)]
        return [*ends, format_rate(link.bandwidth), format_seconds(link.latency)]

    host_rows = [[*common_cells(host), format_rate(host.inside)] for host in hosts]
    yield [HOST_COLUMNS, *host_rows]
    if sites:
        site_rows = [[*common_cells(site), format_seconds(site.latency)] for site in sites]
        yield [SITE_COLUMNS, *site_rows]
    fabric_row = [format_rate(fabric), format_seconds(overhead)]
    if window != DEFAULT_TCP_WINDOW_BYTES:
        fabric_row.append("inf" if math.isinf(window) else format_size(window))
        yield [FABRIC_COLUMNS, fabric_row]
    elif fabric < math.inf or overhead > 0:
        yield [FABRIC_COLUMNS[:2], fabric_row]
    yield [LINK_COLUMNS, *map(link_row, links)]


def format_network(tables: Iterable[list[Sequence[str]]]) -> str:
    """Return the text of a links file with the tables of `format_tables`."""
    return "\n".join("".join(",".join(row) + "\n" for row in table) for table in tables)


def _format_node_ranges(nodes: Iterable[int]) -> str:
    runs: list[list[int]] = []
    for node in sorted(nodes):
        if runs and runs[-1][1] == node - 1:
            runs[-1][1] = node
        else:
            runs.append([node, node])
    return " ".join(f"{first}" if first == last else f"{first}-{last}" for first, last in runs)


@garbage_collector_paused()  # each link leaves several objects, and none of them is garbage
def parse_network(
    text: str | bytes | Table,
    nodes: int | None,
    bandwidth: str | float | None = None,
    latency: str | float | None = None,
    header: str | None = None,
    *,
    only_pairs: bool = False,
) -> dict[str, Any]:
    """Return the arguments of the `Network` that a links file describes; `Network.load` explains the parameters.

    With `only_pairs`, the links need no bandwidths and no units. Their values then have no meaning.
    """
    notes: list[str] = []
    measurements = Measurements(notes, only_pairs=only_pairs)
    if isinstance(text, bytes):
        text = decode_text(text)
    given = [role for role, value in (("bandwidth", bandwidth), ("latency", latency)) if value is not None]
    tables = _read_tables_or_log(text, measurements, header, given)
    hosts = _parse_host_rows(tables["host"])
    sites = tuple(_parse_site_row(*row) for row in tables["site"])
    fabric, overhead, window = _parse_fabric_rows(tables["fabric"])
    default_bandwidth = None if bandwidth is None else parse_rate(bandwidth)
    default_latency = None if latency is None else parse_seconds(latency)
    pairs = measurements.links(default_bandwidth, default_latency, exact=bool(hosts))
    has_ordered_hosts = bool(hosts or measurements.names)  # a table of hosts or a matrix gives their order
    hosts = hosts or _hosts_from_link_names(measurements)
    is_unordered = not has_ordered_hosts and not names_give_an_order([host.name for host in hosts])
    names = {host.name for host in hosts}
    hosts = hosts or _one_host_per_node(measurements, sites, nodes)
    host_of = _host_name_by_node(hosts, nodes)
    ends = _resolve_link_ends(list(measurements.ends), pairs, len(host_of), names)
    _require_all_nodes(host_of)
    links = _create_links(ends, pairs)
    if overridden := _describe_overridden_link(ends, pairs, hosts):
        # `Network.save` writes every link of a network, and what it wrote must open again.
        has_all_rates = not any(math.isnan(host.send + host.receive) for host in hosts)
        saved = format_network(format_tables(hosts, sites, fabric, overhead, links, window)) if has_all_rates else ""
        if text not in (saved, escape_formulas_in_plain_csv(saved)):
            raise InputError(overridden)
        notes.append(overridden)
    return {
        "hosts": _fill_missing_host_rates(hosts, ends, pairs),
        "links": links,
        "fabric": fabric,
        "overhead": overhead,
        "sites": sites,
        "window": window,
        "is_unordered": is_unordered,
        "notes": tuple(dict.fromkeys(notes)),
    }


def _read_tables_or_log(
    text: str | Table, measurements: Measurements, header: str | None, given: Collection[str]
) -> dict[str, Rows]:
    if isinstance(text, Table):
        return read_tables(FlatTable.of(text), measurements, header, given)
    if header is not None or not is_measurement_log(text):
        return read_tables(read_flat_table(text), measurements, header, given)
    read_log(text, measurements)
    return {"host": [], "site": [], "fabric": []}


def _hosts_from_link_names(measurements: Measurements) -> list[Host]:
    """Return one single-node host per name, in file order. Return no hosts if any link uses a node number."""
    ends = [end for end in measurements.ends if end is not None]
    if not all(map(str.isdecimal, measurements.names)):
        ends = [*measurements.names, *ends]
    first_spellings: dict[str, str] = {}
    for end in ends:
        if isinstance(end, int):
            return []
        first_spellings.setdefault(end.casefold(), end)
    return [Host(name, (k,), math.nan, math.nan) for k, name in enumerate(first_spellings.values())]


def _one_host_per_node(measurements: Measurements, sites: Sequence[Site], nodes: int | None) -> list[Host]:
    """Return one host per node. If `nodes` is None, the highest node number in the file determines the count."""
    if nodes is None:
        numbers = [end for end in measurements.ends if isinstance(end, int)]
        numbers += [node for site in sites for node in site.nodes]
        if not numbers:
            raise InputError(
                "the file does not state the number of nodes; add a table with the header 'host,nodes,send,receive'"
            )
        nodes = max(numbers) + 1
    if list(measurements.ends) == [None]:  # a single wildcard needs no table of all pairs
        LINKS_FILE_NODES_LIMIT.check(nodes)
    else:
        PAIRWISE_LINKS_NODES_LIMIT.check(nodes)
    return [Host(f"host{k}", (k,), math.nan, math.nan) for k in range(nodes)]


def _host_name_by_node(hosts: Sequence[Host], nodes: int | None) -> dict[int, str]:
    host_of = {node: host.name for host in hosts for node in host.nodes}
    if nodes is not None and nodes != len(host_of):
        raise InputError(f"the file describes {len(host_of)} nodes; expected {nodes}")
    return host_of


def _require_all_nodes(host_of: Mapping[int, str]) -> None:
    total = len(host_of)
    for node in range(total):
        if node not in host_of:
            raise InputError(
                f"node {node} is on no host, but the hosts hold {total} nodes, which must be numbered 0 to "
                f"{total - 1} without gaps"
            )


def _parse_rate_cell(cells: Mapping[str, str], column: str, default: float = math.inf) -> float:
    if column not in cells:
        return default
    return parse_rate(cells[column], f"the column {column}")


def _parse_seconds_cell(cells: Mapping[str, str], column: str) -> float:
    return parse_seconds(cells.get(column, 0.0), f"the column {column}")


def _parse_host_rows(rows: Rows) -> list[Host]:
    """Read the table of hosts; missing send and receive rates become NaN."""
    hosts = []
    seen: dict[int | str, int] = {}
    for line, cells in rows:
        with prefixing_errors(f"line {line}"):
            record_unique_key(seen, cells["host"], line, f"the host {cells['host']}")
            nodes = _parse_node_ranges(cells["nodes"])
            for node in nodes:
                record_unique_key(seen, node, line, f"node {node}")
            host = Host(
                cells["host"],
                nodes,
                send=_parse_rate_cell(cells, "send", math.nan),
                receive=_parse_rate_cell(cells, "receive", math.nan),
                both=_parse_rate_cell(cells, "both"),
                inside=_parse_rate_cell(cells, "inside"),
            )
            hosts.append(host)
    return hosts


def _parse_site_row(line: int, cells: Mapping[str, str]) -> Site:
    with prefixing_errors(f"line {line}"):
        send, receive, both = (_parse_rate_cell(cells, column) for column in ("send", "receive", "both"))
        return Site(
            cells["site"],
            _parse_node_ranges(cells["nodes"]),
            send,
            receive,
            both,
            _parse_seconds_cell(cells, "latency"),
        )


def _parse_fabric_rows(rows: Rows) -> tuple[float, float, float]:
    """Return the rate of the fabric, the overhead of a message, and the TCP window."""
    if len(rows) > 1:
        raise InputError(f"line {rows[1][0]}: the fabric already has a row in line {rows[0][0]}; remove one of them")
    line, cells = rows[0] if rows else (0, {})
    with prefixing_errors(f"line {line}"):
        window = parse_window(cells.get("window", DEFAULT_TCP_WINDOW_BYTES), "the column window")
        return _parse_rate_cell(cells, "fabric"), _parse_seconds_cell(cells, "overhead"), window


def _parse_node_ranges(text: str) -> tuple[int, ...]:
    ranges = [parse_node_range(part) for part in text.split()]
    LINKS_FILE_NODES_LIMIT.check(sum(map(len, ranges)))
    return tuple(node for nodes in ranges for node in nodes)


def _resolve_link_ends(ends: Sequence[LinkEnd], links: Pairs, nodes: int, hosts: Collection[str]) -> list[LinkEnd]:
    """Apply `_resolve_link_end` to the ends. An error names the first link, so ends without links cause none."""
    resolved = list(ends)
    errors = {}
    for index, end in enumerate(ends):
        try:
            resolved[index] = _resolve_link_end(end, nodes, hosts)
        except InputError as error:
            errors[index] = error
    invalid = links.select(np.isin(links.source, list(errors)) | np.isin(links.target, list(errors)))
    if invalid.line.size:
        raise InputError(f"line {invalid.line[0]}: {errors.get(invalid.source[0]) or errors[invalid.target[0]]}")
    return resolved


def _create_links(ends: Sequence[LinkEnd], links: Pairs) -> tuple[Link, ...]:
    end_objects = np.array(ends, dtype=object)
    sources = end_objects[links.source].tolist()
    targets = end_objects[links.target].tolist()
    return tuple(map(Link, sources, targets, links.bandwidth.tolist(), links.latency.tolist()))


def _resolve_link_end(end: LinkEnd, nodes: int, hosts: Collection[str]) -> LinkEnd:
    """Check that a link's source or target exists, and return it with the spelling used in the table of hosts."""
    if isinstance(end, int) and end >= nodes:
        raise InputError(f"there is no node {end}; nodes are numbered 0 to {nodes - 1}")
    if not isinstance(end, str) or end in hosts:
        return end
    if not hosts:
        raise InputError(
            f"there is no table of hosts that says which nodes {end} has; add a table with the header 'host,nodes' "
            "and one row per host"
        )
    matches = [name for name in hosts if name.casefold() == end.casefold()]
    if len(matches) != 1:
        raise InputError(f"there is no host {end} in the table of hosts; expected a host, the number of a node or '*'")
    return matches[0]


def _describe_overridden_link(ends: Sequence[LinkEnd], links: Pairs, hosts: Sequence[Host]) -> str:
    """Describe the first row that a later row overrides completely, or return an empty string."""
    # Apart from the wildcard, a node is also matched by its host, and a host by its only node.
    same_end: dict[LinkEnd, LinkEnd] = {node: host.name for host in hosts for node in host.nodes}
    same_end |= {host.name: host.nodes[0] for host in hosts if len(host.nodes) == 1}
    # Only a link with an end that matches another end can override one. Such links usually come first.
    spellings = Counter(ends)
    wide_ends = {None, *map(same_end.get, ends)}
    is_wide = np.array([end in wide_ends or spellings[end] > 1 for end in ends])
    last_wide_link = np.flatnonzero(is_wide[links.source] | is_wide[links.target]).max(initial=-1)
    later_lines: dict[tuple[LinkEnd, LinkEnd], int] = {}
    description = ""
    for k in range(last_wide_link, -1, -1):
        line = links.line[k]
        link_ends = ends[links.source[k]], ends[links.target[k]]
        wider = [{end, None, same_end.get(end)} for end in link_ends]
        overriding_lines = [later_lines[pair] for pair in product(*wider) if pair in later_lines]
        if overriding_lines:
            description = (
                f"line {line} has no effect: line {min(overriding_lines)} overrides it, because the last matching row "
                "applies; put general lines first, or delete one of the two"
            )
        later_lines[link_ends] = line
    return description


def _fill_missing_host_rates(hosts: Sequence[Host], ends: Sequence[LinkEnd], links: Pairs) -> tuple[Host, ...]:
    """Fill in missing send and receive rates with the rate of the host's fastest link to or from another host."""
    if not any(math.isnan(host.send + host.receive) for host in hosts):
        return tuple(hosts)
    table = LinkTable(hosts, ends, links)
    host_of = group_index_per_node(hosts, sum(len(host.nodes) for host in hosts))
    fastest = np.zeros((2, len(hosts)))
    send, receive = fastest  # views of its rows
    # If every link is a wildcard, all pairs of nodes are equal, so it is enough to look up the links of one node.
    uniform = all(ends[index] is None for index in chain(links.source, links.target))
    if uniform:
        sender_hosts = host_of[:1]
    else:
        PAIRWISE_LINKS_NODES_LIMIT.check(len(host_of))
        sender_hosts = host_of
    for node, host in enumerate(sender_hosts):
        remote_nodes = np.flatnonzero(host_of != host)
        bandwidth = np.nan_to_num(table.find(np.full(remote_nodes.shape, node), remote_nodes)[0], posinf=math.inf)
        send[host] = max(send[host], bandwidth.max(initial=0))
        np.maximum.at(receive, host_of[remote_nodes], bandwidth)
    if uniform:
        fastest[:] = fastest.max()
    fastest[fastest == 0] = math.inf
    given = np.array([(host.send, host.receive) for host in hosts])
    rates = np.where(np.isnan(given), fastest.T, given).tolist()
    return tuple(replace(host, send=out, receive=into) for host, (out, into) in zip(hosts, rates, strict=True))
