"""The links file: tables of hosts, sites, the fabric and links in one CSV file that a person can write."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product, zip_longest
from typing import Any, TypeAlias

import numpy as np

from topokit.errors import InputError, located
from topokit.files import Row, as_text, matrix_rows, read_table
from topokit.graphs.files import SOURCE_NAMES, TARGET_NAMES
from topokit.network.parts import RESERVED, End, Host, Link, LinkTable, Site, index_of
from topokit.network.quantities import RATES, TIMES, format_rate, format_seconds, parse_rate, parse_seconds

HOSTS = ("host", "nodes", "send", "receive", "both", "inside")
SITES = ("site", "nodes", "send", "receive", "both", "latency")
FABRIC = ("fabric", "overhead")
LINKS = ("from", "to", "bandwidth", "latency")
TABLES = {"host": HOSTS, "fabric": FABRIC, "from": LINKS, "site": SITES}
REQUIRED = {"host": HOSTS[:2], "fabric": FABRIC[:1], "from": LINKS, "site": SITES[:2]}
QUANTITIES = {*HOSTS[2:], *FABRIC, *LINKS[2:]}
MOST_NODES = 1_000_000
WITH_UNIT = re.compile(r"(.+?)\s*[\[(](\S+)[\])]")  # a column such as "latency [ms]"
THOUSAND = re.compile(r"([1-9][0-9]{0,2})[.,]([0-9]{3})(?![0-9.,])(.*)")  # or a number with three decimals

Rows: TypeAlias = list[tuple[int, dict[str, str]]]  # of one table: the line of each, and its cells by column


def format_tables(
    hosts: Sequence[Host], sites: Sequence[Site], fabric: float, overhead: float, links: Sequence[Link]
) -> Iterator[list[Sequence[str]]]:
    """Yield the tables of a links file, each with its header."""

    def place(k: Host | Site) -> list[str]:
        return [k.name, _show_nodes(k.nodes), *map(format_rate, (k.send, k.receive, k.both))]

    def ends(k: Link) -> list[str]:
        return ["*" if end is None else str(end) for end in (k.source, k.target)]

    yield [HOSTS, *([*place(host), format_rate(host.inside)] for host in hosts)]
    if sites:
        yield [SITES, *([*place(site), format_seconds(site.latency)] for site in sites)]
    if fabric < math.inf or overhead > 0:
        yield [FABRIC, (format_rate(fabric), format_seconds(overhead))]
    yield [LINKS, *([*ends(link), format_rate(link.bandwidth), format_seconds(link.latency)] for link in links)]


def _show_nodes(nodes: Iterable[int]) -> str:
    runs: list[list[int]] = []
    for node in sorted(nodes):
        if runs and runs[-1][1] == node - 1:
            runs[-1][1] = node
        else:
            runs.append([node, node])
    return " ".join(f"{first}" if first == last else f"{first}-{last}" for first, last in runs)


def parse_network(text: str | bytes, nodes: int | None) -> dict[str, Any]:
    """Return the arguments of the `Network` that a links file describes, which must have `nodes` nodes if given."""
    notes: list[str] = []
    tables, headers = _tables(as_text(text) if isinstance(text, bytes) else text, notes)
    hosts, lines = _hosts(tables["host"]), _links(tables["from"])
    sites = tuple(_site(*row) for row in tables["site"])
    fabric, overhead = _fabric(tables["fabric"])
    if "from" not in headers:
        raise InputError(f"there is no table of links in it; expected a line {','.join(LINKS)} and rows below it")
    if not lines:
        raise InputError(f"line {headers['from']}: the table of links is empty; expected rows such as *,*,1Gbit/s,50us")
    ends = [end for _, link in lines for end in (link.source, link.target)]
    numbers = [end for end in ends if isinstance(end, int)]
    if not hosts and not numbers:  # each name is a host of one node
        spelled: dict[str, str] = {}
        for name in (end for end in ends if isinstance(end, str)):
            spelled.setdefault(name.casefold(), name)
        hosts = [Host(name, (k,), math.nan, math.nan) for k, name in enumerate(spelled.values())]
    names = {host.name for host in hosts}
    if not hosts:
        numbers += [node for site in sites for node in site.nodes]
        if nodes is None and not numbers:
            raise InputError("it says nothing of the number of nodes; add a table host,nodes,send,receive")
        hosts = [
            Host(f"host{k}", (k,), math.nan, math.nan) for k in range(max(numbers) + 1 if nodes is None else nodes)
        ]
    host_of = {node: host.name for host in hosts for node in host.nodes}
    total = len(host_of)
    if nodes is not None and nodes != total:
        raise InputError(f"it describes {total} nodes, and {nodes} are wanted")
    for k, (line, link) in enumerate(lines):
        with located(f"line {line}"):
            source, target = (_known(end, total, names, notes) for end in (link.source, link.target))
        lines[k] = line, replace(link, source=source, target=target)
    if missing := [node for node in range(total) if node not in host_of]:
        raise InputError(f"node {missing[0]} is on no host, but the hosts hold {total} nodes, 0 to {total - 1}")
    notes += _overridden(lines, host_of)[:1]
    links = tuple(link for _, link in lines)
    found = {"hosts": _with_cards(hosts, links), "links": links, "fabric": fabric, "overhead": overhead, "sites": sites}
    return found | {"notes": tuple(dict.fromkeys(notes))}


def _tables(text: str, notes: list[str]) -> tuple[dict[str, Rows], dict[str, int]]:
    """Return the rows of each table, with units and decimal points in their numbers, and the lines of the headers."""
    tables: dict[str, Rows] = {table: [] for table in TABLES}
    headers: dict[str, int] = {}
    table, columns, units = "", list[str](), list[str]()
    rows, separator, _ = read_table(text)
    rows = _without_matrices(rows, notes)
    decimal_comma = separator == ";" or (
        separator == "\t" and any(re.search("[0-9],[0-9]", cell) for _, cells in rows for cell in cells)
    )
    for (line, cells), below in zip_longest(rows, rows[1:]):
        with located(f"line {line}"):
            if (header := _header(cells)) is not None:
                table, columns, units = header
                _once(headers, table, line, f"the table with the column {table}")
                _check_columns(table, columns)
                continue
            if len(cells) == 1 and table != "fabric" and below and _header(below[1]):
                notes.append(f"what stands above the header in line {below[0]} was left out")
                continue
            if not table:
                raise InputError(
                    f"a table starts with its header, for instance {','.join(LINKS)}, not with {cells[0]!r}"
                )
            if len(cells) > len(columns):
                raise InputError(f"there are {len(cells)} cells under {len(columns)} columns ({','.join(columns)})")
            named = {name: cell for name, cell in zip(columns, cells, strict=False) if cell}
            if missing := [name for name in REQUIRED[table] if name not in named]:
                raise InputError(f"the column {missing[0]} is empty; expected a value")
            for name, unit in zip(columns, units, strict=True):
                if name in QUANTITIES and name in named:
                    number = _with_point(name, named[name]) if decimal_comma else named[name]
                    named[name] = number + unit if number[-1].isdigit() else number
            tables[table].append((line, named))
    return tables, headers


def _without_matrices(rows: list[Row], notes: list[str]) -> list[Row]:
    """Replace the matrices among the rows of a links file by a table of links, each from its row to its column."""
    others: list[Row] = []
    names: list[str] = []
    links: dict[tuple[str, str], tuple[int, dict[str, str]]] = {}
    k = 0
    while k < len(rows):
        line, (corner, *above) = rows[k]
        unit = next((word for word in re.split(r"[\s()\[\]]+", corner) if word in RATES | TIMES), "")
        matrix = matrix_rows(rows, k)
        if not matrix:
            beside = [cells[0] for _, cells in rows[k + 1 : k + 1 + len(above)]]
            if unit and {*beside} & {*above}:
                odd = (name for name in above + beside if not above.count(name) == beside.count(name) == 1)
                rule = "a matrix has the same names above and beside it, each once"
                raise InputError(f"line {line}: {rule}; see {next(odd, unit)!r}")
            others.append(rows[k])
            k += 1
            continue
        if others and len(others[-1][1]) == 1:
            notes.append(f"what stands above the header in line {line} was left out")
            others.pop()
        names = names or above
        for below, (source, *cells) in matrix:
            for target, cell in zip(above, cells, strict=False):
                if cell and target != source:
                    text = cell + unit if cell[-1].isdigit() else cell
                    what = "latency" if text.lstrip("0123456789.,eE+- ") in TIMES else "bandwidth"
                    links.setdefault((source, target), (below, {}))[1][what] = text
        k += 1 + len(matrix)
    if not links:
        return others
    given = {what for _, found in links.values() for what in found}
    if "bandwidth" not in given:
        raise InputError("a matrix of latencies needs one of bandwidths below it, with Mbit/s in its first cell")
    if "latency" not in given:
        notes.append("latencies were taken for 0; a second matrix, with ms in its first cell, gives them")
    if not all(map(str.isdecimal, names)) and not any(cells[0].lower() == "host" for _, cells in others):
        others += [(0, ["host", "nodes"]), *((0, [name, str(node)]) for node, name in enumerate(names))]
    others.append((0, ["from", "to", "bandwidth", "latency"]))
    return others + [
        (line, [*pair, found.get("bandwidth", ""), found.get("latency", "0s")]) for pair, (line, found) in links.items()
    ]


def _header(cells: Sequence[str]) -> tuple[str, list[str], list[str]] | None:
    """Return the table that a row is the header of, its columns in lower case, and the unit of each or nothing."""
    parts = [(cell, "") for cell in cells]
    for k, cell in enumerate(cells):
        if (found := WITH_UNIT.fullmatch(cell)) and found[2] in RATES | TIMES:
            parts[k] = found[1], found[2]
    names, units = [name.lower() for name, _ in parts], [unit for _, unit in parts]
    if "bandwidth" in names:  # in other rows, these may be names of hosts
        names = ["from" if name in SOURCE_NAMES else "to" if name in TARGET_NAMES else name for name in names]
    for table, known in TABLES.items():
        if (parts[0][0] == table and table in RESERVED) or (table in names and {*known[1:]} & {*names}):
            return table, names, units
    return None


def _check_columns(table: str, columns: list[str]) -> None:
    known = ", ".join(TABLES[table])
    for name in columns:
        if name not in TABLES[table]:
            raise InputError(f"there is no column {name!r} in this table; expected {known}")
        if columns.count(name) > 1:
            raise InputError(f"the column {name} is named twice")
    if missing := [name for name in REQUIRED[table] if name not in columns]:
        raise InputError(f"the column {missing[0]} is missing; expected {known}")


def _with_point(name: str, text: str) -> str:
    """Write a number with a decimal point that may have a decimal comma."""
    if found := THOUSAND.fullmatch(text):
        whole, digits, unit = found.groups()
        decimal = f"{whole}.{digits}".rstrip("0").rstrip(".")
        meanings = f"{whole}{digits}{unit} or {decimal}{unit}"
        raise InputError(f"the column {name} is {text!r}, which may mean {meanings}; write one of these")
    return text.replace(",", ".")


def _once(lines: dict[Any, int], key: Any, line: int, what: str) -> None:
    """Record the line of a key, and refuse a second one."""
    if key in lines:
        raise InputError(f"{what} was given before, in line {lines[key]}")
    lines[key] = line


def _rate(cells: Mapping[str, str], column: str, default: float = math.inf) -> float:
    return parse_rate(cells[column], f"the column {column}") if column in cells else default


def _seconds(cells: Mapping[str, str], column: str) -> float:
    return parse_seconds(cells.get(column, 0.0), f"the column {column}")


def _hosts(rows: Rows) -> list[Host]:
    """Read the table of hosts; rates of sending and receiving that it leaves out are NaN."""
    hosts, seen = [], dict[int | str, int]()
    for line, cells in rows:
        with located(f"line {line}"):
            _once(seen, cells["host"], line, f"the host {cells['host']}")
            nodes = _nodes(cells["nodes"])
            for node in nodes:
                _once(seen, node, line, f"node {node}")
            card = _rate(cells, "send", math.nan), _rate(cells, "receive", math.nan)
            hosts.append(Host(cells["host"], nodes, *card, _rate(cells, "both"), _rate(cells, "inside")))
    return hosts


def _site(line: int, cells: Mapping[str, str]) -> Site:
    with located(f"line {line}"):
        send, receive, both = (_rate(cells, column) for column in SITES[2:5])
        return Site(cells["site"], _nodes(cells["nodes"]), send, receive, both, _seconds(cells, "latency"))


def _fabric(rows: Rows) -> tuple[float, float]:
    """Return the rate of the fabric, and the overhead of a message."""
    if len(rows) > 1:
        raise InputError(f"line {rows[1][0]}: there is a row for the fabric in line {rows[0][0]} already; expected one")
    line, cells = rows[0] if rows else (0, {})
    with located(f"line {line}"):
        return _rate(cells, "fabric"), _seconds(cells, "overhead")


def _links(rows: Rows) -> list[tuple[int, Link]]:
    links, seen = [], dict[tuple[End, End], int]()
    for line, cells in rows:
        with located(f"line {line}"):
            ends = _end(cells["from"]), _end(cells["to"])
            _once(seen, ends, line, f"the link {cells['from']},{cells['to']}")
            links.append((line, Link(*ends, _rate(cells, "bandwidth"), _seconds(cells, "latency"))))
    return links


def _nodes(text: str) -> tuple[int, ...]:
    return tuple(node for part in text.split() for node in _node_range(part))


def _node_range(part: str) -> range:
    first, dash, last = part.partition("-")
    bounds = (first, last if dash else first)
    if not all(text.isdecimal() and text.isascii() and len(text) < 10 for text in bounds):
        raise InputError(f"nodes are {part!r}; expected numbers and ranges such as 0-3 or 0 4 8")
    low, high = map(int, bounds)
    if high < low:
        raise InputError(f"the range of nodes {part} is empty; expected the smaller number first")
    if high >= MOST_NODES:
        raise InputError(f"node {high} is beyond the {MOST_NODES} nodes that a links file can have")
    return range(low, high + 1)


def _end(text: str) -> End:
    if text == "*":
        return None
    return _node_range(text)[0] if text.isdecimal() else text


def _known(end: End, nodes: int, hosts: Collection[str], notes: list[str]) -> End:
    """Return the end of a link as the table of hosts spells it."""
    if isinstance(end, int) and end >= nodes:
        raise InputError(f"there is no node {end}; nodes are numbered 0 to {nodes - 1}")
    if not isinstance(end, str) or end in hosts:
        return end
    if not hosts:
        raise InputError(f"there is no table of hosts that says which nodes {end} has; expected host,nodes and rows")
    alike = [name for name in hosts if name.casefold() == end.casefold()]
    if len(alike) != 1:
        raise InputError(f"there is no host {end} in the table of hosts; expected a host, the number of a node or *")
    notes.append(f"{end} was taken for the host {alike[0]}")
    return alike[0]


def _overridden(lines: Sequence[tuple[int, Link]], host_of: Mapping[int, str]) -> list[str]:
    """Return notes on the rows without effect: those of which a later row fits all pairs."""
    later: dict[tuple[End, End], int] = {}
    notes = []
    for line, link in reversed(lines):
        ends = link.source, link.target
        wider = [{end, None, host_of[end] if isinstance(end, int) else None} for end in ends]
        if found := [later[pair] for pair in product(*wider) if pair in later]:
            notes.append(
                f"line {line} has no effect: line {min(found)} holds for the same links; put general lines first"
            )
        later[ends] = line
    return notes[::-1]


def _with_cards(hosts: Sequence[Host], links: Sequence[Link]) -> tuple[Host, ...]:
    """Give hosts without a rate of sending or receiving that of their fastest link to or from another host."""
    if not any(math.isnan(host.send + host.receive) for host in hosts):
        return tuple(hosts)
    table, host_of = LinkTable(hosts, links), index_of(hosts, sum(len(host.nodes) for host in hosts))
    fastest = send, receive = np.zeros((2, len(hosts)))
    # What all nodes share needs no look at every pair.
    uniform = all(link.source is None and link.target is None for link in links)
    for node, host in enumerate(host_of[:1] if uniform else host_of):
        apart = np.flatnonzero(host_of != host)
        bandwidth = np.nan_to_num(table.find(np.full(apart.shape, node), apart)[0], posinf=math.inf)
        send[host] = max(send[host], bandwidth.max(initial=0))
        np.maximum.at(receive, host_of[apart], bandwidth)
    if uniform:
        fastest[:] = fastest.max()
    fastest[fastest == 0] = math.inf
    given = np.array([(host.send, host.receive) for host in hosts])
    rates = np.where(np.isnan(given), fastest.T, given).tolist()
    return tuple(replace(host, send=out, receive=into) for host, (out, into) in zip(hosts, rates, strict=True))
