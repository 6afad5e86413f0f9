"""Parse link measurements from the output of iperf3, ping and fping. One file may contain several runs."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Any

from topokit.errors import InputError, located
from topokit.network.measurements import Measurements
from topokit.network.quantities import parse_rate, parse_seconds

NUMBER = r"[0-9]+(?:\.[0-9]+)?"
PREFIX = re.compile(r"([\w.-]+): (.*)")  # pdsh and clush prefix each line with the host that printed it
# With IPv6, the brackets may hold a name before the address: "PING b(b.example (2001:db8::2))".
PING = re.compile(r"PING ([^\s(]+) ?\((?:[^\s(]+ \()?([^\s()]+)\)+(?: from (\S+))?")
PING_SUMMARY = re.compile(rf"(?:rtt|round-trip) min/avg/max\S* = ({NUMBER})/")
FPING = re.compile(rf"(\S+) +: xmt/rcv/%loss = \S+(?: min/avg/max = ({NUMBER})/)?")
IPERF = re.compile(r"\[ *[0-9]+\] local (\S+) port [0-9]+ connected to (\S+) port")
IPERF_SUMMARY = re.compile(rf"\[ *(SUM|[0-9]+)\](\[[TR]X-C\])? .* ({NUMBER}) ([KMGT]?)(bits|Bytes)/sec(.*) receiver")
NO_SOURCE = (
    "the host that ran ping is not named; run ping with -I ADDRESS, or begin each line with 'HOST: ' as pdsh does"
)
UDP = "iperf3 sent UDP at a fixed rate, which does not measure the bandwidth; run it without -u"
# Addresses that are not reachable from the internet: private networks, carrier-grade NAT, and IPv6's local addresses.
PRIVATE = [ip_network(net) for net in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")]
NAMING = "name each host with `iperf3 --title NAME`, where NAME is what the other hosts pass to --client"


@dataclass
class _Calls:
    """The runs of iperf3 through NAT. Such a client's own address is not the one by which others know it."""

    clients: set[str] = field(default_factory=set)
    servers: set[str] = field(default_factory=set)
    untitled: set[str] = field(default_factory=set)

    def hosts(self, client: str, server: str, title: str, called: str) -> tuple[str, str]:
        """Return the names of a run's hosts, from their addresses, the run's title, and the name that was called."""
        if not _is_private(client) or _is_private(server):
            return client, server
        if title:
            client, server = title, called or server
        else:
            self.untitled.add(client)
        self.clients.add(client)
        self.servers.add(server)
        return client, server

    def check(self, notes: list[str]) -> None:
        """Raise an error or add a note if one machine may have two names, or several machines one."""
        are_equally_many = len(self.clients) == len(self.servers)
        doubled = are_equally_many and len(self.servers) > 1 and self.clients.isdisjoint(self.servers)
        if not (doubled or self.untitled):
            return
        seen = f"hosts behind NAT, such as {min(self.untitled or self.clients)}, only call, and others only answer"
        if doubled and self.untitled:
            raise InputError(f"{seen}, so each machine would count twice; {NAMING}")
        notes.append(f"{seen}: one machine may count twice, and machines with the same address count as one; {NAMING}")


def _is_private(address: str) -> bool:
    with suppress(ValueError):
        return any(ip_address(address) in network for network in PRIVATE)
    return False


def is_log(text: str) -> bool:
    """Return whether a text is the output of iperf3, ping or fping rather than a table."""
    if re.match(r"\s*(\[\s*)?\{", text):
        return True
    lines = (_split(line)[1] for line in text.split("\n"))
    return any(pattern.match(line) for line in lines for pattern in (PING, FPING, IPERF))


def read_log(text: str, measurements: Measurements) -> None:
    """Add the measurements in a log to `measurements`. The log may mix JSON reports and text output."""
    calls = _Calls()
    # One parser per host, because pdsh interleaves the hosts' lines.
    runs: dict[str, _Run] = defaultdict(lambda: _Run(calls))
    for line, part in _parts(text):
        with located(f"line {line}"):
            if isinstance(part, str):
                host, printed = _split(part)
                runs[host].read(printed, host, line, measurements)
            elif isinstance(part, list):
                for report in part:
                    _read_report(report, line, measurements, calls)
            else:
                _read_report(part, line, measurements, calls)
    calls.check(measurements.notes)
    if not measurements.pairs:
        raise InputError("the file has no successful run; expected the output of iperf3, ping or fping")


def _split(line: str) -> tuple[str, str]:
    """Split a line into the host prefix (empty if there is none) and the remaining text."""
    found = PREFIX.fullmatch(line)
    if found is None:
        return "", line.strip()
    return found[1], found[2].strip()


