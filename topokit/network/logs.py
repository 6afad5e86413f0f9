"""Parse link measurements from the output of iperf3, ping and fping. One file may contain several runs."""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Any

from topokit.errors import InputError, prefixing_errors
from topokit.network.measurements import Measurements
from topokit.network.pairs import Pairs
from topokit.network.quantities import parse_rate, parse_seconds

DECIMAL_REGEX = r"[0-9]+(?:\.[0-9]+)?"
HOST_PREFIX_PATTERN = re.compile(r"([\w.-]+): (.*)")  # pdsh and clush prefix each line with the host that printed it
# With IPv6, the brackets may hold a name before the address: "PING b(b.example (2001:db8::2))".
PING_START_PATTERN = re.compile(r"PING ([^\s(]+) ?\((?:[^\s(]+ \()?([^\s()]+)\)+(?: from (\S+))?")
PING_SUMMARY_PATTERN = re.compile(rf"(?:rtt|round-trip) min/avg/max\S* = ({DECIMAL_REGEX})/")
FPING_PATTERN = re.compile(rf"(\S+) +: xmt/rcv/%loss = \S+(?: min/avg/max = ({DECIMAL_REGEX})/)?")
IPERF_START_PATTERN = re.compile(r"\[ *[0-9]+\] local (\S+) port [0-9]+ connected to (\S+) port")
IPERF_SUMMARY_PATTERN = re.compile(
    rf"\[ *(SUM|[0-9]+)\](\[[TR]X-C\])? .* ({DECIMAL_REGEX}) ([KMGT]?)(bits|Bytes)/sec(.*) receiver"
)
NO_PING_SOURCE_MESSAGE = (
    "the host that ran ping is not named; run ping with -I ADDRESS, or begin each line with 'HOST: ' as pdsh does"
)
UDP_RUN_MESSAGE = "iperf3 sent UDP at a fixed rate, which does not measure the bandwidth; run it without -u"
# Addresses that are not reachable from the internet: private networks, carrier-grade NAT, and IPv6's local addresses.
PRIVATE_NETWORKS = [
    ip_network(net) for net in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
]
HOST_NAMING_ADVICE = "name each host with `iperf3 --title NAME`, where NAME is what the other hosts pass to --client"


@dataclass
class _NatTracker:
    """The runs of iperf3 through NAT. Such a client's own address is not the one by which others know it."""

    clients: set[str] = field(default_factory=set)
    servers: set[str] = field(default_factory=set)
    untitled: set[str] = field(default_factory=set)

    def resolve_host_names(self, client: str, server: str, title: str, server_name: str) -> tuple[str, str]:
        """Return the names of a run's hosts, from their addresses, the run's title, and the name that was called."""
        if not _is_private_address(client) or _is_private_address(server):
            return client, server
        if title:
            client, server = title, server_name or server
        else:
            self.untitled.add(client)
        self.clients.add(client)
        self.servers.add(server)
        return client, server

    def check_ambiguous_hosts(self, notes: list[str]) -> None:
        """Raise an error or add a note if one machine may have two names, or several machines one."""
        are_equally_many = len(self.clients) == len(self.servers)
        may_count_twice = are_equally_many and len(self.servers) > 1 and self.clients.isdisjoint(self.servers)
        if not (may_count_twice or self.untitled):
            return
        observation = (
            f"hosts behind NAT, such as {min(self.untitled or self.clients)}, only call, and others only answer"
        )
        if may_count_twice and self.untitled:
            raise InputError(f"{observation}, so each machine would count twice; {HOST_NAMING_ADVICE}")
        notes.append(
            f"{observation}: one machine may count twice, and machines with the same address count as one; "
            f"{HOST_NAMING_ADVICE}"
        )


def _is_private_address(address: str) -> bool:
    with suppress(ValueError):
        return any(ip_address(address) in network for network in PRIVATE_NETWORKS)
    return False