def _parts(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the lines of text and the JSON values, each with the number of its first line."""
    start_of_json = re.compile(r"[ \t]*(?=\{|\[\s*\{)")
    position = 0
    line = 1
    while position < len(text):
        if found := start_of_json.match(text, position):
            try:
                part, end = json.JSONDecoder().raw_decode(text, found.end())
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


def _read_report(report: Any, line: int, measurements: Measurements, calls: _Calls) -> None:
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
            called = start.get("connecting_to", {}).get("host", "")
            client, server = calls.hosts(client, server, str(report.get("title", "")), str(called))
        protocol = start["test_start"]["protocol"]
        is_reverse = start["test_start"].get("reverse")
        pair = (server, client) if is_reverse else (client, server)
        keys = {pair: "sum_received", pair[::-1]: "sum_received_bidir_reverse"}
        rates = {way: end[key]["bits_per_second"] / 8 for way, key in keys.items() if key in end}
        # min_rtt is TCP's estimate of the round-trip time, in microseconds. Only the sender reports it.
        trips = [stream.get("sender", {}).get("min_rtt", 0) / 1e6 for stream in end["streams"]]
    except (LookupError, TypeError, AttributeError, OverflowError):
        raise InputError(
            "this JSON is not a report of `iperf3 --json`; put other measurements into a table with the header "
            "'from,to,bandwidth,latency'"
        ) from None
    if protocol == "UDP":
        raise InputError(UDP)
    for way, rate in rates.items():
        measured = measurements.of(*way, line)
        if rate:
            measured.bandwidths.append(parse_rate(rate, "bits_per_second"))
    if any(trips):
        shortest = parse_seconds(min(filter(None, trips)), "min_rtt")
        measurements.add_round_trip(measurements.of(*pair, line), shortest)


@dataclass
class _Run:
    """The parser state for the run of ping or iperf3 that one host is printing."""

    calls: _Calls
    pair: tuple[str, str] | None = None
    called: str = ""  # the name that iperf3 was told to connect to
    reverse: bool = False
    # For each direction, the index of this run's rate in the list of measured bandwidths.
    summed: dict[tuple[str, str], int] = field(default_factory=dict)

    def read(self, text: str, host: str, line: int, measurements: Measurements) -> None:
        """Parse one line of output. Lines without a link measurement are skipped."""
        if found := PING.match(text):
            name, address, source = found.groups()
            if source and not host:
                self.pair = (_without_colon(source), address)
            else:
                self.pair = _ping_pair(host, name)
            measurements.of(*self.pair, line)
        elif (found := PING_SUMMARY.match(text)) and self.pair:
            measurements.add_round_trip(measurements.of(*self.pair, line), parse_seconds(f"{found[1]}ms"))
        elif text.startswith("PING"):  # if skipped, this ping's summary would be assigned to the previous pair of hosts
            raise InputError(
                "this output format of ping is not supported; write its times into a table with the header "
                "'from,to,rtt'"
            )
        elif found := FPING.match(text):
            measured = measurements.of(*_ping_pair(host, found[1]), line)
            if found[2]:
                measurements.add_round_trip(measured, parse_seconds(f"{found[2]}ms"))
        else:
            self._read_iperf(text, host, line, measurements)

    def _read_iperf(self, text: str, host: str, line: int, measurements: Measurements) -> None:
        if text.startswith("Accepted connection"):
            raise InputError(
                "this is the output of an iperf3 server; use the output of its clients, or run iperf3 with --json"
            )
        if text.startswith("Connecting to host"):
            self.reverse = False
            self.called = text.removeprefix("Connecting to host").partition(",")[0].strip()
        elif text.startswith("Reverse mode"):
            self.reverse = True
        elif found := IPERF.match(text):
            client, server = self.calls.hosts(found[1], found[2], host, self.called)
            self.pair = (server, client) if self.reverse else (client, server)
            self.summed = {}
            measurements.of(*self.pair, line)
        elif (found := IPERF_SUMMARY.match(text)) and self.pair:
            stream, role, number, prefix, unit, rest = found.groups()
            if "%" in rest:  # only UDP runs report a percentage of lost datagrams
                raise InputError(UDP)
            if not float(number):
                return
            # iperf3's prefixes are powers of 1000 for bits, and powers of 1024 for bytes.
            if unit == "bits":
                rate = parse_rate(f"{number}{prefix}bit/s")
            elif prefix:
                rate = parse_rate(f"{number}{prefix}iB/s")
            else:
                rate = parse_rate(f"{number}B/s")
            way = self.pair[::-1] if role == "[RX-C]" else self.pair
            bandwidths = measurements.of(*way, line).bandwidths
            if way not in self.summed:
                self.summed[way] = len(bandwidths)
                bandwidths.append(rate)
            elif stream == "SUM":  # the total of parallel streams replaces the rate of the first stream
                bandwidths[self.summed[way]] = rate


def _without_colon(source: str) -> str:
    """Remove the colon that some pings print after the source; keep the ``::`` that may end an IPv6 address."""
    if source.endswith("::") and not source.endswith(":::"):
        return source
    return source.removesuffix(":")


def _ping_pair(host: str, target: str) -> tuple[str, str]:
    if not host:
        raise InputError(NO_SOURCE)
    return host, target