def is_measurement_log(text: str) -> bool:
    """Return whether a text is the output of iperf3, ping or fping rather than a table."""
    if re.match(r"\s*(\[\s*)?\{", text):
        return True
    if not any(word in text for word in ("PING ", "xmt/rcv", "] local ")):  # this spares the search in a long table
        return False
    lines = (_split_host_prefix(line)[1] for line in text.split("\n"))
    return any(
        pattern.match(line) for line in lines for pattern in (PING_START_PATTERN, FPING_PATTERN, IPERF_START_PATTERN)
    )


def read_log(text: str, measurements: Measurements) -> None:
    """Add the measurements in a log to `measurements`. The log may mix JSON reports and text output."""
    nat = _NatTracker()
    # One parser per host, because pdsh interleaves the hosts' lines.
    parsers: dict[str, _RunParser] = defaultdict(lambda: _RunParser(nat))
    for line, part in _iter_lines_and_json(text):
        with prefixing_errors(f"line {line}"):
            if isinstance(part, str):
                host, printed = _split_host_prefix(part)
                parsers[host].read_line(printed, host, line, measurements)
            elif isinstance(part, list):
                for report in part:
                    _read_iperf_report(report, line, measurements, nat)
            else:
                _read_iperf_report(part, line, measurements, nat)
    nat.check_ambiguous_hosts(measurements.notes)
    if not measurements.ends:
        raise InputError("the file has no successful run; expected the output of iperf3, ping or fping")


def _split_host_prefix(line: str) -> tuple[str, str]:
    """Split a line into the host prefix (empty if there is none) and the remaining text."""
    match = HOST_PREFIX_PATTERN.fullmatch(line)
    if match is None:
        return "", line.strip()
    return match[1], match[2].strip()


def _iter_lines_and_json(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the lines of text and the JSON values, each with the number of its first line."""
    start_of_json = re.compile(r"[ \t]*(?=\{|\[\s*\{)")
    position = 0
    line = 1
    while position < len(text):
        if match := start_of_json.match(text, position):
            try:
                part, end = json.JSONDecoder().raw_decode(text, match.end())
            except json.JSONDecodeError as error:
                raise InputError(f"line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None
            except (RecursionError, ValueError) as error:
                raise InputError(f"line {line}: the JSON cannot be read: {error}") from None
        else:
            newline = text.find("\n", position)
            end = len(text) if newline < 0 else newline + 1
            part = text[position:end].rstrip()
        yield line, part
        line += text.count("\n", position, end)
        position = end


def _read_iperf_report(report: Any, line: int, measurements: Measurements, nat: _NatTracker) -> None:
    """Read the JSON report of one iperf3 run, written by either the client or the server."""
    if isinstance(report, dict) and "error" in report:
        measurements.notes.append(f"line {line}: a failed run was skipped: {str(report['error'])[:80]!r}")
        return
    try:
        start, end = report["start"], report["end"]
        client, server = (str(start["connected"][0][key]) for key in ("local_host", "remote_host"))
        if "accepted_connection" in start:
            client, server = server, client
        else:
            server_name = start.get("connecting_to", {}).get("host", "")
            client, server = nat.resolve_host_names(client, server, str(report.get("title", "")), str(server_name))
        protocol = start["test_start"]["protocol"]
        is_reverse = start["test_start"].get("reverse")
        pair = (server, client) if is_reverse else (client, server)
        keys = {pair: "sum_received", pair[::-1]: "sum_received_bidir_reverse"}
        rates = {direction: end[key]["bits_per_second"] / 8 for direction, key in keys.items() if key in end}
        # min_rtt is TCP's estimate of the round-trip time, in microseconds. Only the sender reports it.
        trips = [stream.get("sender", {}).get("min_rtt", 0) / 1e6 for stream in end["streams"]]
    except (LookupError, TypeError, AttributeError, OverflowError):
        raise InputError(
            "this JSON is not a report of `iperf3 --json`; put other measurements into a table with the header "
            "'from,to,bandwidth,latency'"
        ) from None
    if protocol == "UDP":
        raise InputError(UDP_RUN_MESSAGE)
    for direction, rate in rates.items():
        measured = measurements.add(*direction, line)
        if rate:
            measured.bandwidth[0] = parse_rate(rate, "bits_per_second")
    if any(trips):
        shortest = parse_seconds(min(filter(None, trips)), "min_rtt")
        measurements.add(*pair, line, round_trip=shortest)


@dataclass
class _RunParser:
    """The parser state for the run of ping or iperf3 that one host is printing."""

    nat: _NatTracker
    pair: tuple[str, str] | None = None
    server_name: str = ""  # the name that iperf3 was told to connect to
    reverse: bool = False
    rates: dict[tuple[str, str], Pairs] = field(default_factory=dict)  # this run's measurement of each direction

    def read_line(self, text: str, host: str, line: int, measurements: Measurements) -> None:
        """Parse one line of output. Lines without a link measurement are skipped."""
        if match := PING_START_PATTERN.match(text):
            name, address, source = match.groups()
            if source and not host:
                self.pair = (_strip_trailing_colon(source), address)
            else:
                self.pair = _ping_pair(host, name)
            measurements.add(*self.pair, line)
        elif (match := PING_SUMMARY_PATTERN.match(text)) and self.pair:
            measurements.add(*self.pair, line, round_trip=parse_seconds(f"{match[1]}ms"))
        elif text.startswith("PING"):  # if skipped, this ping's summary would be assigned to the previous pair of hosts
            raise InputError(
                "this output format of ping is not supported; write its times into a table with the header "
                "'from,to,rtt'"
            )
        elif match := FPING_PATTERN.match(text):
            pair = _ping_pair(host, match[1])
            round_trip = parse_seconds(f"{match[2]}ms") if match[2] else math.nan
            measurements.add(*pair, line, round_trip=round_trip)
        else:
            self._read_iperf(text, host, line, measurements)

    def _read_iperf(self, text: str, host: str, line: int, measurements: Measurements) -> None:
        if text.startswith("Accepted connection"):
            raise InputError(
                "this is the output of an iperf3 server; use the output of its clients, or run iperf3 with --json"
            )
        if text.startswith("Connecting to host"):
            self.reverse = False
            self.server_name = text.removeprefix("Connecting to host").partition(",")[0].strip()
        elif text.startswith("Reverse mode"):
            self.reverse = True
        elif match := IPERF_START_PATTERN.match(text):
            client, server = self.nat.resolve_host_names(match[1], match[2], host, self.server_name)
            self.pair = (server, client) if self.reverse else (client, server)
            self.rates = {}
            measurements.add(*self.pair, line)
        elif (match := IPERF_SUMMARY_PATTERN.match(text)) and self.pair:
            stream, role, number, prefix, unit, rest = match.groups()
            if "%" in rest:  # only UDP runs report a percentage of lost datagrams
                raise InputError(UDP_RUN_MESSAGE)
            if not float(number):
                return
            # iperf3's prefixes are powers of 1000 for bits, and powers of 1024 for bytes.
            if unit == "bits":
                rate = parse_rate(f"{number}{prefix}bit/s")
            elif prefix:
                rate = parse_rate(f"{number}{prefix}iB/s")
            else:
                rate = parse_rate(f"{number}B/s")
            direction = self.pair[::-1] if role == "[RX-C]" else self.pair
            if direction not in self.rates:
                self.rates[direction] = measurements.add(*direction, line, bandwidth=rate)
            elif stream == "SUM":  # the total of parallel streams replaces the rate of the first stream
                self.rates[direction].bandwidth[0] = rate


def _strip_trailing_colon(source: str) -> str:
    """Remove the colon that some pings print after the source; keep the ``::`` that may end an IPv6 address."""
    if source.endswith("::") and not source.endswith(":::"):
        return source
    return source.removesuffix(":")


def _ping_pair(host: str, target: str) -> tuple[str, str]:
    if not host:
        raise InputError(NO_PING_SOURCE_MESSAGE)
    return host, target
